//! Repeats the check of an API server with credentials, if it has turned the anonymous request away.
//!
//! k3s, RKE2 and k0s answer such a request with 401, whether or not they are ready.

use std::io;
use std::sync::OnceLock;

use kube_vip_kubernetes::client::{Access, Readiness};

use crate::config::{HttpProbe, Probe, Trust};
use crate::view::Check;

/// A process belongs to at most one cluster.
static CLUSTER: OnceLock<Access> = OnceLock::new();

pub(crate) fn use_credentials(access: &Access) {
    CLUSTER.get_or_init(|| access.clone());
}

/// Returns the default health probe for a Kubernetes API server: an HTTPS request for `/readyz` that accepts any
/// certificate.
///
/// Statuses 401 and 403 count as healthy, because there may be no working credentials, as while a cluster is created.
pub(crate) fn readyz() -> HttpProbe {
    HttpProbe {
        path: "/readyz".to_owned(),
        host: None,
        status: (200, 499),
        tls: Some(Trust::Anybody),
    }
}

/// Returns a client that can repeat `check` with the agent's credentials. Returns `None` if there are no credentials,
/// or if `check` is not the default check of an API server.
pub(super) fn readiness(check: &Check) -> Option<Readiness> {
    let access = CLUSTER.get()?;
    let is_default = check.how.probe == Probe::Http(readyz());
    is_default.then(|| Readiness::new(access.clone(), check.address()))
}

/// If the API server has turned the anonymous probe away, requests `/readyz` again with the agent's credentials.
/// Fails only if that second request gets a 5xx status.
pub(super) async fn recheck_with_credentials(
    authenticated: &mut Readiness,
    anonymous_status: u16,
) -> io::Result<()> {
    let needs_credentials = matches!(anonymous_status, 401 | 403);
    if needs_credentials
        && let Some(status) = authenticated.status().await
        && status.is_server_error()
    {
        return Err(io::Error::other(format!("status {}", status.as_u16())));
    }
    Ok(())
}
