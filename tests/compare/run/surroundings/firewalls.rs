//! Configures ufw, firewalld and fail2ban as the administrator of a cluster with kube-proxy would.
//!
//! Each denies one client. Our agents get only what `docs/failures.md` lists under "Ports to open".

use std::net::IpAddr;

use anyhow::{Result, ensure};
use lab::{FirewallTools, Host, Lab, TIMEOUT, eventually};

use crate::plan::surroundings::{Surrounding, Surroundings};
use crate::run::addresses::{NODE_NETWORKS, POD_RANGES, SERVICE_PORTS, TARGET_PORTS};
use crate::run::side::BANNED;

pub(super) fn start(lab: &Lab, node: &Host, surroundings: &Surroundings) -> Result<FirewallTools> {
    let client = lab.host(BANNED);
    let banned = [client.v4().into(), client.v6().into()];

    let mut tools = FirewallTools::install(node)?;
    if surroundings.has(Surrounding::Firewalld) {
        firewalld(&mut tools, banned)?;
    }
    if surroundings.has(Surrounding::Ufw) {
        ufw(&tools, banned)?;
    }
    if surroundings.has(Surrounding::Fail2ban) {
        fail2ban(&mut tools, banned)?;
    }
    Ok(tools)
}

fn ufw(tools: &FirewallTools, banned: [IpAddr; 2]) -> Result<()> {
    for client in banned {
        tools.shell(&format!("ufw deny from {client}; ufw route deny from {client}"))?;
    }
    for pods in POD_RANGES {
        tools.shell(&format!("ufw allow from {pods}; ufw route allow from {pods}"))?;
    }

    // These chains come after kube-proxy's DNAT. Input is for Pods with the host's network.
    let ports = TARGET_PORTS.replace('-', ":");
    for protocol in ["tcp", "udp"] {
        tools
            .shell(&format!("ufw allow {ports}/{protocol}; ufw route allow {ports}/{protocol}"))?;
    }

    // ufw's commands have no name for IP protocol 4.
    let [nodes4, nodes6] = NODE_NETWORKS;
    tools.shell(&format!(
        "ufw allow 10001; ufw allow 179/tcp; ufw allow 3784/udp
         sed -i '/^COMMIT/i -A ufw-before-input -s {nodes4} -p 4 -j ACCEPT' /etc/ufw/before.rules
         sed -i '/^COMMIT/i -A ufw6-before-input -s {nodes6} -p 41 -j ACCEPT' /etc/ufw/before6.rules
         ufw --force enable"
    ))?;
    Ok(())
}

fn firewalld(tools: &mut FirewallTools, banned: [IpAddr; 2]) -> Result<()> {
    tools.start_firewalld()?;

    // The second command is for the owner's packets to a Pod here, which this node has not translated.
    let [pods4, pods6] = POD_RANGES;
    tools.shell(&format!(
        "firewall-cmd --permanent --zone=trusted --add-source={pods4} --add-source={pods6}
         firewall-cmd --permanent --zone=public --add-interface=eth0 --add-interface=cni0
         firewall-cmd --permanent --add-port={TARGET_PORTS}/tcp --add-port={TARGET_PORTS}/udp
         firewall-cmd --permanent --add-port=10001/tcp --add-port=10001/udp --add-port=179/tcp --add-port=3784/udp
         firewall-cmd --permanent --add-protocol=4 --add-protocol=41"
    ))?;

    // firewalld accepts translated connections before it looks at zones, so a ban needs a direct rule.
    let ports = SERVICE_PORTS.replace('-', ":");
    for client in banned {
        let family = if client.is_ipv4() { "ipv4" } else { "ipv6" };
        for protocol in ["tcp", "udp"] {
            tools.shell(&format!(
                "firewall-cmd --permanent --direct --add-rule {family} raw PREROUTING 0 \
                 -s {client} -p {protocol} --dport {ports} -j DROP"
            ))?;
        }
    }

    tools.shell("firewall-cmd --reload")?;
    Ok(())
}

fn fail2ban(tools: &mut FirewallTools, banned: [IpAddr; 2]) -> Result<()> {
    for client in banned {
        tools.shell(&format!("date '+%F %T login failed from {client}' >>/var/log/web.log"))?;
    }

    // The default hook, input, does not see a Service's traffic.
    tools.start_fail2ban(&format!(
        "[web]\n\
         enabled = true\n\
         filter =\n\
         failregex = login failed from <ADDR>\n\
         logpath = /var/log/web.log\n\
         maxretry = 1\n\
         bantime = -1\n\
         ignoreself = false\n\
         usedns = no\n\
         action = nftables[port={SERVICE_PORTS}, protocol=\"tcp,udp\", chain_hook=prerouting, chain_priority=-150]\n"
    ))?;

    eventually(TIMEOUT, "the bans of fail2ban", || {
        let rules = tools.shell("nft list table inet f2b-table")?;
        for client in banned {
            ensure!(rules.contains(&client.to_string()), "{client} is not in {rules}");
        }
        Ok(())
    })
}
