//! Measures an agent with more Services than its capacity: it must serve up to the limit and report the rest.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use kube_vip_common::lease::LEASES;
use lab::{Admin, Agent, ApiServer, Host, Lab, eventually, first_answers, managing};
use serde_json::{Value, json};

use crate::progress;
use crate::report::Row;

pub(crate) const NAME: &str = "50000 Services";

/// Half of them first, which shows how time and memory grow.
const STEPS: [usize; 2] = [25_000, 50_000];

const PODS: usize = 3;

/// Services in one transaction; etcd takes 128 operations.
const BATCH: usize = 64;

const TIMEOUT: Duration = Duration::from_secs(240);

/// Delay from startup to reading peak memory; statuses and events are being written by then.
const WARM_UP: Duration = Duration::from_secs(40);

pub(crate) fn measure() -> Result<Vec<Row>> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1");
    let server = ApiServer::start(node)?;
    server.register(node, true)?;
    let admin = Admin::new(&server, node)?;
    let (mut rows, mut stored) = (Vec::new(), 0);
    for count in STEPS {
        progress(&format!("{count} Services: making them"));
        let numbers: Vec<usize> = (stored..count).collect();
        numbers.chunks(BATCH).try_for_each(|some| store(node, some))?;
        stored = count;
        let last = format!("metadata.name=s{}", count - 1);
        let cached = format!(
            "/apis/discovery.k8s.io/v1/endpointslices?resourceVersion=0&fieldSelector={last}"
        );
        eventually(TIMEOUT, "the API server's cache", || {
            ensure!(admin.get(&cached)?["items"][0].is_object(), "it lacks {last}");
            Ok(())
        })?;
        rows.extend(round(&lab, &server, count)?);
    }
    Ok(rows)
}

fn round(lab: &Lab, server: &ApiServer, count: usize) -> Result<[Row; 4]> {
    progress(&format!("{count} Services: an agent starts"));
    let (node, client) = (lab.host("n1"), lab.host("c1"));
    let launch = managing(node, &server.kubeconfig(), &[("cp_enable", "false")]);
    let from = Instant::now();
    let mut agent = Agent::start_as(node, "", &launch)?;
    // The Services have the same creation time, so they are admitted in name order.
    let mut numbers: Vec<usize> = (0..count).collect();
    numbers.sort_by_key(ToString::to_string);
    let all: Vec<Ipv4Addr> = numbers.into_iter().map(address).collect();
    let (served, refused) = all.split_at(LEASES);
    let mut missing = served.to_vec();
    let took = eventually(TIMEOUT, "answers for as many as there is room for", || {
        let asked = if missing.len() == LEASES { &missing[..1] } else { &missing };
        let sweep = first_answers(client, asked)?;
        missing.retain(|it| sweep.owners.get(it).is_none_or(BTreeSet::is_empty));
        ensure!(missing.is_empty(), "{} have no owner", missing.len());
        Ok(sweep.heard - from)
    })?;
    let cpu = agent.process().cpu_time()?;
    let answered = first_answers(client, &refused[..1000])?.owners;
    ensure!(answered.values().all(BTreeSet::is_empty), "more than {LEASES} are answered for");
    let status =
        eventually(TIMEOUT, "the status", || agent.cli(&["status", "--service", "default/s9999"]))?;
    let settled = from.elapsed();
    ensure!(status.contains(&LEASES.to_string()), "the limit is not named:\n{status}");
    std::thread::sleep(WARM_UP.saturating_sub(from.elapsed()));
    let peak = agent.process().peak()? as f64 / f64::from(1 << 20);
    agent.process().terminate(TIMEOUT)?;
    let row =
        |what: &str, unit, value| Row::single(format!("{count} Services: {what}"), unit, value);
    Ok([
        row(&format!("{LEASES} held after the start"), "s", took.as_secs_f64()).at_most(30.0),
        row("the agent's CPU until then", "s", cpu.as_secs_f64()),
        row("the limit named in the status", "s", settled.as_secs_f64()).at_most(30.0),
        row("peak of resident memory", "MiB", peak).at_most(300.0),
    ])
}

fn address(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, (number / 250) as u8, (number % 250 + 1) as u8)
}

/// Writes Services directly to etcd; creating them through the API would take 15 minutes.
fn store(host: &Host, numbers: &[usize]) -> Result<()> {
    let put = |(key, object): (String, Value)| {
        let [key, value] = [key, object.to_string()].map(|it| BASE64_STANDARD.encode(it));
        json!({"requestPut": {"key": key, "value": value}})
    };
    let puts: Vec<Value> = numbers.iter().flat_map(|number| objects(*number)).map(put).collect();
    let file = host.directory().join("transaction");
    fs::write(&file, json!({"success": puts}).to_string()).context("writing a transaction")?;
    let data = format!("@{}", file.display());
    host.run(&["curl", "-fsS", "--noproxy", "*", "-d", &data, "http://127.0.0.1:2379/v3/kv/txn"])
        .map(drop)
}

/// A Service and its EndpointSlice, by their keys.
fn objects(number: usize) -> [(String, Value); 2] {
    let (name, vip) = (format!("s{number}"), address(number));
    let [_, _, high, low] = vip.octets();
    let metadata = |kind: u8, key: &str, value: Value| {
        let uid = format!("00000000-0000-4000-800{kind}-{number:012}");
        json!({"name": name, "namespace": "default", "uid": uid, "creationTimestamp": "2026-01-01T00:00:00Z", key: value})
    };
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": metadata(0, "annotations", json!({"kube-vip.io/loadbalancerIPs": vip.to_string()})),
        "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]},
    });
    let pod =
        |pod| json!({"addresses": [format!("10.{}.{high}.{low}", 100 + pod)], "nodeName": "n1"});
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": metadata(1, "labels", json!({"kubernetes.io/service-name": name})),
        "addressType": "IPv4", "ports": [{"name": "", "port": 8080, "protocol": "TCP"}],
        "endpoints": (0..PODS).map(pod).collect::<Vec<_>>(),
    });
    [
        (format!("/registry/services/specs/default/{name}"), service),
        (format!("/registry/endpointslices/default/{name}"), slice),
    ]
}
