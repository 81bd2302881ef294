//! The first Service, on nodes with the traits of a platform. `kernels::platforms` has those of their kernels.

use std::net::{IpAddr, Ipv4Addr};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::Services;
use lab::clients::Clients;
use serde_json::json;

use super::Terminal as _;
use super::cluster::Cluster;
use super::kubernetes::on_one_link;

/// Below the nodes' addresses.
const LOW_VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 5));

#[test]
fn kind_has_a_read_only_sysfs_without_bpffs() -> Result<()> {
    let lab = on_one_link()?;
    for node in lab.nodes() {
        node.shell("umount /sys/fs/bpf; mount -o remount,bind,ro /sys")?;
    }

    Cluster::test(lab, |cluster| {
        cluster.follow("first-service", "# A first Service")?;
        ensure!(cluster.services.lab.host("n1").has_balancer("eth0")?, "no eBPF");
        Ok(())
    })
}

#[test]
fn rke2_with_cis_admits_only_nodes_and_pods() -> Result<()> {
    let policy = "table ip cis { chain forward { type filter hook forward priority 0; \
                  ip saddr { 10.77.0.11, 10.77.0.12, 10.244.0.0/16 } accept; \
                  iif eth0 ip daddr 10.244.12.0/24 ct state new drop; }; }";

    Cluster::test(on_one_link()?, |cluster| {
        let mut proxies = Vec::new();
        for node in cluster.services.lab.nodes() {
            proxies.push(lab::kube_proxy(&cluster.services.server, node)?);
        }

        // The Pod runs on n2. kube-proxy hides a client's address only from the policies of other nodes.
        cluster.run(
            "kubectl label node n2 node.kubernetes.io/exclude-from-external-load-balancers=",
        )?;
        cluster.follow("first-service", "# A first Service")?;

        cluster.services.lab.host("n2").run(&["nft", policy])?;
        let answer = cluster.run("curl --max-time 2 http://10.77.0.100/");
        ensure!(answer.is_err(), "the policy was bypassed");

        cluster.follow("../platforms", "## RKE2 with the CIS profile").map(drop)
    })
}

#[test]
fn talos_reports_a_nodes_lowest_address() -> Result<()> {
    Cluster::test(on_one_link()?, |cluster| {
        cluster.run("kube-vip manifest install --pool 10.77.0.5-10.77.0.6 | kubectl apply -f -")?;
        let services = &mut cluster.services;
        for node in services.node_names() {
            services.run_pod(&node, "web")?;
        }
        services.serve_with("web", "web", "", "ipFamilyPolicy: SingleStack")?;
        services.expect_all_pods(LOW_VIP)?;

        let clients = Clients::start(&services.client, &[LOW_VIP], 80)?;
        let owner = services.lab.owner_of(LOW_VIP)?;
        report_lowest_addresses(services)?;
        ensure!(services.lab.owner_of(LOW_VIP)? == owner, "the address has moved");

        // The new agent starts while its Node still has the VIP.
        let agents = services
            .admin
            .get("/apis/apps/v1/namespaces/kube-system/daemonsets/kube-vip-services")?;
        cluster.replace_agent(&owner, &agents)?;
        report_lowest_addresses(&cluster.services)?;

        clients.expect_unbroken()?;
        cluster.services.expect_status("web", &["10.77.0.5"])?;
        expect_firewall_warning(&mut cluster.services)
    })
}

/// Stands in for the kubelets, and gives the agents time to react.
fn report_lowest_addresses(services: &Services) -> Result<()> {
    for node in services.lab.nodes() {
        let listed = node.shell("ip -4 -brief address show dev eth0 scope global")?;
        let addresses = listed.split([' ', '/']).filter_map(|word| word.parse::<IpAddr>().ok());
        let lowest = addresses.min().context("no address")?;

        let status = json!({ "addresses": [{ "type": "InternalIP", "address": lowest }] });
        services.admin.set_status(&format!("/api/v1/nodes/{}", node.name()), &status)?;
    }
    sleep(Duration::from_secs(4));
    Ok(())
}

/// The firewall closes a port of all the node's addresses, which it merges into ranges.
fn expect_firewall_warning(services: &mut Services) -> Result<()> {
    let table = "table inet talos { chain prerouting { type filter hook prerouting priority -110; \
                 ip daddr != { 10.77.0.5-10.77.0.6, 10.77.0.11 } accept; tcp dport 80 drop; }; }";
    services.lab.host("n1").run(&["nft", table])?;
    services.agent("n1").wait_until("a warning", |status| {
        status["warnings"].to_string().contains("inet talos prerouting")
    })?;
    Ok(())
}
