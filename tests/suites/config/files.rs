//! Configuration files in legacy formats and unusual encodings.

use std::fs;

use anyhow::{Result, ensure};
use lab::{
    Agent, BACKEND_PORT, Config, Connection, Lab, Launch, Server, TIMEOUT, VIPS, eventually, web,
};

/// Starts an agent on a file of these bytes, and expects its backend behind the VIP.
fn serve(lab: &Lab, bytes: &[u8]) -> Result<Agent> {
    let node = lab.host("n1");
    let _server = Server::on_port(node, BACKEND_PORT)?;
    let file = node.directory().join("saved.yaml");
    fs::write(&file, bytes)?;
    let mut agent =
        Agent::start_as(node, "", &Launch::default().flags(&["-c", &file.to_string_lossy()]))?;
    agent.wait_ready()?;
    eventually(TIMEOUT, "the backend behind the VIP", || {
        ensure!(Connection::open(lab.host("c1"), (VIPS[0], 80).into())?.who()?.host == "n1");
        Ok(())
    })?;
    Ok(agent)
}

#[test]
fn a_go_kube_vip_config_dump_is_served() -> Result<()> {
    let dump = "LocalPeer: {ID: n1, Address: 10.77.0.11, Port: 10000}\nRemotePeers: []\nVIP: 10.77.0.100\n\
                GratuitousARP: true\nSingleNode: true\nStartAsLeader: true\nInterface: eth0\nLoadBalancers:\n\
                - {Name: web, Type: tcp, Port: 80, BindToVip: true, \
                   Backends: [{Address: 10.77.0.11, Port: 8080, RawURL: \"\"}]}\n";
    serve(&Lab::bridge(1, 1)?, dump.as_bytes()).map(drop)
}

#[test]
fn a_file_in_utf_16_is_served() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let text =
        format!("\u{feff}{}", Config::of(&lab, lab.host("n1"), &web(&lab))).replace('\n', "\r\n");
    serve(&lab, &text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).map(drop)
}

#[test]
fn a_hostile_name_cannot_forge_log_lines_or_bloat_the_status() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let mut balancers = web(&lab);
    balancers[0].name = format!(r#""a\e[31m\nforged{}""#, "x".repeat(500_000));
    let agent = serve(&lab, Config::of(&lab, lab.host("n1"), &balancers).to_string().as_bytes())?;
    let status = agent.cli(&["status", "-o", "wide"])?;
    ensure!(status.contains("forged"), "{status}");
    for text in [status, agent.log()] {
        ensure!(text.len() < 100_000, "{} bytes", text.len());
        ensure!(
            !text.contains('\x1b') && !text.lines().any(|it| it.starts_with("forged")),
            "{text}"
        );
    }
    Ok(())
}
