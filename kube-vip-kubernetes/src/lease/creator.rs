//! Whose a Lease is that somebody has named who may not write it himself: one that another program has made is never
//! taken, however long it has been free.

use http::Request;
use serde_json::Value;

use super::LeaseName;
use super::control_plane::ADDRESSES;
use crate::client::{Access, Occasional};

/// How the Go program's writes are marked, and what its containers call it.
const GO: &str = "kube-vip";

/// Who has made a Lease, if that is neither this program nor the Go program, in words that go on after "is". Both name
/// Nodes as holders.
///
/// # Errors
/// The API server does not say.
pub async fn stranger(
    server: &Access,
    lease: &LeaseName,
    is_node: impl Fn(&str) -> bool,
) -> kube::Result<Option<String>> {
    let LeaseName { namespace, name } = lease;
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}");
    let request = Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;
    let client = Occasional::new(server.clone()).client().await?;
    match client.request::<Value>(request).await {
        Ok(lease) => Ok(by_object(&lease, is_node)),
        // Nobody has made it.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        Err(error) => Err(error),
    }
}

fn by_object(lease: &Value, is_node: impl Fn(&str) -> bool) -> Option<String> {
    let metadata = &lease["metadata"];
    if metadata["annotations"][ADDRESSES].is_string() {
        return Some("the control plane's".to_owned());
    }
    let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
    let managers = metadata["managedFields"].as_array().into_iter().flatten();
    let managers: Vec<&str> = managers.filter_map(|it| it["manager"].as_str()).collect();
    // The API server notes each program that writes an object. This one gives no name, and is no other's namesake: a
    // kubelet's Lease names its Node too.
    let is_nameless = |it: &&str| it.is_empty() || *it == "unknown";
    let may_be_ours = managers.is_empty() || managers.iter().any(is_nameless);
    let is_go = managers.iter().any(|it| it.starts_with(GO));
    if is_go || may_be_ours && (holder.is_empty() || is_node(holder)) {
        return None;
    }
    let maker = managers.into_iter().find(|it| !is_nameless(it)).unwrap_or("another program");
    Some(match holder {
        "" => format!("{maker}'s"),
        holder => format!("{maker}'s ({holder} holds it)"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_lease_that_another_program_has_made_is_told_from_ours() {
        for (holder, managers, expected) in [
            ("n1", &["unknown"][..], None),
            ("", &["unknown"], None),
            ("", &["unknown", "kubectl-edit"], None),
            ("n1", &[], None),
            // The Go program, on hosts whose names are not those of their Nodes too.
            ("n1", &["kube-vip"], None),
            ("host.example", &["kube-vip"], None),
            ("", &["kube-vip"], None),
            ("other-0", &["unknown"], Some("another program's (other-0 holds it)")),
            ("other-0", &["other"], Some("other's (other-0 holds it)")),
            ("", &["other"], Some("other's")),
            ("n1", &["kubelet"], Some("kubelet's (n1 holds it)")),
        ] {
            let managers: Vec<Value> = managers.iter().map(|it| json!({ "manager": it })).collect();
            let lease = json!({
                "metadata": { "managedFields": managers },
                "spec": { "holderIdentity": holder },
            });
            let found = by_object(&lease, |name| name == "n1");
            assert_eq!(found.as_deref(), expected, "{lease}");
        }
        let plane = json!({ "metadata": { "annotations": { ADDRESSES: "10.0.0.9" } } });
        assert_eq!(by_object(&plane, |_| true).as_deref(), Some("the control plane's"));
        assert_eq!(by_object(&json!({ "spec": null }), |_| true), None);
    }
}
