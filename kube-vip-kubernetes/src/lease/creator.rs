//! Identifies the creator of a Lease. A tenant can name any Lease on a Service, so one that another program created
//! is never acquired, however long it has been free.

use http::Request;
use serde_json::Value;

use super::LeaseName;
use super::control_plane::ADDRESSES;
use crate::client::{Access, LazyClient};

/// The prefix of Go kube-vip's field manager, which derives from its executable name.
const GO_MANAGER_PREFIX: &str = "kube-vip";

/// Fetches a Lease, and describes its owner if that is a stranger: another program, or the control plane. A Service
/// must not use such a Lease. Returns `None` if the Lease does not exist, or kube-vip uses it for Services.
///
/// `is_node` tells whether a name is that of a Node. If the Lease's creator is unknown, a holder that is no Node marks
/// it as foreign.
pub async fn stranger(
    server: &Access,
    lease: &LeaseName,
    is_node: impl Fn(&str) -> bool,
) -> kube::Result<Option<String>> {
    let LeaseName { namespace, name } = lease;
    // Request the raw JSON, because this crate's `Lease` type omits `managedFields`.
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}");
    let request = Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;

    let client = LazyClient::new(server.clone()).client().await?;
    match client.request::<Value>(request).await {
        Ok(lease) => Ok(describe_foreign_owner(&lease, is_node)),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        Err(error) => Err(error),
    }
}

/// Describes who owns `lease`, judging by its field managers and its holder; `None` if it is a
/// Service Lease of kube-vip.
fn describe_foreign_owner(lease: &Value, is_node: impl Fn(&str) -> bool) -> Option<String> {
    let metadata = &lease["metadata"];
    // This annotation lists the control plane's VIPs, so only its Lease has it.
    if metadata["annotations"][ADDRESSES].is_string() {
        return Some("owned by the control plane".to_owned());
    }

    let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
    let entries = metadata["managedFields"].as_array().map(Vec::as_slice).unwrap_or_default();
    let managers: Vec<&str> =
        entries.iter().filter_map(|entry| entry["manager"].as_str()).collect();

    let has_kube_vip_manager =
        managers.iter().any(|manager| manager.starts_with(GO_MANAGER_PREFIX));
    if has_kube_vip_manager {
        return None;
    }

    // If there is no field manager, or any is empty or "unknown", the holder decides: the Lease counts as kube-vip's if
    // it is free or held by a Node. Otherwise the holder proves nothing, since Nodes also hold kubelet Leases.
    let has_unnamed_manager = managers.is_empty() || managers.iter().copied().any(is_unnamed);
    if has_unnamed_manager && (holder.is_empty() || is_node(holder)) {
        return None;
    }

    let owner =
        managers.into_iter().find(|manager| !is_unnamed(manager)).unwrap_or("another program");
    Some(match holder {
        "" => format!("owned by {owner}"),
        holder => format!("owned by {owner} (held by {holder})"),
    })
}

fn is_unnamed(manager: &str) -> bool {
    manager.is_empty() || manager == "unknown"
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_foreign_lease_is_distinguished_from_ours() {
        for (holder, managers, expected) in [
            ("n1", &["unknown"][..], None),
            ("", &["unknown"], None),
            ("", &["unknown", "kubectl-edit"], None),
            ("n1", &[], None),
            // Go kube-vip, including on hosts whose name differs from the Node name.
            ("n1", &["kube-vip"], None),
            ("host.example", &["kube-vip"], None),
            ("", &["kube-vip"], None),
            ("other-0", &["unknown"], Some("owned by another program (held by other-0)")),
            ("other-0", &["other"], Some("owned by other (held by other-0)")),
            ("", &["other"], Some("owned by other")),
            ("n1", &["kubelet"], Some("owned by kubelet (held by n1)")),
        ] {
            let managers: Vec<Value> = managers.iter().map(|it| json!({ "manager": it })).collect();
            let lease = json!({
                "metadata": { "managedFields": managers },
                "spec": { "holderIdentity": holder },
            });
            let found = describe_foreign_owner(&lease, |name| name == "n1");
            assert_eq!(found.as_deref(), expected, "{lease}");
        }
        let plane = json!({ "metadata": { "annotations": { ADDRESSES: "10.0.0.9" } } });
        assert_eq!(
            describe_foreign_owner(&plane, |_| true).as_deref(),
            Some("owned by the control plane")
        );
        assert_eq!(describe_foreign_owner(&json!({ "spec": null }), |_| true), None);
    }
}
