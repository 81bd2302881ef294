//! Renders the status as text tables.

mod header;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::SocketAddr;

use super::brief::Omitted;
use super::columns::{Cell, RowCount, Style, Table, not_ready, ready};
use super::host::{ServerReport, ServerState, ServerStatus};
use super::model::{
    BackendPath, BackendState, BackendStatus, ConflictStatus, DataPlaneKind, HealthStatus,
    PeerPath, Status,
};
use super::routing::{self, RouteStatus};
use super::services::ServiceStatus;
use super::{Code, Condition, Severity};
use crate::features;
use crate::text::words::{abridge, printable};

/// Renders the status as tables.
pub fn render(status: &Status, style: Style) -> String {
    render_brief(status, Omitted::default(), &[], &ServerReport::default(), style)
}

/// The host's `conditions` tell which of the status's warnings are errors.
pub(crate) fn render_brief(
    status: &Status,
    omitted: Omitted,
    conditions: &[Condition],
    servers: &ServerReport,
    style: Style,
) -> String {
    let mut out = String::new();
    header::write(&mut out, status, style);
    status.routing.iter().for_each(|it| routing::render(&mut out, it, style));
    super::vrrp::render(&mut out, &status.vrrp, style);
    vips(&mut out, status, style);
    peers(&mut out, status, style);
    services(&mut out, status, omitted.services, style);
    features::ALL.iter().for_each(|feature| (feature.render)(&mut out, status, style));
    frontends(&mut out, status, omitted.frontends, servers, style);
    super::handshakes::render(&mut out, &status.frontends, style);
    proxies(&mut out, status, servers, style);
    warnings(&mut out, status, conditions, style);

    let mut notices = Vec::from_iter(&status.notices);
    notices.retain(|notice| !status.warnings.contains(notice));
    if style.wide {
        counters(&mut out, status, style);
        for notice in notices {
            let _ = writeln!(out, "note: {}", printable(notice));
        }
    } else if !notices.is_empty() {
        let count = notices.len();
        let s = if count == 1 { "" } else { "s" };
        let _ = writeln!(out, "{count} note{s}: kube-vip status -o wide");
    }
    out.truncate(out.trim_end().len());
    out.push('\n');
    out
}

/// The released status has only the text of each warning: its condition's message or summary.
fn warnings(out: &mut String, status: &Status, conditions: &[Condition], style: Style) {
    let of_features = features::ALL.iter().flat_map(|feature| (feature.diagnose)(status));
    let mut errors = BTreeSet::new();
    for condition in conditions.iter().cloned().chain(of_features) {
        if condition.severity == Severity::Error {
            errors.insert(condition.summary());
            errors.insert(condition.message);
        }
    }

    for text in &status.warnings {
        let severity = if errors.contains(text) { Severity::Error } else { Severity::Warning };
        let _ = writeln!(out, "{}: {}", not_ready(severity.name()).paint(style), printable(text));
    }
}

