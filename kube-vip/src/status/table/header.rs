//! Renders the lines above the tables: readiness, hooks, fence, election and replication.

use std::cmp::Reverse;
use std::fmt::Write as _;

use crate::status::columns::{Style, not_ready, ready};
use crate::status::{
    ClientsPath, ClientsStatus, DataPlaneKind, DataPlaneStatus, EgressMode, FailoverDelay,
    FenceStatus, FenceStrength, KubernetesStatus, QuorumHostStatus, QuorumRole, QuorumStatus,
    ReplicationHostStatus, ReplicationStatus, Status, XdpMode,
};

/// Writes the lines at the top of `kube-vip status`: the agent's identity and readiness, its data plane, its cluster,
/// and any rejected configuration.
pub(super) fn write(out: &mut String, status: &Status, style: Style) {
    let Status { instance, version, host, pid, .. } = status;
    let state = if status.ready { ready("ready") } else { not_ready("not ready") };
    let state = state.paint(style);
    let _ = writeln!(out, "{host}: {state} (instance {instance}, pid {pid}, version {version})");

    if let Some(data_plane) = &status.data_plane {
        write_data_plane(out, data_plane);
    }
    write_hooks(out, status);
    if let Some(kubernetes) = &status.kubernetes {
        write_kubernetes(out, kubernetes);
    }
    if let Some(quorum) = &status.quorum {
        write_quorum(out, quorum, style);
    }

    // Only the eBPF data plane has flows to replicate. With any other, only a replication error is shown.
    let has_flows =
        status.data_plane.as_ref().is_none_or(|plane| plane.kind == DataPlaneKind::Programs);
    if let Some(replication) = &status.replication
        && (has_flows || replication.trouble.is_some())
    {
        write_replication(out, replication, style);
    }

    if let Some(reason) = &status.config.refused {
        let refused = not_ready("refused").paint(style);
        let _ = writeln!(out, "configuration {} {refused}: {reason}", status.config.path);
    }
    out.push('\n');
}

/// Writes a line for each interface with its eBPF hooks, one for the fence, which stops a former owner from using a
/// VIP, and one for how clients on this host are served. A line ends with the reason for a fallback, if there is one.
fn write_hooks(out: &mut String, status: &Status) {
    for uplink in &status.uplinks {
        let summary =
            format!("{}, {}", describe_ingress(uplink.xdp), describe_egress(uplink.egress));
        let reason = omit_repeated_reason(status, uplink.reason.as_deref());
        write_line(out, &uplink.name, &summary, reason);
    }

    if let Some(FenceStatus { strength, reason }) = &status.fence {
        write_line(out, "fence", describe_fence(*strength), reason.as_deref());
    }

    for device in &status.reply_devices {
        let summary = format!("replies only, {}", describe_egress(device.egress));
        let reason = omit_repeated_reason(status, device.reason.as_deref());
        write_line(out, &device.name, &summary, reason);
    }

    let reason = omit_repeated_reason(status, status.clients.reason.as_deref());
    write_line(out, "clients on this host", describe_clients_path(&status.clients), reason);
}

/// Returns `reason`, unless it is the data plane's own, which would otherwise be repeated on every line.
fn omit_repeated_reason<'a>(status: &Status, reason: Option<&'a str>) -> Option<&'a str> {
    let data_plane_reason = status.data_plane.as_ref().and_then(|plane| plane.reason.as_deref());
    if reason == data_plane_reason { None } else { reason }
}

/// Writes the API server's address and the Lease's name. Then describes the current outage of the API server, or else
/// what one would do to the VIPs, and lists the Leases whose failover is delayed.
fn write_kubernetes(out: &mut String, kubernetes: &KubernetesStatus) {
    let KubernetesStatus { server, lease, outage, .. } = kubernetes;
    let lease = lease.as_ref().map(|lease| format!(", Lease {lease}")).unwrap_or_default();
    let server = server.as_deref().unwrap_or("API server address unknown");
    let _ = writeln!(out, "Kubernetes: {server}{lease}");

    let reason = outage.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    if let Some(current_outage) = outage.summary() {
        let _ = writeln!(out, "{current_outage}{reason}");
    } else if let Some(effect) = outage.effect() {
        let _ = writeln!(out, "without the API server, {effect}{reason}");
    }

    write_failover_delays(out, &outage.failover_delays);
}

