//! The conditions of the entries of a status: interfaces, peers, VIPs, routers, Services and backends. No I/O.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::condition::Effect;
use super::{
    BackendState, BackendStatus, Code, Condition, ConfigStatus, DataPlaneKind, EgressMode,
    FenceStrength, FrontendStatus, HOST, ProxyBackendStatus, ProxyStatus, QuorumStatus,
    ServiceStatus, SessionState, Severity, Status, TableStatus, VipStatus, XdpMode,
};
use crate::features;

pub(crate) const TWO_MASTERS: &str = "if that is a VRRP peer, allow IP protocol 112 between the hosts and give them \
                                      the same group id, otherwise remove the address there";

/// A conflict that has been silent for longer may have been resolved.
const RECENT_SECONDS: u64 = 60;

/// Finds all problems that a status shows: those of the host, of the optional features, of the configuration, and of
/// each VIP, frontend, Service and proxy. They are neither sorted nor deduplicated.
pub(crate) fn diagnose(status: &Status) -> Vec<Condition> {
    let mut found = Vec::new();
    found.extend(diagnose_data_plane(status));
    found.extend(diagnose_interfaces(status));
    found.extend(diagnose_peers(status));
    found.extend(diagnose_quorum(status));
    found.extend(routers(status));
    found.extend(diagnose_api_server(status));
    for feature in features::ALL {
        found.extend((feature.diagnose)(status));
    }
    found.extend(rejected_configuration(&status.config));

    for vip in &status.vips {
        found.extend(conflicts(status, vip));
        found.extend(no_owner(status, vip));
    }
    for frontend in &status.frontends {
        found.extend(diagnose_frontend(frontend));
    }
    for service_status in &status.services {
        found.extend(service(service_status));
    }
    for proxy_status in &status.proxies {
        found.extend(proxy(status, proxy_status));
    }
    found
}

/// The condition for a configuration whose latest change the agent has rejected, if it has.
fn rejected_configuration(config: &ConfigStatus) -> Option<Condition> {
    let error = config.refused.as_ref()?;
    let path = &config.path;
    let message = format!("the last change was rejected, and a restart would fail: {error}");
    Some(Code::InvalidConfiguration.condition(path, message, format!("correct it in {path}")))
}

/// Finds the backends of a frontend that are unhealthy, and those for which a connection probe has found a problem.
fn diagnose_frontend(frontend: &FrontendStatus) -> Vec<Condition> {
    let mut found = unhealthy(frontend);
    for backend in &frontend.backends {
        if let Some(condition) = backend.connections.probed.as_deref() {
            found.push(condition.clone());
        }
    }
    found
}

/// The condition for a host that cannot use eBPF. A `remedy` is known if a missing privilege or a limit is the cause,
/// which has a code of its own.
pub(crate) fn no_ebpf(message: impl Into<String>, remedy: Option<&str>) -> Condition {
    match remedy {
        Some(remedy) => Code::EbpfNotPermitted.condition(HOST, message, remedy),
        None => Code::EbpfUnavailable.about(HOST, message),
    }
}

/// Finds the data plane's problems: eBPF is unavailable, the fence is weak, or a table is nearly full. The fence is
/// what takes the VIPs from a host whose agent hangs.
fn diagnose_data_plane(status: &Status) -> Vec<Condition> {
    let mut found = Vec::new();
    let Some(data_plane) = &status.data_plane else { return found };
    let reason = data_plane.reason.as_deref().unwrap_or_default();
    let remedy = data_plane.remedy.as_deref();

    if data_plane.kind == DataPlaneKind::Nftables {
        found.push(no_ebpf(format!("nftables balances instead of eBPF: {reason}"), remedy));
    } else if data_plane.kind == DataPlaneKind::None && !status.frontends.is_empty() {
        let condition = no_ebpf(format!("nothing balances: {reason}"), remedy);
        found.push(condition.with_severity(Severity::Error));
    }

    // The weak fence only waits for the addresses' lifetimes to run out. Enabling eBPF remedies that too.
    if status.fence.as_ref().is_some_and(|fence| fence.strength == FenceStrength::Lifetime) {
        let condition = no_ebpf("a hung agent would keep its VIPs for up to 15 s", remedy);
        found.push(Condition { code: Code::WeakFence, ..condition });
    }

    found.extend(status.tables.iter().filter_map(table_nearly_full));
    found
}

/// The condition for a data plane table that is at least 90% full; `None` if it has more room.
fn table_nearly_full(table: &TableStatus) -> Option<Condition> {
    let TableStatus { name, used, capacity } = table;
    if *used * 10 < *capacity * 9 {
        return None;
    }

    let message = format!("{used} of {capacity} {name} are in use");
    let remedy = format!("raise `limits.{name}` and restart");
    Some(Code::TableNearlyFull.condition(name, message, remedy))
}

