//! The nodes' firewalls decide about a Service's clients as they do under kube-proxy.

mod delivery;
mod generated;
mod hypervisors;
mod networks;
mod rollout;
mod rules;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Burst, Lab, Process, Services, Topology, eventually, kubernetes_program};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(45);
const COUNT: usize = 24;

const VIP4: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 110));
const VIP6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x110));

/// Further addresses of the client, which the rules single out.
const BANNED4: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 77, 0, 66));
const BANNED6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0x66));

#[test]
fn rules_keep_their_effect() -> Result<()> {
    let (cluster, _proxies) = start(&[])?;
    cluster.cases(&[
        // No other case may have loaded the programs with IPv6.
        ("the first IPv6 Service", rollout::first_ipv6_service),
        ("bans before NAT", rules::bans_before_nat),
        ("rules that need the proxy", rules::rules_that_need_the_proxy),
        ("a Pod in the host's network", rules::pod_in_the_hosts_network),
        ("a ban on new ports", rules::ban_on_new_ports),
        ("a ban on the owner only", rules::ban_on_the_owner),
        ("a banned client that keeps trying", rules::persistent_banned_client),
        ("rules for the Pods", rules::rules_for_the_pods),
        ("a closed FORWARD chain", rules::closed_forward_chain),
        ("an allow list with policy Local", rules::allow_list_with_policy_local),
        ("a chain like firewalld's", rules::chain_like_firewalld),
        ("Cilium's deny list", rules::deny_list_of_cilium),
        ("a closed input chain", rules::closed_input_chain),
        ("a full queue", rules::full_queue),
        ("generated rulesets", |cluster| generated::compare(cluster, 0..6)),
    ])
}

#[test]
fn services_work_behind_hypervisors_and_in_other_networks() -> Result<()> {
    let lab = two_nodes()?;
    let hypervisors = lab.hypervisors()?;
    let (mut cluster, _proxies) = start_in(lab, &[])?;

    let result = hypervisors::check(&mut cluster, &hypervisors);
    result.map_err(|error| cluster.explanation(&error))?;
    cluster.clear()?;

    cluster.cases(&[
        ("a node without a route to the clients", networks::missing_route),
        ("a fabric that learns from packets", networks::learning_fabric),
        ("a session on several ports", networks::session_on_several_ports),
        ("an absent standby", networks::absent_standby),
    ])
}

#[test]
fn clients_outlast_changes_of_agents_behind_hypervisors() -> Result<()> {
    let lab = two_nodes()?;
    let _hypervisors = lab.hypervisors()?;

    // The owner's address must stay while it has no agent, as it would under Go kube-vip.
    let long_lease = [("vip_leaseduration", "30"), ("vip_renewdeadline", "20")];
    let (cluster, _proxies) = start_in(lab, &long_lease)?;
    cluster.cases(&[
        ("a rollout", rollout::check),
        ("a session through kube-proxy", hypervisors::proxied_session_outlives_the_owner),
    ])
}

#[test]
fn delivery_through_netfilter_keeps_connections() -> Result<()> {
    check_delivery(&[])
}

#[test]
fn variants_of_delivery_at_xdp() -> Result<()> {
    check_delivery(&[("vip_xdpmode", "generic")])
}

// In one lab, 200 rulesets would exceed a test's time limit.
#[test]
fn variants_of_generated_rulesets_from_0() -> Result<()> {
    check_rulesets(0..50)
}

#[test]
fn variants_of_generated_rulesets_from_50() -> Result<()> {
    check_rulesets(50..100)
}

#[test]
fn variants_of_generated_rulesets_from_100() -> Result<()> {
    check_rulesets(100..150)
}

#[test]
fn variants_of_generated_rulesets_from_150() -> Result<()> {
    check_rulesets(150..200)
}

#[test]
#[ignore = "needs the path of a release in KUBE_VIP_RELEASED"]
fn real_release_keeps_translated_connections() -> Result<()> {
    let released = std::env::var("KUBE_VIP_RELEASED").context("KUBE_VIP_RELEASED is not set")?;
    let (cluster, _proxies) = start(&[("vip_datapath", "netfilter")])?;
    cluster.explain(|cluster| delivery::rollback(cluster, released.as_ref()))
}

fn check_rulesets(seeds: Range<u64>) -> Result<()> {
    let (cluster, _proxies) = start(&[])?;
    cluster.explain(|cluster| generated::compare(cluster, seeds))
}

fn check_delivery(settings: &[(&str, &str)]) -> Result<()> {
    let (cluster, _proxies) = start(&[settings, &[("vip_datapath", "netfilter")]].concat())?;
    cluster.cases(&[
        ("changes of the path", delivery::changes_of_path),
        ("a Pod that refuses", delivery::refusing_pod),
        ("a dead Pod", delivery::dead_pod),
        ("sessions", delivery::sessions),
        ("a reloaded ruleset", delivery::reloaded_ruleset),
        ("the owner's death", delivery::death_of_the_owner),
    ])
}

fn two_nodes() -> Result<Lab> {
    Lab::new(&Topology::bridge(2, 1)?.and("x1")?)
}

fn start(settings: &[(&str, &str)]) -> Result<(Services, Vec<Process>)> {
    start_in(two_nodes()?, settings)
}

