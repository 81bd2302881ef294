//! Access to the API server, and its status.

use kube_vip_kubernetes::client::{Access, ClientOptions};
use kube_vip_kubernetes::lease::Rule;

use super::Cluster;
use crate::election::kubernetes::group::AgentGroup;
use crate::settings::Manager;
use crate::status::{
    FailoverDelay, KubernetesStatus, OutageRule, OutageStatus, RequestStatus, WatchStatus,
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
        detect: manager.kubernetes.detect,
        port: plane.map_or(DEFAULT_API_PORT, |plane| plane.port),
        vips: plane.map(|plane| plane.vips.clone()).unwrap_or_default(),
        names: plane.map(|plane| plane.names.clone()).unwrap_or_default(),
    })
}

pub(crate) fn status(server: &Access, cluster: Option<&Cluster>) -> KubernetesStatus {
    let counts = server.requests().counts().into_iter();
    let requests = counts.map(|(kind, count)| RequestStatus {
        verb: kind.verb.to_owned(),
        resource: kind.resource,
        code: kind.status,
        count,
    });
    let watches = server.freshness().resources().into_iter();
    let watches = watches.map(|(resource, stale)| WatchStatus {
        resource,
        stale_seconds: stale.as_ref().map_or(0, |it| it.duration.as_secs()),
        error: stale.map(|it| it.error),
    });
    KubernetesStatus {
        server: server.server(),
        lease: cluster.and_then(|it| it.lease.clone()),
        outage: outage(server, cluster),
        features: Default::default(),
        requests: requests.collect(),
        watches: watches.collect(),
    }
}

fn outage(server: &Access, cluster: Option<&Cluster>) -> OutageStatus {
    // One watch that fails among working ones lacks a permission.
    let watches = server.freshness().resources().into_values().map(|it| Some(it?.duration));
    let watches = watches.collect::<Option<Vec<_>>>().and_then(|all| all.into_iter().max());
    let report = cluster.and_then(|it| Some(it.group.as_ref()?.report()));
    let duration = watches.max(report.as_ref().and_then(|it| it.without_api));
    let (rule, reason) = match report.as_ref().map(|it| &it.rule) {
        None => (cluster.and_then(|it| it.lease.as_ref()).map(|_| OutageRule::Strict), None),
        Some(Rule::Alone) => (Some(OutageRule::Alone), None),
        Some(Rule::Link) => {
            let node = report.as_ref().and_then(|it| it.unprobed.as_ref());
            let reason =
                |node| format!("{node} does not answer pings; allow ICMP echo between the nodes");
            (Some(OutageRule::Link), node.map(reason))
        }
        Some(Rule::UnverifiedLink) if report.as_ref().is_some_and(|it| !it.has_dead_link) => {
            let reason = "no other agent's frames arrive on the addresses' link; if other nodes \
                          are on it, disable port isolation between the nodes, and allow \
                          broadcasts of EtherType 0x88b5";
            (Some(OutageRule::Majority), Some(reason.to_owned()))
        }
        Some(Rule::Strict(reason)) => (Some(OutageRule::Strict), Some(reason.clone())),
        Some(_) => (Some(OutageRule::Majority), None),
    };
    let (seconds, kept_leases) = (duration.map(|it| it.as_secs()), report.map_or(0, |it| it.kept));
    let group = cluster.and_then(|cluster| cluster.group.as_ref());
    let failover_delays = match group {
        Some(group) if rule == Some(OutageRule::Link) => failover_delays(group),
        _ => Vec::new(),
    };
    OutageStatus { seconds, kept_leases, rule, reason, failover_delays }
}

fn failover_delays(group: &AgentGroup) -> Vec<FailoverDelay> {
    let mut delays = Vec::new();
    for lease in group.delayed_leases() {
        delays.push(FailoverDelay {
            lease: lease.name.to_string(),
            seconds: lease.delay.as_secs(),
            protects: lease.cost.map(|cost| cost.to_string()),
        });
    }
    delays
}

/// Why this agent's view of the cluster may be outdated. Only reported: no decision depends on it.
pub(crate) fn staleness(server: &Access) -> Option<String> {
    let resources = server.freshness().resources().into_iter();
    let (names, causes): (Vec<_>, Vec<_>) =
        resources.filter_map(|(name, stale)| Some((name, stale?))).unzip();
    let (error, names) = (causes.into_iter().max()?.error, names.join(", "));
    let saved = server.freshness().saved_age();
    let saved =
        saved.map(|age| format!(" (state saved {}s ago)", age.as_secs())).unwrap_or_default();
    Some(format!("stale view of {names}{saved}: failed to watch the API server: {error}"))
}