/// Finds the interfaces that lack an eBPF program: the ingress program that balances, or the egress program that
/// translates replies. There are none unless eBPF is the data plane.
fn diagnose_interfaces(status: &Status) -> Vec<Condition> {
    let mut found = Vec::new();
    if status.data_plane.as_ref().is_none_or(|plane| plane.kind != DataPlaneKind::Programs) {
        return found;
    }

    for uplink in &status.uplinks {
        let name = &uplink.name;
        if uplink.xdp == XdpMode::None {
            let reason = uplink.reason.as_deref().unwrap_or("not yet tried");
            let message = format!("no program is attached to {name}: {reason}");
            found.push(Code::IngressNotAttached.about(name, message));
        }
        if uplink.egress == EgressMode::None
            && let Some(reason) = &uplink.reason
        {
            found.push(replies_not_translated(name, reason));
        }
    }

    // These interfaces only carry replies, so they need no ingress program.
    for device in &status.reply_devices {
        if device.egress == EgressMode::None
            && let Some(reason) = &device.reason
        {
            let condition = replies_not_translated(&device.name, reason);
            found.push(condition.with_severity(Severity::Warning));
        }
    }
    found
}

/// The condition for an interface without the egress program, which restores the VIP as the source of replies.
fn replies_not_translated(interface: &str, reason: &str) -> Condition {
    let message = format!("replies through {interface} are not translated: {reason}");
    let remedy = format!("tc qdisc show dev {interface}");
    Code::RepliesNotTranslated.condition(interface, message, remedy)
}

/// Finds the peers to which packets are forwarded by a fallback path or not at all, and the problems of flow
/// replication to the peers' agents.
fn diagnose_peers(status: &Status) -> Vec<Condition> {
    let mut found = Vec::new();
    for peer in &status.peers {
        let id = &peer.id;
        if let Some(why_degraded) = &peer.degraded {
            found.push(Code::PathDegraded.about(id, why_degraded));
        } else if let Some(why_unreachable) = &peer.reason {
            let remedy = format!(
                "start the agent on {id} or run `kube-vip doctor` there, and allow its peer port for UDP and TCP"
            );
            found.push(Code::PeerUnreachable.condition(id, why_unreachable, remedy));
        }
    }

    found.extend(diagnose_replication(status));
    found
}

/// Finds the problems of flow replication: peers whose agent this host cannot connect to, and a failure of replication
/// as a whole. A peer is skipped if its path is already reported as down. Under a Raft quorum, no peer is reported
/// here, because replication uses the quorum's connections.
fn diagnose_replication(status: &Status) -> Vec<Condition> {
    let Some(replication) = &status.replication else { return Vec::new() };

    // A peer's `reason` says why this host cannot forward to it.
    let peers_without_path = status.peers.iter().filter(|peer| peer.reason.is_some());
    let already_reported: BTreeSet<_> = peers_without_path.map(|peer| &peer.id).collect();

    let mut found = Vec::new();
    for peer in &replication.hosts {
        let id = &peer.id;
        if peer.reached || already_reported.contains(id) || status.quorum.is_some() {
            continue;
        }

        // The same connection carries the peer's probe results for its backends.
        let message =
            format!("no connection to the agent on {id}, so its failing backends are not avoided");
        let remedy = "start that agent, or allow TCP to its peer port";
        found.push(Code::PeerUnreachable.condition(id, message, remedy));
    }

    // `trouble` is the error of replication as a whole.
    if let Some(error) = &replication.trouble {
        found.push(Code::ReplicationFailed.about(HOST, error));
    }
    found
}

/// Finds the problems of the Raft cluster: it has no quorum or leader, or its hosts are configured with different VIPs.
fn diagnose_quorum(status: &Status) -> Vec<Condition> {
    let mut found = Vec::new();
    let Some(quorum) = &status.quorum else { return found };

    found.extend(no_quorum(quorum));
    for vip in &quorum.differing {
        found.push(Code::VipsDiffer.about(vip, format!("{vip} is not configured on all hosts")));
    }
    found
}

/// The condition for a host whose Raft cluster reports an error, or has no leader that it can reach. Returns `None`
/// otherwise.
fn no_quorum(quorum: &QuorumStatus) -> Option<Condition> {
    if let Some(error) = &quorum.trouble {
        return Some(Code::NoQuorum.about(HOST, error));
    }
    quorum.leader.is_none().then(|| Code::NoLeader.about(HOST, "this host reaches no leader"))
}

