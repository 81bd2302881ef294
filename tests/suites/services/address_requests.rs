//! Changed address requests and misspelt annotations.

use anyhow::{Result, ensure};
use lab::{Services, eventually};
use serde_json::json;

use super::TIMEOUT;

#[test]
fn changed_and_misspelt_requests_are_handled() -> Result<()> {
    Services::start(&[("pools_enable", "true")])?
        .cases(&[("addresses out of pools", out_of_pools), ("annotations", annotations)])
}

fn set_pools(cluster: &Services, ranges: &str) -> Result<()> {
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: kubevip, namespace: kube-system}}, \
         data: {{range-global: '{ranges}'}}}}"
    ))
}

fn out_of_pools(cluster: &mut Services) -> Result<()> {
    let change = |name: &str, spec| {
        let path = format!("/api/v1/namespaces/default/services/{name}");
        cluster.admin.merge(&path, &json!({ "spec": spec }))
    };
    set_pools(cluster, "10.77.0.120-10.77.0.120,10.77.0.130-10.77.0.130,fd77::120-fd77::120")?;
    cluster.serve_with("moved", "web", WITHOUT_PODS, "ipFamilyPolicy: SingleStack")?;
    cluster.expect_ingress("moved", &["10.77.0.120"])?;
    change("moved", json!({"loadBalancerIP": "10.77.0.130"}))?;
    cluster.expect_ingress("moved", &["10.77.0.130"])?;
    cluster.expect_owner("10.77.0.130")?;

    cluster.serve_with("dual", "web", WITHOUT_PODS, "ipFamilyPolicy: SingleStack")?;
    cluster.expect_ingress("dual", &["10.77.0.120"])?;
    change("dual", json!({"ipFamilyPolicy": "RequireDualStack"}))?;
    cluster.expect_ingress("dual", &["10.77.0.120", "fd77::120"])?;

    set_pools(cluster, "10.77.0.140-10.77.0.141,fd77::120-fd77::120")?;
    cluster.expect_event("dual", "AddressOutsidePool", "10.77.0.120")?;
    cluster.expect_owner("10.77.0.120")
}

const WITHOUT_PODS: &str = "annotations: {kube-vip.io/allow-reconcile-without-endpoints: 'true'}";

fn annotations(cluster: &mut Services) -> Result<()> {
    set_pools(cluster, "10.77.0.171-10.77.0.179,fd77::171-fd77::179")?;
    cluster.run_pod("n1", "web")?;
    let at = |address: &str, more: &str| {
        format!("annotations: {{kube-vip.io/loadbalancerIPs: {address}, {more}}}")
    };
    cluster.serve("ignored", "web", &at("10.77.0.170", "kube-vip.io/ignore: 'True'"))?;
    cluster.serve("served", "web", &at("10.77.0.171", ""))?;
    cluster.serve("misspelt", "web", "annotations: {kube-vip.io/loadBalancerIPs: 10.77.0.172}")?;
    cluster.expect_event(
        "misspelt",
        "AnnotationUnclear",
        "did you mean kube-vip.io/loadbalancerIPs?",
    )?;
    cluster.expect_ingress("served", &["10.77.0.171"])?;
    let status = eventually(TIMEOUT, "a status", || cluster.status_of("n1"))?.to_string();
    ensure!(status.contains("10.77.0.171") && !status.contains("10.77.0.170"), "{status}");
    Ok(())
}
