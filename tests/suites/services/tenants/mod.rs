//! A tenant who can write Services and EndpointSlices in the namespace `other` cannot disrupt other namespaces.
//!
//! `KUBE_VIP_CHURN` sets the duration in seconds (default: one round).

mod amounts;

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{BackendReply, Burst, Connection, Services, eventually, who_has};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);

/// VIP of a Service in the default namespace.
const WEB: &str = "10.77.0.110";

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// An expired Lease of another controller.
const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/other-controller";

fn annotated(address: &str) -> String {
    format!("annotations: {{kube-vip.io/loadbalancerIPs: \"{address}\"}}")
}

/// A Service of the namespace `other` without selector.
fn serve(cluster: &Services, name: &str, address: &str, ports: &str) -> Result<()> {
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: other, {}}}, \
         spec: {{type: LoadBalancer, allocateLoadBalancerNodePorts: false, ports: [{ports}]}}}}",
        annotated(address)
    ))
}

/// Applies an EndpointSlice for the Service `of`.
fn slice(cluster: &Services, name: &str, of: &str, ports: &Value, endpoints: &Value) -> Result<()> {
    let object = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": name, "namespace": "other", "labels": { "kubernetes.io/service-name": of },
        },
        "addressType": "IPv4",
        "ports": ports,
        "endpoints": endpoints,
    });
    cluster.admin.apply(&object.to_string())
}

/// Creates the tenant's namespace, and a Service with Pods in the default namespace.
fn prepare(cluster: &mut Services) -> Result<()> {
    cluster.admin.apply("{apiVersion: v1, kind: Namespace, metadata: {name: other}}")?;
    // Create the tenant's Service first, so that it is the oldest.
    apply_hostile_service(cluster, "10.77.0.119", json!({}))?;
    NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
    cluster.serve("web", "web", &annotated(WEB))?;
    cluster.expect_all_pods(WEB.parse()?)
}

/// Applies the tenant's Service `tempting`, with a dead endpoint and the extra annotations `more`.
fn apply_hostile_service(cluster: &Services, address: &str, more: Value) -> Result<()> {
    let mut annotations = more;
    annotations["kube-vip.io/loadbalancerIPs"] = address.into();
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": "tempting", "namespace": "other", "annotations": annotations },
        "spec": { "type": "LoadBalancer", "ports": [{ "name": "a", "port": 80 }] },
    });
    cluster.admin.apply(&service.to_string())?;
    slice(cluster, "tempting-1", "tempting", &json!([port("a", 9)]), &endpoints(["10.244.9.9"]))
}

fn port(name: &str, port: u32) -> Value {
    json!({ "name": name, "port": port, "protocol": "TCP" })
}

fn endpoints<const N: usize>(addresses: [&str; N]) -> Value {
    addresses.iter().map(|address| json!({ "addresses": [address] })).collect()
}

/// A named tenant action, which receives the round number.
type Action = (&'static str, fn(&Services, usize) -> Result<()>);

const ACTIONS: [Action; 9] = [
    ("an invalid port", |cluster, _| {
        serve(cluster, "odd", "10.77.0.120", "{name: a, port: 80}")?;
        slice(cluster, "odd-1", "odd", &json!([port("a", 70_000)]), &endpoints(["10.244.9.9"]))
    }),
    ("many endpoints, ports and names of nodes", |cluster, round| {
        serve(cluster, "fat", "10.77.0.121", "{name: p1, port: 80}")?;
        let ports = (1..=5000).map(|number| port(&format!("p{number}"), number)).collect();
        let pod = |number: usize| {
            let address = format!("10.245.{}.{}", number / 250, number % 250 + 1);
            json!({ "addresses": [address], "nodeName": format!("node-{round}-{number}") })
        };
        slice(cluster, "fat-1", "fat", &ports, &(0..1000).map(pod).collect())
    }),
    ("addresses that others have", |cluster, _| {
        let nodes = ["10.77.0.11", "::ffff:10.77.0.12", "10.77.0.13"];
        for address in nodes.iter().chain(&["10.96.0.10", "10.77.0.255", "255.255.255.255", WEB]) {
            apply_hostile_service(cluster, address, json!({}))?;
            sleep(Duration::from_millis(500));
        }
        Ok(())
    }),
    ("many ports with the largest tables", |cluster, _| {
        let ports: Value = (1..=4000).map(|number| port(&format!("p{number}"), number)).collect();
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": "fat", "namespace": "other", "annotations": {
                "kube-vip.io/loadbalancerIPs": "10.77.0.121", "kube-vip.io/table-size": "65537",
            } },
            // The node port range is too small for this many ports.
            "spec": {
                "type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": ports,
            },
        });
        cluster.admin.apply(&service.to_string())
    }),
    ("a Lease of another program", |cluster, _| {
        let annotations = json!({
            "kube-vip.io/forcePerServiceElection": "true",
            "kube-vip.io/leaseName": "kube-system/other-controller",
        });
        apply_hostile_service(cluster, "10.77.0.119", annotations)
    }),
    ("too many DNS names", |cluster, round| {
        let names: Vec<String> = (0..20_000).map(|it| format!("a{it}.b{round}")).collect();
        apply_hostile_service(cluster, &names.join(","), json!({}))
    }),
    ("any interface", |cluster, round| {
        let interface = ["lo", "eth9", "auto", "../eth0"][round % 4];
        apply_hostile_service(
            cluster,
            "10.77.0.119",
            json!({ "kube-vip.io/serviceInterface": interface }),
        )
    }),
    ("Services that lead to each other", |cluster, _| {
        for (name, own, other) in
            [("to", "10.77.0.124", "10.77.0.125"), ("fro", "10.77.0.125", "10.77.0.124")]
        {
            serve(cluster, name, own, "{name: a, port: 80}")?;
            let ports = json!([port("a", 80)]);
            slice(cluster, &format!("{name}-1"), name, &ports, &endpoints([other, WEB]))?;
        }
        Ok(())
    }),
    ("rapid changes", |cluster, _| {
        for change in 0..50 {
            apply_hostile_service(cluster, &format!("10.77.0.{}", 126 + change % 2), json!({}))?;
            sleep(Duration::from_millis(20));
        }
        Ok(())
    }),
];

