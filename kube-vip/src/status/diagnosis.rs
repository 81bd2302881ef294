//! Derives findings from a status, without I/O.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::finding::{CONNECTIONS_FAIL, PROXY_FALLBACK, SHOW_DETAILS, split};
use super::{
    BackendState, DataPlaneKind, EgressMode, FenceStrength, Finding, FrontendStatus, ProxyStatus,
    ServiceStatus, SessionState, Status, Topic, VipStatus, VrrpStatus, XdpMode,
};
use crate::config::ServiceCondition;
use crate::features;

pub(crate) const NOT_READY: &str = "the agent is not ready";
pub(crate) const TWO_MASTERS: &str = "if that is a VRRP peer, allow IP protocol 112 between the hosts and give them \
                                      the same group id, otherwise remove the address there";

pub(crate) const PROXY_LOOP: &str = "this address leads back to the proxy itself";

const CHECK_API: &str = "kubectl get --raw '/readyz?verbose'";
/// How the plan and health checks describe a host that is down.
const UNREACHABLE: [&str; 3] = [" does not answer", "no ARP/NDP reply", "No route to host"];
/// A conflict that has been silent for longer may have been resolved.
const RECENT_SECONDS: u64 = 60;

/// The problems that the agent knows of, unranked.
pub(crate) fn diagnose(status: &Status) -> Vec<Finding> {
    let mut found = Vec::new();
    for check in [data_plane, peers, ownership, kubernetes] {
        check(status, &mut found);
    }
    found.extend(routers(status));
    found.extend(features::ALL.iter().flat_map(|feature| (feature.diagnose)(status)));
    if let Some(error) = &status.config.refused {
        let evidence = format!("the last change was rejected, and a restart would fail: {error}");
        found.push(
            Topic::Configuration.error(evidence, format!("correct it in {}", status.config.path)),
        );
    }
    for frontend in &status.frontends {
        found.extend(unhealthy(frontend));
        found.extend(frontend.backends.iter().filter_map(|it| it.connections.problem.clone()));
    }
    found.extend(status.proxies.iter().flat_map(|each| proxy(status, each)));
    let unresolved = status.notices.iter().filter(|it| it.starts_with("backend "));
    found.extend(
        unresolved
            .map(|it| Topic::Backend.warning(it.clone(), "check the name with `getent hosts`")),
    );
    for warning in &status.warnings {
        if found.iter().all(|it| it.evidence != *warning && it.message() != *warning) {
            found.push(from_warning(warning));
        }
    }
    if !status.ready {
        found.push(Topic::Other.error(NOT_READY, SHOW_DETAILS));
    }
    found
}

pub(crate) const KERNEL_REMEDY: &str =
    "use Linux 5.10 or newer with CONFIG_DEBUG_INFO_BTF, and allow bpf(2) in the security profile";

/// Splits a warning of the form "problem; remedy".
pub(crate) fn from_warning(warning: &str) -> Finding {
    let topic = if warning.starts_with("firewall rule") { Topic::Firewall } else { Topic::Other };
    let (evidence, fix) = split(warning, SHOW_DETAILS);
    topic.warning(evidence, fix)
}

