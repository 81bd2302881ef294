//! Open connections outlast withdrawals, edits, silent hosts and agent restarts.

mod affinity;
mod hiccups;
mod leaks;
mod links;
mod moves;
mod records;
mod removals;
mod restarts;
mod silence;
mod withdrawal;

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Burst, Case, Services, eventually, has_bpf, kube_proxy_with};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);
const WEB: [&str; 2] = ["10.77.0.110", "fd77::110"];

/// Longer than the time for which a changed table drops unknown segments instead of resetting them.
const SETTLE_TIME: Duration = Duration::from_millis(3500);

/// No restart on a busy machine lets the Lease expire.
const LONG_LEASE: [(&str, &str); 2] = [("vip_leaseduration", "30"), ("vip_renewdeadline", "20")];

#[test]
fn connections_to_a_service_outlast_everyday_events() -> Result<()> {
    run(
        &[],
        &[
            ("an unready Pod", withdrawal::unready_pod),
            ("edits", withdrawal::edits),
            ("mistyped annotations", withdrawal::mistyped_annotations),
            ("an agent starts over kube-proxy", restarts::start_over_kube_proxy),
            ("a removed port", removals::mistyped_port),
            ("the only Pod's node is silent", silence::only_pod),
            ("a standby is cut off", hiccups::standby_with_stranger),
            ("ping is limited", hiccups::limited_pings),
        ],
    )
}

#[test]
fn connections_through_kube_proxy_outlast_a_restart_of_the_owner() -> Result<()> {
    // An agent's start can take longer than the default on a busy machine.
    run(&[("vip_failoverdelay", "10")], &[("SIGTERM", restarts::stopped_owner_of_proxied_port)])
}

#[test]
fn connections_to_a_service_outlast_long_withdrawals() -> Result<()> {
    run(
        &[],
        &[
            ("a deselected Pod", withdrawal::deselected_pod),
            ("a removed Service", removals::replaced_service),
            ("a draining Pod", withdrawal::draining_pod),
            ("a pause with local connections", hiccups::owner_with_local_connections),
            ("a cordon with a local client", withdrawal::cordon_with_local_client),
            ("a cordon", withdrawal::cordon_with_proxied_port),
        ],
    )
}

#[test]
fn connections_to_a_service_outlast_absent_nodes_and_agents() -> Result<()> {
    run(
        &[],
        &[
            ("a killed owner", restarts::owner_of_proxied_port),
            ("one of several nodes is silent", silence::several_pods),
            ("a node without programs", restarts::owner_beside_node_without_programs),
            ("changes without an agent", restarts::changes_without_agent),
            ("changes during a start", restarts::changes_during_start),
            ("session affinity", affinity::silent_node_and_absent_agent),
            ("an absent agent", restarts::absent_agent),
            ("a boot beside a silent node", restarts::boot_beside_silent_node),
            ("a death beside an absent agent", silence::death_beside_absent_agent),
            ("a quick reboot", silence::quick_reboot),
            ("a reboot", silence::reboot_without_api),
        ],
    )
}

#[test]
fn a_node_with_outdated_pods_draws_no_clients() -> Result<()> {
    run(
        &[],
        &[
            ("a replaced Pod without an agent", restarts::replaced_pod_without_agent),
            ("session affinity without an agent", affinity::new_pods_without_agents),
            ("a cordon beside a node without the API", withdrawal::cordon_beside_node_without_api),
        ],
    )
}

#[test]
fn sessions_and_records_last_as_under_kube_proxy() -> Result<()> {
    run(
        &[("vip_maxflows", "500000")],
        &[
            ("a larger flow table", records::configured_capacity),
            ("datagrams before the status", removals::datagrams_before_the_status),
            ("abandoned connections", records::abandoned_connections),
            ("one socket for many VIPs", records::one_socket_for_many_vips),
            ("a Pod with sessions reloads", affinity::refusing_pod),
            ("a former Pod's connection closes", affinity::closed_connection_to_former_pod),
            ("session affinity for single datagrams", affinity::single_datagrams),
            ("the only Pod's node is dead", silence::diagnosis_of_only_pod),
            ("a restart after a reboot", silence::restart_after_reboot_without_api),
        ],
    )
}

#[test]
fn a_million_connections_leave_nothing_behind() -> Result<()> {
    run(&[], &[("a million connections", leaks::million_connections)])
}

