//! An address has one owner while it moves between Leases, as seen by a client that keeps sending ARP and ND requests.

mod conflict;
mod legacy;
mod locality;
mod sequences;

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Lab, Launch, Services, Topology, Watch, eventually};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The lab's `vip_leaseduration`.
const LEASE: Duration = Duration::from_secs(5);
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const ADDRESSES: [&str; 2] = ["10.77.0.110", "fd77::110"];

fn addresses() -> [IpAddr; 2] {
    ADDRESSES.map(|address| address.parse().expect("an address"))
}

fn cluster(adapt: impl Fn(Launch) -> Launch) -> Result<Services> {
    Services::launch(
        Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?,
        &[("svc_election", "true")],
        adapt,
    )
}

fn create(cluster: &Services, name: &str, port: u16) -> Result<()> {
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": name, "namespace": "default", "annotations": { "kube-vip.io/loadbalancerIPs": ADDRESSES.join(",") } },
        "spec": {
            "type": "LoadBalancer",
            "ipFamilyPolicy": "PreferDualStack",
            "selector": { "app": "web" },
            "ports": [{ "port": port, "targetPort": 8080 }],
        },
    });
    cluster.admin.apply(&service.to_string())
}

fn delete(cluster: &Services, name: &str) -> Result<()> {
    cluster.admin.delete(&format!("/api/v1/namespaces/default/services/{name}"))
}

/// Waits until one of `nodes` holds a Service's Lease.
fn holder(cluster: &Services, service: &str, nodes: &[&str]) -> Result<String> {
    eventually(TIMEOUT, &format!("a holder of kubevip-{service} among {nodes:?}"), || {
        let lease = cluster.admin.get(&format!(
            "/apis/coordination.k8s.io/v1/namespaces/default/leases/kubevip-{service}"
        ))?;
        let holder = lease["spec"]["holderIdentity"].as_str().filter(|it| nodes.contains(it));
        holder.map(str::to_owned).with_context(|| lease.to_string())
    })
}

/// Waits until one of `nodes` answers for both addresses.
fn owner(cluster: &Services, nodes: &[&str]) -> Result<String> {
    eventually(TIMEOUT, &format!("an owner among {nodes:?}"), || {
        let [v4, v6] = addresses().map(|address| cluster.lab.owner_of(address));
        let (v4, v6) = (v4?, v6?);
        ensure!(v4 == v6 && nodes.contains(&&*v4), "{v4} and {v6} answer");
        Ok(v4)
    })
}

fn others(node: &str) -> [&'static str; 2] {
    let others: Vec<_> = NODES.into_iter().filter(|it| *it != node).collect();
    [others[0], others[1]]
}

fn expect_warning(cluster: &Services, node: &str, text: &str) -> Result<()> {
    eventually(TIMEOUT, &format!("{text:?} in the status of {node}"), || {
        let status = cluster.status_of(node)?.to_string();
        ensure!(status.contains(text), "{status}");
        Ok(())
    })
}

/// One step of a rolling update.
fn update(cluster: &mut Services, node: &str, program: &Path, svc_election: bool) -> Result<()> {
    let agent = cluster.agent(node);
    agent.stop()?;
    agent.replace_program(program);
    agent.restart_with("svc_election", &svc_election.to_string())
}

/// Fails if any request during `steps` gets two answers.
fn observed(cluster: &mut Services, steps: impl FnOnce(&mut Services) -> Result<()>) -> Result<()> {
    let watches = addresses().map(|address| Watch::start(cluster.lab.host("c1"), address));
    let result = steps(cluster);
    cluster.lab.heal()?;
    for watch in watches {
        let requests = watch?.finish()?;
        let count = |answers: fn(usize) -> bool| {
            requests.iter().filter(|it| answers(it.answered.len())).count()
        };
        let (overlaps, gaps) = (count(|it| it > 1), count(|it| it == 0));
        println!("{gaps} of {} requests were unanswered", requests.len());
        ensure!(overlaps == 0, "two owners answered {overlaps} requests");
    }
    result
}