fn data_plane(status: &Status, found: &mut Vec<Finding>) {
    let Some(plane) = &status.data_plane else { return };
    let reason = plane.reason.as_deref().unwrap_or_default();
    let (topic, fix) = match &plane.remedy {
        Some(remedy) => (Topic::Capabilities, remedy.as_str()),
        None => (Topic::Kernel, KERNEL_REMEDY),
    };
    match plane.kind {
        DataPlaneKind::Nftables => {
            found.push(topic.warning(format!("nftables balances instead of eBPF: {reason}"), fix));
        }
        DataPlaneKind::None if status.frontends.is_empty() => {}
        DataPlaneKind::None => found.push(topic.error(format!("nothing balances: {reason}"), fix)),
        DataPlaneKind::Programs => {
            for uplink in status.uplinks.iter().filter(|it| it.xdp == XdpMode::None) {
                let evidence = format!(
                    "no program is attached to {}: {}",
                    uplink.name,
                    uplink.reason.as_deref().unwrap_or("not yet tried")
                );
                found.push(
                    Topic::Kernel
                        .error(evidence, "set xdpMode to auto; `bpftool net` lists other programs"),
                );
            }
            let uplinks = status.uplinks.iter().map(|it| (&it.name, it.egress, &it.reason, true));
            let others =
                status.reply_devices.iter().map(|it| (&it.name, it.egress, &it.reason, false));
            for (name, egress, reason, is_uplink) in uplinks.chain(others) {
                let (EgressMode::None, Some(reason)) = (egress, reason) else { continue };
                let report = if is_uplink { Topic::error } else { Topic::warning };
                let evidence = format!("replies through {name} are not translated: {reason}");
                found.push(report(Topic::Kernel, evidence, format!("tc qdisc show dev {name}")));
            }
        }
    }
    if status.fence.as_ref().is_some_and(|it| it.strength == FenceStrength::Lifetime) {
        found.push(topic.warning("a hung agent would keep its VIPs for up to 15 s", fix));
    }
    for table in status.tables.iter().filter(|it| it.used * 10 >= it.capacity * 9) {
        let evidence = format!("{} of {} {} are in use", table.used, table.capacity, table.name);
        found.push(
            Topic::Capacity.warning(evidence, format!("raise `limits.{}` and restart", table.name)),
        );
    }
}

fn peers(status: &Status, found: &mut Vec<Finding>) {
    for peer in &status.peers {
        let fallback = format!(
            "start the agent on {} or run `kube-vip doctor` there, and allow its peer port for UDP and TCP",
            peer.id
        );
        if let Some(degraded) = &peer.degraded {
            let (evidence, fix) = split(degraded, &fallback);
            found.push(Topic::SourceFiltering.warning(evidence, fix));
        } else if let Some(reason) = &peer.reason {
            let (evidence, fix) = split(reason, &fallback);
            found.push(Topic::Peer.warning(evidence, fix));
        }
    }
    let reported = status.peers.iter().filter(|it| it.reason.is_some());
    let reported: BTreeSet<_> = reported.map(|it| &it.id).collect();
    let hosts = status.replication.iter().flat_map(|replication| &replication.hosts);
    for host in
        hosts.filter(|it| !it.reached && !reported.contains(&it.id) && status.quorum.is_none())
    {
        found.push(Topic::Peer.warning(
            format!(
                "no connection to the agent on {}, so its failing backends are not avoided",
                host.id
            ),
            "start that agent, or allow TCP to its peer port",
        ));
    }
    if let Some(error) = status.replication.as_ref().and_then(|it| it.trouble.as_ref()) {
        let (evidence, fix) = split(error, SHOW_DETAILS);
        found.push(Topic::Peer.warning(evidence, fix));
    }
}

fn ownership(status: &Status, found: &mut Vec<Finding>) {
    if let Some(quorum) = &status.quorum {
        if let Some(error) = &quorum.trouble {
            let (evidence, fix) = split(error, "kube-vip peers list");
            found.push(Topic::Quorum.error(evidence, fix));
        } else if quorum.leader.is_none() {
            found.push(Topic::Quorum.error(
                "the quorum has no leader",
                "start a majority of the hosts, with the same secret",
            ));
        }
        for vip in &quorum.differing {
            found.push(Topic::Configuration.warning(
                format!("{vip} is not configured on all hosts"),
                "list the same VIPs in every host's file",
            ));
        }
    }
    for problem in status.vrrp.iter().flat_map(VrrpStatus::problems) {
        let fix = "repair what is tracked, and give all hosts the same VRRP settings";
        let (evidence, fix) = split(&problem, fix);
        found.push(Topic::Vrrp.warning(evidence, fix));
    }
    for vip in &status.vips {
        found.extend(conflicts(status, vip).chain(no_owner(status, vip)));
    }
}

pub(crate) fn conflicts(status: &Status, vip: &VipStatus) -> impl Iterator<Item = Finding> {
    vip.conflicts.iter().map(|conflict| {
        let (address, mac, age) = (vip.address, &conflict.mac, conflict.heard_seconds);
        let report = if age < RECENT_SECONDS { Topic::error } else { Topic::note };
        let host = conflict.peer.as_ref().unwrap_or(mac);
        let fix = match status.vrrp.is_empty() {
            true => {
                format!("on {host}: ip address del {address} dev INTERFACE, or choose another VIP")
            }
            false => TWO_MASTERS.to_owned(),
        };
        report(
            Topic::DuplicateAddress,
            format!("{mac} claimed {address} on {} {age} s ago", conflict.interface),
            fix,
        )
    })
}

