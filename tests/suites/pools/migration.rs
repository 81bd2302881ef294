//! Moves ten Services from MetalLB to kube-vip and back, while a client connects to all of them.

use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lab::{
    Host, MetalLb, OwnerPoller, Routed, Services, Speakers, commands, frr_for_nodes, kube_proxy,
    outage,
};
use serde_json::json;

use super::{
    NODES, expect_finding, expect_owner, expect_served, install, metallb, on_one_link,
    real_metallb, serve, without_agents,
};

/// The `initialDelaySeconds` of MetalLB's readiness probes.
const READINESS_DELAY: Duration = Duration::from_secs(10);

#[test]
fn by_arp() -> Result<()> {
    on_a_link(None)
}

#[test]
fn by_bgp() -> Result<()> {
    behind_a_router(None)
}

#[test]
#[ignore = "needs KUBE_VIP_METALLB, and the whole machine"]
fn with_the_real_metallb() -> Result<()> {
    on_a_link(Some(real_metallb()?))?;
    behind_a_router(Some(real_metallb()?))
}

fn on_a_link(real: Option<PathBuf>) -> Result<()> {
    without_agents(on_one_link()?)?.explain(|cluster| {
        let addresses = Vec::from_iter((110..120).map(|last| Ipv4Addr::new(10, 77, 0, last)));
        MetalLb::install_crds(cluster, real.as_deref())?;
        MetalLb::apply(
            &cluster.admin,
            "IPAddressPool",
            "main",
            "addresses: [10.77.0.110 - 10.77.0.129]",
        )?;
        MetalLb::apply(&cluster.admin, "L2Advertisement", "main", "ipAddressPools: [main]")?;
        let speakers = real.map_or(Speakers::ArpStandIn(addresses.clone()), Speakers::Real);
        let command = &commands("docs/guides/from-metallb.md", "## Install")?[0];
        let command = &command.replace(" --servicesAnnounceOnly", "");
        there_and_back(cluster, &speakers, &addresses, command)?;
        a_speaker_waits_for_a_slow_owner(cluster)?;
        metallb::on_a_link(cluster)
    })
}

/// The standbys learn that an address is no longer kube-vip's before its owner does.
fn a_speaker_waits_for_a_slow_owner(cluster: &mut Services) -> Result<()> {
    const SERVICE: &str = "/api/v1/namespaces/default/services/handed-over";
    let address = Ipv4Addr::new(10, 77, 0, 129);
    let client = cluster.lab.host("c1").clone();

    serve(cluster, "handed-over", &format!("metallb.universe.tf/loadBalancerIPs: {address}"))?;
    expect_served(cluster, "handed-over", &address.to_string())?;
    let owner_mac = lab::owner(&client, address.into())?;
    let is_owner = |node: &&str| cluster.lab.host(node).mac() == owner_mac;
    let owner = NODES.into_iter().find(is_owner).context("no node owns the address")?;
    let standby = NODES.into_iter().find(|node| *node != owner).context("there is no standby")?;

    let speaker = MetalLb::lone_speaker(cluster.lab.host(standby), address)?;
    let poller = OwnerPoller::start(&client, address.into())?;

    cluster.agent(owner).process().freeze()?;
    let ignore = json!({ "metadata": { "annotations": { "kube-vip.io/ignore": "true" } } });
    cluster.admin.merge(SERVICE, &ignore)?;
    sleep(Duration::from_secs(1));
    cluster.agent(owner).process().thaw()?;

    expect_owner(cluster, address.into(), Some(standby))?;
    // The poller fails if it has seen two owners.
    poller.finish()?;
    drop(speaker);
    cluster.admin.delete(SERVICE)
}

fn behind_a_router(real: Option<PathBuf>) -> Result<()> {
    let lab = Routed::lab(3)?;
    let router = frr_for_nodes(&lab, "")?;
    without_agents(lab)?.explain(|cluster| {
        let addresses = Vec::from_iter((0..10).map(|last| Ipv4Addr::new(10, 99, 0, last)));
        MetalLb::install_crds(cluster, real.as_deref())?;
        MetalLb::apply(&cluster.admin, "IPAddressPool", "main", "addresses: [10.99.0.0/24]")?;
        MetalLb::apply(&cluster.admin, "BGPAdvertisement", "main", "")?;
        let peer = "myASN: 65001, peerASN: 65100, peerAddress: 10.77.1.1, password: s3cret";
        MetalLb::apply(&cluster.admin, "BGPPeer", "core", peer)?;
        let speakers = real.map_or(Speakers::BgpStandIn(addresses.clone()), Speakers::Real);
        let command = "helm install kube-vip manifests/helm/kube-vip -n kube-system --set env.metallb_enable=true";
        there_and_back(cluster, &speakers, &addresses, command)?;
        metallb::behind_a_router(cluster, &router, addresses[0].into())
    })
}

