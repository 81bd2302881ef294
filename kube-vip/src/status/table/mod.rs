//! Renders the status as text tables.

mod header;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

use super::brief::Omitted;
use super::columns::{Cell, RowCount, Style, Table, not_ready, optional, ready};
use super::host::{ServerReport, ServerState, ServerStatus};
use super::model::{
    BackendPath, BackendState, BackendStatus, ConflictStatus, DataPlaneKind, FrontendStatus,
    HealthStatus, PeerPath, Status, VipStatus,
};
use super::routing;
use super::services::{ServiceProblem, ServiceStatus};
use super::{Code, Condition, ProxyBackendStatus, ProxyStatus, Severity};
use crate::features;
use crate::text::words::{abridge, printable};

/// Renders the status as tables.
pub(crate) fn render(status: &Status, style: Style) -> String {
    render_status(status, Omitted::default(), None, &ServerReport::default(), style)
}

/// Renders the whole output of `kube-vip status`: a header, the tables, and then warnings and notices.
///
/// `omitted` counts the rows that the agent has left out of a large status. `conditions`, if known, replace the
/// status's warnings, which are only texts without a severity.
pub(crate) fn render_status(
    status: &Status,
    omitted: Omitted,
    conditions: Option<&[Condition]>,
    servers: &ServerReport,
    style: Style,
) -> String {
    let mut out = String::new();
    header::write(&mut out, status, style);
    if let Some(routing) = &status.routing {
        routing::render(&mut out, routing, style);
    }
    super::vrrp::render(&mut out, &status.vrrp, style);

    write_vips(&mut out, status, style);
    write_conflicts(&mut out, status, style);
    write_peers(&mut out, status, style);
    write_services(&mut out, status, omitted.services, style);
    for feature in features::ALL {
        (feature.render)(&mut out, status, style);
    }
    write_frontends(&mut out, status, omitted.frontends, servers, style);
    super::handshakes::render(&mut out, &status.frontends, style);
    write_proxies(&mut out, status, servers, style);

    write_warnings(&mut out, status, conditions, style);
    if style.wide {
        write_counters(&mut out, status, style);
    }
    write_notices(&mut out, status, style);

    out.truncate(out.trim_end().len());
    out.push('\n');
    out
}

/// Writes the notices that are not already warnings. Unless the style is wide, only their number is given.
fn write_notices(out: &mut String, status: &Status, style: Style) {
    let mut notices = Vec::from_iter(&status.notices);
    notices.retain(|notice| !status.warnings.contains(notice));

    if style.wide {
        for notice in notices {
            let _ = writeln!(out, "note: {}", printable(notice));
        }
    } else if !notices.is_empty() {
        let count = notices.len();
        let plural = if count == 1 { "" } else { "s" };
        let _ = writeln!(out, "{count} note{plural}: kube-vip status -o wide");
    }
}

/// Writes a line for each warning, which is labelled as an error if its condition is one. Without `conditions`, the
/// status's warning texts are used, which have no severity.
fn write_warnings(
    out: &mut String,
    status: &Status,
    conditions: Option<&[Condition]>,
    style: Style,
) {
    let Some(conditions) = conditions else {
        for text in &status.warnings {
            write_warning(out, Severity::Warning, text, style);
        }
        return;
    };

    for condition in conditions {
        let severity = match condition.severity {
            Severity::Error => Severity::Error,
            Severity::Warning | Severity::Note => Severity::Warning,
        };
        write_warning(out, severity, &condition.message, style);
    }
}

fn write_warning(out: &mut String, severity: Severity, text: &str, style: Style) {
    let _ = writeln!(out, "{}: {}", not_ready(severity.name()).paint(style), printable(text));
}

/// Writes the table of VIPs, with each one's owner, its state on this host and its lease.
fn write_vips(out: &mut String, status: &Status, style: Style) {
    let mut table = Table::new(&["VIP", "OWNER", "HERE", "INTERFACE", "LEASE"]);
    for vip in &status.vips {
        let no_owner_text = if is_on_every_node(vip) { "any node" } else { "unknown" };
        table.row([
            Cell::plain(vip.address.to_string()),
            Cell::plain(vip.owner.as_deref().unwrap_or(no_owner_text)),
            ownership_cell(vip),
            Cell::plain(vip.interface.as_str()),
            lease_cell(vip),
        ]);
    }
    table.print(out, style);
}

