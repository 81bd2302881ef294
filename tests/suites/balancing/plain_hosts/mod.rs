//! Everyday situations of hosts with hand-written files, whose ports the kernel balances.

mod nat_ports;
mod pair;

use std::time::Instant;

use anyhow::{Result, ensure};
use lab::{Agent, BACKEND_PORT, Host, Lab, Server, Topology, VIPS, backends};

type Case = fn(&Lab) -> Result<()>;

const CASES: [(&str, Case); 7] = [
    ("wide port range", nat_ports::a_wide_ephemeral_range_is_shared_with_the_host),
    ("hashing", pair::hosts_without_a_list_hash_alike),
    ("stopped server", pair::no_client_is_refused_when_the_standbys_server_stops),
    ("failback", pair::no_nat_connection_hangs_after_a_failback),
    ("side devices", pair::clients_on_other_devices_are_served),
    ("short connections", nat_ports::short_connections_do_not_wait_for_time_wait),
    ("reload", pair::connections_outlive_their_port),
];

#[test]
fn kernel_ports_serve_as_a_proxy_would() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 2)?.and("x1")?.and("x2")?)?;
    let _servers = [serve(&lab, "x1")?, serve(&lab, "x2")?];

    let filter = std::env::var("KUBE_VIP_CASE").unwrap_or_default();
    let mut failures = Vec::new();
    for (name, case) in CASES.iter().filter(|(name, _)| name.contains(&filter)) {
        let start = Instant::now();
        if let Err(error) = case(&lab) {
            failures.push(format!("{name}: {error:#}"));
        }
        println!("{name}: {:.1?}", start.elapsed());
    }

    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

fn serve(lab: &Lab, host: &str) -> Result<Server> {
    Server::on_port(lab.host(host), BACKEND_PORT)
}

/// An entry of `loadBalancers` for port 80, with further `keys`.
fn balancer(lab: &Lab, servers: &[&str], keys: &str) -> String {
    let mut entries = Vec::new();
    for backend in backends(servers.iter().map(|name| lab.host(name)), BACKEND_PORT) {
        entries.push(format!("{{address: '{}'}}", backend.ip()));
    }
    format!("{{port: 80, backendPort: {BACKEND_PORT}, backends: [{}], {keys}}}", entries.join(", "))
}

fn peer(host: &Host) -> String {
    format!("{{id: {}, address: '{},{}'}}", host.name(), host.v4(), host.v6())
}

fn file(host: &Host, keys: &str) -> String {
    let [v4, v6] = VIPS;
    format!(
        "{{localPeer: {}, interface: eth0, vip: '{v4},{v6}', cgroupRoot: /sys/fs/cgroup, {keys}}}",
        peer(host)
    )
}

/// Stops the agents whatever the result, so that the next case finds clean hosts.
fn with_agents(
    mut agents: Vec<Agent>,
    test: impl FnOnce(&mut [Agent]) -> Result<()>,
) -> Result<()> {
    let result = test(&mut agents);
    for agent in agents.iter_mut().rev() {
        if result.is_err() {
            println!("== {} ==\n{}", agent.host().name(), agent.log());
        }
        let _ = agent.stop();
    }
    result
}

/// Waits until the agent can use all its backends.
fn wait_for_backends(agent: &mut Agent) -> Result<()> {
    agent.wait_until("all backends ready", |status| {
        let frontends = status["frontends"].as_array().into_iter().flatten();
        let mut backends =
            frontends.filter_map(|frontend| frontend["backends"].as_array()).flatten();
        status["ready"] == true && backends.all(|backend| backend["state"] == "ready")
    })?;
    Ok(())
}

fn wait_for_vips(agent: &mut Agent) -> Result<()> {
    agent.wait_until("both VIPs held", |status| {
        status["vips"][0]["held"] == true && status["vips"][1]["held"] == true
    })?;
    wait_for_backends(agent)
}
