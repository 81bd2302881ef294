//! Services that are recreated or replaced at the same address, based on bug reports against other load balancers.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Burst, Intervals, Services, ask_by_datagram, eventually, expect_one_owner, who_has};
use serde_json::{Value, json};

use super::{NODES, TIMEOUT};

/// The control-plane VIP.
const CONTROL_PLANE_VIP: &str = "10.77.0.100";

const FIRST: &str = "10.77.0.110";
const SECOND: &str = "10.77.0.111";

const SERVICES: &str = "/api/v1/namespaces/default/services";

fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().expect("an address"), port)
}

/// Waits until connections to the address and port succeed.
fn expect_served(cluster: &Services, address: &str, port: u16) -> Result<()> {
    eventually(TIMEOUT, &format!("answers at {address}:{port}"), || {
        let burst = Burst::new(at(address, port), 20).timeout(TIMEOUT / 60);
        cluster.client.connect(burst)?.expect_all(20)
    })
}

fn expect_gone(cluster: &Services, address: &str) -> Result<()> {
    eventually(TIMEOUT, &format!("nothing of {address}"), || {
        let answers = who_has(cluster.lab.host("c1"), address.parse()?)?;
        ensure!(answers.is_empty(), "{answers:?} answer");
        for node in NODES {
            let all = cluster.lab.host(node).run(&["ip", "-o", "address"])?;
            ensure!(!all.contains(&format!(" {address}/")), "{node} has it: {all}");
        }
        Ok(())
    })
}

/// A Service of type `kind` with one port.
fn service(name: &str, kind: &str, address: &str, port: &Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": name,
            "namespace": "default",
            "annotations": { "kube-vip.io/loadbalancerIPs": address },
        },
        "spec": { "type": kind, "selector": { "app": "web" }, "ports": [port] },
    })
}

fn port(protocol: &str, number: u16) -> Value {
    json!({ "name": "it", "protocol": protocol, "port": number, "targetPort": 8080 })
}

/// The agents also hold the control-plane VIP, which no Service deletion may remove.
#[test]
fn a_replacement_service_is_served_at_the_same_address() -> Result<()> {
    Services::start(&[("cp_enable", "true"), ("address", CONTROL_PLANE_VIP)])?.explain(|cluster| {
        expect_answered(cluster, CONTROL_PLANE_VIP).context("the control plane's address")?;
        cluster.run_pod("n1", "web")?;
        retyped(cluster).context("a Service that becomes a load balancer")?;
        renamed(cluster).context("a Service that is renamed")?;
        redeployed(cluster).context("an application that is redeployed")?;
        changed_while_agents_are_stopped(cluster).context("changes while no agent runs")?;
        cluster.admin.delete(&format!("{SERVICES}/web"))?;
        expect_gone(cluster, SECOND)?;
        expect_answered(cluster, CONTROL_PLANE_VIP)
            .context("the control plane's, after the last Service")
    })
}

fn expect_answered(cluster: &Services, address: &str) -> Result<()> {
    eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(address.parse()?).map(drop))
}

fn retyped(cluster: &mut Services) -> Result<()> {
    let of_type = |kind| service("web", kind, FIRST, &port("TCP", 80)).to_string();
    cluster.admin.apply(&of_type("ClusterIP"))?;
    std::thread::sleep(Duration::from_secs(1));
    ensure!(
        who_has(cluster.lab.host("c1"), FIRST.parse()?)?.is_empty(),
        "a ClusterIP Service is announced"
    );
    cluster.admin.apply(&of_type("LoadBalancer"))?;
    cluster.expect_ingress("web", &[FIRST])?;
    expect_served(cluster, FIRST, 80)
}

/// The old and new Service coexist for a while, as in `helm upgrade`.
fn renamed(cluster: &mut Services) -> Result<()> {
    let new = service("web-new", "LoadBalancer", FIRST, &port("TCP", 80));
    cluster.admin.apply(&new.to_string())?;
    cluster.expect_event("web-new", "PortTaken", "is used by default/web")?;
    cluster.admin.delete(&format!("{SERVICES}/web"))?;
    cluster.expect_ingress("web-new", &[FIRST])?;
    expect_served(cluster, FIRST, 80)?;
    cluster.admin.delete(&format!("{SERVICES}/web-new"))?;
    expect_gone(cluster, FIRST)
}