fn is_on_every_node(vip: &VipStatus) -> bool {
    vip.route.as_ref().is_some_and(|route| route.everyone)
}

/// The cell that shows a VIP's state on this host. It is red if the host owns the VIP but does not have it on an
/// interface, or the reverse, unless the VIP is deliberately left unassigned. A routed VIP shows whether it is
/// announced instead.
fn ownership_cell(vip: &VipStatus) -> Cell {
    if let Some(route) = &vip.route {
        return route.cell();
    }

    let is_on_interface = vip.held;
    if vip.owned {
        // A host with very many VIPs serves some of them without assigning them to an interface.
        let is_deliberately_unassigned = vip.unassigned;
        if is_on_interface || is_deliberately_unassigned {
            ready("owned")
        } else {
            not_ready("owned, not held")
        }
    } else if is_on_interface {
        not_ready("held, not owned")
    } else {
        Cell::plain("-")
    }
}

fn lease_cell(vip: &VipStatus) -> Cell {
    let Some(lease) = &vip.lease else { return Cell::plain("-") };
    Cell::plain(match lease.remaining_ms {
        None => format!("epoch {}, no expiry", lease.epoch),
        Some(ms) => format!("epoch {}, {} left", lease.epoch, format_seconds(ms)),
    })
}

/// Formats milliseconds as seconds with one decimal, rounded down.
fn format_seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1000, ms % 1000 / 100)
}

/// Writes a line for each other host that claims one of the VIPs.
fn write_conflicts(out: &mut String, status: &Status, style: Style) {
    if status.vips.iter().all(|vip| vip.conflicts.is_empty()) {
        return;
    }

    let label = not_ready("conflict").paint(style);
    for vip in &status.vips {
        for ConflictStatus { mac, peer, interface, by: protocol, heard_seconds, .. } in
            &vip.conflicts
        {
            let peer_name = peer.as_ref().map(|peer| format!(" ({peer})")).unwrap_or_default();
            let _ = writeln!(
                out,
                "{label}: {mac}{peer_name} on {interface} claims {} by {protocol}, last {heard_seconds} s ago",
                vip.address
            );
        }
    }
    out.push('\n');
}

/// Writes the table of peers, with the path to each and the result of probing it.
fn write_peers(out: &mut String, status: &Status, style: Style) {
    let mut table = Table::new(&["PEER", "ADDRESS", "PATH", "MTU", "VERSION", "ANSWERED", ""]);
    for peer in &status.peers {
        let path = match peer.way {
            PeerPath::Link => "link",
            PeerPath::Tunnel => "tunnel",
            PeerPath::None => "-",
        };
        let answered = match peer.answered_ms {
            Some(ms) => format!("{} ago", format_seconds(ms)),
            None => "-".to_owned(),
        };
        let reason = peer.reason.as_deref().or(peer.degraded.as_deref());

        table.row([
            Cell::plain(peer.id.as_str()),
            Cell::plain(peer.address.to_string()),
            Cell::plain(path),
            Cell::right(&peer.mtu.map_or_else(|| "-".to_owned(), |mtu| mtu.to_string())),
            Cell::plain(peer.version.as_deref().unwrap_or("-")),
            Cell::plain(answered),
            reason.map_or_else(blank, not_ready),
        ]);
    }
    table.print(out, style);
}

/// Writes the table of Services. `omitted` counts the rows that the agent has left out of the status.
fn write_services(out: &mut String, status: &Status, omitted: RowCount, style: Style) {
    let columns = ["SERVICE", "ADDRESS", "OWNER", "PORTS", "POLICY", "PODS", "PACKETS", ""];
    let mut table = Table::new(&columns);
    table.omitted = omitted;

    let count_cell = count_formatter(status);
    let vips_on_every_node: BTreeSet<IpAddr> =
        status.vips.iter().filter(|vip| is_on_every_node(vip)).map(|vip| vip.address).collect();

    for service in &status.services {
        table.row(service_row(service, &vips_on_every_node, style, count_cell));

        // Each further address and problem needs a row of its own.
        let row_count = service.addresses.len().max(service.troubles.len());
        for index in 1..row_count {
            table.row(service_continuation_row(service, index, style));
        }
    }
    table.print(out, style);
}

