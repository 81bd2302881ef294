//! Service addresses outlast the API server, and fail over without it.

mod control_plane;
mod cuts;
mod frozen;
mod limits;
mod load;
mod mixed;
mod routed;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Lab, Report, Services, Topology, arp_reply, eventually, has_bpf, responders};

const TIMEOUT: Duration = Duration::from_secs(60);
const WEB: [&str; 2] = ["10.77.0.110", "fd77::110"];
const API: &str = "x1";

/// Long enough that no failover within [`LIMIT`] can be due to its expiry.
const LEASE: Duration = Duration::from_secs(10);
const TIMINGS: [(&str, &str); 3] =
    [("vip_leaseduration", "10"), ("vip_renewdeadline", "4"), ("vip_retryperiod", "1")];

/// Allows for a busy machine; `cargo xtask bench failover` measures the times.
const LIMIT: Duration = Duration::from_secs(4);

/// The default of `vip_failoverdelay`, which applies without eBPF.
const FAILOVER_DELAY: Duration = Duration::from_secs(3);

fn failover_limit() -> Duration {
    if has_bpf() { LIMIT } else { LIMIT + FAILOVER_DELAY }
}

fn web() -> [IpAddr; 2] {
    WEB.map(|address| address.parse().expect("an address"))
}

/// A cluster whose Service `web` has a Pod on each node.
fn start(lab: Lab, more: &[(&str, &str)]) -> Result<Services> {
    let mut cluster = Services::launch(lab, &[&TIMINGS, more].concat(), |launch| launch)?;
    for node in cluster.node_names() {
        cluster.run_pod(&node, "web")?;
    }
    let addresses = format!("annotations: {{kube-vip.io/loadbalancerIPs: \"{}\"}}", WEB.join(","));
    cluster.serve("web", "web", &addresses)?;
    Ok(cluster)
}

fn lab(nodes: usize) -> Result<Lab> {
    Lab::new(&Topology::bridge(nodes, 1)?.and(API)?)
}

/// Waits until all Pods serve and all agents apply `rule`. Returns the owner of the IPv4 address.
fn settle(cluster: &mut Services, rule: &str) -> Result<String> {
    let nodes = cluster.node_names();
    cluster.expect_rule(&nodes.iter().map(String::as_str).collect::<Vec<_>>(), rule)?;
    web().into_iter().try_for_each(|address| cluster.expect_all_pods(address))?;
    for node in &nodes {
        cluster.agent(node).wait_ready()?;
    }
    cluster.lab.owner_of(web()[0])
}

fn hold_connections(cluster: &Services) -> Result<Report> {
    let report = cluster.client.connect(Burst::new(SocketAddr::new(web()[0], 80), 60).hold())?;
    report.expect_all(60)?;
    Ok(report)
}

/// Checks the connections whose Pods are not on `dead`. Those through kube-proxy end at a failover.
fn expect_survivors(cluster: &Services, open: &mut Report, dead: &str) -> Result<()> {
    let is_alive =
        |name: &str| cluster.pods().iter().any(|it| it.name() == name && it.node().name() != dead);
    open.held.retain(|(who, _)| is_alive(&who.host) && (has_bpf() || dead.is_empty()));
    ensure!(!open.held.is_empty() || !has_bpf(), "no connection to check");
    for (who, connection) in &mut open.held {
        let again = connection.who().with_context(|| format!("a connection to {}", who.host))?;
        ensure!(again.host == who.host, "{again:?} instead of {who:?}");
    }
    Ok(())
}

/// Runs `event`, which must cost new clients less than [`failover_limit`] and never show them two owners.
fn briefly(
    cluster: &mut Services,
    name: &str,
    event: impl FnOnce(&mut Services) -> Result<()>,
) -> Result<()> {
    let gap = cluster.unanswered(web()[0], event).with_context(|| name.to_owned())?;
    println!("{name}: unanswered for {gap:?}");
    ensure!(gap < failover_limit(), "{name}: unanswered for {gap:?}");
    Ok(())
}

