//! Renders the lines above the tables: readiness, hooks, fence, election and replication.

use std::cmp::Reverse;
use std::fmt::Write as _;

use crate::status::columns::{Style, not_ready, ready};
use crate::status::{
    ClientsPath, ClientsStatus, DataPlaneKind, DataPlaneStatus, EgressMode, FailoverDelay,
    FenceStatus, FenceStrength, KubernetesStatus, QuorumHostStatus, QuorumRole, QuorumStatus,
    ReplicationHostStatus, ReplicationStatus, Status, XdpMode,
};

pub(super) fn write(out: &mut String, status: &Status, style: Style) {
    let Status { instance, version, host, pid, .. } = status;
    let state = if status.ready { ready("ready") } else { not_ready("not ready") };
    let state = state.paint(style);
    let _ = writeln!(out, "{host}: {state} (instance {instance}, pid {pid}, version {version})");
    let mut known_reason = None;
    if let Some(data_plane) = &status.data_plane {
        balancer(out, data_plane);
        known_reason = data_plane.reason.as_deref();
    }
    // Do not repeat the data plane's reason on every line.
    let reason =
        |reason: &'_ Option<String>| reason.clone().filter(|it| Some(&**it) != known_reason);
    for uplink in &status.uplinks {
        let xdp = match uplink.xdp {
            XdpMode::Native => "native XDP",
            XdpMode::Generic => "generic XDP",
            XdpMode::Tc => "TC ingress",
            XdpMode::None => "no XDP",
        };
        let summary = format!("{xdp}, {}", egress(uplink.egress));
        interface(out, &uplink.name, &summary, reason(&uplink.reason).as_deref());
    }
    if let Some(FenceStatus { strength, reason }) = &status.fence {
        interface(out, "fence", fence(*strength), reason.as_deref());
    }
    for device in &status.reply_devices {
        let summary = format!("replies only, {}", egress(device.egress));
        interface(out, &device.name, &summary, reason(&device.reason).as_deref());
    }
    clients(
        out,
        &ClientsStatus { reason: reason(&status.clients.reason), ..status.clients.clone() },
    );
    if let Some(KubernetesStatus { server, lease, outage, .. }) = &status.kubernetes {
        let lease = lease.as_ref().map(|lease| format!(", Lease {lease}")).unwrap_or_default();
        let server = server.as_deref().unwrap_or("API server address unknown");
        let _ = writeln!(out, "Kubernetes: {server}{lease}");
        let plan = || Some(format!("without the API server, {}", outage.effect()?));
        if let Some(line) = outage.summary().or_else(plan) {
            let reason = outage.reason.as_ref().map(|it| format!(" ({it})")).unwrap_or_default();
            let _ = writeln!(out, "{line}{reason}");
        }
        failover_delays(out, &outage.failover_delays);
    }
    if let Some(agreed) = &status.quorum {
        out.push_str(&quorum(agreed, style));
    }
    let has_flows = status.data_plane.as_ref().is_none_or(|it| it.kind == DataPlaneKind::Programs);
    if let Some(progress) =
        status.replication.as_ref().filter(|it| has_flows || it.trouble.is_some())
    {
        replication(out, progress, style);
    }
    if let Some(reason) = &status.config.refused {
        let refused = not_ready("refused").paint(style);
        let _ = writeln!(out, "configuration {} {refused}: {reason}", status.config.path);
    }
    out.push('\n');
}

/// Describes the data plane, unless it is eBPF.
fn balancer(out: &mut String, DataPlaneStatus { kind, reason, remedy }: &DataPlaneStatus) {
    let summary = match kind {
        DataPlaneKind::Programs => return,
        DataPlaneKind::Nftables => "nftables NAT",
        DataPlaneKind::None => "no load balancing",
    };
    interface(out, "data plane", summary, reason.as_deref());
    if let Some(remedy) = remedy {
        let _ = writeln!(out, "data plane: to enable eBPF, {remedy}");
    }
}

/// Describes the fencing mechanism and when it takes effect.
fn fence(strength: FenceStrength) -> &'static str {
    match strength {
        FenceStrength::Programs => "eBPF, at lease expiry",
        FenceStrength::Nftables => "nftables, at lease expiry",
        FenceStrength::Lifetime => "address lifetime, seconds after lease expiry",
        FenceStrength::None => "none",
    }
}

fn interface(out: &mut String, name: &str, summary: &str, reason: Option<&str>) {
    let _ = write!(out, "{name}: {summary}");
    if let Some(reason) = reason {
        let _ = write!(out, " ({reason})");
    }
    out.push('\n');
}