/// Repeatedly redeploys a TCP and a UDP Service that share an address.
fn redeployed(cluster: &mut Services) -> Result<()> {
    let client = cluster.lab.host("c1").clone();
    for round in 0..3 {
        for (name, protocol) in [("web", "TCP"), ("voice", "UDP")] {
            let object = service(name, "LoadBalancer", FIRST, &port(protocol, 80));
            cluster.admin.apply(&object.to_string())?;
        }
        // Replace the Pods first, then the Services.
        for node in ["n1", "n2"] {
            let pod = cluster.pods().first().map(|pod| pod.name().to_owned());
            cluster.end_pod(&pod.context("no Pod")?)?;
            let next = cluster.run_pod(node, "web")?;
            expect_served(cluster, FIRST, 80).with_context(|| format!("round {round}"))?;
            // The client keeps its source port, as SIP phones do.
            eventually(TIMEOUT, "an answer by UDP", || {
                let who = ask_by_datagram(&client, at(FIRST, 80), 5060)?;
                ensure!(who.host == next, "{who:?} instead of {next}");
                Ok(())
            })?;
        }
        for name in ["web", "voice"] {
            cluster.admin.delete(&format!("{SERVICES}/{name}"))?;
        }
        if round == 1 {
            expect_gone(cluster, FIRST)?;
        }
    }
    expect_gone(cluster, FIRST)
}

/// Changes Services while all agents are stopped, so that their leftover state is stale.
fn changed_while_agents_are_stopped(cluster: &mut Services) -> Result<()> {
    let with = |address| service("web", "LoadBalancer", address, &port("TCP", 80)).to_string();
    cluster.admin.apply(&with(FIRST))?;
    expect_served(cluster, FIRST, 80)?;
    for node in NODES {
        ensure!(cluster.agent(node).stop()?.success(), "the agent of {node} exited with an error");
    }
    cluster.admin.delete(&format!("{SERVICES}/web"))?;
    cluster.admin.apply(&with(SECOND))?;
    NODES.iter().try_for_each(|node| cluster.agent(node).restart())?;
    expect_served(cluster, SECOND, 80)?;
    expect_gone(cluster, FIRST)
}

/// Three Services in two namespaces share an address, with per-Service Leases.
#[test]
fn a_shared_address_has_one_owner_when_either_service_is_deleted() -> Result<()> {
    const OTHERS: &str = "/api/v1/namespaces/other/services";
    Services::start(&[("svc_election", "true")])?.explain(|cluster| {
        let intervals = Intervals::start(&cluster.lab)?;
        cluster.server.create_namespace("other")?;
        cluster.run_pod("n1", "web")?;
        let pod = cluster.pods()[0].host().v4();
        cluster.admin.apply(&service("inside", "ClusterIP", "", &port("TCP", 80)).to_string())?;
        cluster.admin.apply(&service("waits", "LoadBalancer", "", &port("TCP", 80)).to_string())?;
        let mut theirs = service("theirs", "LoadBalancer", FIRST, &port("TCP", 81));
        theirs["metadata"]["namespace"] = "other".into();
        if let Some(spec) = theirs["spec"].as_object_mut() {
            spec.remove("selector");
        }
        cluster.admin.apply(&theirs.to_string())?;
        let slice = slice("other", "theirs", &pod.into());
        cluster.admin.apply(&slice.to_string())?;
        for (name, number) in [("third", 82), ("fourth", 83)] {
            let object = service(name, "LoadBalancer", FIRST, &port("TCP", number));
            cluster.admin.apply(&object.to_string())?;
        }
        let all = [81, 82, 83];
        all.iter().try_for_each(|number| expect_served(cluster, FIRST, *number))?;

        // Services without an address get no Lease.
        let leases = cluster.admin.get("/apis/coordination.k8s.io/v1/namespaces/default/leases")?;
        let leases = leases["items"].to_string();
        for name in ["kubevip-inside", "kubevip-waits"] {
            ensure!(!leases.contains(name), "{name}: {leases}");
        }

        let owner = cluster.lab.owner_of(FIRST.parse()?)?;
        cluster.agent(&owner).process().kill()?;
        eventually(TIMEOUT, "another owner", || {
            let now = cluster.lab.owner_of(FIRST.parse()?)?;
            ensure!(now != owner, "still {owner}");
            Ok(())
        })?;
        cluster.agent(&owner).restart()?;
        all.iter().try_for_each(|number| expect_served(cluster, FIRST, *number))?;

        // Delete the oldest Service, whose Lease has decided the address's owner so far.
        cluster.admin.delete(&format!("{OTHERS}/theirs"))?;
        eventually(TIMEOUT, "one port less", || {
            let burst = Burst::new(at(FIRST, 81), 1).timeout(TIMEOUT / 60);
            ensure!(cluster.client.connect(burst)?.expect_all(1).is_err(), "port 81 is served");
            Ok(())
        })?;
        all[1..].iter().try_for_each(|number| expect_served(cluster, FIRST, *number))?;
        expect_one_owner(&intervals.finish()?)
    })
}