/// Waits until the Lease of the IPv4 address and the Service's annotation name `owner`.
fn expect_recorded(cluster: &mut Services, owner: &str) -> Result<()> {
    let status = cluster.agent(owner).wait_until("a renewed Lease", |status| {
        let outage = &status["kubernetes"]["outage"];
        outage["seconds"].is_null() && outage["kept_leases"] == 0
    })?;
    let lease = status["vips"][0]["lease_name"].as_str().and_then(|it| it.split_once('/'));
    let (namespace, name) = lease.context("no Lease")?;
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}");
    eventually(TIMEOUT, "the Lease and the registry", || {
        let holder = cluster.admin.get(&path)?["spec"]["holderIdentity"].take();
        ensure!(holder == owner, "the Lease names {holder}");
        let registry = cluster
            .admin
            .get("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-vip-addresses")?;
        let claims = registry["metadata"]["annotations"]["kube-vip.io/address-claims"]
            .as_str()
            .unwrap_or_default();
        let claim = claims.lines().find(|line| line.contains(WEB[0])).unwrap_or_default();
        ensure!(claim.ends_with(&format!(" {owner}/default")), "the registry has {claims}");
        Ok(())
    })
}

/// The API server is stopped for longer than the Lease lasts, and nothing else fails.
fn api_is_stopped(cluster: &mut Services, owner: &str) -> Result<()> {
    let mut open = hold_connections(cluster)?;
    briefly(cluster, "the API server is stopped", |cluster| {
        cluster.server.process().kill()?;
        let stopped = Instant::now();
        while stopped.elapsed() < LEASE + LIMIT {
            web().into_iter().try_for_each(|address| cluster.expect_new_client(address, LIMIT))?;
            std::thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    })?;
    ensure!(cluster.lab.owner_of(web()[0])? == owner, "the address has moved");
    expect_survivors(cluster, &mut open, "")
}

fn outage_is_reported(cluster: &mut Services, owner: &str) -> Result<()> {
    let (host, server) =
        (cluster.lab.host(owner).clone(), SocketAddr::from(([127, 0, 0, 1], 2112)));
    let agent = cluster.agent(owner);
    let outage = agent.status()?["kubernetes"]["outage"].take();
    ensure!(outage["seconds"].as_u64() > Some(5) && outage["kept_leases"] != 0, "{outage}");
    let text = "running without the API server for";
    ensure!(agent.cli(&["status"])?.contains(text), "not in the status");
    let doctor = agent.cli(&["doctor"]).err().context("doctor finds no error")?;
    ensure!(format!("{doctor:#}").contains(text), "{doctor:#}");
    ensure!(host.page(server, "/healthz")?.0 == 200, "the kubelet would kill the agent");
    let (_, metrics) = host.page(server, "/metrics")?;
    let seconds =
        metrics.lines().find_map(|line| line.strip_prefix("kube_vip_api_outage_seconds "));
    ensure!(seconds.is_some_and(|it| it != "0"), "{metrics}");
    Ok(())
}

/// Only a node can make an owner yield.
fn neighbour_claims_the_address(cluster: &mut Services, owner: &str) -> Result<()> {
    let (IpAddr::V4(address), node) = (web()[0], cluster.lab.host(owner)) else { unreachable!() };
    let client = cluster.lab.host("c1");
    for _ in 0..100 {
        client.send_frame("eth0", &arp_reply(client.mac(), address, (node.mac(), node.v4())))?;
        std::thread::sleep(Duration::from_millis(25));
    }
    ensure!(cluster.lab.owner_of(web()[0])? == owner, "{owner} was evicted");
    Ok(())
}

/// Cuts the power of the owner and of `others`, and returns the next owner.
fn owner_loses_power(cluster: &mut Services, others: &[&str]) -> Result<(String, String)> {
    let (mut open, old) = (hold_connections(cluster)?, cluster.lab.owner_of(web()[0])?);
    briefly(cluster, &format!("{old} and {others:?} lose power"), |cluster| {
        others.iter().chain([&old.as_str()]).try_for_each(|host| cluster.power_off(host))?;
        cluster.owner_other_than(web()[0], &old).map(drop)
    })?;
    let new = cluster.lab.owner_of(web()[0])?;
    cluster.owner_other_than(web()[1], &old)?;
    expect_survivors(cluster, &mut open, &old)?;
    web().into_iter().try_for_each(|address| cluster.expect_new_client(address, LIMIT))?;
    Ok((old, new))
}

/// Hosts come back, and nothing moves.
fn power_returns(cluster: &mut Services, hosts: &[&str], owner: &str) -> Result<()> {
    briefly(cluster, &format!("{hosts:?} return"), |cluster| {
        hosts.iter().try_for_each(|host| cluster.power_on(host))?;
        expect_recorded(cluster, owner)?;
        ensure!(settle(cluster, "link")? == owner, "the address has moved from {owner}");
        Ok(())
    })
}

fn agents_restart(cluster: &mut Services, owner: &str) -> Result<()> {
    let mut open = hold_connections(cluster)?;
    let gap = cluster.unanswered(web()[0], |cluster| {
        cluster.agent(owner).restart()?;
        cluster.agent(owner).wait_until("ownership", |it| it["vips"][0]["owned"] == true).map(drop)
    })?;
    ensure!(gap < LEASE, "unanswered for {gap:?} after the owner's agent was killed");
    let seconds = cluster.status_of(owner)?["kubernetes"]["outage"]["seconds"].as_u64();
    ensure!(seconds >= Some(LEASE.as_secs()), "the outage has lasted longer than {seconds:?} s");
    // Each agent hands over in turn, until one that has restarted takes the address again.
    let mut restarted = vec![owner.to_owned()];
    loop {
        let owner = cluster.lab.owner_of(web()[0])?;
        briefly(cluster, "the owner's agent stops", |cluster| {
            let since = Instant::now();
            ensure!(cluster.agent(&owner).stop()?.success(), "the agent exited with an error");
            ensure!(since.elapsed() < LIMIT, "the agent waited for the API server");
            cluster.owner_other_than(web()[0], &owner).map(drop)
        })?;
        cluster.agent(&owner).restart()?;
        cluster.expect_rule(&[&owner], "link")?;
        restarted.push(owner);
        if restarted.contains(&cluster.lab.owner_of(web()[0])?) {
            break;
        }
    }

    for node in &restarted {
        cluster.agent(node).wait_until("replication to both peers", |status| {
            let peers = status["replication"]["hosts"].as_array().into_iter().flatten();
            peers.filter(|peer| peer["reached"] == true).count() == 2
        })?;
    }
    web().into_iter().try_for_each(|address| cluster.expect_all_pods(address))?;
    expect_survivors(cluster, &mut open, "")
}

fn other_node_loses_power(cluster: &mut Services, owner: &str) -> Result<()> {
    let node =
        cluster.node_names().into_iter().find(|node| node != owner).context("no other node")?;
    let (mut open, since) = (hold_connections(cluster)?, Instant::now());
    cluster.power_off(&node)?;
    // The peer probes would need 3.5 s. A non-owner that used the node for longer would drop packets.
    for other in cluster.node_names().iter().filter(|other| **other != node) {
        let status = cluster.agent(other).wait_until("an unusable peer", |status| {
            let mut peers = status["peers"].as_array().into_iter().flatten();
            peers.any(|peer| peer["id"] == *node && peer["reason"].is_string())
        })?;
        let noticed = since.elapsed();
        ensure!(
            noticed < Duration::from_millis(2400),
            "{other} noticed after {noticed:?}: {status}"
        );
    }
    web().into_iter().try_for_each(|address| cluster.expect_new_client(address, LIMIT))?;
    expect_survivors(cluster, &mut open, &node)?;
    power_returns(cluster, &[&node], owner)
}

/// A node that boots during the outage has no Pods yet, and its agent must not be killed by the kubelet.
fn node_boots_without_the_api(cluster: &mut Services, node: &str) -> Result<()> {
    // A real boot takes longer than the last message of its agent counts.
    std::thread::sleep(LIMIT);
    cluster.power_on(node)?;
    let page = |path| cluster.lab.host(node).page(([127, 0, 0, 1], 2112).into(), path);
    let health = eventually(TIMEOUT, "an answer to /healthz", || page("/healthz"))?;
    let (code, text) = page("/readyz")?;
    ensure!(health.0 == 200, "{health:?}");
    ensure!(code == 503 && text.contains("waiting for the API server"), "{code} {text}");
    let burst = Burst::new(SocketAddr::new(web()[0], 80), 60).timeout(LIMIT);
    let report = cluster.client.connect(burst)?;
    ensure!(report.by_host.keys().all(|pod| !pod.starts_with(node)), "{report}");
    report.expect_all(60)
}

/// A node without a link must neither claim that addresses are kept, nor blame the owner.
fn standby_is_unplugged(cluster: &mut Services) -> Result<()> {
    let owner = cluster.lab.owner_of(web()[0])?;
    let standby =
        cluster.node_names().into_iter().find(|node| *node != owner).context("no other node")?;

    cluster.lab.unplug(&standby)?;
    expect_outage_text(cluster, &standby, "this host hears no other agent, and owns no address")?;

    let doctor = cluster.agent(&standby).cli(&["doctor"]).err().context("doctor finds no error")?;
    let report = format!("{doctor:#}");
    ensure!(report.contains("LinkDown") && !report.contains("OwnerSilent"), "{report}");

    cluster.lab.plug_in(&standby)?;
    cluster.agent(&standby).wait_until("the end of the outage", |status| {
        let outage = &status["kubernetes"]["outage"];
        outage["seconds"].is_null() && outage["scope"].is_null()
    })?;
    settle(cluster, "link").map(drop)
}

fn expect_outage_text(cluster: &mut Services, node: &str, text: &str) -> Result<()> {
    eventually(TIMEOUT, text, || {
        let status = cluster.agent(node).cli(&["status"])?;
        ensure!(status.contains(text), "{status}");
        Ok(())
    })
}

/// The owner's Node is deleted before its host is switched off, as when a machine is replaced.
fn owner_is_decommissioned(cluster: &mut Services) -> Result<()> {
    let owner = cluster.lab.owner_of(web()[0])?;
    cluster.end_pods(&owner)?;
    cluster.admin.delete(&format!("/api/v1/nodes/{owner}"))?;
    for node in cluster.node_names().iter().filter(|node| **node != owner) {
        cluster.agent(node).wait_until("a deleted Node", |status| {
            status["peers"].as_array().into_iter().flatten().all(|peer| peer["id"] != *owner)
        })?;
    }
    let log = cluster.agent(&owner).log();
    ensure!(!log.contains("is not an address of this host"), "a VIP was taken for the node's own");
    briefly(cluster, "a deleted Node loses power", |cluster| {
        cluster.power_off(&owner)?;
        cluster.owner_other_than(web()[0], &owner).map(drop)
    })
}

/// The owner is cut off with its carrier up, and keeps the address. The newer epoch wins when the link heals.
fn link_is_partitioned(cluster: &mut Services) -> Result<()> {
    let old = cluster.lab.owner_of(web()[0])?;
    let others: Vec<_> =
        cluster.lab.hosts().iter().map(lab::Host::name).filter(|it| *it != old).collect();
    cluster.lab.partition(&[&old], &others)?;
    let new = cluster.owner_other_than(web()[0], &old)?;
    cluster.lab.heal()?;
    let winner = cluster.lab.host(&new).mac();
    eventually(LIMIT, "one owner", || {
        let answers = responders(cluster.lab.host("c1"), web()[0])?;
        ensure!(answers == [winner].into(), "{answers:?}");
        Ok(())
    })?;
    ensure!(settle(cluster, "link")? == new, "the address has moved back");
    Ok(())
}

#[test]
fn addresses_outlast_the_api_server_and_their_owner() -> Result<()> {
    start(lab(3)?, &[])?.explain(|cluster| {
        let owner = settle(cluster, "link")?;
        other_node_loses_power(cluster, &owner)?;
        let (old, owner) = owner_loses_power(cluster, &[])?;
        power_returns(cluster, &[&old], &owner)?;
        api_is_stopped(cluster, &owner)?;
        outage_is_reported(cluster, &owner)?;
        neighbour_claims_the_address(cluster, &owner)?;
        agents_restart(cluster, &owner)?;
        let (old, owner) = owner_loses_power(cluster, &[])?;
        node_boots_without_the_api(cluster, &old)?;
        power_returns(cluster, &[API], &owner)?;
        link_is_partitioned(cluster)?;
        standby_is_unplugged(cluster)?;
        owner_is_decommissioned(cluster)
    })
}

/// The owner and the API server fail together, as when the only control-plane node reboots.
fn control_plane_reboots(lab: Lab, more: &[(&str, &str)]) -> Result<()> {
    start(lab, more)?.explain(|cluster| {
        let has_shards = more.iter().any(|(name, _)| *name == "svc_leases");
        if has_shards {
            expect_spread_leases(cluster)?;
        }
        settle(cluster, "link")?;
        let (old, owner) = owner_loses_power(cluster, &[API])?;
        briefly(cluster, "the outage lasts", |_| {
            std::thread::sleep(LEASE + LIMIT);
            Ok(())
        })?;
        ensure!(cluster.lab.owner_of(web()[0])? == owner, "the address has moved from {owner}");
        web().into_iter().try_for_each(|address| cluster.expect_new_client(address, LIMIT))?;
        cluster.power_on(API)?;
        expect_recorded(cluster, &owner)?;
        // Shards are spread again when a node returns.
        match has_shards {
            true => cluster.power_on(&old).and_then(|()| settle(cluster, "link")).map(drop),
            false => power_returns(cluster, &[&old], &owner),
        }
    })
}

#[test]
fn one_of_two_nodes_survives_the_control_plane_without_bpf() -> Result<()> {
    lab::without_bpf(|| control_plane_reboots(lab(2)?, &[]))
}

#[test]
fn one_of_two_nodes_survives_the_control_plane_at_native_xdp() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 1)?.and(API)?.native())?;
    // Only the gateway shows the survivor that it is not cut off. Otherwise it would wait for this delay.
    lab.set_gateway("c1")?;
    control_plane_reboots(lab, &[("vip_xdpmode", "native"), ("vip_failoverdelay", "8")])
}