#[test]
fn a_hostile_tenant_breaks_no_connection_of_others() -> Result<()> {
    const HELD: usize = 200;
    let seconds = std::env::var("KUBE_VIP_CHURN").ok().and_then(|text| text.parse().ok());
    let least = Duration::from_secs(seconds.unwrap_or(0));
    Services::start(&[("per_service_election_on_demand", "true")])?.explain(|cluster| {
        prepare(cluster)?;
        cluster.admin.apply(
            "{apiVersion: coordination.k8s.io/v1, kind: Lease, \
             metadata: {name: other-controller, namespace: kube-system}, \
             spec: {holderIdentity: somebody, leaseDurationSeconds: 1, \
             renewTime: '2026-01-01T00:00:00.000000Z'}}",
        )?;
        let target = SocketAddr::new(WEB.parse()?, 80);
        let opened = cluster.client.connect(Burst::new(target, HELD).hold())?;
        opened.expect_all(HELD)?;
        let mut held = opened.held;
        let (began, mut rounds, mut connections) = (Instant::now(), 0, HELD);
        while rounds == 0 || began.elapsed() < least {
            for (what, deed) in ACTIONS {
                deed(cluster, rounds).context(what)?;
                // Cover both the change and its follow-up effects a second later.
                for _ in 0..4 {
                    connections += visit(cluster, target, &mut held).context(what)?;
                    sleep(Duration::from_millis(300));
                }
            }
            rounds += 1;
        }
        println!(
            "{connections} connections in {:.0?}, none lost, during {rounds} rounds of tenant \
             actions",
            began.elapsed()
        );
        expect_unchanged(cluster)
    })
}

/// Checks new and held connections.
fn visit(
    cluster: &Services,
    target: SocketAddr,
    held: &mut [(BackendReply, Connection)],
) -> Result<usize> {
    const NEW: usize = 50;
    cluster.client.connect(Burst::new(target, NEW).reset())?.expect_all(NEW)?;
    for (who, connection) in held {
        let now = connection.who().context("a connection that was there before")?;
        ensure!(now == *who, "{now:?} instead of {who:?}");
    }
    Ok(NEW)
}

/// Asserts that other Services still update, and that the foreign Lease and node addresses are untouched.
fn expect_unchanged(cluster: &mut Services) -> Result<()> {
    cluster.run_pod("n1", "web")?;
    cluster.expect_all_pods(WEB.parse()?).context("one Pod more")?;
    cluster.serve("new", "web", &annotated("10.77.0.111"))?;
    cluster.expect_all_pods("10.77.0.111".parse()?).context("a new Service")?;
    let holder = cluster.admin.get(LEASE)?["spec"]["holderIdentity"].take();
    ensure!(holder == "somebody", "{holder} has another program's Lease");
    for node in NODES {
        let node = cluster.lab.host(node);
        let address = IpAddr::from(node.v4());
        eventually(TIMEOUT, "a node at its own address", || {
            let answers = who_has(cluster.client.host(), address)?;
            ensure!(answers == [node.mac()].into(), "{address}: {answers:?}");
            Ok(())
        })?;
    }
    Ok(())
}
