//! Other programs on the host that undo what the agent has set up.

use anyhow::{Context, Result, ensure};
use lab::{Cluster, Config, Lab, Launch, Setup, web};

use crate::host::devices::expect_served;

fn start(lab: Lab, launch: Launch) -> Result<Cluster> {
    let balancers = web(&lab);
    Cluster::start_as(lab, &balancers, Setup { launch, ..Setup::default() })
}

#[test]
fn a_removed_egress_filter_is_attached_again() -> Result<()> {
    let launch = Launch::default().environment("KUBE_VIP_EGRESS", "clsact");
    start(Lab::bridge(2, 1)?, launch)?.explain(|cluster| {
        cluster.host("n1").shell("tc filter del dev eth0 egress")?;
        cluster.host("n2").shell("tc qdisc del dev eth0 clsact")?;
        expect_served(cluster)
    })
}

/// The hidden pins keep the old programs attached, whose tables lack one backend.
#[test]
fn nftables_balances_while_a_mount_hides_the_bpffs_pins() -> Result<()> {
    let launch = Launch::default().through(&["setpriv", "--bounding-set=-sys_admin"]);
    let lab = Lab::bridge(2, 1)?;
    let (all, mut few) = (web(&lab), web(&lab));
    few[0].backends.truncate(1);
    Cluster::start_as(lab, &few, Setup { launch, ..Setup::default() })?.explain(|cluster| {
        let n1 = cluster.host("n1").clone();
        n1.shell("mount -t bpf -o mode=0700 bpf /sys/fs/bpf")?;
        cluster.agents.on("n1").process().kill()?;
        for node in cluster.lab.nodes() {
            cluster.agents.on(node.name()).rewrite(&Config::of(&cluster.lab, node, &all))?;
        }
        cluster.agents.on("n1").restart()?;
        let plane = cluster.agents.on("n1").wait_ready()?["data_plane"].take();
        let is_named = plane.to_string().contains("a second mount at /sys/fs/bpf");
        ensure!(is_named && plane["kind"] == "nftables", "{plane}");
        expect_served(cluster).context("beside the hidden programs")?;
        ensure!(cluster.agents.on("n1").stop()?.success());
        n1.shell("umount /sys/fs/bpf")?;
        cluster.agents.on("n1").restart()?;
        let plane = cluster.agents.on("n1").wait_ready()?["data_plane"].take();
        ensure!(plane["kind"] == "programs", "{plane}");
        expect_served(cluster)
    })
}

/// `sysctl --system` and network managers can reset forwarding.
#[test]
fn forwarding_that_is_switched_off_is_switched_on_again() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let reset = |lab: &Lab| lab.host("n1").sysctl(&[("net.ipv4.conf.eth0.forwarding", "0")]);
    reset(&lab)?;
    start(lab, Launch::default().without_programs())?.explain(|cluster| {
        expect_served(cluster)?;
        reset(&cluster.lab)?;
        expect_served(cluster).context("after the reset")
    })
}
