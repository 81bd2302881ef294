//! Flow tables start small, and grow and shrink with their load without losing connections.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{
    BACKEND_PORT, Balancer, Burst, Cluster, Flood, Host, Lab, Launch, Server, Setup, TIMEOUT,
    Topology, Transport, VIPS, backends, eventually,
};
use serde_json::Value;

const PINS: &str = "/sys/fs/bpf/kube-vip/default/v1";
const LIMIT: u64 = 65536;
const HELD: usize = 100;

/// Ports of the VIP: to a local backend, and through NAT.
const LOCAL: u16 = 80;
const NAT: u16 = 81;

fn capacity(host: &Host, table: &str) -> Result<u64> {
    let map: Value =
        serde_json::from_str(&host.shell(&format!("bpftool -j map show pinned {PINS}/{table}"))?)?;
    map["max_entries"].as_u64().context("no max_entries")
}

fn await_capacity(host: &Host, table: &str, entries: u64) -> Result<()> {
    eventually(TIMEOUT, table, || {
        let found = capacity(host, table)?;
        ensure!(found >= entries, "{found} entries instead of {entries}");
        Ok(())
    })
}

/// The capacity of the largest LRU map that the agent keeps alive.
fn largest_table(cluster: &mut Cluster) -> Result<u64> {
    const LRU_HASH: &str = "map_type:\t9\n";
    let process = cluster.agents.on("n1").process().pid();

    let mut largest = 0;
    for descriptor in fs::read_dir(format!("/proc/{process}/fdinfo"))? {
        let info = fs::read_to_string(descriptor?.path()).unwrap_or_default();
        if info.contains(LRU_HASH) {
            let entries = info.lines().find_map(|line| line.strip_prefix("max_entries:\t"));
            largest = largest.max(entries.context("no max_entries")?.parse()?);
        }
    }
    ensure!(largest > 0, "the agent has no flow table");
    Ok(largest)
}

/// Runs `test` with the documented capabilities, and checks that idle connections survive it.
fn with_idle_connections(test: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    let lab = Lab::new(&Topology::bridge(1, 2)?.and("x1")?)?;
    let _server = Server::on_port(lab.host("x1"), BACKEND_PORT)?;
    let balancers = [("n1", LOCAL), ("x1", NAT)].map(|(name, port)| {
        Balancer::new(name, Transport::Tcp, port, backends([lab.host(name)], BACKEND_PORT))
    });
    let capabilities = "-all,+net_admin,+net_raw,+bpf,+perfmon";
    let launch = Launch::default().through(&[
        "setpriv",
        "--inh-caps",
        capabilities,
        "--bounding-set",
        capabilities,
    ]);
    Cluster::start_as(lab, &balancers, Setup { launch, ..Setup::default() })?.explain(|cluster| {
        let mut held = Vec::new();
        for target in VIPS.into_iter().flat_map(|vip| [(vip, LOCAL), (vip, NAT)]) {
            let report = cluster.client.connect(Burst::new(target, HELD).hold())?;
            report.expect_all(HELD)?;
            held.extend(report.held);
        }
        test(cluster)?;
        held.iter_mut().try_for_each(|(_, connection)| connection.echo("still open"))
    })
}

#[test]
fn tables_grow_under_bursts_and_floods() -> Result<()> {
    with_idle_connections(|cluster| {
        let host = cluster.host("n1").clone();
        let initial = capacity(&host, "FLOWS4")?;
        ensure!(
            initial < LIMIT || std::thread::available_parallelism()?.get() > 32,
            "the table starts whole"
        );
        cluster.agents.on("n1").wait_until("the open flows", |status| {
            let tables = status["tables"].as_array().into_iter().flatten();
            let has_limit = |table: &&Value| table["capacity"].as_u64() >= Some(LIMIT);
            tables.filter(has_limit).filter(|it| it["used"] == HELD).count() == 2
        })?;

        let count = 3 * initial.min(8192) as usize;
        for (port, table) in [(LOCAL, "FLOWS4"), (NAT, "NAT4")] {
            cluster.client.connect(Burst::new((VIPS[0], port), count))?.expect_all(count)?;
            await_capacity(&host, table, count as u64)?;
        }
        ensure!(capacity(&host, "HALF6")? == 2 * initial, "an unused table grew");
        let flood = Flood::start(
            cluster.host("c2"),
            host.mac(),
            (VIPS[1], LOCAL).into(),
            Transport::Tcp,
            None,
        )?;
        await_capacity(&host, "HALF6", 2 * LIMIT)?;
        flood.finish()?;
        let established = capacity(&host, "FLOWS6")?;
        ensure!(established <= 4 * initial, "the flood has grown FLOWS6 to {established} entries");

        let agent = cluster.agents.on("n1");
        agent.restart()?;
        agent.wait_ready()?;
        ensure!(
            !agent.log().contains("took over the flow tables"),
            "the grown tables were not reused"
        );
        Ok(())
    })
}