#[test]
fn service_leases_survive_the_control_plane() -> Result<()> {
    control_plane_reboots(lab(3)?, &[("svc_election", "true")])
}

/// Waits until each node holds a shard. One that is changing hands needs the API server to record its addresses.
fn expect_spread_leases(cluster: &Services) -> Result<()> {
    eventually(TIMEOUT, "a Lease on each node", || {
        let list =
            cluster.admin.get("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases")?;
        let leases = list["items"].as_array().context("no Leases")?;
        for node in cluster.node_names() {
            let is_holder = leases.iter().any(|lease| lease["spec"]["holderIdentity"] == node);
            ensure!(is_holder, "{node} holds none");
        }
        Ok(())
    })
}

#[test]
fn lease_shards_survive_the_control_plane() -> Result<()> {
    control_plane_reboots(lab(3)?, &[("svc_leases", "4")])
}

#[test]
fn a_dead_nodes_pods_are_avoided_without_bpf() -> Result<()> {
    let test = |cluster: &mut Services| {
        let owner = settle(cluster, "link")?;
        let node = if owner == "n1" { "n2" } else { "n1" };
        let mut before = hold_connections(cluster)?;
        before.held.retain(|(who, _)| !who.host.starts_with(node));
        let since = Instant::now();
        [API, node].into_iter().try_for_each(|host| cluster.power_off(host))?;
        let time = cluster.recovery(web()[0], since)?;
        ensure!(time < LIMIT, "connections failed for {time:?}");
        cluster.expect_new_client(web()[1], LIMIT)?;
        let status = cluster.agent(&owner).cli(&["status"])?;
        ensure!(status.contains(&format!("{node} is down")), "{status}");
        expect_survivors(cluster, &mut before, "")?;
        let mut during = hold_connections(cluster)?;
        node_boots_without_the_api(cluster, node)?;
        power_returns(cluster, &[API], &owner)?;
        expect_survivors(cluster, &mut during, "")
    };
    lab::without_bpf(|| start(lab(3)?, &[])?.explain(test))
}

