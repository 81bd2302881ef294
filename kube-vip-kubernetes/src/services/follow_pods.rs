//! Gives a Service its own Lease through an annotation, on which all agents then agree.

use kube::api::PostParams;
use kube::{Api, ResourceExt as _};

use super::{Name, boolean};
use crate::client::{Access, LazyClient};
use crate::error;
use crate::inspect::Permission;
use crate::objects::FullService;

const ANNOTATION: &str = "kube-vip.io/follow-pods";

#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    #[error("the agents may not {0}; apply the roles for per_service_election_on_demand")]
    Forbidden(String),
    #[error("{ANNOTATION} is not true; remove that annotation")]
    Declined,
    #[error("failed to set {ANNOTATION}: {}", error::of_request(.0))]
    Request(#[from] kube::Error),
}

/// Gives a Service its own Lease by setting the annotation `kube-vip.io/follow-pods`, after
/// checking that RBAC lets the agents use Leases in `scope` (a namespace, or all). Returns false if
/// the annotation was set already.
///
/// # Errors
///
/// RBAC forbids using Leases, the user has set the annotation to another value, or a request fails.
pub async fn request(
    server: &Access,
    scope: Option<&str>,
    name: &Name,
) -> Result<bool, FollowError> {
    let client = LazyClient::new(server.clone()).client().await?;
    let api: Api<FullService> = Api::namespaced(client.clone(), &name.namespace);

    let mut service = api.get(&name.name).await?;
    match service.annotations().get(ANNOTATION) {
        Some(value) if boolean(value) == Some(true) => return Ok(false),
        Some(_) => return Err(FollowError::Declined),
        None => {}
    }

    for verb in ["update", "create", "watch"] {
        let permission = Permission {
            verb,
            group: "coordination.k8s.io",
            resource: "leases",
            namespace: scope.map(str::to_owned),
            name: None,
        };
        if !permission.is_granted(&client).await? {
            return Err(FollowError::Forbidden(permission.to_string()));
        }
    }

    // Write through the status subresource, which agents are already allowed to update. That stores annotations too.
    service.annotations_mut().insert(ANNOTATION.to_owned(), "true".to_owned());
    api.replace_status(&name.name, &PostParams::default(), &service).await?;
    Ok(true)
}
