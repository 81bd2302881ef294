//! The state and the open connections of each server of a plain host's file.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use tokio::task::spawn_blocking;

use super::Reader;
use crate::agent::state::State;
use crate::config::Protocol;
use crate::drivers::proxy::dropped_lines;
use crate::plan::{self, ForwardingPath, Upstream};
use crate::status::host::{ServerMode, ServerReport, ServerState, ServerStatus};

/// By load balancer, server and protocol.
type Rows = BTreeMap<(String, SocketAddr, &'static str), ServerStatus>;

/// Builds the report of a plain host's backend servers, with the state and the open connections of each. It is empty in
/// Kubernetes.
pub(in crate::agent) async fn server_report(reader: &Reader) -> ServerReport {
    let state = reader.state.lock().await;
    if state.cluster.is_some() {
        return ServerReport::default();
    }

    let mut rows = Rows::new();
    let mut report = ServerReport { lost_log_lines: dropped_lines(), ..ServerReport::default() };
    add_proxied(&mut rows, &mut report, &state);
    let ports = add_balanced(&mut rows, &state);
    let counter =
        if ports.is_empty() { None } else { state.drivers.dataplane.connection_counter() };
    drop(state);

    // Counting scans the flow tables, so it runs without the lock. If it fails, all counts are unknown.
    if let Some(counter) = counter {
        match spawn_blocking(move || counter.count()).await {
            Ok(Ok(counts)) => add_counts(&mut rows, &ports, counts),
            _ => mark_counts_unknown(&mut rows),
        }
    }

    report.servers = rows.into_values().collect();
    report
}

/// Adds a row for each server of a proxy, with its open connections, and each proxy's queue length.
fn add_proxied(rows: &mut Rows, report: &mut ServerReport, state: &State) {
    for proxy in state.desired.proxies.values() {
        for Upstream { backend, health, .. } in &proxy.upstreams {
            let is_down = health.as_ref().is_some_and(|health| !health.up);
            let server_row = row(rows, &proxy.name, backend.address, Protocol::Tcp);
            server_row.state =
                server_state(state, &proxy.name, backend.address, backend.weight, is_down);
        }
    }

    // The counts cover this agent's proxies, plus those of older agents that are still draining after an upgrade.
    for (name, load) in state.draining.total_connection_counts(&state.drivers.proxies) {
        for (server, open_connections) in load.open {
            if open_connections > 0 {
                row(rows, &name, server, Protocol::Tcp).connections = Some(open_connections);
            }
        }
        report.queued.insert(name, load.queued);
    }
}

/// A load balancer's name and protocol, by its address and the protocol's number.
type Ports = BTreeMap<(SocketAddr, u8), (String, Protocol)>;

/// Adds a row for each server that the data plane balances, and returns the ports whose connections must be counted.
fn add_balanced(rows: &mut Rows, state: &State) -> Ports {
    let mut ports = Ports::new();
    for (&(vip, port, protocol), frontend) in state.desired.dataplane.frontends.iter() {
        let name = frontend.name.to_string();

        for (server, backend) in &frontend.backends {
            let row = row(rows, &name, *server, protocol);
            row.state = server_state(state, &name, *server, backend.weight, is_down(backend));

            // The count is unknown here if the connections are forwarded to the server's host, which alone keeps
            // records of them, or if this host has no eBPF programs.
            if is_forwarded(backend) {
                row.connections = None;
                row.counted_on = backend.node.as_deref().map(str::to_owned);
            } else if !state.has_programs() {
                row.connections = None;
            }
        }
        ports.insert((SocketAddr::new(vip, port), protocol as u8), (name, protocol));
    }
    ports
}

/// Adds the data plane's connection counts to the servers' rows. `counts` is keyed by frontend address, IP protocol
/// number and server. A row whose count is unknown stays so.
fn add_counts(rows: &mut Rows, ports: &Ports, counts: BTreeMap<(SocketAddr, u8, SocketAddr), u64>) {
    for ((frontend, protocol_number, server), count) in counts {
        let Some((balancer, protocol)) = ports.get(&(frontend, protocol_number)) else { continue };

        let row = row(rows, balancer, server, *protocol);
        if let Some(connections) = &mut row.connections {
            *connections += count;
        }
    }
}

fn mark_counts_unknown(rows: &mut Rows) {
    for row in rows.values_mut() {
        row.connections = None;
    }
}

/// Returns a server's row, adding it if necessary. A new row has the state `Removed`. Callers overwrite that for
/// configured servers, so it remains only for one that has left the file but still has connections.
fn row<'a>(
    rows: &'a mut Rows,
    balancer: &str,
    address: SocketAddr,
    protocol: Protocol,
) -> &'a mut ServerStatus {
    rows.entry((balancer.to_owned(), address, protocol.name())).or_insert_with(|| ServerStatus {
        balancer: balancer.to_owned(),
        address,
        protocol: protocol.name().to_owned(),
        state: ServerState::Removed,
        connections: Some(0),
        counted_on: None,
    })
}

/// The state to show for a server. A mode set by a command takes precedence over its health and its weight.
fn server_state(
    state: &State,
    balancer: &str,
    server: SocketAddr,
    weight: u16,
    is_down: bool,
) -> ServerState {
    let is_backup = state.config.options_of(balancer).backup_rank(&server).is_some();
    match state.admin.mode(balancer, server) {
        ServerMode::Disabled => ServerState::Disabled,
        ServerMode::Drained => ServerState::Draining,
        ServerMode::Enabled if is_down => ServerState::Down,
        ServerMode::Enabled if weight > 0 => ServerState::Up,
        // The weight is 0 from here on. A backup has that weight while it is not in use.
        ServerMode::Enabled if is_backup => ServerState::Standby,
        // Any other server of weight 0 keeps its connections, but gets no new ones.
        ServerMode::Enabled => ServerState::Draining,
    }
}

/// Whether a backend is excluded, unhealthy or unreachable. Health is checked separately, because a load balancer whose
/// backends are all unhealthy excludes none of them.
fn is_down(backend: &plan::Backend) -> bool {
    let is_up_here = backend.health.as_ref().is_none_or(|health| health.up);
    // The hosts' shared verdict takes precedence over this host's own check.
    let is_healthy = backend.agreed.unwrap_or(is_up_here);
    let is_unreachable = matches!(backend.way, ForwardingPath::None(_));
    backend.excluded || !is_healthy || is_unreachable
}

fn is_forwarded(backend: &plan::Backend) -> bool {
    matches!(backend.way, ForwardingPath::Peer | ForwardingPath::Tunnel | ForwardingPath::Link(_))
}
