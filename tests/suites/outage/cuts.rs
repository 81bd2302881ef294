//! A switch cuts one node off from the others and the API server, while a client still reaches all.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Lab, Services, Topology, eventually, responders};

use super::{API, LEASE, LIMIT, settle, start, web};

const GATEWAY: &str = "c2";

#[test]
fn a_client_that_reaches_both_sides_of_a_cut_sees_one_owner() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(3, 2)?.and(API)?)?;
    lab.set_gateway(GATEWAY)?;
    lab.host(GATEWAY).shell("sysctl -w net.ipv4.ip_forward=1")?;

    start(lab, &[])?.explain(|cluster| {
        for (cuts_owner, keeps_gateway) in
            [(false, false), (true, true), (false, true), (true, false)]
        {
            cut(cluster, cuts_owner, keeps_gateway).with_context(|| {
                format!("the owner: {cuts_owner}, with the gateway: {keeps_gateway}")
            })?;
        }
        Ok(())
    })
}

fn cut(cluster: &mut Services, cuts_owner: bool, keeps_gateway: bool) -> Result<()> {
    let owner = settle(cluster, "link")?;
    let nodes = cluster.node_names();
    let node = nodes.iter().find(|node| (**node == owner) == cuts_owner).context("no such node")?;
    let mut others: Vec<_> =
        nodes.iter().filter(|other| *other != node).map(String::as_str).collect();
    others.push(API);
    if !keeps_gateway {
        others.push(GATEWAY);
    }

    cluster.lab.partition(&[node], &others)?;
    let cut_off = cluster.lab.host(node).mac();
    let expect_one_other = || {
        for address in web() {
            let answers = responders(cluster.lab.host("c1"), address)?;
            ensure!(
                answers.len() == 1 && !answers.contains(&cut_off),
                "{answers:?} answer for {address}"
            );
        }
        Ok(())
    };
    // The client's requests are what a node that is cut off still hears.
    eventually(2 * LEASE + LIMIT, "an owner that has the API server", expect_one_other)?;
    let since = Instant::now();
    while since.elapsed() < 2 * LIMIT {
        expect_one_other()?;
        sleep(Duration::from_millis(200));
    }
    cluster.lab.heal()
}
