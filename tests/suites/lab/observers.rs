//! No observer lets a test pass that saw two owners, and none mistakes a handover for them.

use std::net::IpAddr;
use std::process::Command;
use std::thread::{scope, sleep};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use lab::{
    Host, Lab, OwnerPoller, VIPS, WINDOW, Watch, eventually, owner, responders, sweep, who_has,
};

/// Set in the child process, which is expected to fail.
const OBSERVER: &str = "KUBE_VIP_TEST_OBSERVER";

fn add(host: &Host, vip: IpAddr) -> Result<()> {
    host.shell(&format!("ip addr add {vip} dev eth0 nodad"))?;
    // Even without DAD, a work queue joins the solicited-node group (`addrconf_dad_work`), and then adds this route.
    eventually(Duration::from_secs(10), "the address", || {
        ensure!(host.shell(&format!("ip route get {vip}"))?.starts_with("local"));
        Ok(())
    })
}

#[test]
fn zero_one_and_two_responders_are_distinguished() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let client = lab.host("c1");
    for vip in VIPS {
        ensure!(who_has(client, vip)?.is_empty(), "{vip} is answered");
        add(lab.host("n1"), vip)?;
        ensure!(owner(client, vip)? == lab.host("n1").mac());
        add(lab.host("n2"), vip)?;
        ensure!(responders(client, vip)?.len() == 2, "missed the second responder for {vip}");
    }
    Ok(())
}

#[test]
fn an_ignored_overlap_fails_the_test() -> Result<()> {
    if let Ok(observer) = std::env::var(OBSERVER) {
        return ignore_overlap(&observer);
    }
    for observer in ["owner", "eventually", "sweep", "watch", "questions"] {
        let output = Command::new(std::env::current_exe()?)
            .args(["--exact", "lab::observers::an_ignored_overlap_fails_the_test", "--nocapture"])
            .env(OBSERVER, observer)
            .output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        ensure!(!output.status.success() && log.contains("FATAL: two owners"), "{observer}: {log}");
    }
    Ok(())
}

fn ignore_overlap(observer: &str) -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let (client, vip) = (lab.host("c1"), VIPS[0]);
    lab.nodes().try_for_each(|node| add(node, vip))?;
    let time = Duration::from_secs(1);
    match observer {
        "owner" => drop(owner(client, vip)),
        "eventually" => drop(eventually(time, "a reply", || who_has(client, vip))),
        "sweep" => drop(sweep(client, &[vip.to_string().parse()?])),
        "watch" => drop(Watch::start(client, vip).inspect(|_| sleep(time))),
        "questions" => drop(OwnerPoller::start(client, vip).inspect(|_| sleep(time))),
        _ => bail!("unknown observer {observer}"),
    }
    Ok(())
}

#[test]
fn a_handover_between_concurrent_requests_is_not_an_overlap() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let client = lab.host("c1");
    for vip in VIPS {
        let watch = Watch::start(client, vip)?;
        scope(|scope| {
            let handovers = scope.spawn(|| {
                ["n1", "n2"].repeat(5).into_iter().try_for_each(|node| {
                    add(lab.host(node), vip)?;
                    sleep(WINDOW / 2);
                    lab.host(node).shell(&format!("ip addr del {vip} dev eth0")).map(drop)
                })
            });
            while !handovers.is_finished() {
                who_has(client, vip)?;
            }
            handovers.join().unwrap()
        })?;
        ensure!(watch.finish()?.iter().any(|it| !it.answered.is_empty()), "no reply for {vip}");
    }
    Ok(())
}
