//! Limits on the resources that the namespace `other` can consume.

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Burst, Services, eventually};
use serde_json::{Value, json};

use super::{NODES, TIMEOUT, WEB, annotated, prepare, serve, slice};

/// VIP of a second Service in the default namespace.
const NEW: &str = "10.77.0.111";

/// The API server normalizes this timestamp to the year 10000, which most parsers reject.
const LATE: &str = "9999-12-31T23:59:59-12:00";

fn expect_event(cluster: &Services, reason: &str, words: &str) -> Result<()> {
    eventually(TIMEOUT, "an event", || {
        let events = cluster.admin.get("/apis/events.k8s.io/v1/namespaces/other/events")?;
        let mut all = events["items"].as_array().into_iter().flatten();
        let is_it = |event: &Value| {
            event["reason"] == reason
                && event["note"].as_str().is_some_and(|note| note.contains(words))
        };
        ensure!(all.any(is_it), "no {reason} with {words:?}: {events:#}");
        Ok(())
    })
}

#[test]
fn a_large_namespace_does_not_affect_others() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        prepare(cluster)?;
        memory(cluster).context("more endpoints than Services ask for")?;
        writes(cluster).context("a Service that changes all the time")?;
        capacity_is_isolated(cluster).context("more ports and backends than there is room for")?;
        malformed_objects_are_isolated(cluster).context("objects that cannot be understood")
    })
}

/// Unused endpoint ports and unknown node names are not retained.
fn memory(cluster: &mut Services) -> Result<()> {
    serve(cluster, "fat", "10.77.0.121", "{name: p1, port: 80}")?;
    let resident = |cluster: &mut Services| -> Result<f64> {
        Ok(cluster.agent("n1").process().anonymous()? as f64 / f64::from(1 << 20))
    };
    // Wait until startup memory has been released.
    let mut before = resident(cluster)?;
    eventually(TIMEOUT, "an agent at rest", || {
        sleep(Duration::from_secs(2));
        let last = std::mem::replace(&mut before, resident(cluster)?);
        ensure!((before - last).abs() < 0.25, "{last:.1} MiB became {before:.1}");
        Ok(())
    })?;
    let port =
        |number: u32| json!({ "name": format!("p{number}"), "port": number, "protocol": "TCP" });
    let ports: Value = (1..=20_000).map(port).collect();
    let pods = |round: u32| -> Value {
        let pod = |number: u32| {
            let [.., high, low] = number.to_be_bytes();
            let node = format!("{}-{round}-{number}", "long".repeat(50));
            json!({ "addresses": [format!("10.245.{high}.{low}")], "nodeName": node })
        };
        (1..=1000).map(pod).collect()
    };
    slice(cluster, "fat-1", "fat", &ports, &pods(0))?;
    cluster.expect_owner("10.77.0.121")?;
    let fat = resident(cluster)?;
    // The first rounds fill the cache of node names.
    let rewrite = |cluster: &mut Services, rounds: std::ops::Range<u32>| {
        for round in rounds {
            slice(cluster, "fat-1", "fat", &json!([port(1)]), &pods(round))?;
        }
        sleep(Duration::from_secs(1));
        resident(cluster)
    };
    let (first, last) = (rewrite(cluster, 1..12)?, rewrite(cluster, 12..40)?);
    println!(
        "{before:.1} MiB, {fat:.1} with a slice of 1000 addresses and 20000 ports; {first:.1} after \
         11 times a thousand new nodeNames, {last:.1} after 39 times"
    );
    ensure!(fat - before < 24.0, "{before:.1} MiB became {fat:.1}");
    ensure!(last - first < 4.0, "{first:.1} MiB became {last:.1}");
    Ok(())
}

