//! `vip_ddns`: the control plane's name is registered through DHCP.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use lab::{
    Agent, ApiServer, Connection, Host, OwnerPoller, SECRET, STATE_DIR, Server, eventually,
    managing,
};

use super::{TIMEOUT, dnsmasq, expect_leases, lab, resolve};

const NAME: &str = "kube-api.lab.test";

#[test]
fn the_name_is_registered_and_survives_a_failover() -> Result<()> {
    register(&[("dhcp_mode", "dual")])
}

#[test]
fn the_name_is_registered_without_bpf() -> Result<()> {
    lab::without_bpf(the_name_is_registered_and_survives_a_failover)
}

#[test]
fn the_name_is_registered_with_raft() -> Result<()> {
    register(&[
        ("dhcp_mode", "dual"),
        ("vip_leaderelectiontype", "raft"),
        ("vip_secret", SECRET),
        ("vip_statedir", STATE_DIR),
    ])
}

fn register(more: &[(&str, &str)]) -> Result<()> {
    let lab = lab(3)?;
    let api = ApiServer::start(lab.host("x1"))?;
    // The nodes have reservations, which a client with their MAC addresses would get.
    let reservations: Vec<_> =
        lab.nodes().map(|it| format!("dhcp-host={},{}", it.mac(), it.v4())).collect();
    let server = dnsmasq(&lab, &reservations.iter().map(String::as_str).collect::<Vec<_>>())?;
    lab.hosts().iter().try_for_each(|host| host.use_dns(lab.host("x2")))?;
    lab.nodes().try_for_each(|node| api.register(node, true))?;
    let settings =
        [&[("svc_enable", "false"), ("vip_ddns", "true"), ("address", NAME)], more].concat();
    let start = |node: &Host| {
        let any = ["0.0.0.0:22".parse()?, "[::]:22".parse()?];
        let local_api = lab::Relay::start(node, (node.v4(), 6443).into(), api.address())?;
        let agent = Agent::start_as(
            node,
            "",
            &managing(node, &api.kubeconfig(), &settings).instance("control-plane"),
        )?;
        Ok((agent, (Server::start(node, &any)?, local_api)))
    };
    let (mut agents, _servers): (Vec<Agent>, Vec<_>) =
        lab.nodes().map(start).collect::<Result<_>>()?;
    let client = lab.host("c1");
    let connect = |vip: &IpAddr| {
        eventually(TIMEOUT, "a connection", || {
            Connection::open(client, (*vip, 22).into()).map(drop)
        })
    };
    let mut test = || {
        let vips = resolve::<2>(client, NAME)?;
        vips.iter().try_for_each(connect)?;
        ensure!(
            expect_leases(&server, &vips)?[0][4] == "6b:75:62:65:2d:61:70:69",
            "not Go's identifier"
        );
        for agent in &mut agents {
            agent.wait_until("both addresses", |it| it["vips"][1].is_object())?;
        }
        let questions = OwnerPoller::start(client, vips[0])?;
        let first = lab.owner_other_than("", vips[0])?;
        server.process.freeze()?;
        agents
            .iter_mut()
            .filter(|it| it.host().name() == first)
            .try_for_each(|it| it.process().kill())?;
        vips.iter()
            .try_for_each(|vip| lab.owner_other_than(&first, *vip).and_then(|_| connect(vip)))?;
        server.process.thaw()?;
        let second = lab.owner_of(vips[0])?;
        for agent in agents.iter_mut().filter(|it| it.host().name() == second) {
            agent.wait_until("a confirmed lease", |it| it["dhcp"][0]["state"] == "bound")?;
        }
        ensure!(resolve(client, NAME)? == vips);
        expect_leases(&server, &vips)?;
        questions.finish().map(drop)
    };
    test().with_context(|| {
        agents.iter().map(Agent::log).chain([server.log()]).collect::<Vec<_>>().join("\n")
    })
}
