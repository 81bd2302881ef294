//! Two hosts with the same files, run by keepalived and HAProxy or by their import.

use std::fs;

use anyhow::{Context as _, Result};
use lab::{Agent, Host, Keepalived, Lab, Process, program};

use super::{DEFAULTS, TIMEOUT, haproxy};

pub(super) struct Pair<'a> {
    is_imported: bool,
    pub(super) lab: &'a Lab,
    originals: Vec<(Keepalived, Option<Process>)>,
    agents: Vec<Agent>,
}

/// Runs a scenario with the original programs and with kube-vip. Both must meet its expectations.
pub(super) fn compare(scenario: fn(&mut Pair<'_>) -> Result<()>) -> Result<()> {
    let run = |is_imported| {
        let lab = super::lab()?;
        let mut pair = Pair { is_imported, lab: &lab, originals: Vec::new(), agents: Vec::new() };
        scenario(&mut pair).map_err(|error| anyhow::anyhow!("{error:#}\n{}", pair.logs()))
    };
    run(false).context("with keepalived and HAProxy")?;
    run(true).context("with kube-vip")
}

/// A fast instance. [`Pair::start`] fills in the priority.
pub(super) fn instance(name: &str, interface: &str, vip: &str, more: &str) -> String {
    format!(
        "vrrp_instance {name} {{\n interface {interface}\n virtual_router_id 9\n version 3\n advert_int 0.4\n \
         priority PRIORITY\n virtual_ipaddress {{\n {vip}\n }}\n {more}\n}}\n"
    )
}

impl Pair<'_> {
    /// n1 has the higher priority.
    pub(super) fn start(&mut self, keepalived: &str, proxy: Option<&str>) -> Result<()> {
        for (name, priority) in [("n1", "110"), ("n2", "100")] {
            let (host, keepalived) =
                (self.lab.host(name), keepalived.replace("PRIORITY", priority));
            if self.is_imported {
                self.agents.push(Agent::start_with(host, &import(host, &keepalived, proxy)?)?);
            } else {
                let proxy = proxy.map(|it| haproxy(host, it)).transpose()?;
                self.originals.push((Keepalived::start(host, &keepalived)?, proxy));
            }
        }
        self.agents.iter_mut().try_for_each(|agent| agent.wait_ready().map(drop))
    }

    pub(super) fn stop_first(&mut self) -> Result<()> {
        match self.is_imported {
            true => self.agents[0].stop().map(drop),
            false => self.originals[0].0.process.terminate(TIMEOUT).map(drop),
        }
    }

    fn logs(&self) -> String {
        let processes = self
            .originals
            .iter()
            .flat_map(|(keepalived, proxy)| proxy.iter().chain([&keepalived.process]));
        processes.map(Process::log).chain(self.agents.iter().map(Agent::log)).collect()
    }
}

pub(super) fn import(host: &Host, keepalived: &str, proxy: Option<&str>) -> Result<String> {
    let mut command = format!("{} sample config", program()?.display());
    let proxy = proxy.map(|it| ("haproxy.cfg", [DEFAULTS, it].concat()));
    for (name, text) in [("keepalived.conf", keepalived.to_owned())].into_iter().chain(proxy) {
        let file = host.directory().join(name);
        fs::write(&file, text)?;
        command = format!("{command} --from {}", file.display());
    }
    host.shell(&command)
}