/// With per-Service Leases, repeatedly deletes the oldest Service at one address and replaces the Service at another.
#[test]
fn an_address_moves_between_services_with_one_owner() -> Result<()> {
    Services::start(&[("svc_election", "true")])?.explain(|cluster| {
        let intervals = Intervals::start(&cluster.lab)?;
        cluster.run_pod("n1", "web")?;
        let name = |number: u16| format!("web-{number}");
        let at = |number, address| {
            let port = port("TCP", 80 + number);
            service(&name(number), "LoadBalancer", address, &port).to_string()
        };
        (0..3).try_for_each(|number| cluster.admin.apply(&at(number, FIRST)).map(drop))?;
        cluster.admin.apply(&at(100, SECOND))?;
        (0..3).try_for_each(|number| expect_served(cluster, FIRST, 80 + number))?;
        for number in 0..6 {
            cluster.admin.apply(&at(number + 3, FIRST))?;
            cluster.admin.delete(&format!("{SERVICES}/{}", name(number)))?;
            cluster.admin.delete(&format!("{SERVICES}/{}", name(100 + number)))?;
            cluster.admin.apply(&at(101 + number, SECOND))?;
            (1..4).try_for_each(|next| expect_served(cluster, FIRST, 80 + number + next))?;
            expect_served(cluster, SECOND, 181 + number)?;
        }
        expect_one_owner(&intervals.finish()?)
    })
}

/// A node that misses a Service change keeps the address until its old Lease expires.
#[test]
fn an_owner_with_a_stale_service_view_is_awaited() -> Result<()> {
    Services::start(&[("svc_election", "true")])?.explain(|cluster| {
        let intervals = Intervals::start(&cluster.lab)?;
        cluster.run_pod("n1", "web")?;
        let named = |name: &str, address| {
            service(name, "LoadBalancer", address, &port("TCP", 80)).to_string()
        };
        let second = service("web-b", "LoadBalancer", FIRST, &port("TCP", 81)).to_string();
        cluster.admin.apply(&named("web-a", FIRST))?;
        expect_served(cluster, FIRST, 80)?;
        cluster.admin.apply(&second)?;
        cluster.admin.apply(&named("web-c", SECOND))?;
        expect_served(cluster, FIRST, 81)?;
        expect_served(cluster, SECOND, 80)?;

        let owner = cluster.lab.owner_of(FIRST.parse()?)?;
        cluster.agent(&owner).process().freeze()?;
        cluster.admin.delete(&format!("{SERVICES}/web-a"))?;
        std::thread::sleep(Duration::from_secs(10));
        expect_served(cluster, FIRST, 81).context("by another Lease")?;

        expect_served(cluster, SECOND, 80)?;
        let (late, owner) = (owner, cluster.lab.owner_of(SECOND.parse()?)?);
        cluster.agent(&owner).process().freeze()?;
        cluster.admin.delete(&format!("{SERVICES}/web-c"))?;
        // The thawed agent sees the deletion and the Lease's later holder at the same time.
        cluster.agent(&late).process().thaw()?;
        std::thread::sleep(Duration::from_secs(1));
        cluster.admin.apply(&named("web-d", SECOND))?;
        std::thread::sleep(Duration::from_secs(10));
        expect_served(cluster, SECOND, 80).context("the next Service")?;
        cluster.agent(&owner).process().thaw()?;
        expect_one_owner(&intervals.finish()?)
    })
}

/// An EndpointSlice for a Service without a selector, with `address` at port 8080.
fn slice(namespace: &str, name: &str, address: &IpAddr) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": format!("{name}-1"),
            "namespace": namespace,
            "labels": { "kubernetes.io/service-name": name },
        },
        "addressType": "IPv4",
        "ports": [{ "name": "it", "port": 8080 }],
        "endpoints": [{ "addresses": [address] }],
    })
}