fn vips(out: &mut String, status: &Status, style: Style) {
    let mut table = Table::new(&["VIP", "OWNER", "HERE", "INTERFACE", "LEASE"]);
    for vip in &status.vips {
        let lease = match &vip.lease {
            None => "-".to_owned(),
            Some(lease) => match lease.remaining_ms {
                None => format!("epoch {}, no expiry", lease.epoch),
                Some(left) => {
                    format!("epoch {}, {}.{} s left", lease.epoch, left / 1000, left % 1000 / 100)
                }
            },
        };
        let here = match (vip.owned, vip.held) {
            (true, true) => ready("owned"),
            (true, false) if vip.unassigned => ready("owned"),
            (true, false) => not_ready("owned, not held"),
            (false, true) => not_ready("held, not owned"),
            (false, false) => Cell::plain("-"),
        };
        let is_everyones = vip.route.as_ref().is_some_and(|route| route.everyone);
        table.row([
            Cell::plain(vip.address.to_string()),
            Cell::plain(vip.owner.as_deref().unwrap_or(if is_everyones {
                "any node"
            } else {
                "unknown"
            })),
            vip.route.as_ref().map_or(here, RouteStatus::cell),
            Cell::plain(vip.interface.as_str()),
            Cell::plain(lease),
        ]);
    }
    table.print(out, style);
    let conflicts = status.vips.iter().flat_map(|vip| vip.conflicts.iter().map(move |c| (vip, c)));
    let mut conflicts = conflicts.peekable();
    let any = conflicts.peek().is_some();
    for (vip, conflict) in conflicts {
        let ConflictStatus { mac, peer, interface, by, heard_seconds, .. } = conflict;
        let who = peer.as_ref().map(|peer| format!(" ({peer})")).unwrap_or_default();
        let summary = not_ready("conflict").paint(style);
        let _ = writeln!(
            out,
            "{summary}: {mac}{who} on {interface} claims {} by {by}, last {heard_seconds} s ago",
            vip.address
        );
    }
    if any {
        out.push('\n');
    }
}

fn peers(out: &mut String, status: &Status, style: Style) {
    let mut table = Table::new(&["PEER", "ADDRESS", "PATH", "MTU", "VERSION", "ANSWERED", ""]);
    for peer in &status.peers {
        let way = match peer.way {
            PeerPath::Link => "link",
            PeerPath::Tunnel => "tunnel",
            PeerPath::None => "-",
        };
        let answered = match peer.answered_ms {
            Some(ms) => format!("{}.{} s ago", ms / 1000, ms % 1000 / 100),
            None => "-".to_owned(),
        };
        let reason = peer.reason.as_deref().or(peer.degraded.as_deref());
        table.row([
            Cell::plain(peer.id.as_str()),
            Cell::plain(peer.address.to_string()),
            Cell::plain(way),
            Cell::right(&peer.mtu.map_or_else(|| "-".to_owned(), |mtu| mtu.to_string())),
            Cell::plain(peer.version.as_deref().unwrap_or("-")),
            Cell::plain(answered),
            reason.map_or_else(|| Cell::plain(""), not_ready),
        ]);
    }
    table.print(out, style);
}

/// Renders a row per Service. Further addresses and problems go on continuation rows.
fn services(out: &mut String, status: &Status, omitted: RowCount, style: Style) {
    let count = counter(status);
    let columns = ["SERVICE", "ADDRESS", "OWNER", "PORTS", "POLICY", "PODS", "PACKETS", ""];
    let mut table = Table::new(&columns);
    table.omitted = omitted;
    let shared = status.vips.iter().filter(|vip| vip.route.as_ref().is_some_and(|it| it.everyone));
    let shared: BTreeSet<_> = shared.map(|vip| vip.address).collect();
    let max_nodes = if style.wide { usize::MAX } else { 5 };
    for service in &status.services {
        let ServiceStatus { namespace, name, addresses, owner, ports, policy, .. } = service;
        let is_shared = addresses.first().is_some_and(|address| shared.contains(address));
        let ownerless = if is_shared { "any node" } else { "-" };
        let pods = service.pods.iter().map(|(node, count)| format!("{count} on {node}"));
        let mut conditions = service.troubles.iter().map(|condition| {
            // This remedy would repeat in most rows. `doctor` gives it once.
            let is_brief = !style.wide && condition.reason == Code::LeftToOtherBalancer.name();
            match condition.text.split_once("; ") {
                Some((fact, _)) if is_brief => not_ready(fact),
                _ => not_ready(&condition.text),
            }
        });
        let mut addresses = addresses.iter().map(|address| Cell::plain(address.to_string()));
        let or_none = |text: String| if text.is_empty() { "-".to_owned() } else { text };
        table.row([
            Cell::plain(format!("{namespace}/{name}")),
            addresses.next().unwrap_or_else(|| Cell::plain("-")),
            Cell::plain(owner.as_deref().unwrap_or(ownerless)),
            Cell::plain(or_none(ports.join(" "))),
            Cell::plain(or_none(policy.clone())),
            Cell::plain(or_none(abridge(&Vec::from_iter(pods), max_nodes))),
            count(service.packets),
            conditions.next().unwrap_or_else(|| Cell::plain("")),
        ]);
        loop {
            let (address, condition) = (addresses.next(), conditions.next());
            if address.is_none() && condition.is_none() {
                break;
            }
            let blank = || Cell::plain("");
            let address = address.unwrap_or_else(blank);
            let condition = condition.unwrap_or_else(blank);
            table.row([blank(), address, blank(), blank(), blank(), blank(), blank(), condition]);
        }
    }
    table.print(out, style);
}