fn there_and_back(
    cluster: &mut Services,
    speakers: &Speakers,
    addresses: &[Ipv4Addr],
    command: &str,
) -> Result<()> {
    let is_real = matches!(speakers, Speakers::Real(_));
    let proxies = cluster.lab.nodes().map(|node| kube_proxy(&cluster.server, node));
    let _proxies = proxies.collect::<Result<Vec<_>>>()?;
    NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
    let first = MetalLb::start(cluster, speakers)?;
    first.set_ready(&cluster.admin)?;
    let names = Vec::from_iter((0..addresses.len()).map(|number| format!("s{number}")));
    for (name, address) in names.iter().zip(addresses) {
        let request = format!("metallb.universe.tf/loadBalancerIPs: {address}");
        serve(cluster, name, if address.to_bits() % 2 == 1 { &request } else { "" })?;
        if !is_real {
            let status = json!({ "loadBalancer": { "ingress": [{ "ip": address }] } });
            cluster
                .admin
                .set_status(&format!("/api/v1/namespaces/default/services/{name}"), &status)?;
        }
        cluster.expect_status(name, &[&address.to_string()]).with_context(|| first.log())?;
    }
    for (name, address) in names.iter().zip(addresses) {
        expect_served(cluster, name, &address.to_string()).with_context(|| first.log())?;
    }
    let objects = |cluster: &Services| {
        let parts = |name: &String| {
            cluster.service(name).map(|mut it| (it["spec"].take(), it["status"].take()))
        };
        names.iter().map(parts).collect::<Result<Vec<_>>>()
    };
    let (before, client) = (objects(cluster)?, cluster.lab.host("c1").clone());
    // The stand-ins share the machine with other tests.
    let limit = Duration::from_secs(if is_real { 2 } else { 8 });
    let watch = Watch { client, addresses, limit };

    watch.during("installing beside MetalLB", || {
        install(cluster, command)?;
        expect_finding(cluster, "MetalLB's speakers announce it")
    })?;
    watch.during("removing MetalLB", || {
        first.remove(&cluster.admin)?;
        cluster.expect_all_pods(addresses[0].into())
    })?;
    let second = watch.during("going back", || {
        let second = MetalLb::start(cluster, speakers)?;
        sleep(if is_real { READINESS_DELAY } else { READINESS_DELAY / 2 });
        second.set_ready(&cluster.admin)?;
        for agent in &mut cluster.agents {
            agent.wait_until("no addresses", |status| status["vips"] == json!([]))?;
        }
        Ok(second)
    })?;
    ensure!(objects(cluster)? == before, "the Services have changed");
    second.remove(&cluster.admin)
}

struct Watch<'a> {
    client: Host,
    addresses: &'a [Ipv4Addr],
    limit: Duration,
}

impl Watch<'_> {
    /// Checks the longest time without a new connection and, on the client's link, without an ARP reply.
    fn during<T>(&self, what: &str, step: impl FnOnce() -> Result<T>) -> Result<T> {
        let on_link =
            self.addresses.iter().filter(|it| it.octets()[..3] == self.client.v4().octets()[..3]);
        let pollers = on_link.step_by(4).map(|it| OwnerPoller::start(&self.client, (*it).into()));
        let pollers = pollers.collect::<Result<Vec<_>>>()?;
        sleep(Duration::from_millis(200));
        let (from, is_over) = (Instant::now(), &AtomicBool::new(false));
        let (result, gaps) = thread::scope(|scope| {
            let probe = |address| {
                scope.spawn(move || self.client.in_net(|| Ok(self.longest_gap(address, is_over))))
            };
            let probes = Vec::from_iter(self.addresses.iter().copied().map(probe));
            let result = step();
            sleep(Duration::from_secs(1));
            is_over.store(true, Ordering::Relaxed);
            let gaps =
                probes.into_iter().map(|it| it.join().map_err(|_| anyhow!("a probe panicked"))?);
            (result, gaps.collect::<Result<Vec<_>>>())
        });
        let (result, to) = (result.context(what.to_owned())?, Instant::now());
        let silences =
            pollers.into_iter().map(|poller| outage(&poller.finish_answered()?, from, to));
        let [tcp, arp] = [gaps?, silences.collect::<Result<_>>()?].map(|all| all.into_iter().max());
        println!("{what}: longest gap {tcp:?} for TCP, {arp:?} for ARP");
        ensure!(tcp.max(arp) <= Some(self.limit), "{what}: a gap of {:?}", tcp.max(arp));
        Ok(result)
    }

    fn longest_gap(&self, address: Ipv4Addr, is_over: &AtomicBool) -> Duration {
        const PERIOD: Duration = Duration::from_millis(50);
        let (mut last, mut longest) = (Instant::now(), Duration::ZERO);
        loop {
            let is_served = TcpStream::connect_timeout(&(address, 80).into(), 2 * PERIOD).is_ok();
            longest = longest.max(last.elapsed());
            if is_served {
                last = Instant::now();
            }
            if is_over.load(Ordering::Relaxed) && (is_served || longest > self.limit) {
                return longest;
            }
            sleep(PERIOD);
        }
    }
}