/// With kube-proxy in its default mode.
fn start_in(lab: Lab, settings: &[(&str, &str)]) -> Result<(Services, Vec<Process>)> {
    let settings = [settings, &[("vip_keeponexit", "true"), ("svc_protect_node", "true")]].concat();
    let cluster = Services::launch(lab, &settings, |launch| launch)?;
    cluster.lab.host("c1").shell(&format!(
        "ip address add {BANNED4}/32 dev eth0 && ip address add {BANNED6}/128 dev eth0 nodad preferred_lft 0"
    ))?;

    let mut proxies = Vec::new();
    for node in cluster.lab.nodes() {
        let mut command = node.command(kubernetes_program("kube-proxy")?);
        command.arg("--kubeconfig").arg(cluster.server.kubeconfig());
        command.args(["--hostname-override", node.name(), "--conntrack-max-per-core=0"]);
        command.arg("--cluster-cidr=10.244.0.0/16,fd00:10:244::/48");
        proxies.push(node.spawn("kube-proxy", command)?);
    }

    eventually(TIMEOUT, "the rules of kube-proxy", || {
        on_all_nodes(&cluster, "iptables -S KUBE-FORWARD && ip6tables -S KUBE-FORWARD")
    })?;
    Ok((cluster, proxies))
}

/// Serves `web` from a Pod on each of these nodes.
fn serve(cluster: &mut Services, nodes: &[&str]) -> Result<()> {
    for node in nodes {
        cluster.run_pod(node, "web")?;
    }

    cluster.serve("web", "web", &addresses())?;
    cluster.expect_all_pods(VIP4)?;
    cluster.expect_all_pods(VIP6)
}

fn addresses() -> String {
    format!("annotations: {{kube-vip.io/loadbalancerIPs: '{VIP4},{VIP6}'}}")
}

/// The holder of the shared Lease, and the other node.
fn owner_and_standby(cluster: &Services) -> Result<[&'static str; 2]> {
    let owner = eventually(TIMEOUT, "an owner", || {
        cluster.server.holder("plndr-svcs-lock")?.context("no holder")
    })?;
    Ok(if owner == "n1" { ["n1", "n2"] } else { ["n2", "n1"] })
}

/// Waits until kube-proxy has rules for the Pods behind both addresses, without sending a client.
fn await_kube_proxy(cluster: &Services) -> Result<()> {
    // The previous case's Service had the same addresses, and its rules may still be there.
    let pod = cluster.pods().first().context("no Pod")?.host();
    let rules = format!(
        "iptables -t nat -S | grep -F 'to-destination {}:' && ip6tables -t nat -S | grep -F 'to-destination [{}]:' \
         && iptables -t nat -S KUBE-SERVICES | grep {VIP4} && ip6tables -t nat -S KUBE-SERVICES | grep {VIP6}",
        pod.v4(),
        pod.v6()
    );
    eventually(TIMEOUT, "the Service's rules", || on_all_nodes(cluster, &rules))?;

    cluster.expect_owner(&VIP4.to_string())?;
    cluster.expect_owner(&VIP6.to_string())
}

fn annotate(cluster: &Services, name: &str, value: &str) -> Result<()> {
    let change = json!({ "metadata": { "annotations": { format!("kube-vip.io/{name}"): value } } });
    cluster.admin.merge("/api/v1/namespaces/default/services/web", &change)
}

/// Restarts the agents with this `vip_datapath`.
fn set_datapath(cluster: &mut Services, datapath: &str) -> Result<()> {
    for agent in &mut cluster.agents {
        agent.restart_with("vip_datapath", datapath)?;
        agent.wait_ready()?;
    }
    Ok(())
}

fn on_all_nodes(cluster: &Services, commands: &str) -> Result<()> {
    for node in cluster.lab.nodes() {
        node.shell(commands)?;
    }
    Ok(())
}

/// Waits until all agents report this path for `web`, with a reason that contains `text`.
fn expect_path(cluster: &Services, path: &str, text: &str) -> Result<()> {
    eventually(TIMEOUT, "the Service's path", || {
        for agent in &cluster.agents {
            let choice = agent.status()?["kubernetes"]["datapaths"]["default/web"].take();
            ensure!(choice["path"].as_str().unwrap_or("fast") == path, "not {path}: {choice}");
            ensure!(choice["reason"].to_string().contains(text), "no {text:?}: {choice}");
        }
        Ok(())
    })
}

/// The client's usual address is served at the first attempt, and the Pods see it.
fn expect_served(cluster: &Services, vip: IpAddr) -> Result<()> {
    let burst = || Burst::new((vip, 80), COUNT);
    for report in [cluster.client.connect(burst())?, cluster.client.send(burst())?] {
        report.expect_all(COUNT)?;
        report.expect_client(cluster.lab.host("c1").address_like(vip))?;
    }
    Ok(())
}

fn expect_ban(cluster: &Services, vip: IpAddr) -> Result<()> {
    let source = if vip.is_ipv4() { BANNED4 } else { BANNED6 };
    let burst = Burst::new((vip, 80), COUNT).source(source).at_once(COUNT);

    let report = cluster.client.connect(burst.timeout(Duration::from_millis(300)))?;
    ensure!(report.answers() == 0, "{source} was served by {:?}", report.by_host);
    expect_served(cluster, vip)
}