fn frontends(
    out: &mut String,
    status: &Status,
    omitted: RowCount,
    servers: &ServerReport,
    style: Style,
) {
    let count = counter(status);
    let mut columns =
        vec!["FRONTEND", "ADDRESS", "NODE", "PATH", "STATE", "HEALTH", "SHARE", "PACKETS"];
    if style.wide {
        columns.extend(["BYTES", "REPLIES", "REPLY BYTES", "WEIGHT"]);
    }
    if !servers.servers.is_empty() {
        columns.push("OPEN");
    }
    columns.push("");
    let mut table = Table::new(&columns);
    table.omitted = omitted;
    for frontend in &status.frontends {
        let blank = || Cell::plain("");
        let address = SocketAddr::new(frontend.address, frontend.port);
        let mut row = vec![
            Cell::plain(frontend.name.as_str()),
            Cell::plain(format!("{address}/{}", frontend.protocol)),
            blank(),
            blank(),
            blank(),
            blank(),
            blank(),
            count(frontend.packets),
        ];
        if style.wide {
            row.push(count(frontend.bytes));
        }
        table.row(row);
        for backend in &frontend.backends {
            let server =
                servers.find(&frontend.name, SocketAddr::new(backend.address, backend.port));
            table.row(backend_row(backend, server, style, count));
        }
        if frontend.backends.is_empty() {
            table.row([blank(), Cell::plain("  no backends")]);
        }
    }
    table.print(out, style);
}

/// Returns the formatter for packet counts, which only the eBPF data plane has.
fn counter(status: &Status) -> fn(u64) -> Cell {
    match &status.data_plane {
        Some(it) if it.kind != DataPlaneKind::Programs => |_| Cell::right(&"-"),
        _ => |packets| Cell::right(&packets),
    }
}

/// That a server takes no new connections on purpose says more than its readiness.
fn state_cell(state: BackendState, server: Option<&ServerStatus>) -> Cell {
    match (server.map(|server| server.state), state) {
        (Some(state @ (ServerState::Draining | ServerState::Disabled)), _) => state.cell(),
        (_, BackendState::Ready) => ready("ready"),
        (_, BackendState::NotReady) => not_ready("not ready"),
    }
}

fn backend_row(
    backend: &BackendStatus,
    server: Option<&ServerStatus>,
    style: Style,
    count: fn(u64) -> Cell,
) -> Vec<Cell> {
    let way = match backend.way {
        BackendPath::Here => "here",
        BackendPath::Peer => "peer",
        BackendPath::Tunnel => "tunnel",
        BackendPath::Nat => "nat",
        BackendPath::None => "-",
    };
    let mut row = vec![
        Cell::plain(""),
        Cell::plain(format!("  {}", SocketAddr::new(backend.address, backend.port))),
        Cell::plain(backend.node.as_deref().unwrap_or("-")),
        Cell::plain(way),
        state_cell(backend.state, server),
        shared_health_cell(backend),
        Cell::right(&format!("{:.1}%", backend.share * 100.0)),
        count(backend.packets),
    ];
    if style.wide {
        row.extend([
            count(backend.bytes),
            count(backend.reply_packets),
            count(backend.reply_bytes),
            Cell::right(&backend.weight),
        ]);
    }
    row.extend(server.map(ServerStatus::connections_cell));
    let problem = backend.connections.problem.as_ref().map(|finding| &*finding.evidence);
    let failed_check = backend.health.as_ref().filter(|health| !health.up);
    let error = failed_check.and_then(|health| health.error.as_deref());
    let shared = backend.connections.shared.then_some("counts shared with other frontends");
    row.push(Cell::plain(backend.reason.as_deref().or(problem).or(error).or(shared).unwrap_or("")));
    row
}

