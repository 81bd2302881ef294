//! Tunnels move with their VIP, and a former owner never reaches the hub again.

use std::time::Instant;

use anyhow::{Result, ensure};
use lab::{Host, Hub, eventually};

use super::{NODES, SETTINGS, Site, TIMEOUT};

pub(super) fn frozen(site: &mut Site) -> Result<()> {
    let [owner, other] = site.expect_served()?;
    site.cluster.agent(owner).process().freeze()?;
    expect_takeover(site, owner, other)?;
    ensure!(
        !site.cluster.lab.host(owner).wg("show wg0 peers")?.is_empty(),
        "the fence was not needed"
    );
    site.cluster.agent(owner).process().thaw()
}

/// The former owner loses the API server, but not the hub.
pub(super) fn partitioned(site: &mut Site) -> Result<()> {
    let [owner, other] = site.expect_served()?;
    site.cluster.lab.partition(&[owner], &["x1"])?;
    expect_takeover(site, owner, other)?;
    site.cluster.lab.heal()
}

fn expect_takeover(site: &Site, old: &str, new: &str) -> Result<()> {
    let (lab, start) = (&site.cluster.lab, Instant::now());
    eventually(TIMEOUT, "a new owner", || site.check_serves(new))?;
    println!("{new} served after {:.1?}", start.elapsed());
    let endpoints = site.hub.host.wg("show hub endpoints | sort")?;
    Hub::expect_silence(lab.host("core"), lab.host(old))?;
    ensure!(site.hub.host.wg("show hub endpoints | sort")? == endpoints, "an endpoint has moved");
    site.check_serves(new)
}

pub(super) fn exit(site: &mut Site) -> Result<()> {
    let ([owner, other], start) = (site.expect_served()?, Instant::now());
    ensure!(site.cluster.agent(owner).stop()?.success());
    eventually(TIMEOUT, "the handover", || site.check_serves(other))?;
    println!("{other} served after {:.1?}", start.elapsed());
    expect_clean(site.cluster.lab.host(owner))?;
    site.cluster.agent(other).process().kill()?;
    let node = site.cluster.lab.host(other);
    node.shell(&format!("{} cleanup", lab::program()?.display()))?;
    expect_clean(node)
}

pub(super) fn many(site: &mut Site) -> Result<()> {
    let (numbers, mut devices) = (101..=170_u8, Vec::new());
    for number in numbers.clone() {
        let (name, vip) = (format!("wg{number}"), format!("10.77.0.{number}"));
        for node in site.cluster.lab.nodes() {
            devices.push(node.wireguard_go(&name)?);
        }
        site.tunnels[&name] = site.hub.add_peer(&vip, 20000 + u16::from(number))?;
        site.cluster.serve_with(&name, "web", "", &format!("loadBalancerIP: {vip}"))?;
    }
    site.cluster.admin.set_tunnels(&site.tunnels)?;
    for node in NODES {
        let start = Instant::now();
        eventually(TIMEOUT, "all tunnels", || {
            numbers.clone().try_for_each(|it| site.connect([10, 77, 0, it].into())?.echo("hello"))
        })?;
        println!("all served after {:.1?}", start.elapsed());
        ensure!(site.cluster.agent(node).stop()?.success());
        expect_clean(site.cluster.lab.host(node))?;
    }
    Ok(())
}

fn expect_clean(node: &Host) -> Result<()> {
    let state =
        node.shell("ip rule; ip -6 rule; ip route show table all; ip -o addr; nft list tables")?;
    ensure!(!["fwmark", "wg0", "wg1", "kube-vip"].iter().any(|it| state.contains(it)), "{state}");
    ensure!(!node.wg("show all dump")?.contains('='), "a device still has a key");
    Ok(())
}

pub(super) fn interference(site: &mut Site) -> Result<()> {
    let node = site.cluster.lab.host(site.expect_served()?[0]);
    node.shell("ip rule del priority 100 && ip route flush table 51820 && nft delete table ip kube-vip-default.wireguard")?;
    node.wg("setconf wg1 /dev/null").map(drop)
}

/// First the agent is killed, then wireguard-go.
pub(super) fn crashes(site: &mut Site) -> Result<()> {
    let [owner, _] = site.expect_served()?;
    site.cluster.start_agent(owner, &SETTINGS)?;
    let [owner, other] = site.expect_served()?;
    site.cluster.agent(owner).process().freeze()?;
    site.devices.remove(owner);
    // A kernel with the module would otherwise stand in.
    let node = site.cluster.lab.host(owner);
    eventually(TIMEOUT, "a free name", || {
        node.shell("rm -f /var/run/wireguard/*; ip link add wg0 type bridge")
    })?;
    site.cluster.agent(owner).process().thaw()?;
    eventually(TIMEOUT, "a node with working devices", || site.check_serves(other))?;
    let status = site.cluster.status_of(owner)?;
    let error = status["wireguard"][0]["error"].to_string();
    ensure!(
        status["ready"] == false && error.contains("another interface has this name"),
        "{status}"
    );
    Ok(())
}
