//! Every node with a healthy API server announces the control-plane VIP.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, ApiServer, Attempt, ROUTED_VIPS as VIPS, Routed, eventually, frr_for_nodes};
use nix::sys::signal::Signal;

use super::{Node, TIMEOUT, contains_text, explain, launch};

#[test]
fn one_session_carries_both_families_and_follows_the_health_check() -> Result<()> {
    let lab = Routed::lab(2)?;
    let (router, [n1, n2, client]) =
        (frr_for_nodes(&lab, "")?, ["n1", "n2", "c1"].map(|it| lab.host(it)));
    let before = n1.snapshot()?;
    let over_ipv6 = [
        ("bgp_peers", ""),
        ("bgp_peeraddress", "fd77:0:0:1::1"),
        ("bgp_peeras", "65100"),
        ("bgp_peerpass", "s3cret"),
        ("bgp_as", "4200000002"),
        ("bgp_sourceif", "eth0"),
        ("mpbgp_nexthop", "auto_sourceif"),
    ];
    explain([Node::start(n1, &[])?, Node::start(n2, &over_ipv6)?], |[first, second]| {
        for vip in VIPS {
            router.expect_paths(vip, [n1, n2])?;
            ensure!(client.page((vip, 6443).into(), "/")?.0 == 200);
            for path in router.frr_paths(vip)? {
                ensure!(path["origin"] == "IGP" && path["metric"].is_null(), "{path}");
            }
        }
        let held = n1.run(&["ip", "address", "show", "lo"])?;
        ensure!(held.contains("10.99.0.1/32") && held.contains("fd99::1/128"), "{held}");
        ensure!(!n1.shell("ip -4 address show dev lo scope global")?.contains("10.99.0.1"));
        first.router(0, |it| it["announced"] == 2 && it["bfd"] == "up" && it["asn"] == 65100)?;
        let metrics = client.page((n1.v4(), 2112).into(), "/metrics")?.1;
        let series =
            r#"bgp_session_info{peer="10.77.1.1:179",state="SESSION_STATE_ESTABLISHED"} 1"#;
        ensure!(metrics.contains(series), "{metrics}");
        println!("{}", first.agent.cli(&["status"])?);
        first.agent.process().signal(Signal::SIGUSR1)?;
        eventually(TIMEOUT, "the dump", || {
            let dump = first.agent.output();
            ensure!(dump.contains("BGP Peer 10.77.1.1: established, 2 routes"), "{dump}");
            ensure!(
                dump.contains("RIB STATE ---\n10.99.0.1/32: announced") && !dump.contains("s3cret"),
                "{dump}"
            );
            Ok(())
        })?;

        first.web.answer(503);
        VIPS.iter().try_for_each(|vip| router.expect_paths(*vip, [n2]))?;
        ensure!(contains_text(
            &first.agent.status()?["vips"][0]["route"],
            "API server fails its health check"
        ));
        // Processes on n1 reach the other node through the router.
        eventually(TIMEOUT, "the other server", || {
            ensure!(n1.page((VIPS[0], 6443).into(), "/")?.0 == 200);
            Ok(())
        })?;
        first.web.answer(200);
        VIPS.iter().try_for_each(|vip| router.expect_paths(*vip, [n1, n2]))?;

        router.vty("bgpd", "clear bgp * soft in")?;
        ensure!(first.agent.stop()?.success());
        VIPS.iter().try_for_each(|vip| router.expect_paths(*vip, [n2]))?;
        second.router(0, |it| it["state"] == "established" && it["last_error"].is_null())?;
        before.expect_same(&n1.snapshot()?)
    })
}

#[test]
fn the_route_follows_a_real_api_server_and_balancing_works_without_ebpf() -> Result<()> {
    let lab = Routed::lab(1)?;
    let (router, [node, client]) = (frr_for_nodes(&lab, "")?, ["n1", "c1"].map(|it| lab.host(it)));
    let mut server = ApiServer::start(node)?;
    server.register(node, true)?;
    let more = [("address", "10.99.0.1"), ("lb_enable", "true"), ("lb_port", "443")];
    let agent =
        Agent::start_as(node, "", &launch(node, &server.kubeconfig(), &more).without_programs())?;
    let reach = || {
        [6443, 443].into_iter().try_for_each(|port| {
            eventually(TIMEOUT, "the API server", || {
                let attempt = Attempt::to(client, (VIPS[0], port).into(), TIMEOUT)?;
                ensure!(attempt == Attempt::Accepted, "port {port}: {attempt:?}");
                Ok(())
            })
        })
    };
    let mut test = || {
        router.expect_paths(VIPS[0], [node])?;
        reach()?;
        server.process().kill()?;
        router.expect_paths(VIPS[0], [])?;
        server.restart()?;
        router.expect_paths(VIPS[0], [node])?;
        reach()
    };
    test().with_context(|| agent.log())
}

#[test]
fn with_an_election_only_the_holder_of_the_lease_announces() -> Result<()> {
    let lab = Routed::lab(2)?;
    let (router, server) = (frr_for_nodes(&lab, "")?, ApiServer::start(lab.host("x1"))?);
    let kubeconfig = server.kubeconfig().display().to_string();
    let more = [("vip_leaderelection", "true"), ("k8s_config_file", &kubeconfig)];
    let [n1, n2] = ["n1", "n2"].map(|it| lab.host(it));
    let first = Node::start(n1, &more)?;
    router.expect_paths(VIPS[0], [n1]).map_err(|error| first.with_diagnostics(&error))?;
    explain([first, Node::start(n2, &more)?], |[first, second]| {
        second.router(0, |it| it["state"] == "established")?;
        second.agent.wait_until("its reason", |it| {
            contains_text(&it["vips"][0]["route"], "only its owner")
        })?;
        VIPS.iter().try_for_each(|vip| router.expect_paths(*vip, [n1]))?;
        ensure!(!n2.run(&["ip", "address"])?.contains("10.99.0.1"));
        ensure!(first.agent.stop()?.success());
        VIPS.iter().try_for_each(|vip| router.expect_paths(*vip, [n2]))?;
        ensure!(lab.host("c1").page((VIPS[1], 6443).into(), "/")?.0 == 200);
        Ok(())
    })
}