/// Writes which data plane is used instead of eBPF, why, and how to enable eBPF. Writes nothing if eBPF is in use.
fn write_data_plane(out: &mut String, data_plane: &DataPlaneStatus) {
    let DataPlaneStatus { kind, reason, remedy } = data_plane;
    let summary = match kind {
        DataPlaneKind::Programs => return,
        DataPlaneKind::Nftables => "nftables NAT",
        DataPlaneKind::None => "no load balancing",
    };
    write_line(out, "data plane", summary, reason.as_deref());
    if let Some(remedy) = remedy {
        let _ = writeln!(out, "data plane: to enable eBPF, {remedy}");
    }
}

/// Describes the fence, the mechanism that stops this host from using a VIP after its lease has expired, and when it
/// takes effect.
fn describe_fence(strength: FenceStrength) -> &'static str {
    match strength {
        FenceStrength::Programs => "eBPF, at lease expiry",
        FenceStrength::Nftables => "nftables, at lease expiry",
        FenceStrength::Lifetime => "address lifetime, seconds after lease expiry",
        FenceStrength::None => "none",
    }
}

/// Writes the line `name: summary (reason)`. The reason is optional.
fn write_line(out: &mut String, name: &str, summary: &str, reason: Option<&str>) {
    let _ = write!(out, "{name}: {summary}");
    if let Some(reason) = reason {
        let _ = write!(out, " ({reason})");
    }
    out.push('\n');
}

/// Describes how connections from this host's own processes reach a VIP: redirected straight to a backend, or through
/// the VIP's owner.
fn describe_clients_path(clients: &ClientsStatus) -> &'static str {
    match (clients.way, clients.processes.as_str()) {
        // `Led` means redirected by eBPF socket hooks. "all" extends that to the processes of containers.
        (ClientsPath::Led, "all") => "redirected to backends, in all network namespaces",
        (ClientsPath::Led, _) => "redirected to backends",
        (ClientsPath::Owner, _) => "through the owner",
    }
}

/// Writes a line with the Raft quorum's leader and members, and then a line for each of its problems.
fn write_quorum(out: &mut String, quorum: &QuorumStatus, style: Style) {
    let summary = match quorum.role {
        QuorumRole::Leader => "this host is the leader".to_owned(),
        QuorumRole::Outside => not_ready("this host is not a member yet").paint(style),
        QuorumRole::Learner | QuorumRole::Voter => match &quorum.leader {
            Some(leader) => format!("leader {leader}"),
            None => not_ready("no leader").paint(style),
        },
    };
    let _ = write!(out, "quorum: {summary}");

    write_members(out, quorum, "voters", |host| {
        matches!(host.role, QuorumRole::Voter | QuorumRole::Leader)
    });
    write_members(out, quorum, "learners", |host| host.role == QuorumRole::Learner);
    write_members(out, quorum, "witness", |host| host.witness);
    write_members(out, quorum, "drained", |host| host.drained);
    if quorum.changing {
        out.push_str("; membership change in progress");
    }
    out.push('\n');

    write_quorum_problems(out, quorum, style);
}

/// Writes a line for each problem of the Raft quorum: VIPs that only some hosts configure, hosts on which the
/// membership and the configuration disagree, and an error that keeps this host from participating.
fn write_quorum_problems(out: &mut String, quorum: &QuorumStatus, style: Style) {
    let partly_configured_vips = &quorum.differing;
    if !partly_configured_vips.is_empty() {
        let vips: Vec<_> = partly_configured_vips.iter().map(ToString::to_string).collect();
        let _ = writeln!(out, "quorum: VIPs not configured on all hosts: {}", vips.join(", "));
    }
    let mismatched_hosts = &quorum.strangers;
    if !mismatched_hosts.is_empty() {
        let hosts = mismatched_hosts.join(", ");
        let _ = writeln!(out, "quorum: {hosts}: membership differs from this host's configuration");
    }
    if let Some(error) = &quorum.trouble {
        let _ = writeln!(out, "quorum: {}", not_ready(error).paint(style));
    }
}

