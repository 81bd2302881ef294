//! Writes objects directly to etcd; creating 50,000 Services through the API would take 15 minutes.

use std::fs;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use lab::{Admin, Host, eventually};
use serde_json::{Value, json};

/// etcd's limit of operations in a transaction.
const BATCH: usize = 128;

/// Stores Services, and waits until the API server has them. `nodes` names the node of each of a Service's Pods.
pub(crate) fn services(
    host: &Host,
    admin: &Admin,
    numbers: Range<usize>,
    nodes: &dyn Fn(usize) -> Vec<String>,
) -> Result<()> {
    let last = format!("metadata.name=s{}", numbers.end - 1);
    store(host, numbers.flat_map(|number| objects(number, &nodes(number))))?;
    let cached =
        format!("/apis/discovery.k8s.io/v1/endpointslices?resourceVersion=0&fieldSelector={last}");
    eventually(Duration::from_secs(240), "the API server's cache", || {
        ensure!(admin.get(&cached)?["items"][0].is_object(), "it lacks {last}");
        Ok(())
    })
}

pub(crate) fn address(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, (number / 250) as u8, (number % 250 + 1) as u8)
}

/// Stores objects by their keys.
pub(crate) fn store(host: &Host, objects: impl Iterator<Item = (String, Value)>) -> Result<()> {
    let put = |(key, object): (String, Value)| {
        let [key, value] = [key, object.to_string()].map(|it| BASE64_STANDARD.encode(it));
        json!({"requestPut": {"key": key, "value": value}})
    };
    commit(host, &Vec::from_iter(objects.map(put)))
}

pub(crate) fn delete(host: &Host, keys: impl Iterator<Item = String>) -> Result<()> {
    let deletions =
        keys.map(|key| json!({"requestDeleteRange": {"key": BASE64_STANDARD.encode(key)}}));
    commit(host, &Vec::from_iter(deletions))
}

pub(crate) fn delete_services(host: &Host, numbers: Range<usize>) -> Result<()> {
    delete(host, numbers.flat_map(|number| objects(number, &[])).map(|(key, _)| key))
}

fn commit(host: &Host, operations: &[Value]) -> Result<()> {
    let file = host.directory().join("transaction");
    for batch in operations.chunks(BATCH) {
        fs::write(&file, json!({"success": batch}).to_string()).context("writing a transaction")?;
        let data = format!("@{}", file.display());
        host.run(&[
            "curl",
            "-fsS",
            "--noproxy",
            "*",
            "-d",
            &data,
            "http://127.0.0.1:2379/v3/kv/txn",
        ])?;
    }
    Ok(())
}

/// A Service and its EndpointSlice, by their keys.
fn objects(number: usize, nodes: &[String]) -> [(String, Value); 2] {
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
    let pod = |(pod, node)| json!({"addresses": [format!("10.{}.{high}.{low}", 100 + pod)], "nodeName": node});
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": metadata(1, "labels", json!({"kubernetes.io/service-name": name})),
        "addressType": "IPv4", "ports": [{"name": "", "port": 8080, "protocol": "TCP"}],
        "endpoints": nodes.iter().enumerate().map(pod).collect::<Vec<_>>(),
    });
    [
        (format!("/registry/services/specs/default/{name}"), service),
        (format!("/registry/endpointslices/default/{name}"), slice),
    ]
}
