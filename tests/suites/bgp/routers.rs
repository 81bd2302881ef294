//! Peering options with BIRD, FRR and GoBGP, and misbehaving routers.

use std::fmt::Write as _;

use anyhow::{Result, ensure};
use lab::{ROUTED_VIPS as VIPS, Routed, Router, Server, eventually, frr_for_nodes};

use super::{Node, TIMEOUT, contains_text, explain};

const INTO_KERNEL: &str =
    "protocol kernel { ipv4 { export all; }; } protocol kernel { ipv6 { export all; }; }";
const CHANNELS: &str = "ipv4 { import all; export none; }; ipv6 { import all; export none; };";

#[test]
fn bird_dials_a_passive_node_at_any_port_with_password_and_bfd() -> Result<()> {
    let lab = Routed::lab(1)?;
    let node = lab.host("n1");
    let peers = "10.77.1.1:65100:s3cret::1179:passive=true;ttl=255;med=7;communities=65001:1 no-export 1:2:3:true;200;200;5";
    let first = Node::start(node, &[("bgp_peers", peers)])?;
    first.router(0, |it| it["state"] == "active")?;
    let config = format!(
        "{INTO_KERNEL} protocol bfd {{ }}
         protocol bgp n1 {{ local as 65100; neighbor 10.77.1.11 port 1179 as 65001; password \"s3cret\"; bfd on;
                           ttl security on; connect delay time 1; connect retry time 2; {CHANNELS} }}"
    );
    let router = Router::bird(lab.host("core"), &config)?;
    explain([first], |[first]| {
        for vip in VIPS {
            router.expect_paths(vip, [node])?;
            let route = router.birdc(&format!("show route for {vip} all"))?;
            for part in [
                "origin: IGP",
                "as_path: 65001",
                "med: 7",
                "(65001,1) (65535,65281)",
                "large_community: (1, 2, 3)",
            ] {
                ensure!(route.contains(part), "no {part} in {route}");
            }
        }
        first.router(0, |it| it["bfd"] == "up")?;
        eventually(TIMEOUT, "the agreed timers", || {
            let sessions = router.birdc("show bfd sessions")?;
            ensure!(
                sessions.split_whitespace().collect::<Vec<_>>().ends_with(&["0.200", "1.000"]),
                "{sessions}"
            );
            Ok(())
        })?;
        ensure!(first.agent.stop()?.success());
        let output = router.birdc("show protocols")?;
        ensure!(output.contains("Administrative shutdown"), "{output}");
        Ok(())
    })
}

#[test]
fn gobgp_gets_an_internal_multihop_session_from_a_source_address_with_a_fixed_next_hop()
-> Result<()> {
    let lab = Routed::lab(2)?;
    let [n1, n2] = ["n1", "n2"].map(|it| lab.host(it));
    n1.shell("ip address add 10.77.1.91/24 dev eth0")?;
    let mut config = "[global.config]\nas = 65100\nrouter-id = '10.77.2.201'\n".to_owned();
    for (address, asn) in [("10.77.1.91", 65100), ("10.77.1.12", 65001)] {
        write!(
            config,
            "[[neighbors]]\nconfig = {{ neighbor-address = '{address}', peer-as = {asn} }}\n\
             transport = {{ config = {{ passive-mode = true }} }}\n\
             ebgp-multihop = {{ config = {{ enabled = true, multihop-ttl = 4 }} }}\n\
             afi-safis = [{{ config = {{ afi-safi-name = 'ipv4-unicast' }} }}, {{ config = {{ afi-safi-name = 'ipv6-unicast' }} }}]\n"
        )?;
    }
    let router = Router::gobgp(lab.host("c1"), &config)?;
    let internal = [
        ("bgp_peers", "10.77.2.201:65100::::local_pref=250;mpbgp_nexthop=fixed;mpbgp_ipv6=fd77::7"),
        ("bgp_as", "65100"),
        ("bgp_sourceip", "10.77.1.91"),
    ];
    // `mpbgp_nexthop=fixed` without an address falls back to automatic detection.
    let external = [
        ("bgp_peers", "10.77.2.201:65100::true/mpbgp_nexthop=fixed"),
        ("bgp_routerinterface", "eth0"),
    ];
    explain([Node::start(n1, &internal)?, Node::start(n2, &external)?], |_| {
        eventually(TIMEOUT, "both paths of both families", || {
            let rib =
                router.gobgp_says("global rib")? + &router.gobgp_says("global rib -a ipv6")?;
            let words = rib.split_whitespace().collect::<Vec<_>>().join(" ");
            for path in [
                "10.99.0.1/32 10.77.1.91 0",
                "10.99.0.1/32 10.77.1.12 65001",
                "fd99::1/128 fd77::7 0",
                "fd99::1/128 fd77:0:0:1::12 65001",
            ] {
                ensure!(words.contains(path), "no {path} in {rib}");
            }
            ensure!(rib.matches("{LocalPref: 250}").count() == 2 && !rib.contains("Med"), "{rib}");
            Ok(())
        })
    })
}

/// Go kube-vip announces through GoBGP, setting only the next hop and origin IGP.
#[test]
fn gobgp_and_an_agent_share_a_multipath_route() -> Result<()> {
    let lab = Routed::lab(2)?;
    let [n1, n2] = ["n1", "n2"].map(|it| lab.host(it));
    let router = frr_for_nodes(&lab, "")?;
    let config = "[global.config]\nas = 65001\nrouter-id = '10.77.1.12'\nport = -1\n[[neighbors]]\n\
        config = { neighbor-address = '10.77.1.1', peer-as = 65100, auth-password = 's3cret' }\n\
        timers = { config = { connect-retry = 1 } }\n";
    let other = Router::gobgp(n2, config)?;
    let announce =
        |origin| other.gobgp_says(&format!("global rib add {}/32 origin {origin}", VIPS[0]));
    explain([Node::start(n1, &[])?], |_| {
        announce("igp")?;
        router.expect_paths(VIPS[0], [n1, n2])?;
        // Control: a different origin prevents multipath.
        announce("incomplete")?;
        router.expect_paths(VIPS[0], [n1])
    })
}