pub(crate) fn no_owner(status: &Status, vip: &VipStatus) -> Option<Finding> {
    // With `election: file`, hosts do not learn the owner.
    let is_elected = status.quorum.is_some() || vip.lease_name.is_some() || !status.vrrp.is_empty();
    let is_shared = vip.route.as_ref().is_some_and(|route| route.everyone);
    let fix = match status.quorum.is_some() || status.routing.is_some() {
        true => {
            "run `kube-vip doctor` on the other hosts; `kube-vip drain --undo` restores a drained one"
        }
        false => "run `kube-vip doctor` on each host that may own it",
    };
    // A VRRP group in fault does not listen for its master.
    let is_deaf = status.vrrp.iter().any(|it| it.fault.is_some() && it.vips.contains(&vip.address));
    (is_elected && !is_shared && !is_deaf && vip.owner.is_none() && !vip.owned)
        .then(|| Topic::Owner.error(format!("{} has no owner", vip.address), fix))
}

pub(crate) fn routers(status: &Status) -> impl Iterator<Item = Finding> {
    status.routing.iter().flat_map(|routing| &routing.routers).filter_map(|router| {
        let (name, port) = (&router.name, router.port);
        if router.state == SessionState::Established {
            return router.problem().map(|it| Topic::Bgp.warning(format!("{name}: {it}"), SHOW_DETAILS));
        }
        let problem = router.problem().unwrap_or_else(|| router.state.name());
        Some(Topic::Bgp.error(
            format!("the session with {name} is down: {problem}"),
            format!("add this host as a neighbour on {name}, with matching AS numbers and password; allow TCP port {port}"),
        ))
    })
}

fn kubernetes(status: &Status, found: &mut Vec<Finding>) {
    if let Some(outage) = status.kubernetes.as_ref().map(|it| &it.outage) {
        found.extend(outage.summary().map(|it| Topic::Api.error(it, CHECK_API)));
        if let Some((effect, reason)) = outage.effect().zip(outage.reason.as_deref()) {
            let (cause, fix) = split(reason, SHOW_DETAILS);
            let evidence = format!("without the API server, {effect}: {cause}");
            found.push(Topic::Lease.warning(evidence, fix));
        }
    }
    // An outage explains all stale views.
    let reachable = status.kubernetes.iter().filter(|it| it.outage.summary().is_none());
    for watch in reachable.flat_map(|it| &it.watches) {
        let Some(error) = &watch.error else { continue };
        let evidence =
            format!("the view of {} is {} s old: {error}", watch.resource, watch.stale_seconds);
        found.push(Topic::Agent.error(evidence, CHECK_API));
    }
    found.extend(status.services.iter().flat_map(service));
}

/// A Service's conditions, except those that repeat a backend's problem. They are errors if clients fail.
pub(crate) fn service(service: &ServiceStatus) -> impl Iterator<Item = Finding> {
    let (namespace, name) = (&service.namespace, &service.name);
    let describe = format!("kubectl -n {namespace} describe service {name}");
    // The condition that ends a Service's evaluation is its last.
    let fatal = service.troubles.last().filter(|_| service.addresses.is_empty());
    service.troubles.iter().filter_map(move |problem| {
        let report = match problem.reason.as_str() {
            CONNECTIONS_FAIL | PROXY_FALLBACK => return None,
            ServiceCondition::DELEGATED | "LeftToMetalLB" | "AllocatedOnly" => Topic::note,
            "AddressPending" | "LeasePending" | "NotOnThisNode" => Topic::warning,
            "PortTaken" | "NoEndpoints" | "NoLocalEndpoints" | "NodesUnreachable" => Topic::error,
            _ if Some(problem) == fatal => Topic::error,
            _ => Topic::warning,
        };
        let (evidence, fix) = split(&problem.text, &describe);
        Some(report(Topic::Service, format!("{namespace}/{name}: {evidence}"), fix))
    })
}