fn proxies(out: &mut String, status: &Status, servers: &ServerReport, style: Style) {
    let columns =
        ["PROXY", "ADDRESS", "STATE", "HEALTH", "SHARE", "OPEN", "REQUESTS", "FAILED", ""];
    let mut table = Table::new(&columns);
    let blank = || Cell::plain("");
    for proxy in &status.proxies {
        let address = SocketAddr::new(proxy.address, proxy.port);
        let queued = servers.queued.get(&proxy.name).filter(|count| **count > 0);
        let is_http = proxy.backends.iter().any(|it| it.url.starts_with("http"));
        let state = if proxy.listening {
            ready("listening")
        } else if status.should_listen(proxy) {
            not_ready("failed")
        } else {
            Cell::plain("elsewhere")
        };
        table.row([
            Cell::plain(proxy.name.as_str()),
            Cell::plain(format!("{address}/{}", if is_http { "http" } else { "tcp" })),
            state,
            blank(),
            blank(),
            Cell::right(&proxy.connections),
            Cell::right(&proxy.requests),
            Cell::right(&proxy.failed),
            Cell::plain(queued.map(|count| format!("{count} queued")).unwrap_or_default()),
        ]);
        for backend in &proxy.backends {
            let server = servers.find(&proxy.name, backend.address);
            table.row([
                blank(),
                Cell::plain(format!("  {}", backend.url)),
                state_cell(backend.state, server),
                health(backend.health.as_ref()),
                Cell::right(&format!("{:.1}%", backend.share * 100.0)),
                server.map_or_else(blank, ServerStatus::connections_cell),
                blank(),
                blank(),
                Cell::plain(backend.reason.as_deref().unwrap_or("")),
            ]);
        }
        if proxy.backends.is_empty() {
            table.row([blank(), Cell::plain("  no backends")]);
        }
    }
    table.print(out, style);
}

/// Renders the shared health verdict, and the local result if it differs.
fn shared_health_cell(backend: &BackendStatus) -> Cell {
    match (backend.agreed, backend.health.as_ref()) {
        (Some(agreed), Some(seen)) if seen.up != agreed => {
            let here = format_health_duration(seen);
            if agreed {
                Cell::plain(format!("up, here {here}"))
            } else {
                not_ready(&format!("down, here {here}"))
            }
        }
        (_, seen) => health(seen),
    }
}

fn health(health: Option<&HealthStatus>) -> Cell {
    let Some(health) = health else { return Cell::plain("-") };
    if health.up {
        Cell::plain(format_health_duration(health))
    } else {
        not_ready(&format_health_duration(health))
    }
}

fn format_health_duration(HealthStatus { up, for_seconds, .. }: &HealthStatus) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "m")];
    let unit = units.into_iter().find(|(size, _)| for_seconds >= size).unwrap_or((1, "s"));
    let what = if *up { "up" } else { "down" };
    format!("{what} {}{}", for_seconds / unit.0, unit.1)
}

fn counters(out: &mut String, status: &Status, style: Style) {
    let mut table = Table::new(&["COUNTER", "PACKETS"]);
    for (name, count) in status.counters.iter().filter(|(_, count)| **count > 0) {
        table.row([Cell::plain(name.as_str()), Cell::right(count)]);
    }
    table.print(out, style);
}

#[cfg(test)]
mod tests;
