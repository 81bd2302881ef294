//! The first IPv6 Service needs other eBPF programs. If they cannot be loaded, the IPv4 Services must not notice.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use aya::util::KernelVersion;
use lab::{Agent, Burst, Container, Lab, Services, Topology};
use serde_json::Value;

const OLD: &str = "10.77.0.110";
const NEW: &str = "10.77.0.111";
const IPV6: &str = "fd77::112";

/// A map that the agent opens only to load programs.
const MAP: &str = "/sys/fs/bpf/kube-vip/default/v1/FRAG_KEY";

const NODE: &str = "n1";
const HELD: usize = 20;

const PROGRAM: &str = "/run/agent";

/// In MiB. Whatever the agent uses, less than the verifier's 48 MiB remain.
const SMALL_LIMIT: u64 = 48;
/// In MiB, as the manual advises.
const AMPLE_LIMIT: u64 = 128;

#[test]
fn a_failed_load_disturbs_no_ipv4_service() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(1, 1)?.and("x1")?)?;
    lab.pod_network()?;

    Services::without_agents(lab)?.explain(|cluster| {
        cluster.run_pod(NODE, "web")?;
        cluster.start_agent(NODE, &[("cp_enable", "false"), ("address", "")])?;
        serve(cluster, "old", OLD)?;
        cluster.expect_all_pods(OLD.parse()?)?;
        let target = (OLD.parse::<IpAddr>()?, 80);
        let mut open = cluster.client.connect(Burst::new(target, HELD).hold())?;
        open.expect_all(HELD)?;

        // A lack of memory would be the usual cause, but the verifier's need depends on the kernel.
        cluster.lab.host(NODE).shell(&format!("mv {MAP} {MAP}_AWAY && mkdir {MAP}"))?;
        serve(cluster, "ipv6", IPV6)?;
        let status = cluster.agent(NODE).wait_until("the warning", has_warning)?;
        ensure!(status["ready"] == true, "one Service has made the agent unready: {status:#}");

        serve(cluster, "new", NEW)?;
        cluster.expect_all_pods(NEW.parse()?)?;

        cluster.admin.delete("/api/v1/namespaces/default/services/ipv6")?;
        cluster.agent(NODE).wait_until("the end of the warning", |status| !has_warning(status))?;
        serve(cluster, "ipv6", IPV6)?;
        cluster.agent(NODE).wait_until("the warning", has_warning)?;

        // The next agent begins with the pinned IPv4 programs, so it has them whatever becomes of the others.
        cluster.agent(NODE).process().kill()?;
        cluster.lab.host(NODE).shell(&format!("rmdir {MAP} && mv {MAP}_AWAY {MAP}"))?;
        cluster.agent(NODE).restart()?;
        cluster.expect_all_pods(IPV6.parse()?)?;
        let log = cluster.agent(NODE).log();
        ensure!(log.contains("reloaded the eBPF programs with IPv6"), "it began with IPv6");

        ensure!(!has_warning(&cluster.status_of(NODE)?), "the warning remains");
        open.held.iter_mut().try_for_each(|(_, connection)| connection.echo("still open"))
    })
}

#[test]
fn the_load_waits_for_enough_memory() -> Result<()> {
    let kernel = KernelVersion::current().map_err(|error| anyhow!("{error}"))?;
    let container = Container::new()?;
    let lab = Lab::new(&Topology::bridge(1, 1)?.and("x1")?)?;
    lab.pod_network()?;

    Services::without_agents(lab)?.explain(|cluster| {
        cluster.run_pod(NODE, "web")?;
        let node = cluster.lab.host(NODE);

        // A debug build's code alone exceeds the limit. On a tmpfs, its pages stay charged to the process that copies it.
        node.shell(&format!("cp {} {PROGRAM}", lab::program()?.display()))?;
        let launch = cluster.manager(node, &[("address", "")]).program(Path::new(PROGRAM));
        let agent = Agent::start_as(node, "", &container.enter_and_mount(launch))?;
        cluster.agents.push(agent);

        serve(cluster, "old", OLD)?;
        cluster.expect_all_pods(OLD.parse()?)?;
        let target = (OLD.parse::<IpAddr>()?, 80);
        let mut open = cluster.client.connect(Burst::new(target, HELD).hold())?;
        open.expect_all(HELD)?;

        println!("working set: {:.0} MiB", container.working_set()?);
        container.limit_memory(SMALL_LIMIT)?;
        serve(cluster, "ipv6", IPV6)?;
        if kernel >= KernelVersion::new(7, 3, 0) {
            let status = cluster.agent(NODE).wait_until("the warning", has_warning)?;
            let warnings = status["warnings"].to_string();
            ensure!(warnings.contains("MiB of free memory"), "the load was tried: {warnings}");

            // The next agent must not try either, because a failure would cost it the IPv4 programs.
            cluster.agent(NODE).restart()?;
            cluster.agent(NODE).wait_until("the warning after a restart", has_warning)?;
        } else {
            println!("this kernel's verifier needs less memory, so no refusal is expected");
        }

        container.limit_memory(AMPLE_LIMIT)?;
        cluster.expect_all_pods(IPV6.parse()?)?;
        ensure!(!has_warning(&cluster.status_of(NODE)?), "the warning remains");
        open.held.iter_mut().try_for_each(|(_, connection)| connection.echo("still open"))
    })
}

fn serve(cluster: &Services, name: &str, address: &str) -> Result<()> {
    let annotations = format!("annotations: {{kube-vip.io/loadbalancerIPs: '{address}'}}");
    cluster.serve(name, "web", &annotations)
}

fn has_warning(status: &Value) -> bool {
    status["warnings"].to_string().contains("only IPv4 is served")
}
