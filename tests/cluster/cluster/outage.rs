//! A Service outlasts a reboot of the only control-plane node.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Client, OwnerPoller, eventually, outage};

use super::services::{ADDRESS, web};
use super::shared::{NODES, alone};
use crate::rig::{ElectionMethod, Site};

const TIMEOUT: Duration = Duration::from_mins(3);

/// Twice the Lease's duration.
const DOWNTIME: Duration = Duration::from_secs(30);

/// Allows for a busy machine.
const MAX_OUTAGE: Duration = Duration::from_secs(3);

#[test]
fn a_service_answers_while_the_only_control_plane_node_reboots() -> Result<()> {
    alone(|| {
        let mut site = Site::new()?;
        site.init(ElectionMethod::Lease)?;
        site.apply("n1", &web())?;
        site.serve_services("n1", ADDRESS)?;
        let (client, holder) = (
            Client::start(site.client())?,
            "get lease plndr-svcs-lock -o 'jsonpath={.spec.holderIdentity}'",
        );
        let holder = |site: &Site| site.kubectl("n1", &format!("-n kube-system {holder}"));
        let expect_pods = |site: &Site, count: usize| {
            site.client().run(&["ip", "neighbour", "flush", "all"])?;
            let burst = Burst::new(SocketAddr::from((ADDRESS, 80)), 60).timeout(MAX_OUTAGE);
            let report = client.connect(burst)?;
            report.expect_all(60)?;
            ensure!(report.by_host.len() >= count, "not every Pod was visited: {report}");
            Ok(())
        };
        eventually(TIMEOUT, "the first node's Pod", || expect_pods(&site, 1))?;
        site.join_worker(NODES[1])?;
        eventually(TIMEOUT, "both Pods, and agents that hear each other", || {
            let status = site.node("n2").shell("kube-vip status")?;
            ensure!(status.contains("fail over within a second"), "{status}");
            expect_pods(&site, 2)
        })
        .with_context(|| site.state("service/web", "kube-vip-ds"))?;
        ensure!(holder(&site)? == "n1", "the control-plane node does not own the address");

        let (poller, from) = (OwnerPoller::start(site.client(), ADDRESS.into())?, Instant::now());
        std::thread::sleep(Duration::from_secs(1));
        site.node_mut("n1").halt()?;
        while from.elapsed() < DOWNTIME {
            std::thread::sleep(Duration::from_secs(1));
            expect_pods(&site, 1)?;
        }
        print!("{}", site.node("n2").shell("kube-vip status")?);
        site.node_mut("n1").boot()?;
        site.wait_ready(&NODES[..1])?;
        eventually(TIMEOUT, "both Pods, and the Lease", || {
            ensure!(holder(&site)? == "n2", "the Lease has not caught up");
            expect_pods(&site, 2)
        })?;
        let to = Instant::now();
        let gap = outage(&poller.finish_answered()?, from, to)?;
        println!("unanswered for {gap:?}");
        ensure!(gap < MAX_OUTAGE, "unanswered for {gap:?}");
        Ok(())
    })
}