/// Status writes for a constantly changing Service are rate-limited, and the final state is written.
fn writes(cluster: &mut Services) -> Result<()> {
    const CHANGES: u8 = 100;
    serve(cluster, "restless", "10.77.0.122", "{port: 80}")?;
    let pod = json!([{ "addresses": ["10.244.9.9"] }]);
    let port = json!([{ "name": "", "port": 8080, "protocol": "TCP" }]);
    slice(cluster, "restless-1", "restless", &port, &pod)?;
    let path = "/api/v1/namespaces/other/services/restless";
    let expect_ingress = |cluster: &Services, address: &str| {
        eventually(TIMEOUT, "its status", || {
            let service = cluster.admin.get(path)?;
            let reported = &service["status"]["loadBalancer"]["ingress"][0]["ip"];
            ensure!(reported == address, "{reported} instead of {address}");
            Ok(())
        })
    };
    expect_ingress(cluster, "10.77.0.122")?;
    let before = cluster.admin.writes()?;
    for change in 0..CHANGES {
        let address = format!("10.77.0.{}", 130 + change % 2);
        let annotations = json!({ "kube-vip.io/loadbalancerIPs": address });
        cluster.admin.merge(path, &json!({ "metadata": { "annotations": annotations } }))?;
        sleep(Duration::from_millis(50));
    }
    expect_ingress(cluster, "10.77.0.131")?;
    let writes = cluster.admin.writes()? - before - f64::from(CHANGES);
    println!("{writes} writes besides {CHANGES} changes of a Service");
    ensure!(writes < 100.0, "{writes} writes");
    Ok(())
}

/// An older Service that grows cannot take map capacity from others.
fn capacity_is_isolated(cluster: &mut Services) -> Result<()> {
    serve(cluster, "hog", "10.77.0.123", "{name: p1, port: 1}")?;
    cluster.serve("new", "web", &annotated(NEW))?;
    cluster.expect_all_pods(NEW.parse()?)?;
    let pod = |number: u32| {
        let [.., high, low] = number.to_be_bytes();
        json!({ "addresses": [format!("10.246.{high}.{low}")] })
    };
    let port =
        |number: u32| json!({ "name": format!("p{number}"), "port": number, "protocol": "TCP" });
    for (ports, pods, what) in [(20, 1000, "backends"), (4096, 1, "ports")] {
        let served: Value = (1..=20).map(port).collect();
        slice(cluster, "hog-1", "hog", &served, &(1..=pods).map(pod).collect())?;
        let ports: Vec<String> =
            (1..=ports).map(|it| format!("{{name: p{it}, port: {it}}}")).collect();
        serve(cluster, "hog", "10.77.0.123", &ports.join(","))?;
        expect_event(cluster, "TooMany", what)?;
        for address in [WEB, NEW] {
            let target = SocketAddr::new(address.parse::<IpAddr>()?, 80);
            cluster.client.connect(Burst::new(target, 100))?.expect_all(100)?;
        }
    }
    Ok(())
}

/// One malformed object does not fail the whole list.
fn malformed_objects_are_isolated(cluster: &mut Services) -> Result<()> {
    let pod = json!([{ "addresses": ["10.244.9.9"] }]);
    serve(cluster, "odd", "10.77.0.120", "{name: a, port: 80}")?;
    let port = json!([{ "name": "a", "port": 70_000, "protocol": "TCP" }]);
    slice(cluster, "odd-1", "odd", &port, &pod)?;
    let path = "/api/v1/namespaces/other/services/odd";
    let entry = json!({
        "manager": "late", "operation": "Update", "apiVersion": "v1", "time": LATE,
        "fieldsType": "FieldsV1", "fieldsV1": { "f:metadata": { "f:labels": { "f:late": {} } } },
    });
    // Changing a field makes the writer its manager, so `managedFields` needs a second patch.
    cluster.admin.merge(path, &json!({ "metadata": { "labels": { "late": "" } } }))?;
    cluster.admin.merge(path, &json!({ "metadata": { "managedFields": [entry] } }))?;
    let reported = cluster.admin.get(path)?.to_string();
    ensure!(reported.contains("10000-01-01T11:59:59Z"), "the API server has changed: {reported}");

    expect_event(cluster, "EndpointSliceRefused", "odd-1 is ignored: invalid port 70000")?;
    cluster.run_pod("n1", "web")?;
    cluster.expect_all_pods(WEB.parse()?).context("a new endpoint")?;
    for node in NODES {
        cluster.agent(node).restart()?;
    }
    cluster.run_pod("n2", "web")?;
    cluster.expect_all_pods(WEB.parse()?).context("after a restart")?;
    // The corrected slice is served.
    let port = json!([{ "name": "a", "port": 8080, "protocol": "TCP" }]);
    slice(cluster, "odd-1", "odd", &port, &pod)?;
    cluster.expect_owner("10.77.0.120")
}
