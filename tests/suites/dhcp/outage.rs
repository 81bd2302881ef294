//! Leases while the API server is down, so that renewals cannot be recorded.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Daemon, eventually};

use super::{IPV4, TIMEOUT, annotated, annotation, cluster, lab, leased, owner};
use crate::services::restart::{expect_saved, restart_from_saved_state};

/// T1, T2 and the lease time.
const TIMERS: [u32; 3] = [3, 8, 15];

#[test]
fn a_lease_outlasts_its_record_during_an_api_outage() -> Result<()> {
    cluster(lab(2)?, &[])?.explain(|cluster| {
        let range = "10.77.0.110-10.77.0.119";
        let _server = Daemon::kea(cluster.lab.host("x2"), "10.77.0.0/24", range, TIMERS)?;
        for node in ["n1", "n2"] {
            cluster.run_pod(node, "web")?;
        }
        cluster.serve("web", "web", &annotated(&[IPV4]))?;
        let [vip] = leased(cluster, "web")?;
        let mac = annotation(cluster, "web", "hwaddr")?;
        let first = owner(&cluster.lab, &[vip], &mac, "")?;
        let other = if first == "n1" { "n2" } else { "n1" };
        cluster.expect_all_pods(vip)?;
        for part in ["dhcp", "services"] {
            expect_saved(cluster.lab.host(other), part, &vip.to_string())?;
        }

        cluster.server.process().kill()?;
        let expiry = Instant::now() + Duration::from_secs((TIMERS[2] + 3).into());
        while Instant::now() < expiry {
            let vips = cluster.status_of(other)?["vips"].take();
            ensure!(vips[0]["address"] == vip.to_string(), "{other} has {vips}");
            std::thread::sleep(Duration::from_millis(500));
        }
        restart_from_saved_state(cluster, other)?;
        eventually(TIMEOUT, "the restored record", || {
            let status = cluster.status_of(other)?;
            ensure!(status["notices"].to_string().contains("leases"), "not restored");
            status["frontends"].get(0).map(drop).context("no frontend")
        })?;
        cluster.expect_all_pods(vip)?;

        cluster.server.restart()?;
        cluster.agent(other).wait_until("a current record", |status| {
            status["ready"] == true && status["dhcp"][0]["expires_seconds"].is_u64()
        })?;
        ensure!(leased(cluster, "web")? == [vip]);
        cluster.expect_all_pods(vip)?;
        ensure!(owner(&cluster.lab, &[vip], &mac, "")? == first, "the address has moved");

        // The lease follows the owner, and is renewed there.
        ["x1", &first].into_iter().try_for_each(|host| cluster.power_off(host))?;
        cluster.agent(other).wait_until("ownership", |it| it["vips"][0]["owned"] == true)?;
        std::thread::sleep(Duration::from_secs((TIMERS[2] + 3).into()));
        cluster.expect_new_client(vip, TIMEOUT)
    })
}