/// Appends `; label id id …` to the current line, with the IDs of the quorum's hosts for which `is_selected` holds.
/// Appends nothing if there are none.
fn write_members(
    out: &mut String,
    quorum: &QuorumStatus,
    label: &str,
    is_selected: fn(&QuorumHostStatus) -> bool,
) {
    let hosts = quorum.hosts.iter().filter(|host| is_selected(host));
    let ids: Vec<_> = hosts.map(|host| host.id.as_str()).collect();
    if !ids.is_empty() {
        let _ = write!(out, "; {label} {}", ids.join(" "));
    }
}

/// Writes one line with the lag of flow replication to each peer, or with the error that prevents replication. Unless
/// the style is wide, a long list is cut down to the peers that are worst off.
fn write_replication(out: &mut String, replication: &ReplicationStatus, style: Style) {
    const MAX_HOSTS: usize = 10;

    if let Some(error) = &replication.trouble {
        let state = not_ready("unavailable").paint(style);
        let _ = writeln!(out, "flow replication: {state}: {error}");
        return;
    }
    if replication.hosts.is_empty() {
        return;
    }

    let mut listed: Vec<_> = replication.hosts.iter().collect();
    let mut omitted = Vec::new();
    if listed.len() > MAX_HOSTS && !style.wide {
        // List the unreachable hosts first, and then the slowest.
        listed.sort_by_key(|host| (host.reached, Reverse(host.lag_ms)));
        omitted = listed.split_off(MAX_HOSTS);
    }

    let mut descriptions: Vec<_> =
        listed.into_iter().map(|host| describe_replication_lag(host, style)).collect();
    if !omitted.is_empty() {
        descriptions.push(describe_omitted_hosts(&omitted));
    }
    let _ = writeln!(out, "flow replication: {}", descriptions.join(", "));
}

/// Counts the peers that a shortened list leaves out, and the unreachable ones among them.
fn describe_omitted_hosts(hosts: &[&ReplicationHostStatus]) -> String {
    let unreachable = hosts.iter().filter(|host| !host.reached).count();
    if unreachable == 0 {
        format!("and {} more", hosts.len())
    } else {
        format!("and {} more, of which {unreachable} unreachable", hosts.len())
    }
}

/// Describes how far flow replication to one peer lags: the number of updates that wait, if any, and the delay.
fn describe_replication_lag(host: &ReplicationHostStatus, style: Style) -> String {
    let ReplicationHostStatus { id, reached, behind, lag_ms, .. } = host;
    if !reached {
        not_ready(&format!("{id} unreachable")).paint(style)
    } else if *behind == 0 {
        format!("{id} within {lag_ms} ms")
    } else {
        format!("{id} {behind} behind, {lag_ms} ms")
    }
}

fn describe_ingress(mode: XdpMode) -> &'static str {
    match mode {
        XdpMode::Native => "native XDP",
        XdpMode::Generic => "generic XDP",
        XdpMode::Tc => "TC ingress",
        XdpMode::None => "no XDP",
    }
}

fn describe_egress(mode: EgressMode) -> &'static str {
    match mode {
        EgressMode::Tcx => "tcx",
        EgressMode::Clsact => "clsact",
        EgressMode::None => "no egress program",
    }
}

/// Writes a line for each of the first few Leases whose failover is delayed, and says where to find the rest.
fn write_failover_delays(out: &mut String, delays: &[FailoverDelay]) {
    const MAX_LINES: usize = 3;
    for delay in delays.iter().take(MAX_LINES) {
        let _ = writeln!(out, "{delay}");
    }
    if delays.len() > MAX_LINES {
        let _ = writeln!(out, "-o json lists all {} Leases with such a delay", delays.len());
    }
}
