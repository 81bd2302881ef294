//! Without a link to ask, a majority of the agents keeps and replaces the holder's routes.

use anyhow::{Context as _, Result, ensure};
use lab::{ROUTED_VIPS, Routed, eventually};

use super::TIMEOUT;
use crate::services::restart::LONG_OUTAGE;

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// `announces` succeeds if that node alone has the routes.
fn outlast_the_api_server(
    more: &[(&str, &str)],
    announces: impl Fn(&Routed, &str) -> Result<()>,
) -> Result<()> {
    Routed::start(3, &[more, &[("vip_leaderelection", "true")]].concat())?.explain(|routed| {
        let owner = |routed: &Routed, except: &str| {
            eventually(TIMEOUT, "an owner", || {
                let mut nodes = NODES.into_iter().filter(|node| *node != except);
                let owns = |node: &&str| {
                    routed.cluster.status_of(node).is_ok_and(|it| it["vips"][0]["owned"] == true)
                };
                let owner = nodes.find(owns).context("none")?;
                announces(routed, owner).map(|()| owner)
            })
        };
        NODES.iter().try_for_each(|node| routed.cluster.run_pod(node, "web").map(drop))?;
        let address = format!("annotations: {{kube-vip.io/loadbalancerIPs: {}}}", ROUTED_VIPS[0]);
        routed.cluster.serve("web", "web", &address)?;
        let first = owner(routed, "")?;
        routed.cluster.expect_rule(&NODES, "majority")?;

        routed.cluster.server.process().kill()?;
        std::thread::sleep(LONG_OUTAGE);
        announces(routed, first)?;
        ensure!(owner(routed, "")? == first, "the routes have moved from {first}");
        ensure!(routed.cluster.agent(first).stop()?.success(), "the agent exited with an error");
        owner(routed, first).map(drop)
    })
}

#[test]
fn the_holders_bgp_routes_outlast_the_api_server() -> Result<()> {
    outlast_the_api_server(&[("svc_election", "true")], |routed, node| {
        routed.expect_paths(&ROUTED_VIPS[..1], &[node])
    })
}

#[test]
fn the_holders_kernel_routes_outlast_the_api_server() -> Result<()> {
    let settings =
        [("bgp_enable", "false"), ("vip_routingtable", "true"), ("vip_interface", "eth0")];
    outlast_the_api_server(&settings, |routed, owner| {
        NODES.into_iter().try_for_each(|node| {
            let routes =
                routed.cluster.lab.host(node).shell("ip route show table all proto 248")?;
            let has_route = routes.contains(&ROUTED_VIPS[0].to_string());
            ensure!(has_route == (node == owner), "{node} has {routes:?}");
            Ok(())
        })
    })
}
