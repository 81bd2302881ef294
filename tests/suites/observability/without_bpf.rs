//! The diagnostic tools with Go kube-vip's capabilities, where nftables balances.

use anyhow::{Result, ensure};
use lab::{Cluster, Config, Lab, Launch, Services, Setup, program, web, without_bpf};
use serde_json::json;

use super::browser::Browser;
use super::doctor::Doctor;
use super::status_page::URL;

#[test]
fn each_tool_works_or_names_the_reason() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let balancers = web(&lab);
    let adapt = |config: &mut Config| {
        config.extra += "prometheusServer: ':2112'\nprometheusDetails: true\n";
    };
    let setup = Setup { adapt, launch: Launch::default().without_programs(), hosts: None };
    Cluster::start_as(lab, &balancers, setup)?.explain(|cluster| {
        let n1 = &cluster.host("n1").clone();
        Doctor::on(n1).expect_only(&["capabilities"])?;
        let top = n1.shell(&format!("{} top --once 2>&1", program()?.display()))?;
        ensure!(top.contains("counted only with eBPF") && top.contains("2/2"), "{top}");
        let refusal = n1.shell(&format!("! {} capture 2>&1", program()?.display()))?;
        ensure!(refusal.contains("capability BPF is missing"), "{refusal}");

        let browser = Browser::open(n1, URL)?;
        browser.expect_text("vips", "10.77.0.100n1")?;
        browser.expect_text("ports", "needs eBPF")?;
        cluster.servers.pop();
        browser.expect_text("problems", "10.77.0.12:8080")?;
        browser.expect_text("diagram", "not ready")?;
        ensure!(browser.console()? == json!([]));
        cluster.servers.clear();
        Doctor::on(n1).expect("backend", "8080").map(drop)
    })
}

#[test]
fn doctor_finds_nothing_else_wrong_with_gos_manifest() -> Result<()> {
    without_bpf(|| {
        Services::start(&[])?.explain(|cluster| {
            cluster.run_pod("n1", "web")?;
            cluster.serve(
                "web",
                "web",
                "annotations: {kube-vip.io/loadbalancerIPs: 10.77.0.110}",
            )?;
            cluster.expect_ingress("web", &["10.77.0.110"])?;
            cluster.lab.nodes().try_for_each(|node| Doctor::on(node).expect_only(&["capabilities"]))
        })
    })
}
