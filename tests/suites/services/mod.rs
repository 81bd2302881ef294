//! Services of type LoadBalancer on three nodes: a real API server, its own controllers, Pods behind bridges.

mod address_requests;
mod affinity;
pub(crate) mod churn;
mod claims;
pub(crate) mod compatibility;
mod contest;
mod datagrams;
mod first_ipv6;
mod http3;
pub(crate) mod interfaces;
mod large_cluster;
mod layouts;
mod lifecycle;
mod links;
mod many;
mod namespaces;
mod networks;
pub(crate) mod pools;
mod proxy;
mod rbac;
mod recreation;
pub(crate) mod restart;
pub(crate) mod rolling_update;
pub(crate) mod sessions;
pub(crate) mod shards;
mod slices;
mod statuses;
mod switches;
pub(crate) mod tenants;
mod workloads;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, Attempt, Burst, Config, Host, Launch, Pod, Services, arp_reply, eventually, kube_proxy,
};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(60);

const WEB: [&str; 2] = ["10.77.0.110", "fd77::110"];

const NODES: [&str; 3] = ["n1", "n2", "n3"];

const VISITOR: &str = env!("CARGO_BIN_EXE_visitor");

/// Pods and processes on all nodes, the owner's among them, reach the Service.
fn expect_answers_inside(cluster: &Services) -> Result<()> {
    for address in addresses() {
        for from in cluster.pods().iter().map(Pod::host).chain(cluster.lab.nodes()) {
            for kind in ["tcp", "udp"] {
                visit(from, kind, address, 20)?;
            }
        }
    }
    Ok(())
}

/// Asserts that `count` requests from a process on `from` succeed.
fn visit(from: &Host, kind: &str, address: IpAddr, count: usize) -> Result<()> {
    let (target, number) = (SocketAddr::new(address, 80).to_string(), count.to_string());
    let answers = from.run(&[VISITOR, kind, &target, &number])?;
    let good = answers.lines().filter(|line| line.starts_with("ok")).count();
    ensure!(good == count, "{kind} from {} to {target}: {answers}", from.name());
    Ok(())
}

fn annotated(addresses: &[&str]) -> String {
    format!("annotations: {{kube-vip.io/loadbalancerIPs: \"{}\"}}", addresses.join(","))
}

fn addresses() -> [IpAddr; 2] {
    WEB.map(|address| address.parse().expect("an address"))
}

#[test]
fn a_service_reaches_pods_on_all_nodes_with_the_client_address() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        for node in NODES {
            cluster.run_pod(node, "web")?;
        }
        cluster.serve("web", "web", &annotated(&WEB))?;
        for address in addresses() {
            cluster.expect_all_pods(address).with_context(|| format!("at {address}"))?;
        }
        let owner = cluster.lab.owner_of(addresses()[0])?;
        eventually(TIMEOUT, "the Service's status", || {
            let service = cluster.service("web")?;
            let reported = &service["status"]["loadBalancer"]["ingress"];
            let places: Vec<_> =
                reported.as_array().into_iter().flatten().map(|it| &it["ip"]).collect();
            ensure!(places == WEB, "{service:#}");
            let host = &service["metadata"]["annotations"]["kube-vip.io/vipHost"];
            ensure!(*host == *owner, "{host} instead of {owner}");
            Ok(())
        })?;
        let by_address = cluster.agent(&owner).cli(&["status", "--service", WEB[0]])?;
        ensure!(by_address.contains("default/web"), "{by_address}");

        expect_answers_inside(cluster)?;
        let nodes: Vec<_> = cluster.lab.nodes().cloned().collect();
        let proxies = nodes.iter().map(|node| kube_proxy(&cluster.server, node));
        let _proxies = proxies.collect::<Result<Vec<_>>>()?;
        expect_answers_inside(cluster).context("beside kube-proxy")?;
        addresses().into_iter().try_for_each(|address| cluster.expect_all_pods(address))?;

        // The next owner has the same tables.
        let target = SocketAddr::new(addresses()[0], 80);
        let opened = cluster.client.connect(Burst::new(target, 200).hold())?;
        opened.expect_all(200)?;
        let mut held = opened.held;
        ensure!(cluster.agent(&owner).stop()?.success(), "the owner exited with an error");
        eventually(TIMEOUT, "another owner", || {
            let now = cluster.lab.owner_of(addresses()[0])?;
            ensure!(now != owner, "still {owner}");
            Ok(())
        })?;
        let all = held.len();
        held.retain_mut(|(who, connection)| {
            let again = connection.who();
            again.as_ref().is_ok_and(|again| again.host == who.host)
        });
        println!("{} of {all} connections outlived {owner}'s agent", held.len());
        ensure!(held.len() == all, "{} of {all} connections are lost", all - held.len());
        cluster.agent(&owner).restart()?;
        cluster.agent(&owner).wait_until("ready", |status| status["ready"] == true)?;

        // A Service without endpoints refuses new connections.
        for node in NODES {
            cluster.end_pods(node)?;
        }
        eventually(TIMEOUT, "a refusal", || {
            let attempt = Attempt::to(cluster.lab.host("c1"), target, TIMEOUT / 60)?;
            ensure!(attempt == Attempt::Refused, "{attempt:?}");
            Ok(())
        })?;
        cluster.run_pod("n2", "web")?;
        addresses().into_iter().try_for_each(|address| cluster.expect_all_pods(address))
    })
}

