//! Virtual IPs as routes in a kernel table, which BIRD and FRR announce.

use std::net::IpAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Host, Process, ROUTED_VIPS as VIPS, Routed, Router, eventually, frr_for_nodes};

use crate::bgp::{Node, TIMEOUT, explain};

const BY_TABLE: [(&str, &str); 2] = [("bgp_enable", "false"), ("vip_routingtable", "true")];

/// Starts BIRD on a node with the documented configuration.
fn bird(node: &Host) -> Result<Router> {
    let config = r#"
        protocol kernel { kernel table 198; learn; ipv4 { import all; }; }
        protocol kernel { kernel table 198; learn; ipv6 { import all; }; }
        protocol bgp {
            local as 65001; neighbor 10.77.1.1 as 65100; password "s3cret"; connect delay time 1;
            ipv4 { import none; export where krt_source = 248; };
            ipv6 { import none; export where krt_source = 248; };
        }"#;
    Router::bird(node, config)
}

/// Destinations of kube-vip's routes in a table.
fn routes(node: &Host, table: &str) -> Result<Vec<IpAddr>> {
    let text = node.shell(&format!(
        "for v in 4 6; do ip -$v route show table {table} proto 248 2>/dev/null; done; true"
    ))?;
    Ok(text.lines().filter_map(|line| line.split(' ').find_map(|word| word.parse().ok())).collect())
}

fn expect_routes(node: &Host, table: &str, expected: &[IpAddr]) -> Result<()> {
    eventually(TIMEOUT, "the table", || {
        let found = routes(node, table)?;
        ensure!(found == expected, "{} has {found:?}, not {expected:?}", node.name());
        Ok(())
    })
}

/// Starts `ip monitor` and waits until it receives events.
fn monitor(node: &Host) -> Result<Process> {
    let mut command = node.command("ip");
    command.args(["monitor", "route", "address"]);
    let process = node.spawn("monitor", command)?;
    eventually(TIMEOUT, "ip monitor", || {
        node.shell("ip route add 192.0.2.1 dev lo table 7; ip route flush table 7")?;
        ensure!(process.output().contains("192.0.2.1"));
        Ok(())
    })?;
    Ok(process)
}

#[test]
fn bird_announces_the_control_plane_while_its_api_server_is_healthy() -> Result<()> {
    let lab = Routed::lab(2)?;
    let (router, [n1, n2]) = (frr_for_nodes(&lab, "")?, ["n1", "n2"].map(|it| lab.host(it)));
    let _birds = [bird(n1)?, bird(n2)?];
    let (before, events) = (n1.snapshot()?, monitor(n1)?);
    let more = [&BY_TABLE[..], &[("vip_interface", "eth0")]].concat();
    explain([Node::start(n1, &more)?, Node::start(n2, &more)?], |[first, second]| {
        let expect_paths = |nodes: &[&Host]| {
            VIPS.iter().try_for_each(|vip| router.expect_paths(*vip, nodes.iter().copied()))
        };
        expect_paths(&[n1, n2])?;
        ensure!(lab.host("c1").page((VIPS[1], 6443).into(), "/")?.0 == 200);
        let log = events.output();
        let [address, route] =
            ["inet 10.99.0.1/32", "10.99.0.1 dev eth0 table 198 proto 248"].map(|it| log.find(it));
        ensure!(address.is_some() && address < route, "{log}");

        second.web.answer(500);
        expect_routes(n2, "198", &[])?;
        expect_paths(&[n1])?;
        second.web.answer(200);
        expect_paths(&[n1, n2])?;
        ensure!(first.agent.stop()?.success());
        expect_paths(&[n2])?;
        before.expect_same(&n1.snapshot()?)
    })
}

#[test]
fn routes_are_restored_kept_or_removed_as_needed() -> Result<()> {
    let lab = Routed::lab(1)?;
    let (node, foreign) = (lab.host("n1"), IpAddr::from([10, 99, 0, 9]));
    node.shell("ip route add 10.99.0.9 dev eth0 table 198 proto 248")?;
    explain([Node::start(node, &BY_TABLE)?], |[only]| {
        let all = [VIPS[0], foreign, VIPS[1]];
        expect_routes(node, "198", &all)?;
        for line in ["ip route del 10.99.0.1 table 198", "ip -6 route flush table 198"] {
            let began = Instant::now();
            node.shell(line)?;
            expect_routes(node, "198", &all)?;
            println!("{line}: back after {:?}", began.elapsed());
            ensure!(began.elapsed() < Duration::from_secs(2), "back after {:?}", began.elapsed());
        }

        let events = monitor(node)?;
        only.agent.process().kill()?;
        only.agent.restart_with("address", "fd99::1")?;
        only.agent.wait_ready()?;
        let began = Instant::now();
        expect_routes(node, "198", &all[1..])?;
        // Allow 5 s for the API server and a 3 s grace period, but not an additional 10 s resync.
        ensure!(began.elapsed() < Duration::from_secs(13), "gone after {:?}", began.elapsed());
        only.agent.process().kill()?;
        only.agent.restart_with("vip_cleanroutingtable", "true")?;
        expect_routes(node, "198", &all[2..])?;
        let log = events.output();
        ensure!(!log.lines().any(|it| it.contains("fd99::1") && it.contains("table 198")), "{log}");

        only.agent.process().kill()?;
        let output = only.agent.cli(&["cleanup", "--all"])?;
        ensure!(
            output.contains("route to fd99::1 in table 198") && routes(node, "198")?.is_empty(),
            "{output}"
        );
        Ok(())
    })
}

