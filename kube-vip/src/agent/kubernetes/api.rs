//! Access to the API server, and its status.

use kube_vip_kubernetes::client::{Access, ClientOptions};

use crate::publish::{KubernetesStatus, RequestStatus, WatchStatus};
use crate::settings::Manager;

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

pub(crate) fn status(server: &Access, lease: Option<String>) -> KubernetesStatus {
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
        lease,
        requests: requests.collect(),
        watches: watches.collect(),
    }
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
