//! Other programs on the host that undo what the agent has set up.

use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Launch, PATIENCE, Setup, VIPS, eventually, owner, web};

use crate::devices::expect_served;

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

/// The hidden pins hold the old programs, and only `CAP_SYS_ADMIN` could find them.
#[test]
fn a_mount_over_bpffs_is_named_and_its_removal_brings_balancing_back() -> Result<()> {
    start(Lab::bridge(2, 1)?, Launch::default())?.explain(|cluster| {
        cluster.host("n1").shell("mount -t bpf -o mode=0700 bpf /sys/fs/bpf")?;
        cluster.agents.on("n1").restart()?;
        let uplink = cluster.agents.on("n1").wait_ready()?["uplinks"][0].take();
        ensure!(uplink.to_string().contains("a second mount at /sys/fs/bpf"), "{uplink}");
        eventually(PATIENCE, "the kernel's answer", || owner(cluster.host("c1"), VIPS[0]))?;
        ensure!(cluster.agents.on("n1").stop()?.success());
        cluster.host("n1").shell("umount /sys/fs/bpf")?;
        cluster.agents.on("n1").restart()?;
        expect_served(cluster)
    })
}

/// As `sysctl --system` and network managers do it.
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
