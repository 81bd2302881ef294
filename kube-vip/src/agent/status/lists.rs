//! An agent with a control-plane VIP or saved state starts before it has listed the Services and their endpoints.

use kube_vip_kubernetes::client::Access;

use crate::agent::state::State;
use crate::status::{Code, Condition, HOST};

const OK: u16 = 200;
const FORBIDDEN: u16 = 403;

/// Returns a condition that keeps the agent unready until it has listed the Services and their endpoints. Returns
/// `None` once it has, if it serves no Services, or if it must not wait for the API server.
pub(in crate::agent) fn services_not_listed(state: &State) -> Option<Condition> {
    let cluster = state.cluster.as_ref().filter(|cluster| cluster.manager.services.is_some())?;
    let server = &cluster.server;

    // A successful list of endpoints is enough, because they are listed only after the Services.
    if was_list_answered(server, "endpointslices", OK) || was_list_answered(server, "endpoints", OK)
    {
        return None;
    }

    if let Some(kinds) = forbidden_kinds(server) {
        let message = format!("failed to serve Services: no permission to list {kinds}");
        let remedy = "apply the output of `kube-vip manifest rbac`";
        return Some(Code::Starting.condition(HOST, message, remedy));
    }

    // Do not wait if the cluster's state was restored from disk. Nor wait for an API server that has never answered:
    // while a cluster is created, that server depends on this agent, so both would wait for ever.
    let is_restored_from_disk = server.saved().is_in_use();
    if is_restored_from_disk || !server.requests().has_succeeded() {
        return None;
    }
    Some(Code::Starting.about(HOST, "the API server has not listed the Services' endpoints yet"))
}

/// Names the kinds of objects that Services need, but that RBAC has never allowed this agent to list.
fn forbidden_kinds(server: &Access) -> Option<&'static str> {
    let needed = [("endpoints", "EndpointSlices or Endpoints"), ("services", "Services")];
    for (resource, kinds) in needed {
        if was_list_answered(server, resource, FORBIDDEN)
            && !was_list_answered(server, resource, OK)
        {
            return Some(kinds);
        }
    }
    None
}

/// Whether any list of `resource` was answered with `status`.
fn was_list_answered(server: &Access, resource: &str, status: u16) -> bool {
    let counts = server.requests().counts();
    counts
        .keys()
        .any(|kind| kind.verb == "list" && kind.resource == resource && kind.status == Some(status))
}