/// A Service's first row, which has only its first address and its first problem. `count_cell` formats its packets.
fn service_row(
    service: &ServiceStatus,
    vips_on_every_node: &BTreeSet<IpAddr>,
    style: Style,
    count_cell: fn(u64) -> Cell,
) -> [Cell; 8] {
    let ServiceStatus { namespace, name, addresses, owner, ports, policy, .. } = service;
    let needs_no_owner =
        addresses.first().is_some_and(|address| vips_on_every_node.contains(address));
    let no_owner_text = if needs_no_owner { "any node" } else { "-" };

    [
        Cell::plain(format!("{namespace}/{name}")),
        optional(addresses.first()),
        Cell::plain(owner.as_deref().unwrap_or(no_owner_text)),
        text_or_dash(&ports.join(" ")),
        text_or_dash(policy),
        pods_cell(service, style),
        count_cell(service.packets),
        problem_cell(service.troubles.first(), style),
    ]
}

/// A further row of a Service, which is blank except for its address and its problem at `index`.
fn service_continuation_row(service: &ServiceStatus, index: usize, style: Style) -> [Cell; 8] {
    let address = match service.addresses.get(index) {
        Some(address) => Cell::plain(address.to_string()),
        None => blank(),
    };
    let problem = problem_cell(service.troubles.get(index), style);
    [blank(), address, blank(), blank(), blank(), blank(), blank(), problem]
}

/// The cell with the number of a Service's Pods on each node. Unless the style is wide, only the first few nodes are
/// listed.
fn pods_cell(service: &ServiceStatus, style: Style) -> Cell {
    let max_nodes = if style.wide { usize::MAX } else { 5 };
    let pods: Vec<_> =
        service.pods.iter().map(|(node, count)| format!("{count} on {node}")).collect();
    text_or_dash(&abridge(&pods, max_nodes))
}

/// The red cell for a Service's problem, or a blank one if it has none.
fn problem_cell(problem: Option<&ServiceProblem>, style: Style) -> Cell {
    let Some(problem) = problem else { return blank() };

    // A problem's text has the form `fact; remedy`. If another load balancer serves the Services, the same remedy would
    // repeat in most rows, so only the wide style shows it.
    let omits_remedy = !style.wide && problem.reason == Code::LeftToOtherBalancer.name();
    if omits_remedy && let Some((fact, _remedy)) = problem.text.split_once("; ") {
        return not_ready(fact);
    }
    not_ready(&problem.text)
}

fn blank() -> Cell {
    Cell::plain("")
}

fn text_or_dash(text: &str) -> Cell {
    Cell::plain(if text.is_empty() { "-" } else { text })
}

/// Writes a row for each frontend, followed by an indented row for each of its backends. `omitted` counts the rows that
/// the agent has left out of the status, and `servers` has further details of the backends outside Kubernetes.
fn write_frontends(
    out: &mut String,
    status: &Status,
    omitted: RowCount,
    servers: &ServerReport,
    style: Style,
) {
    let mut table = Table::new(&frontend_columns(servers, style));
    table.omitted = omitted;

    let count_cell = count_formatter(status);
    for frontend in &status.frontends {
        table.row(frontend_row(frontend, style, count_cell));
        for backend in &frontend.backends {
            let server =
                servers.find(&frontend.name, SocketAddr::new(backend.address, backend.port));
            table.row(backend_row(backend, server, style, count_cell));
        }
        if frontend.backends.is_empty() {
            table.row([blank(), Cell::plain("  no backends")]);
        }
    }
    table.print(out, style);
}