/// A condition for each other host that has claimed the VIP by ARP or neighbour discovery. A recent claim is an error;
/// an older one may have been resolved, and is only a note.
pub(crate) fn conflicts(status: &Status, vip: &VipStatus) -> Vec<Condition> {
    let address = vip.address;
    let mut found = Vec::new();
    for conflict in &vip.conflicts {
        let age = conflict.heard_seconds;
        let message =
            format!("{} claimed {address} on {} {age} s ago", conflict.mac, conflict.interface);

        // With VRRP, the other host may be a second master that misses this one's advertisements.
        let remedy = if status.vrrp.is_empty() {
            let host = conflict.peer.as_ref().unwrap_or(&conflict.mac);
            format!("on {host}: ip address del {address} dev INTERFACE, or choose another VIP")
        } else {
            TWO_MASTERS.to_owned()
        };

        let severity = if age < RECENT_SECONDS { Severity::Error } else { Severity::Note };
        found.push(
            Code::VirtualIPConflict.condition(address, message, remedy).with_severity(severity),
        );
    }
    found
}

/// The condition for a VIP whose owner this host should know, but does not. If this host has no working Raft quorum,
/// the condition for that is returned instead.
pub(crate) fn no_owner(status: &Status, vip: &VipStatus) -> Option<Condition> {
    let knows_owner = vip.owner.is_some() || vip.owned;
    if !should_know_owner(status, vip) || knows_owner {
        return None;
    }

    // The other hosts may have elected an owner that this host cannot learn of.
    if let Some(cause) = status.quorum.as_ref().and_then(no_quorum) {
        return Some(cause);
    }

    let hosts_can_be_drained = status.quorum.is_some() || status.routing.is_some();
    let remedy = if hosts_can_be_drained {
        "run `kube-vip doctor` on the other hosts; `kube-vip drain --undo` restores a drained one"
    } else {
        Code::NoOwner.remedy()
    };
    // A host that is cut off cannot tell whether the others have one.
    let message = format!("this host knows no owner of {}", vip.address);
    Some(Code::NoOwner.condition(vip.address, message, remedy))
}

/// Whether a VIP is meant to have a single owner, and this host is in a position to learn which host that is.
fn should_know_owner(status: &Status, vip: &VipStatus) -> bool {
    // Raft, Leases and VRRP tell every host the owner. `election: file` does not.
    let is_elected = status.quorum.is_some() || vip.lease_name.is_some() || !status.vrrp.is_empty();
    let is_on_every_node = vip.route.as_ref().is_some_and(|route| route.everyone);
    // A VRRP group in the fault state does not listen for its master.
    let is_vrrp_faulty =
        status.vrrp.iter().any(|group| group.fault.is_some() && group.vips.contains(&vip.address));

    is_elected && !is_on_every_node && !is_vrrp_faulty
}

/// A condition for each BGP session that is down, or is established but has a problem.
pub(crate) fn routers(status: &Status) -> Vec<Condition> {
    let mut found = Vec::new();
    let Some(routing) = &status.routing else { return found };

    for router in &routing.routers {
        let name = &router.name;
        if router.state != SessionState::Established {
            let problem = router.problem().unwrap_or_else(|| router.state.name());
            let message = format!("the session with {name} is down: {problem}");
            let remedy = format!(
                "add this host as a neighbour on {name}, with matching AS numbers and password; allow TCP port {}",
                router.port
            );
            found.push(Code::BGPSessionDown.condition(name, message, remedy));
        } else if let Some(problem) = router.problem() {
            found.push(Code::BGPSessionDegraded.about(name, format!("{name}: {problem}")));
        }
    }
    found
}

/// Finds the problems with the Kubernetes API server: reduced protection against its outage, an outage itself, or stale
/// watches. During an outage, the stale watches are not listed.
fn diagnose_api_server(status: &Status) -> Vec<Condition> {
    let mut found = Vec::new();
    let Some(kubernetes) = &status.kubernetes else { return found };
    let outage = &kubernetes.outage;

    if let Some(effect) = outage.effect()
        && let Some(reason) = &outage.reason
    {
        let message = format!("without the API server, {effect}: {reason}");
        found.push(Code::OutageProtectionReduced.about(HOST, message));
    }

    if let Some(current_outage) = outage.summary() {
        found.push(Code::ApiUnreachable.about(HOST, current_outage));
        return found;
    }

    for watch in &kubernetes.watches {
        let Some(error) = &watch.error else { continue };
        let message =
            format!("the view of {} is {} s old: {error}", watch.resource, watch.stale_seconds);
        found.push(Code::StaleView.about(&watch.resource, message));
    }
    found
}