#[test]
fn the_holder_announces_without_bpf() -> Result<()> {
    lab::without_bpf(with_an_election_only_the_holder_of_the_lease_announces)
}

/// The router learns nothing of the crash: its BFD has not come up yet, and with a password the rebooted kernel cannot
/// reset the old connection.
#[test]
fn a_session_from_before_a_crash_does_not_keep_the_node_out() -> Result<()> {
    let lab = Routed::lab(1)?;
    let router = frr_for_nodes(&lab, "")?;
    let n1 = lab.host("n1");

    let drop_sent = |packets: &str| {
        let chain =
            format!("chain output {{ type filter hook output priority 0; {packets} drop; }}");
        n1.feed(&["nft", "-f", "-"], &format!("flush ruleset\ntable inet crash {{ {chain}; }}\n"))
    };
    drop_sent("udp dport 3784")?;

    explain([Node::start(n1, &[("bgp_hold_time", "90")])?], |[node]| {
        router.expect_paths(VIPS[0], [n1])?;
        let socket = n1.shell("ss -Htn state established dport = 179 | awk '{print $3}'")?;
        let (_, port) = socket.trim().rsplit_once(':').context("no BGP connection")?;

        n1.shell(&format!("nft add rule inet crash output tcp sport {port} drop"))?;
        node.agent.process().kill()?;
        drop_sent(&format!("tcp sport {port}"))?;
        node.agent.restart()?;

        node.router(0, |session| session["state"] == "established")?;
        ensure!(node.agent.log().contains("connection collision"), "the old session was gone");
        router.expect_paths(VIPS[0], [n1])
    })
}

#[test]
fn shutdown_is_announced_gracefully_and_bfd_detects_a_cut_cable() -> Result<()> {
    let lab = Routed::lab(2)?;
    let (router, [n1, n2]) = (frr_for_nodes(&lab, "")?, ["n1", "n2"].map(|it| lab.host(it)));
    explain([Node::start(n1, &[])?, Node::start(n2, &[])?], |[first, second]| {
        router.expect_paths(VIPS[0], [n1, n2])?;
        first.router(0, |it| it["bfd"] == "up")?;
        let began = Instant::now();
        lab.unplug("n1")?;
        router.expect_paths(VIPS[0], [n2])?;
        ensure!(
            began.elapsed() < Duration::from_secs(10),
            "by the hold timer: {:?}",
            began.elapsed()
        );
        first.router(0, |it| it["state"] != "established" && it["bfd"] == "down")?;
        ensure!(
            first.agent.status()?["ready"] == false
                && first.agent.log().contains("BFD detected a path failure")
        );
        lab.plug_in("n1")?;
        router.expect_paths(VIPS[0], [n1, n2])?;

        router.vty("bgpd", "debug bgp updates in")?;
        router.vty("bgpd", "debug bgp neighbor-events")?;
        ensure!(second.agent.stop()?.success());
        eventually(TIMEOUT, "the router's log of it", || {
            let log = router.log();
            let steps = [
                "community graceful-shutdown",
                "10.99.0.1/32 IPv4 unicast -- withdrawn",
                "10.77.1.12 6/2",
            ];
            let places: Option<Vec<usize>> = steps.iter().map(|step| log.find(step)).collect();
            ensure!(places.is_some_and(|it| it.is_sorted()), "{log}");
            Ok(())
        })
    })
}

#[test]
fn with_graceful_restart_the_routes_outlast_the_agent_for_the_stated_time() -> Result<()> {
    let lab = Routed::lab(1)?;
    let (router, node) = (frr_for_nodes(&lab, "bgp graceful-restart")?, lab.host("n1"));
    let more = [
        ("bgp_graceful_restart_time", "8"),
        ("vip_keeponexit", "true"),
        ("bgp_peers", "10.77.1.1:65100:s3cret"),
    ];
    // FRR forgets a neighbour of a listen range with its session.
    router.vty("bgpd", "configure\nrouter bgp\nneighbor 10.77.1.11 peer-group nodes")?;
    explain([Node::start(node, &more)?], |[only]| {
        router.expect_paths(VIPS[0], [node])?;
        ensure!(only.agent.stop()?.success());
        ensure!(
            router.frr_paths(VIPS[0])?.first().is_some_and(|path| path["stale"] == true),
            "{:?}",
            router.frr_paths(VIPS[0])
        );
        only.agent.restart()?;
        let is_stale = || {
            Ok::<_, anyhow::Error>(
                router.frr_paths(VIPS[0])?.first().context("the route has gone")?["stale"] == true,
            )
        };
        while is_stale()? {
            ensure!(lab.host("c1").page((VIPS[0], 6443).into(), "/")?.0 == 200);
            sleep(Duration::from_millis(100));
        }
        let began = Instant::now();
        only.agent.process().kill()?;
        router.expect_paths(VIPS[0], [])?;
        ensure!(began.elapsed() > Duration::from_secs(7), "gone after {:?}", began.elapsed());
        Ok(())
    })
}
