//! One lab, and the effect of each action on it. n1 is the master, c1 has the clients, and x1 the servers.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use lab::{Host, Lab, NetRuntime, TIMEOUT, Topology, VIPS, eventually, who_has};
use tokio::sync::watch::{self, Sender};

use super::addresses::{self, BANNED, SERVER_NETWORKS};
use super::balancer::{self, AdminState, Balancer, Programs, ServerName};
use super::files;
use super::plan::{self, Action, HostAction, MAX_SERVERS, Section, ServerAction};
use super::servers::{Server, State};

/// In the order in which an operator would change them.
const HOSTS: [&str; 2] = ["n2", "n1"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Start,
    End,
}

pub(super) struct Side {
    programs: Programs,
    sections: Vec<Section>,
    reloads: u16,
    backup: Option<Box<dyn Balancer>>,
    master: Option<Box<dyn Balancer>>,
    _runtime: NetRuntime,
    /// By section and server.
    servers: Vec<Vec<Sender<State>>>,
    lab: Lab,
}

impl Side {
    pub(super) fn start(programs: Programs, sections: &[Section]) -> Result<Self> {
        let lab = Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?;
        add_addresses(&lab, sections)?;

        let runtime = NetRuntime::start(Some(lab.host("x1")))?;
        let mut side = Self {
            programs,
            sections: sections.to_vec(),
            reloads: 0,
            backup: None,
            master: None,
            servers: start_servers(&runtime, sections),
            _runtime: runtime,
            lab,
        };

        side.master = Some(side.start_balancer("n1")?);
        for vip in VIPS {
            eventually(TIMEOUT, "a master", || {
                ensure!(!who_has(side.client_host(), vip)?.is_empty(), "nobody answers for {vip}");
                Ok(())
            })?;
        }
        side.backup = Some(side.start_balancer("n2")?);
        Ok(side)
    }

    pub(super) fn client_host(&self) -> &Host {
        self.lab.host("c1")
    }

    fn start_balancer(&self, host: &str) -> Result<Box<dyn Balancer>> {
        let keepalived = files::keepalived(if host == "n1" { 110 } else { 100 });
        let haproxy = files::haproxy(&self.sections, self.reloads);
        balancer::start(self.programs, self.lab.host(host), &keepalived, &haproxy)
    }

    fn balancers(&mut self) -> impl Iterator<Item = &mut Box<dyn Balancer>> {
        self.backup.iter_mut().chain(&mut self.master)
    }

    pub(super) fn apply(&mut self, section: usize, action: &Action, phase: Phase) -> Result<()> {
        match action {
            Action::Host(action) => self.apply_to_hosts(*action, phase),
            Action::Server(action, server) => {
                self.apply_to_server(section, *server, *action, phase)
            }
            Action::Ban => self.ban(section, phase),
            Action::Edit(edited) => {
                self.sections[section] = edited.clone();
                Ok(())
            }
        }
    }

    fn apply_to_hosts(&mut self, action: HostAction, phase: Phase) -> Result<()> {
        match action {
            HostAction::Reload => {
                self.reloads += 1;
                let haproxy = files::haproxy(&self.sections, self.reloads);
                for balancer in self.balancers() {
                    balancer.reload(&haproxy)?;
                }
            }
            HostAction::Upgrade => {
                for balancer in self.balancers() {
                    balancer.upgrade()?;
                }
            }
            HostAction::StopMaster if phase == Phase::End => {
                self.master = Some(self.start_balancer("n1")?);
            }
            HostAction::StopMaster => {
                if let Some(mut master) = self.master.take() {
                    master.stop()?;
                }
            }
            HostAction::KillMaster => {
                self.lab.unplug("n1")?;
                self.master = None;
            }
        }
        Ok(())
    }