fn explain_cached_handshake(cluster: &mut Cluster) -> Result<()> {
    const PORT: u16 = 1000;
    let client = cluster.host("c2").clone();
    let source = format!("{}:{PORT}", client.v4());
    let target = format!("{}:{LOCAL}", VIPS[0]);

    let chain = format!("type filter hook input priority 0; tcp dport {PORT} drop");
    client.shell(&format!("nft 'table ip deaf {{ chain input {{ {chain}; }}; }}'"))?;
    client.shell(&format!("! curl -s -m 0.5 --noproxy '*' --local-port {PORT} {target}"))?;

    let text = cluster.agents.on("n1").cli(&["explain", "tcp", &source, &target])?;
    ensure!(text.contains("connection is half-open"), "{text}");
    Ok(())
}

#[test]
fn tables_shrink_after_a_flood() -> Result<()> {
    with_idle_connections(|cluster| {
        let host = cluster.host("n1").clone();
        let initial = largest_table(cluster)?;
        let find_cache = format!("bpftool map lookup pinned {PINS}/FLOW_CACHE key 0 0 0 0");

        let target = (VIPS[0], LOCAL).into();
        let flood = Flood::start(cluster.host("c2"), host.mac(), target, Transport::Tcp, None)?;
        await_capacity(&host, "HALF4", 2 * LIMIT)?;
        flood.finish()?;

        // The next agent inherits the large tables, but not the memory of the flood.
        interrupt_growth(cluster, 2 * LIMIT)?;
        cluster.agents.on("n1").restart()?;
        cluster.agents.on("n1").wait_ready()?;
        eventually(TIMEOUT, "the flow cache", || host.shell(&find_cache))?;
        let mut report = cluster.client.connect(Burst::new(target, HELD).hold())?;
        report.expect_all(HELD)?;
        explain_cached_handshake(cluster)?;

        eventually(Duration::from_mins(6), "tables of the initial size", || {
            sleep(Duration::from_secs(2));
            let largest = largest_table(cluster)?;
            ensure!(largest == initial, "{largest} entries instead of {initial}");
            ensure!(host.shell(&find_cache).is_err(), "the flow cache remains");
            Ok(())
        })?;

        cluster.client.connect(Burst::new(target, HELD))?.expect_all(HELD)?;
        report.held.iter_mut().try_for_each(|(_, connection)| connection.echo("still open"))
    })
}

/// Kills the agent, and leaves `FLOWS4` as if it had just begun to grow to `entries`.
fn interrupt_growth(cluster: &mut Cluster, entries: u64) -> Result<()> {
    cluster.agents.on("n1").process().kill()?;
    cluster.host("n1").shell(&format!(
        "bpftool map create {PINS}/FLOWS4_NEW type lru_hash key 16 value 24 entries {entries} name FLOWS4 && \
         bpftool map update pinned {PINS}/FLOWS4_REF key 1 0 0 0 value pinned {PINS}/FLOWS4 && \
         bpftool map update pinned {PINS}/FLOWS4_REF key 0 0 0 0 value pinned {PINS}/FLOWS4_NEW"
    ))?;
    Ok(())
}

#[test]
fn a_restart_completes_an_interrupted_growth() -> Result<()> {
    with_idle_connections(|cluster| {
        interrupt_growth(cluster, LIMIT)?;
        let host = cluster.host("n1").clone();
        let mut report = cluster.client.connect(Burst::new((VIPS[0], LOCAL), HELD).hold())?;
        report.expect_all(HELD)?;
        cluster.agents.on("n1").restart()?;
        await_capacity(&host, "FLOWS4", LIMIT)?;
        cluster.agents.on("n1").wait_ready()?;
        report.held.iter_mut().try_for_each(|(_, connection)| connection.echo("still open"))
    })
}

#[test]
fn closed_connections_are_removed_after_time_wait() -> Result<()> {
    with_idle_connections(|cluster| {
        for port in [LOCAL, NAT] {
            cluster.client.connect(Burst::new((VIPS[0], port), 300))?.expect_all(300)?;
        }
        let host = cluster.host("n1");
        eventually(5 * TIMEOUT, "only open flows", || {
            sleep(TIMEOUT / 10);
            for (table, expected) in [("FLOWS4", HELD), ("REVERSE4", HELD), ("NAT4", 2 * HELD)] {
                let entries: Vec<Value> = serde_json::from_str(
                    &host.shell(&format!("bpftool -j map dump pinned {PINS}/{table}"))?,
                )?;
                ensure!(entries.len() == expected, "{table} has {} entries", entries.len());
            }
            Ok(())
        })
    })
}
