//! Tests installation, traffic, upgrade and removal for each package format.

mod handover;

use anyhow::{Context as _, Result, ensure};
use lab::release::{self, VERSION};
use lab::{
    Agent, BACKEND_PORT, Balancer, Burst, Client, Config, Connection, Lab, Launch, SECRET, Server,
    Transport, VIPS, backends, eventually, owner,
};
use serde_json::Value;

use crate::container::{Container, TIMEOUT};

/// The commands of one installation method.
struct InstallMethod {
    install: &'static str,
    upgrade: &'static str,
    /// Keeps the configuration and the state.
    remove: &'static str,
    purge: &'static str,
}

const PURGE: &str = "rm -r /etc/kube-vip /var/lib/kube-vip";

#[test]
#[ignore = "needs a release build"]
fn static_program() -> Result<()> {
    run(&InstallMethod {
        install: "sha256sum -c SHA256SUMS
            install kube-vip-*-linux-amd64 /usr/local/bin/kube-vip
            cp kube-vip.service /etc/systemd/system",
        upgrade: "install kube-vip-*-linux-amd64 /usr/local/bin/kube-vip
            kube-vip upgrade",
        remove: "systemctl disable --now kube-vip
            kube-vip cleanup --all
            rm /usr/local/bin/kube-vip /etc/systemd/system/kube-vip.service",
        purge: PURGE,
    })
}

#[test]
#[ignore = "needs a release build"]
fn deb() -> Result<()> {
    run(&InstallMethod {
        install: "dpkg --install kube-vip_*_amd64.deb; kubectl-vip --help",
        upgrade: "dpkg --install kube-vip_*_amd64.deb",
        remove: "dpkg --remove kube-vip",
        purge: "dpkg --purge kube-vip
            rm /etc/kube-vip/config.yaml /var/lib/kube-vip/kept
            rm -r /etc/kube-vip /var/lib/kube-vip",
    })
}

#[test]
#[ignore = "needs a release build"]
fn rpm() -> Result<()> {
    run(&InstallMethod {
        // On Debian the database of rpm does not know /bin/sh.
        install: "rpm --nodeps --install kube-vip-*.x86_64.rpm; rpm --nodeps --verify kube-vip
            kubectl-vip --help",
        upgrade: "rpm --nodeps --reinstall kube-vip-*.x86_64.rpm",
        remove: "rpm --erase kube-vip",
        purge: PURGE,
    })
}

#[test]
#[ignore = "needs a release build"]
fn image() -> Result<()> {
    run(&InstallMethod {
        install: include_str!("image.sh"),
        upgrade: "ctr images import --snapshotter native kube-vip-*-image.tar
            systemctl restart kube-vip",
        remove: "systemctl disable --now kube-vip
            kube-vip cleanup --all
            systemctl stop runtime
            rmdir /run/kube-vip
            rm /usr/local/bin/kube-vip /etc/systemd/system/kube-vip.service",
        purge: PURGE,
    })
}

fn run(form: &InstallMethod) -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let system = Container::boot(lab.host("n1"))?;
    life_cycle(form, &lab, &system).with_context(|| system.log())
}

fn life_cycle(form: &InstallMethod, lab: &Lab, system: &Container) -> Result<()> {
    let (node, other) = (lab.host("n1"), lab.host("n2"));
    let _servers = [Server::on_port(node, BACKEND_PORT)?, Server::on_port(other, BACKEND_PORT)?];
    let client = Client::start(lab.host("c1"))?;
    let (network, files) = (node.snapshot()?, system.files()?);

    system.shell(form.install)?;
    system.shell("kube-vip --help")?;
    let state = system.shell("systemctl show --value -p ActiveState kube-vip")?;
    ensure!(state.trim() == "inactive", "without a configuration the unit is {state}");
    let web = [Balancer::new("web", Transport::Tcp, 80, backends([node, other], BACKEND_PORT))];
    let config_of = |host| {
        let extra = format!("election: quorum\nsecret: {SECRET}\n");
        Config { extra, ..Config::of(lab, host, &web) }.to_string()
    };
    // A peer enables election, which creates persistent state.
    let program = release::directory()?.join(format!("kube-vip-{VERSION}-linux-amd64"));
    let mut peer = Agent::start_as(other, &config_of(other), &Launch::default().program(&program))?;
    let config = config_of(node);
    system.shell(&format!(
        "umask 077; mkdir -p /etc/kube-vip
         cat >/etc/kube-vip/config.yaml <<'END'\n{config}END
         systemctl enable --now kube-vip"
    ))?;
    serves(system, &client)?;
    system.shell("systemctl reload kube-vip; touch /var/lib/kube-vip/kept")?;

    upgrade(form, system, &client).context("the upgrade")?;

    system.shell(form.remove)?;
    peer.stop()?;
    ensure!(VIPS.iter().all(|vip| owner(client.host(), *vip).is_err()), "a VIP is still answered");
    network.expect_same(&node.snapshot()?)?;
    system.shell("ls /etc/kube-vip/config.yaml /var/lib/kube-vip/kept")?;
    system.shell(form.purge)?;
    let changed = &files ^ &system.files()?;
    ensure!(changed.is_empty(), "paths that came or went: {changed:#?}");
    Ok(())
}

fn serves(system: &Container, client: &Client) -> Result<()> {
    eventually(TIMEOUT, "both backends serve by eBPF", || {
        let status: Value = serde_json::from_str(&system.shell("kube-vip status -o json")?)?;
        ensure!(status["ready"] == true && status["uplinks"][0]["xdp"] == "tc", "{status:#}");
        for vip in VIPS {
            owner(client.host(), vip)?;
            let report = client.connect(Burst::new((vip, 80), 40))?;
            report.expect_all(40)?;
            ensure!(report.by_host.len() == 2, "{report}");
        }
        Ok(())
    })
}

fn upgrade(form: &InstallMethod, system: &Container, client: &Client) -> Result<()> {
    let open = |vip| Connection::open(client.host(), (vip, 80).into());
    let mut held = VIPS.repeat(8).into_iter().map(open).collect::<Result<Vec<_>>>()?;
    held.iter_mut().try_for_each(|connection| connection.echo("before"))?;
    let pid = || system.shell("systemctl show --value -p MainPID kube-vip");
    let old = pid()?;
    system.shell(form.upgrade)?;
    ensure!(pid()? != old, "the old process still runs");
    system.shell("systemctl is-enabled kube-vip")?;
    serves(system, client)?;
    held.iter_mut().try_for_each(|connection| connection.echo("after"))
}
