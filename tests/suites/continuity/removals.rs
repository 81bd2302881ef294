//! A port that is gone for a moment keeps its connections.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::clients::Clients;
use lab::{Attempt, Services, eventually};
use serde_json::json;

use super::{SETTLE_TIME, TIMEOUT, WEB, expect_served, patch, serve_on_all_nodes, web};

const PATH: &str = "/api/v1/namespaces/default/services/web";

pub(super) fn mistyped_port(cluster: &mut Services) -> Result<()> {
    serve_on_all_nodes(cluster)?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;

    let mistyped = json!([{ "name": "web", "port": 81, "targetPort": 8080 }]);
    patch(cluster, &json!({ "spec": { "ports": mistyped } }))?;
    eventually(TIMEOUT, "a refusal", || {
        let attempt = Attempt::to(cluster.client.host(), (web()[0], 80).into(), SETTLE_TIME)?;
        ensure!(attempt == Attempt::Refused, "{attempt:?}");
        Ok(())
    })?;

    sleep(SETTLE_TIME);
    clients.expect_unbroken()
}

pub(super) fn replaced_service(cluster: &mut Services) -> Result<()> {
    serve_on_all_nodes(cluster)?;
    let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: '{}'}}", WEB.join(","));

    let clients = Clients::start(&cluster.client, &web(), 80)?;
    cluster.admin.delete(PATH)?;
    sleep(Duration::from_millis(200));
    cluster.serve("web", "web", &metadata)?;
    expect_served(cluster)?;
    clients.expect_unbroken().context("recreated")?;

    cluster.serve("web-next", "web", &metadata)?;
    cluster.expect_event("web-next", "PortTaken", &format!("TCP port 80 of {}", WEB[0]))?;
    let clients = Clients::start(&cluster.client, &web(), 80)?;
    cluster.admin.delete(PATH)?;
    cluster.expect_ingress("web-next", &WEB)?;
    sleep(SETTLE_TIME);
    clients.expect_unbroken().context("handed to a waiting Service")
}
