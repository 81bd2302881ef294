//! Egress during an API outage, in which an agent restarts and the owner fails.

use anyhow::{Result, ensure};
use lab::{Connection, Lab, Server, Services, Topology, eventually};

use super::{PORT, TIMEOUT, by_role, run_pod, serve, server, vips};
use crate::services::restart::{LONG_OUTAGE, expect_saved, restart_from_saved_state};

#[test]
fn egress_continues_after_a_restart_in_an_api_outage() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 2)?.and("x1")?.untouched())?;
    let _server = Server::on_port(lab.host("c1"), PORT)?;
    Services::start_in(lab, &[])?.explain(|cluster| {
        let [vip, _] = vips(110);
        serve(cluster, "app", vips(110), "Cluster")?;
        let [owner, node, _] = by_role(cluster, vip)?;
        let pod = run_pod(cluster, node, "app")?;
        let target = server(cluster, vip);
        let expect_egress = || {
            eventually(TIMEOUT, "a connection from the VIP", || {
                let seen = Connection::open(&pod, target)?.who()?.client.ip();
                ensure!(seen == vip, "the server sees {seen}");
                Ok(())
            })
        };
        expect_egress()?;
        let host = cluster.lab.host(node).clone();
        expect_saved(&host, "services", "default/app")?;
        expect_saved(&host, "egress", &vip.to_string())?;
        expect_saved(&host, "egress-pods", &pod.v4().to_string())?;

        cluster.server.process().kill()?;
        cluster.agent(node).process().kill()?;
        // Otherwise the previous agent's rules would do the work.
        host.shell("nft flush ruleset")?;
        restart_from_saved_state(cluster, node)?;
        std::thread::sleep(LONG_OUTAGE);
        expect_egress()?;
        cluster.power_off(owner)?;
        expect_egress()
    })
}