#[test]
fn table_type_and_reassertion_follow_the_settings() -> Result<()> {
    let lab = Routed::lab(1)?;
    let (node, more) = (
        lab.host("n1"),
        [
            ("vip_routingtableid", "70000"),
            ("vip_routingtabletype", "2"),
            ("vip_routingtablereassert", "1"),
        ],
    );
    let events = monitor(node)?;
    explain([Node::start(node, &[&BY_TABLE[..], &more].concat())?], |[only]| {
        expect_routes(node, "70000", &VIPS)?;
        eventually(TIMEOUT, "both realms", || {
            let log = events.output();
            let route = "local 10.99.0.1 dev lo table 70000 proto 248 scope host realm";
            ensure!(
                log.contains(&format!("{route} 2")) && log.matches(route).count() >= 3,
                "{log}"
            );
            Ok(())
        })?;
        ensure!(only.agent.stop()?.success() && routes(node, "70000")?.is_empty());
        Ok(())
    })
}

#[test]
fn services_have_routes_on_all_nodes_or_on_the_elected_one_while_they_have_endpoints() -> Result<()>
{
    let more = [&BY_TABLE[..], &[("vip_interface", "eth0")]].concat();
    Routed::start(3, &more)?.explain(|routed| {
        let nodes: Vec<Host> = routed.cluster.lab.nodes().cloned().collect();
        let _birds = nodes.iter().map(bird).collect::<Result<Vec<_>>>()?;
        let pod = routed.cluster.run_pod("n1", "web")?;
        routed.cluster.serve(
            "web",
            "web",
            "annotations: {kube-vip.io/loadbalancerIPs: '10.99.0.1,fd99::1'}",
        )?;
        routed.expect_paths(&VIPS, &["n1", "n2", "n3"])?;
        VIPS.iter().try_for_each(|vip| routed.cluster.expect_all_pods(*vip))?;
        ensure!(!nodes[0].run(&["ip", "address"])?.contains("10.99.0.1"));
        routed.cluster.agent("n2").cli(&["drain"])?;
        routed.expect_paths(&VIPS, &["n1", "n3"])?;

        for node in &nodes {
            let agent = routed.cluster.agent(node.name());
            ensure!(agent.stop()?.success());
            agent.restart_with("vip_leaderelection", "true")?;
        }
        sleep(Duration::from_secs(1));
        eventually(TIMEOUT, "the holder's routes alone", || {
            let holder = routed.cluster.server.holder("plndr-svcs-lock")?.context("no holder")?;
            for node in &nodes {
                let expected = if node.name() == holder { &VIPS[..] } else { &[] };
                ensure!(
                    routes(node, "198")? == expected,
                    "{} is wrong beside {holder}",
                    node.name()
                );
            }
            Ok(())
        })?;
        routed.cluster.end_pod(&pod)?;
        routed.expect_paths(&VIPS, &[])
    })
}

#[test]
fn routes_follow_endpoints_without_bpf() -> Result<()> {
    lab::without_bpf(
        services_have_routes_on_all_nodes_or_on_the_elected_one_while_they_have_endpoints,
    )
}

#[test]
fn frr_on_the_node_announces_a_service_from_the_table() -> Result<()> {
    let more = [&BY_TABLE[..], &[("vip_interface", "eth0")]].concat();
    Routed::start(3, &more)?.explain(|routed| {
        let bgpd = "router bgp 65001
             no bgp ebgp-requires-policy
             neighbor 10.77.1.1 remote-as 65100
             neighbor 10.77.1.1 password s3cret
             address-family ipv4 unicast
              redistribute table 198
            ";
        let _frr = Router::frr(routed.cluster.lab.host("n1"), "ip import-table 198\n", bgpd)?;
        let pod = routed.cluster.run_pod("n1", "web")?;
        routed.cluster.serve(
            "web",
            "web",
            "annotations: {kube-vip.io/loadbalancerIPs: 10.99.0.1}",
        )?;
        routed.expect_paths(&VIPS[..1], &["n1"])?;
        routed.cluster.expect_all_pods(VIPS[0])?;
        routed.cluster.end_pod(&pod)?;
        routed.expect_paths(&VIPS[..1], &[])
    })
}