/// Turns the problems of a Service into conditions, except those that the conditions of its backends already cover. A
/// lasting problem that has left the Service without an address is raised to an error.
pub(crate) fn service(service: &ServiceStatus) -> Vec<Condition> {
    let name = format!("{}/{}", service.namespace, service.name);
    let mut found = Vec::new();

    for problem in &service.troubles {
        let code = Code::from_name(&problem.reason);
        let is_covered_by_backends = matches!(code, Code::ConnectionsFail | Code::ProxyFallback);
        if is_covered_by_backends {
            continue;
        }
        let mut condition = code.about(&name, format!("{name}: {}", problem.text));

        // Processing of a Service stops at the problem that denies it an address, so that problem is listed last.
        let is_fatal = service.addresses.is_empty() && Some(problem) == service.troubles.last();
        let is_transient =
            matches!(code, Code::AddressPending | Code::LeasePending | Code::NotOnThisNode);
        if is_fatal && !is_transient && condition.severity == Severity::Warning {
            condition = condition.with_severity(Severity::Error);
        }
        found.push(condition);
    }
    found
}

/// A condition for each backend of the frontend that fails a health check or has no path.
pub(crate) fn unhealthy(frontend: &FrontendStatus) -> Vec<Condition> {
    let mut failures = Vec::new();
    for backend in &frontend.backends {
        if let Some((code, reason)) = backend_failure(backend) {
            failures.push((SocketAddr::new(backend.address, backend.port), code, reason));
        }
    }
    backends(&frontend.name, &failures, frontend.backends.len())
}

/// Why a backend gets no connections or fails its health check, as a condition's code and text. Returns `None` if it
/// works, or if only a connection probe has found a failure, which is reported separately.
fn backend_failure(backend: &BackendStatus) -> Option<(Code, &str)> {
    // The plan's reason to exclude the backend comes as a code and a text. A failed connection probe sets no code.
    if let Some(code) = backend.connections.cause
        && let Some(reason) = &backend.reason
    {
        return Some((code, reason));
    }

    // A ready backend can be unhealthy too, if its frontend keeps using backends when all are down (fails open).
    let health = backend.health.as_ref()?;
    if !health.up {
        return Some((Code::BackendUnhealthy, health.error.as_deref()?));
    }

    // `agreed` is the hosts' shared verdict on whether the backend is up. "Up here" also needs a last check without an
    // error.
    let is_down_elsewhere = backend.agreed == Some(false);
    if is_down_elsewhere && health.error.is_none() {
        return Some((Code::BackendDownElsewhere, "up here, but down on other hosts"));
    }
    None
}

/// Finds the problems of an HTTP or TCP proxy: it cannot listen, has no backends, or has failing ones. The latter are
/// skipped if a frontend of the same name already reports them.
pub(crate) fn proxy(status: &Status, proxy: &ProxyStatus) -> Vec<Condition> {
    let ProxyStatus { name, port, .. } = proxy;
    let has_frontend = status.frontends.iter().any(|frontend| frontend.name == *name);
    let mut found = if has_frontend { Vec::new() } else { diagnose_proxy_backends(proxy) };

    if !proxy.listening && status.should_listen(proxy) {
        let message = format!("{name} cannot listen on port {port}");
        found.push(Code::ProxyNotListening.about(name, message));
    } else if proxy.backends.is_empty() {
        let message = format!("{name} has no backend");
        found.push(Code::NoBackend.condition(name, message, "add one, or correct its name"));
    }
    found
}

/// The conditions of a proxy's backends that fail their health check, or that lead back to the proxy.
fn diagnose_proxy_backends(proxy: &ProxyStatus) -> Vec<Condition> {
    let mut failures = Vec::new();
    for backend in &proxy.backends {
        if let Some((code, reason)) = proxy_backend_failure(backend) {
            failures.push((backend.address, code, reason));
        }
    }
    // Turn each failure into a condition. The total shows whether any backend still works.
    backends(&proxy.name, &failures, proxy.backends.len())
}

/// Why a proxy's backend fails, as a condition's code and text. Returns `None` if it works, or if no reason is known.
fn proxy_backend_failure(backend: &ProxyBackendStatus) -> Option<(Code, &str)> {
    let reason = backend.reason.as_deref();
    if let Some(health) = &backend.health
        && !health.up
    {
        let error = health.error.as_deref().or(reason)?;
        return Some((Code::BackendUnhealthy, error));
    }

    // A backend that is not ready although it fails no health check is one that leads back to the proxy.
    if backend.state == BackendState::NotReady {
        return Some((Code::ProxyLoop, reason?));
    }
    None
}

/// Turns the `failures` among the `total` backends of the load balancer `name` into conditions. They are only warnings
/// while at least one backend works.
pub(crate) fn backends(
    name: &str,
    failures: &[(SocketAddr, Code, &str)],
    total: usize,
) -> Vec<Condition> {
    let has_working_backend = failures.len() < total;

    let mut found = Vec::new();
    for (address, code, error) in failures {
        let mut condition = code.about(address, format!("{address} of {name}: {error}"));
        if has_working_backend {
            condition.severity = Severity::Warning;
            condition.effect = Effect::Degraded;
        }
        found.push(condition);
    }
    found
}
