//! Next hops and attributes that change under an established session.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use lab::{Admin, ApiServer, Host, ROUTED_VIPS as VIPS, Routed, Router, eventually, frr_for_nodes};
use serde_json::{Value, json};

use super::{Node, TIMEOUT, explain};

/// The local end of the node's BGP connection; a reset changes its port.
fn connection(node: &Host) -> Result<String> {
    let sockets = node.shell("ss -Htn state established dport = 179")?;
    let fields: Vec<_> = sockets.split_whitespace().collect();
    ensure!(fields.len() == 4, "expected one BGP connection: {sockets}");
    Ok(fields[2].to_owned())
}

fn expect_path(router: &Router, vip: IpAddr, matches: impl Fn(&Value) -> bool) -> Result<()> {
    eventually(TIMEOUT, "the updated path", || {
        let paths = router.frr_paths(vip)?;
        ensure!(paths.iter().any(&matches), "{}", json!(paths));
        Ok(())
    })
}

fn expect_next_hop(router: &Router, vip: IpAddr, next_hop: &str) -> Result<()> {
    expect_path(router, vip, |path| path["nexthops"][0]["ip"] == next_hop)
}

#[test]
fn next_hops_follow_the_addresses_of_the_node() -> Result<()> {
    let lab = Routed::lab(2)?;
    let (router, [n1, n2]) = (frr_for_nodes(&lab, "")?, ["n1", "n2"].map(|it| lab.host(it)));
    let over_ipv6 = [
        ("bgp_peers", "[fd77:0:0:1::1]:65100:s3cret"),
        ("bgp_routerinterface", "eth0"),
        ("bgp_hold_time", "180"),
    ];
    let over_ipv4 = [("bgp_peers", "10.77.1.1:65100:s3cret")];
    let renumber = |node: &Host, new: &str| {
        node.shell(&format!(
            "ip address add {new}/64 dev eth0 nodad; ip address del {}/64 dev eth0",
            node.v6()
        ))?;
        expect_next_hop(&router, VIPS[1], new)
    };
    explain([Node::start(n1, &over_ipv4)?, Node::start(n2, &over_ipv6)?], |_| {
        VIPS.iter().try_for_each(|vip| router.expect_paths(*vip, [n1, n2]))?;
        let before = [connection(n1)?, connection(n2)?];
        renumber(n1, "fd77:0:0:1::91")?;
        // This address is also the router ID.
        n2.sysctl(&[("net.ipv4.conf.eth0.promote_secondaries", "1")])?;
        n2.shell("ip address add 10.77.1.92/24 dev eth0; ip address del 10.77.1.12/24 dev eth0")?;
        expect_next_hop(&router, VIPS[0], "10.77.1.92")?;
        n1.shell("ip address del fd77:0:0:1::91/64 dev eth0")?;
        router.expect_paths(VIPS[1], [n2])?;
        ensure!(before == [connection(n1)?, connection(n2)?], "a session was reset");

        // No connection survives the loss of its own address; the next one does not wait for the hold timer.
        renumber(n2, "fd77:0:0:1::92")
    })
}

#[test]
fn route_options_in_the_secret_change_without_a_reset() -> Result<()> {
    let lab = Routed::lab(1)?;
    let [node, api] = ["n1", "x1"].map(|it| lab.host(it));
    // Local preference needs iBGP.
    let router = frr_for_nodes(&lab, "neighbor nodes remote-as internal")?;
    let server = ApiServer::start(api)?;
    server.register(node, true)?;
    let admin = Admin::new(&server, api)?;
    let configure = |options: &str| {
        admin.apply(
            &json!({
                "apiVersion": "v1",
                "kind": "Secret",
                "metadata": { "name": "routers", "namespace": "kube-system" },
                "stringData": { "peers": format!("10.77.1.1:65100:s3cret:::{options}") },
            })
            .to_string(),
        )
    };
    configure("communities=65001:1")?;
    let kubeconfig = server.kubeconfig().display().to_string();
    let settings = [
        ("bgp_peers", ""),
        ("bgp_as", "65100"),
        ("bgp_secretname", "routers"),
        ("k8s_config_file", &kubeconfig),
    ];
    explain([Node::start(node, &settings)?], |_| {
        router.expect_paths(VIPS[0], [node])?;
        let before = connection(node)?;
        router.vty("bgpd", "debug bgp updates in")?;
        for (options, field, expected) in [
            ("communities=65001:2", "/community/string", Some(json!("65001:2"))),
            ("", "/community", None),
            ("communities=1:2:3", "/largeCommunity/string", Some(json!("1:2:3"))),
            ("med=7", "/metric", Some(json!(7))),
            ("local_pref=250;nodes=!retired", "/locPrf", Some(json!(250))),
        ] {
            configure(options)?;
            for vip in VIPS {
                expect_path(&router, vip, |path| path.pointer(field) == expected.as_ref())?;
            }
            ensure!(connection(node)? == before, "{options:?} reset the session");
        }
        configure("mpbgp_nexthop=fixed;mpbgp_ipv6=fd77:0:0:1::7")?;
        expect_next_hop(&router, VIPS[1], "fd77:0:0:1::7")?;
        ensure!(connection(node)? == before, "a fixed next hop reset the session");
        ensure!(!router.log().contains("withdrawn"), "{}", router.log());

        configure("ttl=64;med=9")?;
        expect_path(&router, VIPS[0], |path| path["metric"] == 9)?;
        ensure!(connection(node)? != before, "a new TTL needs a new connection");
        Ok(())
    })
}