/// The headings of the table of frontends. `OPEN`, the number of open connections, appears only if `servers` lists any.
/// The last column holds remarks, and has no heading.
fn frontend_columns(servers: &ServerReport, style: Style) -> Vec<&'static str> {
    let mut columns =
        vec!["FRONTEND", "ADDRESS", "NODE", "PATH", "STATE", "HEALTH", "SHARE", "PACKETS"];
    if style.wide {
        columns.extend(["BYTES", "REPLIES", "REPLY BYTES", "WEIGHT"]);
    }
    if !servers.servers.is_empty() {
        columns.push("OPEN");
    }
    columns.push("");
    columns
}

/// A frontend's own row, which leaves the columns of backends blank. `count_cell` formats its packet and byte counts.
fn frontend_row(frontend: &FrontendStatus, style: Style, count_cell: fn(u64) -> Cell) -> Vec<Cell> {
    let address = SocketAddr::new(frontend.address, frontend.port);
    let mut row = vec![
        Cell::plain(frontend.name.as_str()),
        Cell::plain(format!("{address}/{}", frontend.protocol)),
        blank(),
        blank(),
        blank(),
        blank(),
        blank(),
        count_cell(frontend.packets),
    ];
    if style.wide {
        row.push(count_cell(frontend.bytes));
    }
    row
}

/// Returns the formatter for packet counts, which only the eBPF data plane has.
fn count_formatter(status: &Status) -> fn(u64) -> Cell {
    match &status.data_plane {
        Some(data_plane) if data_plane.kind != DataPlaneKind::Programs => |_| Cell::right(&"-"),
        _ => |packets| Cell::right(&packets),
    }
}

/// The cell that shows whether a backend is ready. If its `server` is draining or disabled, that is shown instead,
/// because it says more.
fn state_cell(state: BackendState, server: Option<&ServerStatus>) -> Cell {
    if let Some(server) = server
        && matches!(server.state, ServerState::Draining | ServerState::Disabled)
    {
        return server.state.cell();
    }

    match state {
        BackendState::Ready => ready("ready"),
        BackendState::NotReady => not_ready("not ready"),
    }
}

/// A backend's row in the table of frontends. `server` is its entry in the server report, if it has one, and
/// `count_cell` formats its packet and byte counts.
fn backend_row(
    backend: &BackendStatus,
    server: Option<&ServerStatus>,
    style: Style,
    count_cell: fn(u64) -> Cell,
) -> Vec<Cell> {
    let path = match backend.way {
        BackendPath::Here => "here",
        BackendPath::Peer => "peer",
        BackendPath::Tunnel => "tunnel",
        BackendPath::Nat => "nat",
        BackendPath::None => "-",
    };

    let mut row = vec![
        blank(),
        Cell::plain(format!("  {}", SocketAddr::new(backend.address, backend.port))),
        Cell::plain(backend.node.as_deref().unwrap_or("-")),
        Cell::plain(path),
        state_cell(backend.state, server),
        shared_health_cell(backend),
        Cell::right(&format!("{:.1}%", backend.share * 100.0)),
        count_cell(backend.packets),
    ];
    if style.wide {
        row.extend([
            count_cell(backend.bytes),
            count_cell(backend.reply_packets),
            count_cell(backend.reply_bytes),
            Cell::right(&backend.weight),
        ]);
    }
    if let Some(server) = server {
        row.push(server.connections_cell());
    }
    row.push(Cell::plain(backend_remark(backend)));
    row
}

/// Returns the most important remark about a backend, or an empty string.
fn backend_remark(backend: &BackendStatus) -> &str {
    if let Some(reason) = &backend.reason {
        return reason;
    }
    if let Some(finding) = &backend.connections.problem {
        return &finding.evidence;
    }
    if let Some(HealthStatus { up: false, error: Some(error), .. }) = &backend.health {
        return error;
    }
    if backend.connections.shared { "counts shared with other frontends" } else { "" }
}