#[test]
fn many_addresses_move_together_without_bpf() -> Result<()> {
    let test = |cluster: &mut Services| {
        settle(cluster, "link")?;
        let address = |number| IpAddr::from([0xfd77, 0, 0, 0, 0, 0, 1, number]);
        for number in 1..=250 {
            let metadata =
                format!("annotations: {{kube-vip.io/loadbalancerIPs: '{}'}}", address(number));
            let spec = "ipFamilies: [IPv6], allocateLoadBalancerNodePorts: false";
            cluster.serve_with(&format!("s{number}"), "web", &metadata, spec)?;
        }
        let last = address(250);
        cluster.expect_all_pods(last)?;
        cluster.power_off(API)?;
        for loses_power in [false, true] {
            let owner = cluster.lab.owner_of(last)?;
            let gap = cluster.unanswered(last, |cluster| {
                match loses_power {
                    true => cluster.power_off(&owner)?,
                    false => drop(cluster.agent(&owner).stop()?),
                }
                cluster.owner_other_than(last, &owner).map(drop)
            })?;
            println!("power lost: {loses_power}; unanswered for {gap:?}");
            ensure!(gap < failover_limit(), "unanswered for {gap:?}");
        }
        cluster.expect_new_client(address(100), LIMIT)
    };
    lab::without_bpf(|| start(lab(3)?, &[])?.explain(test))
}