#[test]
fn losing_one_service_lease_leaves_the_others() -> Result<()> {
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    let address = |number: usize| -> Result<IpAddr> { Ok(format!("10.77.0.12{number}").parse()?) };
    Services::start(&[("svc_election", "true")])?.explain(|cluster| {
        for (number, name) in NAMES.iter().enumerate() {
            let more = annotated(&[&address(number)?.to_string()]);
            // The last two Services share a Lease.
            let more = match number {
                2.. => more.replace('}', ", kube-vip.io/leaseName: pair}"),
                _ => more,
            };
            cluster.serve(name, "all", &more)?;
        }
        // Without Pods there is no Lease yet, but a status.
        for (number, name) in NAMES.iter().enumerate() {
            cluster.expect_status(name, &[&address(number)?.to_string()])?;
        }
        cluster.run_pod("n1", "all")?;
        let owners = |cluster: &Services| -> Result<Vec<String>> {
            (0..NAMES.len()).map(|number| cluster.lab.owner_of(address(number)?)).collect()
        };
        let before = eventually(TIMEOUT, "an owner of each", || owners(cluster))?;
        for (lease, owner) in
            [("kubevip-a", &before[0]), ("kubevip-b", &before[1]), ("pair", &before[2])]
        {
            let path = format!("/apis/coordination.k8s.io/v1/namespaces/default/leases/{lease}");
            let held = cluster.admin.get(&path)?["spec"]["holderIdentity"].take();
            ensure!(held == **owner, "{lease} is {held}'s, not {owner}'s");
            // The Lease is garbage-collected with its Service.
            let object = cluster.admin.get(&path)?;
            let of = &object["metadata"]["ownerReferences"][0]["uid"];
            let service = lease.strip_prefix("kubevip-").map(|name| cluster.service(name));
            let uid =
                service.transpose()?.map(|it| it["metadata"]["uid"].clone()).unwrap_or_default();
            ensure!(*of == uid, "{lease} is of {of}, not of {uid}");
        }
        ensure!(before[2] == before[3], "{before:?}");

        // A foreign holder takes one Lease for five seconds; the other Services must not move.
        cluster.admin.apply(
            "{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: kubevip-a, \
             namespace: default}, spec: {holderIdentity: stranger, leaseDurationSeconds: 5}}",
        )?;
        eventually(TIMEOUT, "no owner of the address", || {
            let owners = lab::who_has(cluster.lab.host("c1"), address(0)?)?;
            ensure!(owners.is_empty(), "{owners:?}");
            Ok(())
        })?;
        for (number, owner) in before.iter().enumerate().skip(1) {
            let now = cluster.lab.owner_of(address(number)?)?;
            ensure!(now == *owner, "{now} instead of {owner}");
        }
        let after = eventually(TIMEOUT, "an owner again", || owners(cluster))?;
        ensure!(after[1..] == before[1..], "{after:?} after {before:?}");
        let client = &cluster.client;
        (0..NAMES.len()).try_for_each(|number| {
            let report = client.connect(Burst::new(SocketAddr::new(address(number)?, 80), 50))?;
            report.expect_all(50)
        })
    })
}