#[test]
fn an_unnumbered_link_carries_both_families_to_frr() -> Result<()> {
    let lab = Routed::lab(1)?;
    let [node, core, client] = ["n1", "core", "c1"].map(|it| lab.host(it));
    lab.cable(("n1", "eth1"), ("core", "swp1"))?;
    // Replies leave by eth0, which even the loose filter refuses on an interface without IPv4 address
    // (`__fib_validate_source`, net/ipv4/fib_frontend.c).
    node.shell("echo 0 > /proc/sys/net/ipv4/conf/eth1/rp_filter")?;
    let config = "router bgp 65100
         no bgp ebgp-requires-policy
         neighbor swp1 interface v6only remote-as external
         neighbor swp1 password s3cret
         neighbor swp1 bfd
         address-family ipv6 unicast
          neighbor swp1 activate
        ";
    let router = Router::frr(core, "", config)?;
    explain(
        [Node::start(node, &[("bgp_peers", "unnumbered:eth1::s3cret::::true;;;")])?],
        |[only]| {
            only.router(0, |it| it["announced"] == 2 && it["asn"] == 65100 && it["bfd"] == "up")?;
            ensure!(contains_text(&only.agent.status()?["uplinks"], "eth1"));
            for vip in VIPS {
                eventually(TIMEOUT, "a route over the link", || {
                    let route = core.run(&["ip", "route", "get", &vip.to_string()])?;
                    ensure!(route.contains("dev swp1"), "{route}\n{}", router.log());
                    Ok(())
                })?;
                ensure!(client.page((vip, 6443).into(), "/")?.0 == 200);
            }
            ensure!(only.agent.stop()?.success());
            router.expect_paths(VIPS[0], [])
        },
    )
}

#[test]
fn each_bad_router_is_named_and_costs_no_other_session() -> Result<()> {
    let lab = Routed::lab(1)?;
    let [node, core] = ["n1", "core"].map(|it| lab.host(it));
    core.shell("for n in 2 3 4 5; do ip address add 10.77.1.$n/24 dev eth0; done")?;
    let router = frr_for_nodes(&lab, "")?;
    let _nonsense =
        Server::with_banner(core, &["10.77.1.3:1179".parse()?], "SSH-2.0-OpenSSH_9.2p1 Debian-2")?;
    let _mute = core.in_net(|| Ok(std::net::TcpListener::bind("10.77.1.4:1179")?))?;
    let _other = Router::bird(
        lab.host("x1"),
        "protocol bgp { local as 65200; neighbor 10.77.1.11 as 65001; passive; ipv4 { import all; export none; }; }",
    )?;
    let peers = "10.77.1.1:65100:s3cret,10.77.1.2:65100:wrong,10.77.1.3:1:::1179,10.77.1.4:1:::1179,10.77.1.5:1:::1179,\
                 10.77.1.151:65201";
    explain([Node::start(node, &[("bgp_peers", peers), ("bgp_hold_time", "6")])?], |[only]| {
        router.expect_paths(VIPS[0], [node])?;
        for (number, words) in [
            (2, "not a BGP message"),
            (4, "refused"),
            (1, "or the password is wrong"),
            (3, "no message from the router for 10 s"),
        ] {
            only.router(number, |it| contains_text(&it["last_error"], words))?;
        }
        only.router(5, |it| {
            contains_text(&it["last_error"], "the router is in AS 65200, not 65201")
        })?;
        only.router(0, |it| it["announced"] == 2 && it["last_error"].is_null())?;
        ensure!(!only.agent.log().contains("s3cret"));
        Ok(())
    })
}

#[test]
fn a_hundred_thousand_routes_from_a_router_cost_no_memory() -> Result<()> {
    let lab = Routed::lab(1)?;
    let mut config = "protocol static many { disabled; ipv4;".to_owned();
    for number in 0..100_000_u32 {
        // Distinct communities force one UPDATE per route.
        write!(
            config,
            "route {}/32 blackhole {{ bgp_community.add(({}, {})); }};",
            std::net::Ipv4Addr::from(0x6440_0000 + number),
            number >> 16,
            number & 0xffff
        )?;
    }
    config += "} protocol bgp n1 { local as 65100; neighbor 10.77.1.11 as 65001; passive; ipv4 { import all; export all; }; }";
    let router = Router::bird(lab.host("core"), &config)?;
    explain([Node::start(lab.host("n1"), &[("bgp_peers", "10.77.1.1:65100")])?], |[only]| {
        only.router(0, |it| {
            it["announced"] == 1 && contains_text(&it["obstacles"], "has not activated IPv6")
        })?;
        let before = only.agent.process().anonymous()?;
        router.birdc("enable many")?;
        eventually(TIMEOUT, "all of them read", || {
            let queues = lab.host("n1").shell("ss -Htin state established dport = 179")?;
            let received = queues
                .split("bytes_received:")
                .nth(1)
                .and_then(|it| it.split(' ').next()?.parse::<u64>().ok());
            ensure!(queues.starts_with("0 ") && received > Some(100_000 * 50), "{queues}");
            Ok(())
        })?;
        let grown = only.agent.process().anonymous()?.saturating_sub(before);
        println!("the agent grew by {grown} bytes");
        ensure!(grown < 1 << 20, "the agent grew by {grown} bytes");
        only.router(0, |it| it["announced"] == 1 && it["last_error"].is_null()).map(drop)
    })
}
