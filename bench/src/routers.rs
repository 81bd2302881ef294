//! Measures BGP convergence, and connection survival across ECMP rehashing.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Disturbance, Launch, ROUTED_VIPS, Routed, Services, bird_for_nodes, eventually};

use crate::measure::Samples;
use crate::report::Row;

type Part<'a> = &'a dyn Fn() -> Result<Vec<Row>>;

const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
const TIMEOUT: Duration = Duration::from_secs(120);

/// The parts whose name contains `only`. With `peer`, that program announces beside kube-proxy.
pub(crate) fn measure(quick: bool, only: Option<&str>, peer: Option<&Path>) -> Result<Vec<Row>> {
    let (connections, rounds) = if quick { (2000, 10) } else { (10_000, 50) };
    let announcer = |launch: Launch| match peer {
        Some(program) => launch.program(program),
        None => launch.without_programs(),
    };
    let samples = if quick { 3 } else { 7 };
    let parts: [(&str, Part<'_>); 5] = [
        ("withdrawal, FRR", &|| withdrawal("FRR", Routed::start(NODES.len(), &[])?, samples)),
        // FRR holds changed routes for 50 ms (bgpd/bgp_route.c), which hides the agent's own share.
        ("withdrawal, BIRD", &|| {
            withdrawal("BIRD", Routed::behind(bird_for_nodes, NODES.len(), &[])?, samples)
        }),
        ("many Services", &|| many_services(1000)),
        ("reshuffle", &|| {
            let mut rows =
                reshuffle("reshuffle", Routed::start(NODES.len(), &[])?, connections, rounds)?;
            let broken = rows.pop().map(|row| row.at_most(0.0));
            Ok(rows.into_iter().chain(broken).collect())
        }),
        ("kube-proxy", &|| {
            reshuffle(
                "with kube-proxy",
                Routed::with_kube_proxy(NODES.len(), announcer)?,
                connections,
                rounds,
            )
        }),
    ];
    let wanted = parts.iter().filter(|(name, _)| only.is_none_or(|only| name.contains(only)));
    Ok(wanted.map(|(_, part)| part()).collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
}

fn reshuffle(
    name: &str,
    mut routed: Routed,
    connections: usize,
    rounds: usize,
) -> Result<Vec<Row>> {
    let survival = routed.reshuffle(connections, rounds)?;
    survival.broken.iter().take(3).for_each(|why| eprintln!("{why}"));
    Ok(vec![
        Row::single(
            format!("{name}: requests during {rounds} disturbances"),
            "",
            survival.requests as f64,
        ),
        Row::single(
            format!("{name}: of {connections} connections broke"),
            "",
            survival.broken.len() as f64,
        ),
    ])
}

/// Measures the time until the router's kernel removes the withdrawn path.
fn withdrawal(daemon: &str, mut routed: Routed, samples: usize) -> Result<Vec<Row>> {
    let vip = ROUTED_VIPS[0];
    routed.cluster.run_pod("n1", "web")?;
    routed.cluster.serve(
        "web",
        "web",
        &format!("annotations: {{kube-vip.io/loadbalancerIPs: {vip}}}"),
    )?;
    let mut rows = Vec::new();
    for (what, name, target) in [
        (Disturbance::Stopped, "a planned end", 20.0),
        (Disturbance::Killed, "a killed agent", 150.0),
        (Disturbance::CutOff, "a cut link, with BFD", 1000.0),
    ] {
        let mut times = Samples::default();
        for _ in 0..samples {
            routed.expect_paths(&[vip], &NODES)?;
            routed
                .cluster
                .agent("n4")
                .wait_until("BFD", |it| it["routing"]["routers"][0]["bfd"] == "up")?;
            std::thread::sleep(Duration::from_secs(1));
            let began = Instant::now();
            routed.disturb("n4", what)?;
            while routed.router.gateways(vip)?.len() == NODES.len() {
                ensure!(began.elapsed() < TIMEOUT, "the path stays");
            }
            times.add(began.elapsed().as_secs_f64() * 1000.0);
            routed.undo("n4", what)?;
        }
        rows.push(
            Row::of(format!("{daemon}: path gone after {name}"), "ms", &times).at_most(target),
        );
    }
    Ok(rows)
}

/// Measures the time from undraining all nodes until the router has every path, and memory relative to ARP mode.
fn many_services(count: u32) -> Result<Vec<Row>> {
    let serve = |cluster: &mut Services| -> Result<()> {
        cluster.run_pod("n1", "web")?;
        for number in 0..count {
            let address = Ipv4Addr::from(0x0a63_0001 + number);
            let annotations = format!(
                "kube-vip.io/loadbalancerIPs: {address}, kube-vip.io/allow-reconcile-without-endpoints: 'true'"
            );
            cluster.serve(
                &format!("s{number}"),
                "none",
                &format!("annotations: {{{annotations}}}"),
            )?;
        }
        Ok(())
    };
    // RSS of a restarted agent, after it has released its startup allocations.
    let memory = |cluster: &mut Services| -> Result<f64> {
        let agent = cluster.agent("n4");
        agent.stop()?;
        agent.restart()?;
        agent.wait_ready()?;
        std::thread::sleep(Duration::from_secs(12));
        Ok(agent.process().resident()? as f64 / f64::from(1 << 20))
    };
    let mut by_arp = Services::start_in(Routed::lab(NODES.len())?, &[])?;
    serve(&mut by_arp)?;
    let without = memory(&mut by_arp)?;
    drop(by_arp);

    let mut routed = Routed::start(NODES.len(), &[])?;
    serve(&mut routed.cluster)?;
    let paths = |routed: &Routed| -> Result<u64> {
        let summary: serde_json::Value = serde_json::from_str(
            &routed.router.vty("bgpd", "show bgp ipv4 unicast summary json")?,
        )?;
        Ok(summary["peers"]
            .as_object()
            .into_iter()
            .flatten()
            .filter_map(|(_, it)| it["pfxRcd"].as_u64())
            .sum())
    };
    let expect = |routed: &Routed, expected: u64| {
        eventually(TIMEOUT, "the router's paths", || {
            let found = paths(routed)?;
            ensure!(found == expected, "{found} of {expected}");
            Ok(())
        })
    };
    let all = u64::from(count) * NODES.len() as u64;
    expect(&routed, all)?;
    let with = memory(&mut routed.cluster)?;
    NODES.iter().try_for_each(|node| routed.disturb(node, Disturbance::Drained))?;
    expect(&routed, 0)?;
    let began = Instant::now();
    NODES.iter().try_for_each(|node| routed.undo(node, Disturbance::Drained))?;
    expect(&routed, all)?;
    Ok(vec![
        Row::single(
            format!("{count} Services announced by four nodes"),
            "s",
            began.elapsed().as_secs_f64(),
        )
        .at_most(1.0),
        Row::single("their agent's memory with BGP", "MiB", with),
        Row::single("… more than with ARP", "MiB", with - without).at_most(2.0),
    ])
}
