//! Migrates a keepalived and HAProxy pair with the documented commands.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use lab::{
    Agent, BACKEND_PORT, Burst, Client, Host, Keepalived, Lab, Reader, Server, VIPS, commands,
    eventually,
};

use super::{TIMEOUT, expect_owners};

const HAPROXY: &str = "defaults
\ttimeout connect 5s
\ttimeout client 1m
\ttimeout server 1m
frontend web
\tbind *:80
\tdefault_backend web
backend web
\tbalance roundrobin
\tserver n1 10.77.0.11:8080 check inter 1s
\tserver n2 10.77.0.12:8080 check inter 1s
";

fn keepalived_conf(host: &Host) -> String {
    let (priority, peer) = if host.name() == "n1" { (110, 12) } else { (100, 11) };
    format!(
        "vrrp_instance web {{\n\tinterface eth0\n\tvirtual_router_id 7\n\tpriority {priority}\n\
         \tunicast_src_ip {}\n\tunicast_peer {{\n\t\t10.77.0.{peer}\n\t}}\n\
         \tauthentication {{\n\t\tauth_type PASS\n\t\tauth_pass 0042#x\n\t}}\n\
         \tvirtual_ipaddress {{\n\t\t10.77.0.100/24 dev eth0\n\t}}\n}}\n",
        host.v4()
    )
}

#[test]
fn an_imported_pair_serves_traffic_at_every_step() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let client = Client::start(lab.host("c1"))?;
    let expect_traffic = || {
        eventually(TIMEOUT, "both backends", || {
            let report = client.connect(Burst::new((VIPS[0], 80), 100))?;
            report.expect_all(100)?;
            report.expect_even(&["n1", "n2"], 0.6)
        })
    };
    let (mut old, mut agents) = (Vec::new(), Vec::new());
    for host in lab.nodes() {
        let (server, file) =
            (Server::on_port(host, BACKEND_PORT)?, host.directory().join("haproxy.cfg"));
        fs::write(&file, HAPROXY)?;
        let mut haproxy = host.command("haproxy");
        haproxy.args(["-db", "-n", "200", "-f"]).arg(file);
        old.push((
            host,
            Keepalived::start(host, &keepalived_conf(host))?,
            host.spawn("haproxy", haproxy)?,
            server,
        ));
    }
    expect_owners(&lab, VIPS[0], &["n1"])?;
    expect_traffic()?;
    let block = commands("docs/guides/from-keepalived.md", "# Coming from keepalived and HAProxy")?
        .concat();
    for (host, keepalived, haproxy, _) in &mut old {
        let directory = host.directory().display().to_string();
        let lines: Vec<&str> =
            block.lines().filter(|line| !line.starts_with("systemctl")).collect();
        let lines = ["keepalived", "haproxy", "kube-vip"]
            .iter()
            .fold(lines.join("\n"), |all, it| all.replace(&format!("/etc/{it}"), &directory));
        Reader::new(host)?.types(&lines)?;

        keepalived.process.terminate(TIMEOUT)?;
        haproxy.terminate(TIMEOUT)?;
        expect_traffic()?;

        let mut agent =
            Agent::start_with(host, &fs::read_to_string(host.directory().join("config.yaml"))?)?;
        agent
            .wait_until("n1 is the master", |status| status["vrrp"][0]["master"] == "10.77.0.11")?;
        expect_owners(&lab, VIPS[0], &["n1"]).with_context(|| agent.log())?;
        expect_traffic().with_context(|| agent.log())?;
        ensure!(!agent.log().contains("VRRP: "), "{}", agent.log());
        agents.push(agent);
    }
    Ok(())
}
