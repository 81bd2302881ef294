//! Named pools and MetalLB's objects, with agents installed as the manual says.

mod advertisements;
mod announcing;
mod metallb;
mod migration;
mod named;
mod samples;
mod tenants;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Connection, Lab, Reader, Services, Topology, container, eventually, who_has};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(60);
const NODES: [&str; 3] = ["n1", "n2", "n3"];

pub(crate) fn on_one_link() -> Result<Lab> {
    Lab::new(&Topology::bridge(3, 1)?.and("x1")?)
}

pub(crate) fn without_agents(lab: Lab) -> Result<Services> {
    lab.pod_network()?;
    Services::without_agents(lab)
}

/// Runs an installation command, and starts its DaemonSet on all nodes.
pub(crate) fn install(cluster: &mut Services, command: &str) -> Result<()> {
    Reader::administrator(cluster.server.host(), &cluster.server)?.types(command)?;
    let mut agents =
        cluster.admin.get("/apis/apps/v1/namespaces/kube-system/daemonsets")?["items"][0].take();
    agents["kind"] = "DaemonSet".into();
    for node in cluster.node_names() {
        let node = cluster.lab.host(&node);
        node.shell("ip route show default | grep -q . || ip route add default dev eth0")?;
        let launch = container(&agents.to_string(), node, &cluster.server, &cluster.admin)?;
        let agent =
            Agent::start_as(node, "", &launch.environment("vip_cgrouproot", "/sys/fs/cgroup"))?;
        cluster.agents.push(agent);
    }
    cluster.agents.iter_mut().try_for_each(|agent| agent.wait_ready().map(drop))
}

fn real_metallb() -> Result<PathBuf> {
    std::env::var_os("KUBE_VIP_METALLB")
        .map(PathBuf::from)
        .context("set KUBE_VIP_METALLB; see tests/README.md")
}

fn set_pool(cluster: &Services, name: &str, text: &str) -> Result<()> {
    let change = json!({ "data": { format!("pool-{name}"): text } });
    cluster.admin.merge("/api/v1/namespaces/kube-system/configmaps/kubevip", &change)
}

fn label(cluster: &Services, object: &str, key: &str, value: Option<&str>) -> Result<()> {
    cluster
        .admin
        .merge(&format!("/api/v1/{object}"), &json!({ "metadata": { "labels": { key: value } } }))
}

/// Creates an IPv4 Service for the Pods `web`.
fn serve(cluster: &Services, name: &str, annotations: &str) -> Result<()> {
    cluster.serve_with(
        name,
        "web",
        &format!("annotations: {{{annotations}}}"),
        "ipFamilyPolicy: SingleStack",
    )
}

fn expect_served(cluster: &Services, name: &str, address: &str) -> Result<IpAddr> {
    cluster.expect_status(name, &[address])?;
    let address: IpAddr = address.parse()?;
    eventually(TIMEOUT, name, || {
        Connection::open(cluster.lab.host("c1"), (address, 80).into())?.who()
    })?;
    Ok(address)
}

/// Waits until only `node` answers on the nodes' link, or none does.
fn expect_owner(cluster: &Services, address: IpAddr, node: Option<&str>) -> Result<()> {
    eventually(TIMEOUT, &format!("{address} at {node:?}"), || {
        let answers = who_has(cluster.server.host(), address)?;
        ensure!(
            answers.iter().copied().eq(node.map(|it| cluster.lab.host(it).mac())),
            "{answers:?}"
        );
        Ok(())
    })
}

fn doctor(agent: &Agent) -> String {
    let command = lab::program().map(|program| format!("{} doctor || true", program.display()));
    command.and_then(|it| agent.host().shell(&it)).unwrap_or_else(|error| format!("{error:#}"))
}

fn expect_finding(cluster: &Services, text: &str) -> Result<()> {
    eventually(TIMEOUT, "a finding", || {
        let report = doctor(&cluster.agents[0]);
        ensure!(report.contains(text), "no {text:?} in {report}");
        Ok(())
    })
}

/// Expects an event on an object, and a finding of `doctor`.
fn expect_problem(cluster: &Services, kind: &str, text: &str) -> Result<()> {
    eventually(TIMEOUT, "an event", || {
        let events = cluster
            .admin
            .get(&format!("/api/v1/events?fieldSelector=involvedObject.kind%3D{kind}"))?;
        ensure!(events.to_string().contains(text), "no {text:?} in {events}");
        Ok(())
    })?;
    expect_finding(cluster, text)
}

/// Restarts all agents without their data plane or saved state.
fn reboot(cluster: &mut Services) -> Result<()> {
    for agent in &mut cluster.agents {
        agent.stop()?;
        agent.cli(&["cleanup", "--all"])?;
    }
    cluster.agents.iter_mut().try_for_each(Agent::restart)?;
    cluster.agents.iter_mut().try_for_each(|agent| agent.wait_ready().map(drop))
}