#[test]
fn connections_outlast_withdrawals_with_service_leases() -> Result<()> {
    run(
        &[("svc_election", "true")],
        &[
            ("an unready Pod", withdrawal::unready_pod),
            ("policy Local", withdrawal::local_pod),
            ("a terminating Pod", withdrawal::terminating_local_pod),
            ("a Pod without programs", restarts::only_local_pod_on_node_without_programs),
            ("a refused Lease", withdrawal::refused_lease),
            ("a new Lease", moves::new_lease),
            ("an older Service joins", moves::older_service_joins),
        ],
    )
}

#[test]
fn connections_to_a_service_outlast_everyday_events_without_bpf() -> Result<()> {
    lab::without_bpf(|| {
        run(
            &[],
            &[
                ("an unready Pod", withdrawal::unready_pod),
                ("a killed owner", restarts::owner_of_proxied_port),
                ("a cordon", withdrawal::cordon_with_proxied_port),
                ("one of several nodes is silent", silence::several_pods),
                ("the only Pod's node is dead", silence::diagnosis_of_only_pod),
                ("ping is limited", hiccups::limited_pings),
            ],
        )
    })
}

#[test]
fn an_address_moves_only_if_it_must_without_bpf() -> Result<()> {
    lab::without_bpf(|| {
        run(
            &[("svc_election", "true")],
            &[
                ("the owner has hiccups", hiccups::owner_of_proxied_port),
                ("a taint", moves::taint),
                ("a new Lease", moves::new_lease),
                ("an older Service joins", moves::older_service_joins),
                ("a terminating Pod", withdrawal::terminating_local_pod),
                ("an address that returns", removals::returning_address),
            ],
        )
    })
}

/// Runs cases on one cluster with kube-proxy.
fn run(settings: &[(&str, &str)], cases: &[(&str, Case)]) -> Result<()> {
    let cluster = Services::start(&[&LONG_LEASE, settings].concat())?;
    let mut proxies = Vec::new();
    if has_bpf() {
        for node in cluster.lab.nodes() {
            proxies.push(kube_proxy_with(&cluster.server, node, &[])?);
        }
    }
    cluster.cases(cases)
}

fn web() -> [IpAddr; 2] {
    WEB.map(|address| address.parse().expect("an address"))
}

/// Serves `web` with a Pod on each node, and returns its owner.
fn serve_on_all_nodes(cluster: &mut Services) -> Result<String> {
    for node in cluster.node_names() {
        cluster.run_pod(&node, "web")?;
    }
    let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: '{}'}}", WEB.join(","));
    cluster.serve("web", "web", &metadata)?;
    expect_served(cluster)?;
    cluster.lab.owner_of(web()[0])
}

/// A Service with one Pod, which is not on the owner.
struct SinglePod {
    owner: String,
    node: String,
    pod: String,
}

fn serve_single_pod(cluster: &mut Services) -> Result<SinglePod> {
    let owner = serve_on_all_nodes(cluster)?;
    let node = other_node(&owner).to_owned();
    for other in cluster.node_names() {
        if other != node {
            cluster.end_pods(&other)?;
        }
    }
    expect_served(cluster)?;

    let pod = cluster.pods().first().context("no Pod")?.name().to_owned();
    Ok(SinglePod { owner, node, pod })
}

fn other_node(node: &str) -> &'static str {
    if node == "n2" { "n3" } else { "n2" }
}

fn expect_served(cluster: &Services) -> Result<()> {
    web().into_iter().try_for_each(|address| cluster.expect_all_pods(address))
}

fn patch(cluster: &Services, change: &Value) -> Result<()> {
    cluster.admin.merge("/api/v1/namespaces/default/services/web", change)
}

fn annotation(name: &str, value: &str) -> Value {
    json!({ "metadata": { "annotations": { format!("kube-vip.io/{name}"): value } } })
}

/// Makes `web` announce-only, and waits until kube-proxy serves it.
fn leave_to_proxy(cluster: &Services) -> Result<()> {
    patch(cluster, &annotation("announce-only", "true"))?;
    expect_proxied(cluster)
}

fn expect_proxied(cluster: &Services) -> Result<()> {
    for address in web() {
        eventually(TIMEOUT, "masqueraded connections", || {
            let report = cluster.client.connect(Burst::new((address, 80), 20))?;
            let client = cluster.client.host().address_like(address);
            ensure!(!report.by_client.contains_key(&client), "{report}");
            report.expect_all(20)
        })?;
    }
    Ok(())
}

fn kill_and_restart(agent: &mut Agent) -> Result<()> {
    agent.restart()?;
    agent.wait_ready().map(drop)
}