/// Writes a row for each HTTP or TCP proxy, followed by an indented row for each of its backends.
fn write_proxies(out: &mut String, status: &Status, servers: &ServerReport, style: Style) {
    let columns =
        ["PROXY", "ADDRESS", "STATE", "HEALTH", "SHARE", "OPEN", "REQUESTS", "FAILED", ""];
    let mut table = Table::new(&columns);

    for proxy in &status.proxies {
        table.row(proxy_row(proxy, status, servers));

        for backend in &proxy.backends {
            let server = servers.find(&proxy.name, backend.address);
            table.row(proxy_backend_row(backend, server));
        }
        if proxy.backends.is_empty() {
            table.row([blank(), Cell::plain("  no backends")]);
        }
    }
    table.print(out, style);
}

/// A backend's row in the table of proxies. `server` is its entry in the server report, if it has one.
fn proxy_backend_row(backend: &ProxyBackendStatus, server: Option<&ServerStatus>) -> [Cell; 9] {
    [
        blank(),
        Cell::plain(format!("  {}", backend.url)),
        state_cell(backend.state, server),
        health_cell(backend.health.as_ref()),
        Cell::right(&format!("{:.1}%", backend.share * 100.0)),
        server.map_or_else(blank, ServerStatus::connections_cell),
        blank(),
        blank(),
        Cell::plain(backend.reason.as_deref().unwrap_or("")),
    ]
}

/// A proxy's own row, which leaves the columns of backends blank. Its state is `elsewhere` if this host is not the one
/// that should listen.
fn proxy_row(proxy: &ProxyStatus, status: &Status, servers: &ServerReport) -> [Cell; 9] {
    let address = SocketAddr::new(proxy.address, proxy.port);
    let is_http = proxy.backends.iter().any(|backend| backend.url.starts_with("http"));
    let protocol = if is_http { "http" } else { "tcp" };

    let state = if proxy.listening {
        ready("listening")
    } else if status.should_listen(proxy) {
        not_ready("failed")
    } else {
        Cell::plain("elsewhere")
    };
    let remark = match servers.queued.get(&proxy.name) {
        Some(count) if *count > 0 => format!("{count} queued"),
        _ => String::new(),
    };

    [
        Cell::plain(proxy.name.as_str()),
        Cell::plain(format!("{address}/{protocol}")),
        state,
        blank(),
        blank(),
        Cell::right(&proxy.connections),
        Cell::right(&proxy.requests),
        Cell::right(&proxy.failed),
        Cell::plain(remark),
    ]
}

/// The cell for a backend's health. If the verdict that the hosts share differs from this host's own check, it shows
/// both, as in `up, here down 9s`.
fn shared_health_cell(backend: &BackendStatus) -> Cell {
    if let Some(is_up_for_cluster) = backend.agreed
        && let Some(local_health) = &backend.health
        && local_health.up != is_up_for_cluster
    {
        let local_text = format_health_duration(local_health);
        return if is_up_for_cluster {
            Cell::plain(format!("up, here {local_text}"))
        } else {
            not_ready(&format!("down, here {local_text}"))
        };
    }
    health_cell(backend.health.as_ref())
}

fn health_cell(health: Option<&HealthStatus>) -> Cell {
    let Some(health) = health else { return Cell::plain("-") };
    if health.up {
        Cell::plain(format_health_duration(health))
    } else {
        not_ready(&format_health_duration(health))
    }
}

/// Formats a health state and how long it has lasted in its largest whole unit, such as `up 3h`.
fn format_health_duration(health: &HealthStatus) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;

    let state = if health.up { "up" } else { "down" };
    let seconds = health.for_seconds;
    match seconds {
        0..MINUTE => format!("{state} {seconds}s"),
        MINUTE..HOUR => format!("{state} {}m", seconds / MINUTE),
        HOUR..DAY => format!("{state} {}h", seconds / HOUR),
        _ => format!("{state} {}d", seconds / DAY),
    }
}

/// Writes the table of the data plane's packet counters that are not zero.
fn write_counters(out: &mut String, status: &Status, style: Style) {
    let mut table = Table::new(&["COUNTER", "PACKETS"]);
    for (name, count) in status.counters.iter().filter(|(_, count)| **count > 0) {
        table.row([Cell::plain(name.as_str()), Cell::right(count)]);
    }
    table.print(out, style);
}

#[cfg(test)]
mod tests;
