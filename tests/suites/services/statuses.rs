//! The status writer alone, with a plan that lags behind the API server.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kube_vip_base::Symbol;
use kube_vip_kubernetes::client::{Access, ClientOptions};
use kube_vip_kubernetes::services::{self, Ingress, Name, Services, Statuses, Wanted};
use lab::{Admin, ApiServer, Lab};
use tokio::time::{sleep, timeout};

use super::TIMEOUT;

#[derive(Clone, PartialEq, Eq)]
struct Planned {
    name: Name,
    uid: String,
}

impl Wanted for Planned {
    fn name(&self) -> &Name {
        &self.name
    }

    fn uid(&self) -> Option<&str> {
        Some(&self.uid)
    }

    fn host(&self) -> Option<Symbol> {
        None
    }

    fn ingress(&self) -> Vec<Ingress> {
        vec![Ingress { place: "10.77.0.110".into(), ports: Vec::new() }]
    }
}

#[test]
fn a_recreated_service_does_not_get_its_predecessors_address() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let server = ApiServer::start(lab.host("n1"))?;
    let admin = Admin::new(&server, server.host())?;

    let plan = [create(&admin, "kept")?, create(&admin, "recreated")?];
    admin.delete(&path("recreated"))?;
    create(&admin, "recreated")?;

    let options =
        ClientOptions { kubeconfig: Some(server.kubeconfig()), ..ClientOptions::default() };
    server.host().in_net(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(write(Access::new(options), &plan))
    })?;

    for (name, has_address) in [("kept", true), ("recreated", false)] {
        let status = &admin.get(&path(name))?["status"];
        ensure!(status["loadBalancer"]["ingress"].is_array() == has_address, "{name}: {status}");
    }
    Ok(())
}

fn path(name: &str) -> String {
    format!("/api/v1/namespaces/default/services/{name}")
}

fn create(admin: &Admin, name: &str) -> Result<Planned> {
    admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: default}}, \
         spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}}}"
    ))?;
    let uid = admin.get(&path(name))?["metadata"]["uid"].as_str().context("no UID")?.to_owned();
    Ok(Planned { name: Name { namespace: "default".into(), name: name.into() }, uid })
}

/// Runs the writer until a second after its first write.
async fn write(access: Access, plan: &[Planned]) -> Result<()> {
    let mut watch = services::follow(access.clone(), None);
    let statuses = Statuses::start(access, "n1", watch.clone());
    statuses.set(&plan.iter().map(|planned| (planned.name.clone(), planned.clone())).collect());

    let is_written = |all: &Services| all.values().any(|service| !service.ingress.is_empty());
    timeout(TIMEOUT, watch.wait_for(|all| all.as_ref().is_some_and(is_written))).await??;
    sleep(Duration::from_secs(1)).await;
    Ok(())
}