/// The backends that fail a health check or have no path.
pub(crate) fn unhealthy(frontend: &FrontendStatus) -> Vec<Finding> {
    let states = frontend.backends.iter().map(|it| {
        let probed = it.connections.problem.as_ref().map(|finding| &*finding.evidence);
        let reason = it.reason.as_deref().filter(|reason| Some(*reason) != probed);
        // A frontend that fails open keeps its unhealthy backends ready.
        let unhealthy = it.health.as_ref().filter(|it| !it.up).and_then(|it| it.error.as_deref());
        (SocketAddr::new(it.address, it.port), reason.or(unhealthy))
    });
    backends(&frontend.name, &states.collect::<Vec<_>>())
}

fn unserved_proxy(status: &Status, proxy: &ProxyStatus) -> Option<Finding> {
    let ProxyStatus { name, port, .. } = proxy;
    if !proxy.listening && status.should_listen(proxy) {
        let fix = "stop the program that `ss -ltnp` shows there, or see `kube-vip status -o wide`";
        return Some(
            Topic::Configuration.error(format!("{name} cannot listen on port {port}"), fix),
        );
    }
    proxy.backends.is_empty().then(|| {
        Topic::Backend.error(format!("{name} has no backend"), "add one, or correct its name")
    })
}

pub(crate) fn proxy(status: &Status, proxy: &ProxyStatus) -> Vec<Finding> {
    let is_balanced = status.frontends.iter().any(|frontend| frontend.name == proxy.name);
    let mut found = if is_balanced { Vec::new() } else { proxied_backends(proxy) };
    found.extend(unserved_proxy(status, proxy));
    found
}

fn proxied_backends(proxy: &ProxyStatus) -> Vec<Finding> {
    let states = proxy.backends.iter().map(|backend| {
        let error = match &backend.health {
            _ if backend.state == BackendState::NotReady => backend.reason.as_deref(),
            // A proxy that fails open keeps its unhealthy backends ready.
            Some(health) if !health.up => health.error.as_deref(),
            _ => None,
        };
        (backend.address, error)
    });
    backends(&proxy.name, &states.collect::<Vec<_>>())
}

/// Reports each backend that has an error; as a warning while another one works.
pub(crate) fn backends(name: &str, states: &[(SocketAddr, Option<&str>)]) -> Vec<Finding> {
    let report =
        if states.iter().all(|(_, error)| error.is_some()) { Topic::error } else { Topic::warning };
    let finding = |(address, error): &(SocketAddr, Option<&str>)| {
        let stages = [
            "http: status",
            "http: the body",
            "tls:",
            "expect ",
            "reject ",
            "mysql:",
            "postgresql:",
            "command:",
        ];
        let (error, host) = ((*error)?, address.ip());
        let fix = if stages.iter().any(|stage| error.starts_with(stage)) {
            format!("unless {host} is a standby, compare its answer with `healthCheck`")
        } else if error == PROXY_LOOP {
            "give the server another port, or name other addresses in `listen`".to_owned()
        } else if error.contains(" has no agent") {
            "run an agent on that node, or move the Pod".to_owned()
        } else if error.starts_with("the Pod does not serve") {
            "check its readiness probe".to_owned()
        } else if error.starts_with("no probe reply") {
            "check that its host and that host's agent run, and that the port is open".to_owned()
        } else if UNREACHABLE.iter().any(|text| error.contains(text)) {
            "check that its host runs and is connected".to_owned()
        } else {
            format!(
                "on {host}, start the server and open the port that is checked; `ss -ltunp` shows listeners"
            )
        };
        Some(report(Topic::Backend, format!("{address} of {name}: {error}"), fix))
    };
    states.iter().filter_map(finding).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_backend_is_not_blamed_for_its_node() {
        for (error, remedy) in [
            ("n2 has no agent", "run an agent"),
            ("n2 does not answer at 10.0.0.2", "check that its host runs"),
            ("no probe reply from n2 at 10.0.0.2", "check that its host and"),
            ("its node n2 does not answer", "check that its host runs"),
            ("no ARP/NDP reply from 10.0.0.2", "check that its host runs"),
            ("connection refused", "start the server"),
        ] {
            let found = super::backends("web", &[(([10, 0, 0, 2], 80).into(), Some(error))]);
            assert!(found[0].fix.contains(remedy), "{found:?}");
        }
    }
}
