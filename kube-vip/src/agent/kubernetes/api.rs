//! Access to the API server, and its status.

use kube_vip_kubernetes::client::{Access, ClientOptions};
use kube_vip_kubernetes::lease::Rule;

use super::Cluster;
use crate::election::kubernetes::group::AgentGroup;
use crate::settings::Manager;
use crate::status::{
    FailoverDelay, KubernetesStatus, OutageRule, OutageScope, OutageStatus, RequestStatus,
    WatchStatus,
};

const DEFAULT_API_PORT: u16 = 6443;

/// API client configuration. Each component creates its own client, so that elections never queue behind other
/// requests.
pub(crate) fn access(manager: &Manager) -> Access {
    let plane = manager.control_plane.as_ref();
    Access::new(ClientOptions {
        kubeconfig: Some(manager.kubernetes.config.clone()),
        address: manager.kubernetes.address.clone(),
        control_plane: plane.is_some(),
        // `cp_detect`: reach the local API server by loopback.
        detect: manager.kubernetes.detect,
        port: plane.map_or(DEFAULT_API_PORT, |plane| plane.port),
        // The control plane's VIPs, given as addresses and as DNS names.
        vips: plane.map(|plane| plane.vips.clone()).unwrap_or_default(),
        names: plane.map(|plane| plane.names.clone()).unwrap_or_default(),
    })
}

/// Describes the agent's use of the API server for the status: request counts, the state of each watch, and any outage.
pub(crate) fn status(server: &Access, cluster: Option<&Cluster>) -> KubernetesStatus {
    let mut requests = Vec::new();
    for (kind, count) in server.requests().counts() {
        requests.push(RequestStatus {
            verb: kind.verb.to_owned(),
            resource: kind.resource,
            code: kind.status,
            count,
        });
    }

    let mut watches = Vec::new();
    for (resource, stale) in server.freshness().resources() {
        watches.push(WatchStatus {
            resource,
            stale_seconds: stale.as_ref().map_or(0, |stale| stale.duration.as_secs()),
            error: stale.map(|stale| stale.error),
        });
    }

    KubernetesStatus {
        server: server.server(),
        lease: cluster.and_then(|cluster| cluster.lease.clone()),
        outage: outage(server, cluster),
        features: Default::default(),
        requests,
        watches,
    }
}

/// Describes, for the status, how long the API server has been unreachable, and by which rule VIPs keep an owner
/// meanwhile.
fn outage(server: &Access, cluster: Option<&Cluster>) -> OutageStatus {
    let mut status = match cluster {
        Some(Cluster { group: Some(group), .. }) => group_outage(group),
        // Without messages between the agents, ownership ends when the Lease expires.
        Some(Cluster { lease: Some(_), .. }) => {
            OutageStatus { rule: Some(OutageRule::Strict), ..OutageStatus::default() }
        }
        _ => OutageStatus::default(),
    };

    status.seconds = status.seconds.max(seconds_without_watches(server));
    status
}

/// For how many seconds the longest-failing API watch has failed, provided that all of them fail.
///
/// Returns `None` while any watch works. The API server is reachable then, and the other watches presumably lack an
/// RBAC permission.
fn seconds_without_watches(server: &Access) -> Option<u64> {
    let mut longest = None;
    for staleness in server.freshness().resources().into_values() {
        // A working watch has no staleness, which ends the search with `None`.
        let seconds = staleness?.duration.as_secs();
        longest = longest.max(Some(seconds));
    }
    longest
}

/// Describes, for the status, how the agents decide who owns an address while the API server is down. If the operator
/// could improve on that, `reason` says what stands in the way.
fn group_outage(group: &AgentGroup) -> OutageStatus {
    let report = group.report();
    let (rule, reason) = match report.rule {
        // There is no other agent, so this one keeps its addresses.
        Rule::Alone => (OutageRule::Alone, None),
        // The agents hear each other on the addresses' link, and take over from an owner that is silent there.
        Rule::Link => {
            let node_without_ping = report.unprobed;
            let reason = node_without_ping.map(|node| {
                format!("{node} does not answer pings; allow ICMP echo between the nodes")
            });
            (OutageRule::Link, reason)
        }
        // No agent has been heard on that link, so the majority rule applies. The advice is left out if this host has a
        // dead link, which may itself explain the silence.
        Rule::UnverifiedLink if !report.has_dead_link => {
            let reason = "no other agent's frames arrive on the addresses' link; if other nodes \
                          are on it, disable port isolation between the nodes, and allow \
                          broadcasts of EtherType 0x88b5";
            (OutageRule::Majority, Some(reason.to_owned()))
        }
        // Ownership ends when the Lease expires.
        Rule::Strict(reason) => (OutageRule::Strict, Some(reason)),
        // `Majority`, or `UnverifiedLink` with a dead link: an owner keeps its addresses while it hears a majority of
        // the agents.
        _ => (OutageRule::Majority, None),
    };

    let scope = if report.without_api.is_none() {
        None
    } else if report.is_cut_off {
        Some(OutageScope::CutOff)
    } else if report.peer_has_api {
        Some(OutageScope::Partial)
    } else {
        None
    };

    OutageStatus {
        scope,
        seconds: report.without_api.map(|duration| duration.as_secs()),
        kept_leases: report.kept,
        failover_delays: if rule == OutageRule::Link { failover_delays(group) } else { Vec::new() },
        rule: Some(rule),
        reason,
    }
}

fn failover_delays(group: &AgentGroup) -> Vec<FailoverDelay> {
    let mut delays = Vec::new();
    for lease in group.delayed_leases() {
        // The cost of moving a Lease names the Service, or the control plane, whose connections would end.
        let protected_service = lease.cost.map(|cost| cost.to_string());
        delays.push(FailoverDelay {
            lease: lease.name.to_string(),
            seconds: lease.delay.as_secs(),
            protects: protected_service,
        });
    }
    delays
}

/// Describes the failing API watches. They may leave this agent with an outdated view of the cluster. Returns `None` if
/// all work. The text is only reported: no decision depends on it.
pub(crate) fn staleness(server: &Access) -> Option<String> {
    let mut failing_watches = server.freshness().resources();
    failing_watches.retain(|_, staleness| staleness.is_some());

    // Failures are ordered by their duration.
    let longest_failure = failing_watches.values().flatten().max()?;
    let error = &longest_failure.error;
    let resources = Vec::from_iter(failing_watches.keys().cloned()).join(", ");
    let saved = match server.freshness().saved_age() {
        Some(age) => format!(" (state saved {}s ago)", age.as_secs()),
        None => String::new(),
    };

    Some(format!("stale view of {resources}{saved}: failed to watch the API server: {error}"))
}
