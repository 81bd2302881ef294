//! The guides for plain hosts.

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, BACKEND_PORT, Host, Lab, Launch, Reader, VIPS, Web, eventually};

use super::{TIMEOUT, Terminal};

const UNIT: &str = include_str!("../../../manifests/kube-vip.service");

/// A host with a web server. It stands in for systemd, which `deployment::systemd` covers.
struct Machine {
    agent: Option<Agent>,
    _web: Web,
    reader: Reader,
    host: Host,
}

impl Machine {
    fn new(host: &Host) -> Result<Self> {
        let _web = Web::start(host, &[(host.v4(), BACKEND_PORT).into()])?;
        Ok(Self { agent: None, _web, reader: Reader::new(host)?, host: host.clone() })
    }

    /// Makes the first host's file this host's.
    fn adapt_file(&self) -> Result<()> {
        let id = self.host.name().replace('n', "server");
        let peer = format!("localPeer: {{id: {id}, address: {}}}", self.host.v4());
        let edit = format!("sed -i 's/^localPeer.*/{peer}/; /^startAsLeader/d'");
        self.reader.types(&format!("{edit} /etc/kube-vip/config.yaml")).map(drop)
    }

    fn start(&mut self) -> Result<()> {
        let arguments =
            UNIT.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/kube-vip "));
        let launch = Launch::default().arguments(arguments.context("no ExecStart")?.split(' '));
        self.agent = Some(Agent::start_as(&self.host, "", &launch)?);
        Ok(())
    }

    fn stop(&mut self) -> Result<()> {
        let agent = self.agent.take().context("the agent is not running")?;

        // After an upgrade, the agent is no child of the test.
        let pid = agent.status()?["pid"].to_string();
        self.host.shell(&format!("kill {pid}"))?;
        eventually(TIMEOUT, "the agent's exit", || {
            self.host.shell(&format!("test ! -e /proc/{pid}/exe"))
        })
        .with_context(|| agent.log())?;
        Ok(())
    }
}

impl Terminal for Machine {
    fn run(&mut self, command: &str) -> Result<String> {
        match command {
            "systemctl enable --now kube-vip" => self.start()?,
            "systemctl disable --now kube-vip" => self.stop()?,
            _ => {
                ensure!(!command.contains("systemctl"), "no stand-in for {command}");
                return self.reader.types(command);
            }
        }
        Ok(String::new())
    }
}

fn start_all(lab: &Lab, machines: &mut [Machine]) -> Result<()> {
    for machine in &mut *machines {
        machine.follow("two-hosts", "## Start")?;
    }
    for machine in machines {
        machine.agent.as_mut().context("no agent")?.wait_ready()?;
    }
    expect_served(lab)
}

fn expect_served(lab: &Lab) -> Result<()> {
    eventually(TIMEOUT, "ten pages in a row", || {
        (0..10).try_for_each(|_| lab.host("c1").page((VIPS[0], 80).into(), "/").map(drop))
    })
}

#[test]
fn two_hosts_are_installed_upgraded_and_uninstalled() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let mut machines = lab.nodes().map(Machine::new).collect::<Result<Vec<_>>>()?;
    for machine in &mut machines {
        machine.follow("two-hosts", "## Configure")?;
        machine.adapt_file()?;
    }
    start_all(&lab, &mut machines)?;
    machines[0].follow("two-hosts", "## Verify")?;
    for machine in &mut machines {
        machine.follow("upgrade", "## Upgrade a host")?;
    }
    lab.unplug(&eventually(TIMEOUT, "an owner", || lab.owner_of(VIPS[0]))?)?;
    expect_served(&lab)?;
    for machine in &mut machines {
        machine.follow("upgrade", "## Uninstall from a host")?;
        ensure!(!machine.host.has_balancer("eth0")?, "the programs are still attached");
    }
    Ok(())
}

#[test]
fn three_hosts_share_an_address() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let mut machines = lab.nodes().map(Machine::new).collect::<Result<Vec<_>>>()?;
    machines[0].follow("three-hosts", "## Configure")?;
    let copy = lab.host("n1").directory().join("kube-vip").display().to_string();
    machines[0].run(&format!("cp -a /etc/kube-vip {copy}"))?;
    for machine in &mut machines[1..] {
        machine.run(&format!("cp -a {copy} /etc"))?;
        machine.adapt_file()?;
    }
    start_all(&lab, &mut machines)?;
    machines[0].follow("two-hosts", "## Verify").map(drop)
}
