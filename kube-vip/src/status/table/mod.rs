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
use super::{Code, Condition, ProxyStatus, Severity};
use crate::features;
use crate::text::words::{abridge, printable};

/// Renders the status as tables.
pub fn render(status: &Status, style: Style) -> String {
    render_brief(status, Omitted::default(), None, &ServerReport::default(), style)
}

/// Renders the whole output of `kube-vip status`, for a status from which the agent has left out the `omitted` rows.
///
/// `conditions`, if known, give the severity of the status's warnings, which are only texts.
pub(crate) fn render_brief(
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
        let ownerless = if is_on_every_node(vip) { "any node" } else { "unknown" };
        table.row([
            Cell::plain(vip.address.to_string()),
            Cell::plain(vip.owner.as_deref().unwrap_or(ownerless)),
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

/// The cell that shows a VIP's state on this host. It is red if ownership (`owned`) and the address's presence on an
/// interface (`held`) disagree, unless the VIP is deliberately `unassigned`. A routed VIP shows whether it is announced
/// instead.
fn ownership_cell(vip: &VipStatus) -> Cell {
    if let Some(route) = &vip.route {
        return route.cell();
    }

    match (vip.owned, vip.held) {
        (true, true) => ready("owned"),
        (true, false) if vip.unassigned => ready("owned"),
        (true, false) => not_ready("owned, not held"),
        (false, true) => not_ready("held, not owned"),
        (false, false) => Cell::plain("-"),
    }
}

fn lease_cell(vip: &VipStatus) -> Cell {
    let Some(lease) = &vip.lease else { return Cell::plain("-") };
    Cell::plain(match lease.remaining_ms {
        None => format!("epoch {}, no expiry", lease.epoch),
        Some(ms) => format!("epoch {}, {} left", lease.epoch, format_seconds(ms)),
    })
}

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
        for ConflictStatus { mac, peer, interface, by, heard_seconds, .. } in &vip.conflicts {
            let who = peer.as_ref().map(|peer| format!(" ({peer})")).unwrap_or_default();
            let _ = writeln!(
                out,
                "{label}: {mac}{who} on {interface} claims {} by {by}, last {heard_seconds} s ago",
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

/// Renders a row per Service. Further addresses and problems go on continuation rows.
fn write_services(out: &mut String, status: &Status, omitted: RowCount, style: Style) {
    let columns = ["SERVICE", "ADDRESS", "OWNER", "PORTS", "POLICY", "PODS", "PACKETS", ""];
    let mut table = Table::new(&columns);
    table.omitted = omitted;

    let count_cell = count_formatter(status);
    let shared: BTreeSet<IpAddr> =
        status.vips.iter().filter(|vip| is_on_every_node(vip)).map(|vip| vip.address).collect();

    for service in &status.services {
        let ServiceStatus { namespace, name, addresses, owner, ports, policy, .. } = service;
        let is_shared = addresses.first().is_some_and(|address| shared.contains(address));
        let ownerless = if is_shared { "any node" } else { "-" };
        table.row([
            Cell::plain(format!("{namespace}/{name}")),
            optional(addresses.first()),
            Cell::plain(owner.as_deref().unwrap_or(ownerless)),
            text_or_dash(&ports.join(" ")),
            text_or_dash(policy),
            pods_cell(service, style),
            count_cell(service.packets),
            problem_cell(service.troubles.first(), style),
        ]);

        for index in 1..addresses.len().max(service.troubles.len()) {
            let address =
                addresses.get(index).map_or_else(blank, |address| Cell::plain(address.to_string()));
            let problem = problem_cell(service.troubles.get(index), style);
            table.row([blank(), address, blank(), blank(), blank(), blank(), blank(), problem]);
        }
    }
    table.print(out, style);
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

    // This remedy would repeat in most rows. `doctor` gives it once.
    let omit_remedy = !style.wide && problem.reason == Code::LeftToOtherBalancer.name();
    // The text has the form `fact; remedy`.
    match problem.text.split_once("; ") {
        Some((fact, _)) if omit_remedy => not_ready(fact),
        _ => not_ready(&problem.text),
    }
}

fn blank() -> Cell {
    Cell::plain("")
}

fn text_or_dash(text: &str) -> Cell {
    Cell::plain(if text.is_empty() { "-" } else { text })
}

/// Renders a row for each frontend, followed by an indented row for each of its backends.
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

/// The headings of the table of frontends.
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

/// A frontend's own row, which leaves the columns of backends blank.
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

/// Shows a draining or disabled server as such, because that says more than its readiness.
fn state_cell(state: BackendState, server: Option<&ServerStatus>) -> Cell {
    match (server.map(|server| server.state), state) {
        (Some(state @ (ServerState::Draining | ServerState::Disabled)), _) => state.cell(),
        (_, BackendState::Ready) => ready("ready"),
        (_, BackendState::NotReady) => not_ready("not ready"),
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
    row.extend(server.map(ServerStatus::connections_cell));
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
            table.row([
                blank(),
                Cell::plain(format!("  {}", backend.url)),
                state_cell(backend.state, server),
                health_cell(backend.health.as_ref()),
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
    let queued = servers.queued.get(&proxy.name).filter(|count| **count > 0);

    [
        Cell::plain(proxy.name.as_str()),
        Cell::plain(format!("{address}/{protocol}")),
        state,
        blank(),
        blank(),
        Cell::right(&proxy.connections),
        Cell::right(&proxy.requests),
        Cell::right(&proxy.failed),
        Cell::plain(queued.map(|count| format!("{count} queued")).unwrap_or_default()),
    ]
}

/// The cell for a backend's health. If the cluster's verdict (`agreed`) differs from this host's own check, it shows
/// both.
fn shared_health_cell(backend: &BackendStatus) -> Cell {
    match (backend.agreed, backend.health.as_ref()) {
        (Some(agreed), Some(local)) if local.up != agreed => {
            let here = format_health_duration(local);
            if agreed {
                Cell::plain(format!("up, here {here}"))
            } else {
                not_ready(&format!("down, here {here}"))
            }
        }
        (_, local) => health_cell(local),
    }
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
fn format_health_duration(HealthStatus { up, for_seconds, .. }: &HealthStatus) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "m")];
    let (unit_seconds, unit) =
        units.into_iter().find(|(size, _)| for_seconds >= size).unwrap_or((1, "s"));
    let state = if *up { "up" } else { "down" };
    format!("{state} {}{unit}", for_seconds / unit_seconds)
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