#[test]
fn service_leases_are_independent_without_bpf() -> Result<()> {
    lab::without_bpf(losing_one_service_lease_leaves_the_others)
}

#[test]
fn a_service_reports_its_state() -> Result<()> {
    const HELD: &str = "10.77.0.112";
    const OWN: &str = "10.77.0.113";
    Services::start(&[])?.explain(|cluster| {
        let [address, _] = addresses();
        cluster.run_pod("n2", "web")?;
        cluster.serve("web", "web", &annotated(&WEB[..1]))?;
        cluster.expect_ingress("web", &WEB[..1])?;
        let owner = cluster.lab.owner_of(address)?;
        let taken = format!("node {owner} now owns {address}");
        cluster.expect_event("web", "VirtualIPTaken", &taken)?;
        let [stranger, node] = ["c1", &owner].map(|name| cluster.lab.host(name).clone());
        let IpAddr::V4(vip) = address else { unreachable!("the first address is IPv4") };
        let claim = arp_reply(stranger.mac(), vip, (node.mac(), node.v4()));
        stranger.send_frame("eth0", &claim)?;
        cluster.expect_event("web", "VirtualIPConflict", &stranger.mac().to_string())?;

        // One Service requests another instance's VIP, and one requests a port that is in use.
        let mut config = Config::of(&cluster.lab, &node, &[]);
        (config.remotes, config.vips) = (Vec::new(), vec![HELD.parse()?]);
        config.extra = "instance: other\nsingleNode: true\n".to_owned();
        let launch = Launch::default().instance("other");
        let mut other = Agent::start_as(&node, &config.to_string(), &launch)?;
        other.wait_until("ready", |status| status["ready"] == true)?;
        cluster.serve("held", "web", &annotated(&[HELD]))?;
        cluster.serve("late", "web", &annotated(&WEB[..1]))?;
        cluster.expect_event("held", "NotOnThisNode", "\"other\"")?;
        cluster.expect_event(
            "late",
            "PortTaken",
            "TCP port 80 of 10.77.0.110 is used by default/web",
        )?;
        let status = cluster.agent(&owner).cli(&["status"])?;
        println!("{status}");
        ensure!(status.contains("is used by default/web"), "the conflict is not reported");
        ensure!(other.stop()?.success(), "the other instance exited with an error");
        let target = SocketAddr::new(HELD.parse()?, 80);
        eventually(TIMEOUT, "an answer at the address that is free again", || {
            cluster.client.connect(Burst::new(target, 20).timeout(TIMEOUT / 60))?.expect_all(20)
        })?;

        // An address that appears only in the status is retained.
        cluster.serve("own", "web", "labels: {}")?;
        let ingress = json!({ "loadBalancer": { "ingress": [{ "ip": OWN }] } });
        cluster.admin.set_status("/api/v1/namespaces/default/services/own", &ingress)?;
        let target = SocketAddr::new(OWN.parse()?, 80);
        eventually(TIMEOUT, "an answer at an address out of a status", || {
            cluster.client.connect(Burst::new(target, 20).timeout(TIMEOUT / 60))?.expect_all(20)
        })?;
        // `late` would take the port if its endpoints were the last to go.
        cluster.admin.delete("/api/v1/namespaces/default/services/late")?;
        cluster.serve("rival", "none", &annotated(&WEB[..1]))?;
        cluster.expect_event("rival", "PortTaken", "TCP port 80")?;
        cluster.end_pods("n2")?;
        cluster.expect_event("web", "NoEndpoints", WEB[0])?;
        cluster.expect_event("own", "NoEndpoints", OWN)?;
        cluster.expect_status("own", &[OWN])?;
        ensure!(
            cluster.ingress("web")? == WEB[..1],
            "the address left the status with the last Pod"
        );
        ensure!(cluster.ingress("rival")?.is_empty(), "a Service without a port has an address");

        // A Service that never had a Pod gets a status, and loses it when its address is refused.
        cluster.serve("early", "none", &annotated(&["10.77.0.114"]))?;
        cluster.expect_status("early", &["10.77.0.114"])?;
        ensure!(lab::who_has(&stranger, "10.77.0.114".parse()?)?.is_empty(), "it is announced");
        cluster.serve("early", "none", &annotated(&[&node.v4().to_string()]))?;
        cluster.expect_status("early", &[])?;

        // A failover must not change the status.
        cluster.run_pod("n3", "web")?;
        cluster.expect_owner(WEB[0])?;
        ensure!(cluster.agent(&owner).stop()?.success(), "the owner exited with an error");
        let mut reported = BTreeSet::new();
        eventually(TIMEOUT, "another owner's name", || {
            reported.insert(cluster.ingress("web")?);
            let service = cluster.service("web")?;
            let host = &service["metadata"]["annotations"]["kube-vip.io/vipHost"];
            ensure!(*host != *owner, "still {owner}");
            Ok(())
        })?;
        ensure!(reported.len() == 1, "the status changed during the failover: {reported:?}");
        cluster.expect_event("web", "VirtualIPReleased", &owner)
    })
}