    fn apply_to_server(
        &mut self,
        section: usize,
        server: usize,
        action: ServerAction,
        phase: Phase,
    ) -> Result<()> {
        let state = match (action, phase) {
            (ServerAction::Drain, Phase::Start) => {
                return self.administer(section, server, AdminState::Drained);
            }
            (ServerAction::Disable, Phase::Start) => {
                return self.administer(section, server, AdminState::Disabled);
            }
            (ServerAction::Drain | ServerAction::Disable, Phase::End) => {
                return self.administer(section, server, AdminState::Enabled);
            }
            (_, Phase::End) => State::Up,
            (ServerAction::Refuse, _) => State::Refusing,
            (ServerAction::Crash, _) => State::Crashed,
            (ServerAction::PowerOff, _) => State::Off,
            (ServerAction::FailCheck, _) => State::FailingCheck,
        };

        // The address goes first and returns last, or the kernel would refuse connections.
        let host = self.lab.host("x1");
        let address = addresses::server(section, server, self.sections[section].is_ipv6).ip();
        if state == State::Off {
            let length = if address.is_ipv6() { 128 } else { 32 };
            host.shell(&format!("ip address del {address}/{length} dev eth0"))?;
        }
        if self.servers[section][server].send_replace(state) == State::Off {
            host.feed(&["ip", "-batch", "-"], &addresses::add(address))?;
        }
        Ok(())
    }

    fn administer(&mut self, section: usize, server: usize, state: AdminState) -> Result<()> {
        if self.sections[section].server(server) == plan::Server::Absent {
            return Ok(());
        }

        let server = ServerName {
            section: files::name(section),
            name: format!("s{}", server + 1),
            address: addresses::server(section, server, self.sections[section].is_ipv6),
        };
        for balancer in self.balancers() {
            balancer.set_state(&server, state)?;
        }
        Ok(())
    }

    /// Adds or removes a rule like fail2ban's.
    fn ban(&self, section: usize, phase: Phase) -> Result<()> {
        let is_ipv6 = self.sections[section].is_ipv6;
        let family = if is_ipv6 { "ip6" } else { "ip" };
        let client = addresses::client(BANNED, is_ipv6);
        let port = addresses::frontend(section, is_ipv6).port();

        let rules = match phase {
            Phase::Start => format!(
                "table inet ban{port} {{
                   chain input {{
                     type filter hook input priority -1
                     {family} saddr {client} tcp dport {port} reject with tcp reset
                   }}
                 }}\n"
            ),
            Phase::End => format!("delete table inet ban{port}\n"),
        };
        for host in HOSTS {
            self.lab.host(host).feed(&["nft", "-f", "-"], &rules)?;
        }
        Ok(())
    }

    /// Copies the files and logs of both hosts, which vanish with the lab.
    pub(super) fn save(&self, directory: &Path, side: &str) -> Result<()> {
        for host in HOSTS {
            for entry in fs::read_dir(self.lab.host(host).directory())? {
                let entry = entry?;
                let name = format!("{side}-{host}-{}", entry.file_name().display());
                fs::copy(entry.path(), directory.join(name))?;
            }
        }
        Ok(())
    }
}

fn add_addresses(lab: &Lab, sections: &[Section]) -> Result<()> {
    for host in lab.nodes() {
        host.sysctl(&[("net.ipv4.ip_nonlocal_bind", "1"), ("net.ipv6.ip_nonlocal_bind", "1")])?;
        for network in SERVER_NETWORKS {
            host.run(&["ip", "route", "add", network, "dev", "eth0"])?;
        }
    }

    let mut clients = String::new();
    for client in 0..=BANNED {
        clients += &addresses::add(addresses::client(client, false));
        clients += &addresses::add(addresses::client(client, true));
    }
    lab.host("c1").feed(&["ip", "-batch", "-"], &clients)?;

    let mut servers = String::new();
    for (index, section) in sections.iter().enumerate() {
        for server in 0..MAX_SERVERS {
            servers += &addresses::add(addresses::server(index, server, section.is_ipv6).ip());
        }
    }
    lab.host("x1").feed(&["ip", "-batch", "-"], &servers)
}

fn start_servers(runtime: &NetRuntime, sections: &[Section]) -> Vec<Vec<Sender<State>>> {
    let mut all = Vec::new();
    for (index, section) in sections.iter().enumerate() {
        let mut senders = Vec::new();
        for server in 0..MAX_SERVERS {
            let (sender, receiver) = watch::channel(State::Up);
            let address = addresses::server(index, server, section.is_ipv6);
            runtime.spawn(Server::new(server, receiver).run(address));
            senders.push(sender);
        }
        all.push(senders);
    }
    all
}
