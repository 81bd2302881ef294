//! The real ufw, firewalld and fail2ban keep guarding imported ports.

use anyhow::{Context as _, Result, ensure};
use lab::{Connection, FirewallTools, Server, eventually};

use super::super::{TIMEOUT, lab};
use super::{Balancer, vip};

const BANNED: &str = "10.77.0.153";

/// Port 80 leads to another machine, and 81 to this one.
const SECTIONS: &str = "listen remote
      bind 10.77.0.100:80
      server a 10.77.0.151:8080
    listen local
      bind :81
      server a 10.77.0.11:8080";

#[test]
#[ignore = "downloads the firewalls"]
fn ufw() -> Result<()> {
    expect_ban(|tools| {
        tools.shell(&format!("ufw deny from {BANNED}; ufw allow 80:81/tcp; ufw --force enable"))
    })
}

#[test]
#[ignore = "downloads the firewalls"]
fn firewalld() -> Result<()> {
    expect_ban(|tools| {
        tools.start_firewalld()?;
        tools.shell(&format!(
            "firewall-cmd --add-port=80-81/tcp
             firewall-cmd --add-protocol=vrrp
             firewall-cmd --add-rich-rule='rule family=ipv4 source address={BANNED} drop'"
        ))
    })
}

#[test]
#[ignore = "downloads the firewalls"]
fn fail2ban() -> Result<()> {
    expect_ban(|tools| {
        tools.write("/var/log/web.log", "")?;
        tools.start_fail2ban(
            "[web]\nenabled = true\nfilter = haproxy-http-auth\nlogpath = /var/log/web.log\nport = 80,81\n",
        )?;
        tools.shell(&format!("fail2ban-client set web banip {BANNED}"))
    })
}

fn expect_ban(ban: impl FnOnce(&mut FirewallTools) -> Result<String>) -> Result<()> {
    let lab = lab()?;
    let _servers = [Server::on_port(lab.host("x1"), 8080)?, Server::on_port(lab.host("n1"), 8080)?];
    let mut tools = FirewallTools::install(lab.host("n1"))?;
    ban(&mut tools)?;

    let balancer = Balancer::start(&lab)?;
    balancer.serve(SECTIONS)?;

    for port in [80, 81] {
        balancer.connect(port)?.who().context("the admitted client")?;
        eventually(TIMEOUT, "the ban", || {
            ensure!(Connection::open(lab.host("x3"), vip(port)).is_err(), "port {port} is open");
            Ok(())
        })?;
    }
    balancer.agent.cli(&["doctor"]).map(drop)
}