#[test]
fn source_ranges_and_service_security_restrict_access() -> Result<()> {
    Services::start(&[("enable_service_security", "true")])?.explain(|cluster| {
        for node in NODES {
            cluster.run_pod(node, "web")?;
        }
        let ([address, _], client) = (addresses(), cluster.lab.host("c1").clone());
        let target = SocketAddr::new(address, 80);
        let allow = |cluster: &Services, ranges: &str| {
            let spec = format!("loadBalancerSourceRanges: [{ranges}]");
            cluster.serve_with("web", "web", &annotated(&WEB[..1]), &spec)
        };
        let silent = |port| {
            let attempt = Attempt::to(&client, SocketAddr::new(address, port), TIMEOUT / 30)?;
            ensure!(attempt == Attempt::Silence, "{attempt:?} at port {port}");
            Ok(())
        };
        allow(cluster, &format!("{}/32", client.v4()))?;
        cluster.expect_all_pods(address)?;
        let mut open = cluster.client.connect(Burst::new(target, 60).hold())?;
        open.expect_all(60)?;
        for node in cluster.lab.nodes() {
            let answer = node.run(&[VISITOR, "tcp", &target.to_string(), "1"])?;
            ensure!(answer.contains("ConnectionRefused"), "{} got {answer}", node.name());
        }

        // Allow nodes and Pods, but no longer the client.
        allow(cluster, "10.77.0.0/28, 10.244.0.0/16")?;
        eventually(TIMEOUT, "no answer", || silent(80))?;
        for from in cluster.pods().iter().map(Pod::host).chain(cluster.lab.nodes()) {
            eventually(TIMEOUT, "answers inside", || visit(from, "tcp", address, 20))?;
        }
        for (who, connection) in &mut open.held {
            let again = connection.who()?;
            ensure!(again.host == who.host, "{again:?} instead of {who:?}");
        }

        silent(81)?;
        let counted = |name: &str| {
            let statuses = NODES.iter().map(|node| cluster.status_of(node));
            statuses
                .map(|status| Ok(status?["counters"][name].as_u64().unwrap_or(0)))
                .sum::<Result<u64>>()
        };
        for name in ["source_excluded", "client_excluded", "not_served"] {
            ensure!(counted(name)? > 0, "no {name}");
        }

        // The first IPv6 address reloads the eBPF programs; connections must survive.
        cluster.serve("new", "web", &annotated(&WEB[1..]))?;
        cluster.expect_all_pods(addresses()[1])?;
        for node in NODES {
            let reloads =
                cluster.agent(node).log().matches("reloaded the eBPF programs with IPv6").count();
            ensure!(reloads == 1, "{node} has reloaded its programs {reloads} times");
        }
        for (who, connection) in &mut open.held {
            let again = connection.who()?;
            ensure!(again.host == who.host, "{again:?} instead of {who:?}, after the new programs");
        }
        Ok(())
    })
}
