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

/// The default probe. 401 and 403 pass where no credentials work, as while a cluster is created.
pub(crate) fn readyz() -> HttpProbe {
    HttpProbe {
        path: "/readyz".to_owned(),
        host: None,
        status: (200, 499),
        tls: Some(Trust::Anybody),
    }
}

/// `None` unless this is the default check of an API server.
pub(super) fn readiness(check: &Check) -> Option<Readiness> {
    let access = CLUSTER.get()?;
    let is_default = check.how.probe == Probe::Http(readyz());
    is_default.then(|| Readiness::new(access.clone(), check.address()))
}

pub(super) async fn confirm(server: &mut Readiness, anonymous_status: u16) -> io::Result<()> {
    if matches!(anonymous_status, 401 | 403)
        && let Some(status) = server.status().await
        && status.is_server_error()
    {
        return Err(io::Error::other(format!("status {}", status.as_u16())));
    }
    Ok(())
}
