//! Changes of the Secret and of DNS.

use anyhow::{Context as _, Result, ensure};
use lab::{Connection, Server, eventually};
use serde_json::{Value, json};

use super::{NODES, Site, TIMEOUT, VIPS};
use crate::observability::doctor::Doctor;
use crate::services::restart;

pub(super) fn options(site: &mut Site) -> Result<()> {
    let [owner, _] = site.expect_served()?;
    let node = site.cluster.lab.host(owner).clone();
    site.hub.add_preshared_key(&mut site.tunnels["wg0"])?;
    let mut tunnels = site.tunnels.clone();
    for (field, value) in [
        ("mtu", json!(1300)),
        ("persistentKeepalive", json!(25)),
        ("hostPorts", json!(false)),
        ("mut", json!(1)),
    ] {
        tunnels["wg0"][field] = value;
    }
    site.cluster.admin.set_tunnels(&tunnels)?;
    eventually(TIMEOUT, "the options", || {
        node.wg(
            "show wg0 persistent-keepalive | grep '25$' && ip link show wg0 | grep 'mtu 1300'",
        )?;
        site.check_serves(owner)
    })?;
    site.connect(VIPS[0])?.download(300_000)?;
    let _server = Server::start(&node, &[(VIPS[0], 22).into()])?;
    super::hub::expect_dropped(site, (VIPS[0], 22).into())?;
    let warnings = site.cluster.status_of(owner)?["warnings"].to_string();
    ensure!(warnings.contains("unknown field mut"), "{warnings}");
    site.cluster.admin.set_tunnels(&site.tunnels)?;
    eventually(TIMEOUT, "the host's port", || {
        Connection::open(&site.hub.host, (VIPS[0], 22).into())?.echo("open again")
    })
}

pub(super) fn errors(site: &mut Site) -> Result<()> {
    let ([owner, _], mut connection) = (site.expect_served()?, site.connect(VIPS[0])?);
    let key = site.tunnels["wg0"]["privateKey"].as_str().context("no key")?.to_owned();
    for (field, value, expected) in [
        ("privateKey", json!(key[..40]), "invalid privateKey"),
        ("listenPort", Value::Null, "missing listenPort"),
        ("vip", json!("10.77.0.80/16"), "overlaps 10.77.1.0/24, the network of eth0"),
        ("peerEndpoint", json!("hub.test:51000"), "failed to resolve peerEndpoint hub.test"),
    ] {
        let mut tunnels = site.tunnels.clone();
        tunnels["wg0"][field] = value;
        site.cluster.admin.set_tunnels(&tunnels)?;
        let agent = site.cluster.agent(owner);
        let status =
            agent.wait_until(expected, |it| it["warnings"].to_string().contains(expected))?;
        ensure!(status["warnings"][1].is_null() && agent.log().matches(expected).count() == 1);
        connection.echo("still open")?;
        expect_no_keys(site)?;
    }
    site.cluster.serve_with("other", "web", "", "loadBalancerIP: 10.77.0.81")?;
    site.cluster.expect_event("other", "NoTunnel", "10.77.0.81 has no valid WireGuard tunnel")
}

pub(super) fn changes(site: &mut Site) -> Result<()> {
    let ([owner, _], mut connection) = (site.expect_served()?, site.connect(VIPS[0])?);
    let node = site.cluster.lab.host(owner).clone();
    node.lead(&[("hub.test", site.hub.host.v4().into())])?;
    site.tunnels["wg0"] = site.hub.add_peer("10.77.0.80/24", 51830)?;
    site.hub.add_preshared_key(&mut site.tunnels["wg0"])?;
    site.tunnels["wg0"]["peerEndpoint"] = json!("hub.test:51000");
    site.tunnels["wg0"]["allowedIPs"] = json!(["10.77.3.0/24"]);
    site.cluster.admin.set_tunnels(&site.tunnels)?;
    site.cluster.agent(owner).wait_until("the new key and port", |it| {
        it["wireguard"][0]["listen_port"] == 51830 && it["wireguard"][0]["state"] == "up"
    })?;
    connection.echo("with the new key")?;
    let routes = node.shell("ip rule; ip route show table all")?;
    ensure!(
        routes.contains("10.77.3.0/24 dev wg0 table 51830") && !routes.contains("51820"),
        "{routes}"
    );

    site.hub.host.shell("ip addr add 10.77.3.99/24 dev eth0")?;
    site.cluster
        .lab
        .host("core")
        .shell(&format!("ip route add blackhole {}", site.hub.host.v4()))?;
    node.lead(&[("hub.test", [10, 77, 3, 99].into())])?;
    eventually(TIMEOUT, "the hub's new address", || {
        node.wg("show wg0 endpoints | grep 10.77.3.99:")
    })?;
    connection.download(100_000)?;
    expect_no_keys(site)
}

/// A well-formed key shows its mistake only by the hub's silence.
pub(super) fn unknown_key(site: &mut Site) -> Result<()> {
    let ([owner, _], mut tunnels) = (site.expect_served()?, site.tunnels.clone());
    tunnels["wg0"]["privateKey"] = site.hub.host.wg("genkey")?.into();
    site.cluster.admin.set_tunnels(&tunnels)?;
    eventually(TIMEOUT, "the missing handshake", || {
        let status = site.cluster.status_of(owner)?;
        let error = status["wireguard"][0]["error"].to_string();
        ensure!(status["ready"] == false && error.contains("check the keys"), "{error}");
        Ok(())
    })?;
    Doctor::on(site.cluster.lab.host(owner)).expect("wireguard", "no handshake")?;
    site.connect(VIPS[1])?.echo("the other tunnel works")?;
    site.cluster.admin.set_tunnels(&site.tunnels)
}

/// The agents log at debug level.
fn expect_no_keys(site: &mut Site) -> Result<()> {
    let mut text = site.cluster.admin.get("/api/v1/events")?.to_string();
    for node in NODES {
        let agent = site.cluster.agent(node);
        text.extend([agent.log(), agent.output(), agent.status()?.to_string()]);
    }
    for field in ["privateKey", "peerPublicKey", "presharedKey"] {
        let key = site.tunnels["wg0"][field].as_str().context("no key")?;
        let hex =
            site.hub.host.shell(&format!("echo {key} | base64 -d | od -An -tx1 | tr -d ' '"))?;
        ensure!(!text.contains(&key[..16]) && !text.contains(&hex[2..18]), "{field} was revealed");
    }
    Ok(())
}

/// An agent that starts without the API server knows its tunnels, and so admits the Service.
pub(super) fn restart_without_api(site: &mut Site) -> Result<()> {
    let [owner, node] = site.expect_served()?;
    let cluster = &mut site.cluster;
    restart::expect_saved(cluster.lab.host(node), "wireguard", "wg1")?;
    restart::expect_saved(cluster.lab.host(node), "services", "default/web")?;
    restart::expect_saved(cluster.lab.host(node), "endpointslices", "default/web")?;
    cluster.server.process().kill()?;
    restart::restart_from_saved_state(cluster, node)?;
    cluster.agent(node).wait_until("both tunnels and the Service", |status| {
        status["wireguard"][1].is_object() && status["frontends"][0].is_object()
    })?;
    std::thread::sleep(restart::LONG_OUTAGE);
    site.check_serves(owner)?;
    site.cluster.server.restart()?;
    site.expect_served().map(drop)
}
