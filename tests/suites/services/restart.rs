//! An agent that restarts during an API outage continues from its saved state.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Host, Services, eventually};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{NODES, TIMEOUT, WEB, addresses, annotated};

/// Longer than the lab's Lease.
pub(crate) const LONG_OUTAGE: Duration = Duration::from_secs(8);

#[test]
fn an_agent_restarts_during_an_api_outage() -> Result<()> {
    Services::start(&[])?.cases(&[
        ("a non-owner serves its Pod", non_owner_serves_its_pod),
        ("removal", state_is_removed_with_the_data_plane),
    ])
}

/// In a cluster of its own, because the EndpointSlice controller can lag for minutes after an API outage.
#[test]
fn an_agent_waits_for_the_api_server_if_its_state_is_damaged() -> Result<()> {
    Services::start(&[])?.explain(damaged_state_is_ignored)
}

/// Stops the API server, restarts a non-owner's agent after SIGKILL and after SIGTERM, and starts the server again.
pub(crate) fn non_owner_serves_its_pod(cluster: &mut Services) -> Result<()> {
    let node = serve_web(cluster)?;
    let before = tables(&cluster.status_of(node)?);
    let target = SocketAddr::new(addresses()[0], 80);
    let mut open = cluster.client.connect(Burst::new(target, 60).hold())?;
    open.expect_all(60)?;
    cluster.server.process().kill()?;

    for is_graceful in [false, true] {
        if is_graceful {
            ensure!(cluster.agent(node).stop()?.success(), "the agent exited with an error");
        }
        restart_from_saved_state(cluster, node)?;
        let agent = cluster.agent(node);
        let status = agent.wait_until("the same tables", |status| tables(status) == before)?;
        ensure!(status["ready"] == false, "a stale view counts as ready");
        let diagnosis =
            agent.cli(&["doctor", "default/web"]).unwrap_or_else(|error| format!("{error:#}"));
        ensure!(diagnosis.contains("stale view"), "{diagnosis}");
        agent.cli(&["status", "--alive"])?;
        addresses().into_iter().try_for_each(|address| cluster.expect_all_pods(address))?;
        for (who, connection) in &mut open.held {
            let again = connection.who()?;
            ensure!(again.host == who.host, "{again:?} instead of {who:?}");
        }
    }

    cluster.server.restart()?;
    cluster.run_pod(node, "web")?;
    cluster.agent(node).wait_until("the listed state", |status| {
        status["ready"] == true && !uses_saved_state(status) && tables(status) != before
    })?;
    cluster.expect_ingress("web", &WEB)?;
    addresses().into_iter().try_for_each(|address| cluster.expect_all_pods(address))
}

fn damaged_state_is_ignored(cluster: &mut Services) -> Result<()> {
    let node = serve_web(cluster)?;
    cluster.server.process().kill()?;
    let agent = cluster.agent(node);
    ensure!(agent.stop()?.success(), "the agent exited with an error");
    agent.host().shell("truncate -s -1 /run/kube-vip/default.endpointslices.state")?;
    agent.restart()?;
    eventually(TIMEOUT, "a waiting agent", || {
        let count = agent.log().matches("endpointslices.state: it is truncated").count();
        ensure!(count == 1, "{count} log lines about the file");
        let error = agent.cli(&["status"]).err().context("the agent has started")?.to_string();
        ensure!(error.contains("waiting for the API server"), "{error}");
        Ok(())
    })?;
    cluster.expect_all_pods(addresses()[0])?;
    cluster.server.restart()?;
    cluster.agent(node).wait_ready().map(drop)
}

fn state_is_removed_with_the_data_plane(cluster: &mut Services) -> Result<()> {
    let modes = |host: &Host| host.shell("find /run -name '*.state*' -printf '%m\\n' | sort -u");
    for node in ["n1", "n2"] {
        let host = cluster.lab.host(node);
        eventually(TIMEOUT, "private state files", || {
            let modes = modes(host)?;
            ensure!(modes.trim() == "600", "modes on {node}: {modes}");
            Ok(())
        })?;
    }
    let agent = cluster.agent("n1");
    agent.process().kill()?;
    agent.cli(&["cleanup", "--all"])?;
    let process = cluster.agent("n2").process();
    process.signal(Signal::SIGINT)?;
    process.wait(TIMEOUT)?.context("the agent has not exited")?;
    for node in ["n1", "n2"] {
        ensure!(modes(cluster.lab.host(node))?.trim().is_empty(), "state files remain on {node}");
    }
    Ok(())
}

/// Serves `web` with a Pod on each node. Returns a node that does not own it, once that node has saved the Service.
fn serve_web(cluster: &mut Services) -> Result<&'static str> {
    for node in NODES {
        cluster.run_pod(node, "web")?;
    }
    cluster.serve("web", "web", &annotated(&WEB))?;
    cluster.expect_ingress("web", &WEB)?;
    addresses().into_iter().try_for_each(|address| cluster.expect_all_pods(address))?;
    let owners = addresses().map(|address| cluster.lab.owner_of(address));
    let owners = owners.into_iter().collect::<Result<Vec<_>>>()?;
    let node = NODES.into_iter().find(|node| owners.iter().all(|owner| owner != node));
    let node = node.context("all nodes are owners")?;
    let host = cluster.lab.host(node);
    expect_saved(host, "services", &format!("\"place\":\"{}\"", WEB[1]))?;
    for pod in cluster.pods() {
        expect_saved(host, "endpointslices", &format!("\"{}\"", pod.host().v4()))?;
        expect_saved(host, "endpointslices", &format!("\"{}\"", pod.host().v6()))?;
    }
    Ok(node)
}

/// Waits until a part of the default instance's saved state contains `text`.
pub(crate) fn expect_saved(host: &Host, part: &str, text: &str) -> Result<()> {
    eventually(TIMEOUT, "saved state", || {
        let content = host.run(&["cat", &format!("/run/kube-vip/default.{part}.state")])?;
        ensure!(content.contains(text), "{text} is not in {content}");
        Ok(())
    })
}

/// Restarts a node's agent, and waits until it reports that it runs from saved state.
pub(crate) fn restart_from_saved_state(cluster: &mut Services, node: &str) -> Result<Value> {
    let agent = cluster.agent(node);
    agent.restart()?;
    agent.wait_until("the notice about saved state", uses_saved_state)
}

fn uses_saved_state(status: &Value) -> bool {
    let mut notices = entries(&status["notices"]).filter_map(Value::as_str);
    notices.any(|notice| notice.starts_with("stale view") && notice.contains("state saved"))
}

/// The Services, frontends and backends of a status, without counters.
fn tables(status: &Value) -> Value {
    let fields = |object: &Value, names: &[&str]| -> Value {
        names.iter().map(|name| object[name].clone()).collect()
    };
    let frontends = entries(&status["frontends"]).map(|frontend| {
        let backends = entries(&frontend["backends"])
            .map(|it| fields(it, &["address", "port", "node", "way", "state", "share"]));
        json!([
            fields(frontend, &["name", "address", "port", "protocol"]),
            Value::from_iter(backends)
        ])
    });
    let services = entries(&status["services"]).map(|it| it["name"].clone());
    json!([Value::from_iter(services), Value::from_iter(frontends)])
}

fn entries(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