fn clients(out: &mut String, clients: &ClientsStatus) {
    let way = match (clients.way, clients.processes.as_str()) {
        (ClientsPath::Led, "all") => "redirected to backends, in all network namespaces",
        (ClientsPath::Led, _) => "redirected to backends",
        (ClientsPath::Owner, _) => "through the owner",
    };
    let _ = write!(out, "clients on this host: {way}");
    if let Some(reason) = &clients.reason {
        let _ = write!(out, " ({reason})");
    }
    out.push('\n');
}

/// Renders a line with the leader and members, then a line for each problem.
fn quorum(quorum: &QuorumStatus, style: Style) -> String {
    let QuorumStatus {
        role,
        leader,
        hosts,
        changing,
        differing,
        strangers,
        trouble: condition,
        ..
    } = quorum;
    let summary = match role {
        QuorumRole::Leader => "this host is the leader".to_owned(),
        QuorumRole::Outside => not_ready("this host is not a member yet").paint(style),
        QuorumRole::Learner | QuorumRole::Voter => match leader {
            Some(leader) => format!("leader {leader}"),
            None => not_ready("no leader").paint(style),
        },
    };
    let mut text = format!("quorum: {summary}");
    let named = |is_selected: &dyn Fn(&&QuorumHostStatus) -> bool| -> Vec<&str> {
        hosts.iter().filter(is_selected).map(|host| host.id.as_str()).collect()
    };
    let voters = named(&|host| matches!(host.role, QuorumRole::Voter | QuorumRole::Leader));
    let learners = named(&|host| host.role == QuorumRole::Learner);
    let drained = named(&|host| host.drained);
    for (hosts, what) in [
        (voters, "voters"),
        (learners, "learners"),
        (named(&|host| host.witness), "witness"),
        (drained, "drained"),
    ] {
        if !hosts.is_empty() {
            let _ = write!(text, "; {what} {}", hosts.join(" "));
        }
    }
    if *changing {
        text.push_str("; membership change in progress");
    }
    text.push('\n');
    if !differing.is_empty() {
        let all: Vec<_> = differing.iter().map(ToString::to_string).collect();
        let _ = writeln!(text, "quorum: VIPs not configured on all hosts: {}", all.join(", "));
    }
    if !strangers.is_empty() {
        let all = strangers.join(", ");
        let _ = writeln!(text, "quorum: {all}: membership differs from this host's configuration");
    }
    if let Some(condition) = condition {
        let _ = writeln!(text, "quorum: {}", not_ready(condition).paint(style));
    }
    text
}

/// Renders the flow replication lag for each peer.
fn replication(out: &mut String, progress: &ReplicationStatus, style: Style) {
    if let Some(condition) = &progress.trouble {
        let state = not_ready("unavailable").paint(style);
        let _ = writeln!(out, "flow replication: {state}: {condition}");
        return;
    }
    if progress.hosts.is_empty() {
        return;
    }
    let of = |host: &ReplicationHostStatus| {
        let ReplicationHostStatus { id, reached, behind, lag_ms, .. } = host;
        match (reached, behind) {
            (false, _) => not_ready(&format!("{id} unreachable")).paint(style),
            (true, 0) => format!("{id} within {lag_ms} ms"),
            (true, behind) => format!("{id} {behind} behind, {lag_ms} ms"),
        }
    };
    const MAX_HOSTS: usize = 10;
    let mut hosts: Vec<_> = progress.hosts.iter().collect();
    let mut others = None;
    if hosts.len() > MAX_HOSTS && !style.wide {
        hosts.sort_by_key(|host| (host.reached, Reverse(host.lag_ms)));
        let rest = hosts.split_off(MAX_HOSTS);
        let unreachable = rest.iter().filter(|host| !host.reached).count();
        others = Some(match unreachable {
            0 => format!("and {} more", rest.len()),
            _ => format!("and {} more, of which {unreachable} unreachable", rest.len()),
        });
    }
    let hosts: Vec<_> = hosts.into_iter().map(of).chain(others).collect();
    let _ = writeln!(out, "flow replication: {}", hosts.join(", "));
}

fn egress(mode: EgressMode) -> &'static str {
    match mode {
        EgressMode::Tcx => "tcx",
        EgressMode::Clsact => "clsact",
        EgressMode::None => "no egress program",
    }
}

fn failover_delays(out: &mut String, delays: &[FailoverDelay]) {
    const MAX_LINES: usize = 3;
    for delay in delays.iter().take(MAX_LINES) {
        let _ = writeln!(out, "{delay}");
    }
    if delays.len() > MAX_LINES {
        let _ = writeln!(out, "-o json lists all {} Leases with such a delay", delays.len());
    }
}
