//! Metrics, labels and events of `kube-vip manager`, and its response to losing the link or the API server.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, ApiServer, Host, Kubernetes, Lab, OwnerPoller, VIPS, arp_reply, eventually,
    expect_one_answer, managing, outage, who_has,
};
use nix::sys::signal::Signal;

const TIMEOUT: Duration = Duration::from_secs(60);
const LEASE: &str = "plndr-cp-lock";
const HAS_IP: &str = "kube-vip.io/has-ip";

/// Scrapes a node for the metric whose line starts with `series`.
fn metric(cluster: &Kubernetes, node: &str, series: &str) -> Result<f64> {
    let at = (cluster.lab.host(node).v4(), 2112).into();
    let (_, page) = cluster.lab.host("c1").page(at, "/metrics")?;
    let values = page.lines().filter(|line| line.starts_with(series));
    let values = values.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    let values: Vec<f64> = values.collect();
    ensure!(!values.is_empty(), "no {series} in\n{page}");
    Ok(values.iter().sum())
}

fn ping(from: &Host, address: IpAddr) -> Result<()> {
    from.run(&["ping", "-c", "1", "-W", "1", &address.to_string()]).map(drop)
}

fn holds(node: &Host, address: IpAddr) -> Result<bool> {
    Ok(node.run(&["ip", "address", "show"])?.contains(&format!(" {address}/")))
}

#[test]
fn the_node_name_defaults_to_the_hostname() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let node = lab.host("n1");
    let server = ApiServer::start(node)?;
    node.run(&["hostname", "Rack-7"])?;
    let launch = managing(node, &server.kubeconfig(), &[("vip_nodename", "")]);
    let agent = Agent::start_as(node, "", &launch)?;
    eventually(TIMEOUT, "a name in the Lease", || {
        let holder = server.holder(LEASE)?;
        ensure!(holder.as_deref() == Some("rack-7"), "{holder:?}\n{}", agent.log());
        Ok(())
    })
}

#[test]
fn each_node_reaches_the_address_wherever_it_is() -> Result<()> {
    Kubernetes::start(Lab::bridge(3, 1)?, &[])?.explain(|cluster| {
        cluster.owner()?;
        for node in cluster.lab.nodes() {
            for vip in VIPS {
                eventually(TIMEOUT, "an answer", || ping(node, vip))
                    .with_context(|| format!("{vip} from {}", node.name()))?;
            }
        }
        let quarrels = cluster.agents.iter().filter(|it| it.log().contains("address conflict"));
        ensure!(quarrels.count() == 0, "the owner's own announcements were taken for a conflict");
        Ok(())
    })
}

#[test]
fn metrics_show_the_leader_and_that_only_it_writes() -> Result<()> {
    const WRITES: [&str; 3] = ["create", "update", "patch"];
    Kubernetes::start(Lab::bridge(3, 1)?, &[])?.explain(|cluster| {
        let owner = cluster.owner()?;
        let names = ["n1", "n2", "n3"];
        let writes = |cluster: &Kubernetes, node: &str| -> Result<f64> {
            let host = cluster.lab.host(node);
            let at = (host.v4(), 2112).into();
            // Remote scrapers see only the metrics that Go kube-vip exposes.
            let (_, theirs) = cluster.lab.host("c1").page(at, "/metrics")?;
            ensure!(!theirs.contains("kube_vip_api_") && !theirs.contains("eth0"), "{theirs}");
            let (_, page) = host.page(at, "/metrics")?;
            let lines =
                page.lines().filter(|line| line.starts_with("kube_vip_api_requests_total{"));
            let lines = lines.filter(|line| {
                WRITES.iter().any(|verb| line.contains(&format!("verb=\"{verb}\"")))
            });
            Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
        };
        // Let the startup writes finish.
        std::thread::sleep(Duration::from_secs(3));
        let all = |cluster: &Kubernetes| names.map(|name| writes(cluster, name));
        let (before, since) = (all(cluster), Instant::now());
        std::thread::sleep(Duration::from_secs(8));
        let (after, seconds) = (all(cluster), since.elapsed().as_secs_f64());
        for ((name, before), after) in names.into_iter().zip(before).zip(after) {
            let written = after? - before?;
            println!("{name} (owner: {owner}): {written} writes in {seconds:.1} s");
            let right = if name == owner {
                written >= 3.0 && written <= seconds + 1.0
            } else {
                written == 0.0
            };
            ensure!(right, "{name} wrote {written} times in {seconds:.1} s, {owner} is the owner");
        }
        for name in names {
            let series = format!("kube_vip_is_leader{{lease_name=\"{LEASE}\",node=\"{name}\"}}");
            let leads = metric(cluster, name, &series)?;
            ensure!((leads == 1.0) == (name == owner), "{series} {leads}");
            ensure!(metric(cluster, name, "kube_vip_build_info{")? == 1.0);
            let resident = metric(cluster, name, "process_resident_memory_bytes")?;
            ensure!(resident > 1e6 && resident < 1e9, "{resident} bytes");
        }
        Ok(())
    })
}

#[test]
fn the_owner_is_labelled_and_changes_become_events() -> Result<()> {
    Kubernetes::start(Lab::bridge(3, 1)?, &[("enable_node_labeling", "true")])?.explain(|cluster| {
        let labelled = |cluster: &Kubernetes| -> Result<Vec<String>> {
            let selector = format!("{HAS_IP}%3D{}", VIPS[0]);
            let nodes = cluster.admin.get(&format!("/api/v1/nodes?labelSelector={selector}"))?;
            let nodes = nodes["items"].as_array().cloned().unwrap_or_default();
            let name =
                |node: &serde_json::Value| node["metadata"]["name"].as_str().map(str::to_owned);
            Ok(nodes.iter().filter_map(name).collect())
        };
        let only = |cluster: &Kubernetes, owner: &str| {
            eventually(TIMEOUT, "one label", || {
                let labelled = labelled(cluster)?;
                ensure!(labelled == [owner], "{owner} owns, {labelled:?} are labelled");
                Ok(())
            })
        };
        let first = cluster.owner()?;
        only(cluster, &first)?;

        // A killed agent cannot remove its label, so its successor does.
        cluster.agent(&first).process().kill()?;
        let second = cluster.lab.owner_other_than(&first, VIPS[0])?;
        only(cluster, &second)?;

        let stranger = cluster.lab.host("c1").clone();
        let IpAddr::V4(vip) = VIPS[0] else { unreachable!("the first VIP is IPv4") };
        let node = cluster.lab.host(&second).clone();
        let claim = arp_reply(stranger.mac(), vip, (node.mac(), node.v4()));
        stranger.send_frame("eth0", &claim)?;
        eventually(TIMEOUT, "events", || {
            let path = "/api/v1/namespaces/default/events?fieldSelector=involvedObject.kind%3DNode";
            // `kubectl describe node` uses this selector.
            let about = format!("{path},involvedObject.uid%3D{second}");
            let events = cluster.admin.get(&about)?;
            let events = events["items"].as_array().cloned().unwrap_or_default();
            let has = |reason: &str| events.iter().any(|event| event["reason"] == reason);
            ensure!(has("VirtualIPTaken") && has("VirtualIPConflict"), "{events:#?}");
            Ok(())
        })?;

        ensure!(cluster.agent(&second).stop()?.success(), "the agent exited with an error");
        let third = cluster.owner()?;
        only(cluster, &third)
    })
}

#[test]
fn link_loss_ends_ownership_at_once_or_after_the_timeout() -> Result<()> {
    let lease = [("vip_leaseduration", "30"), ("vip_renewdeadline", "20")];
    let patient = [("vip_loseleadership", "true"), ("vip_loseleadership_timeout_seconds", "4")];
    let at_once = [("vip_failoverdelay", "0")];
    for (more, least, most) in [(&at_once[..], 0, 3), (&patient[..], 4, 10)] {
        let lab = Lab::bridge(3, 1)?;
        // Reach the API server over a second network, so that Lease renewals keep succeeding.
        lab.side_network(&["n1", "n2", "n3"])?;
        let server = ApiServer::start(lab.host("n1"))?;
        let [aside, _] = lab.host("n1").side_addresses();
        let direct = format!("server: https://{}", server.address());
        let by_side = format!("tls-server-name: kubernetes\n    server: https://{aside}:6443");
        let text = std::fs::read_to_string(server.kubeconfig())?.replace(&direct, &by_side);
        let kubeconfig = server.kubeconfig().with_file_name("side.conf");
        std::fs::write(&kubeconfig, text)?;
        let kubeconfig = kubeconfig.display().to_string();
        let more = [&lease[..], &[("k8s_config_file", &kubeconfig)], more].concat();
        let start = |node| Agent::start_as(node, "", &managing(node, &server.kubeconfig(), &more));
        let agents = lab.nodes().map(start).collect::<Result<Vec<_>>>()?;
        let owner = eventually(TIMEOUT, "an owner", || lab.owner_of(VIPS[0]));
        let owner = owner.with_context(|| agents[0].log())?;
        let questions = OwnerPoller::start(lab.host("c1"), VIPS[0])?;
        std::thread::sleep(Duration::from_millis(200));
        let from = Instant::now();
        lab.unplug(&owner)?;
        lab.owner_other_than(&owner, VIPS[0])?;
        let to = Instant::now();
        std::thread::sleep(Duration::from_millis(300));
        let questions = questions.finish()?;
        expect_one_answer(&questions)?;
        let gone = outage(&questions, from, to)?;
        println!("{more:?}: outage of {gone:?}");
        let seconds = Duration::from_secs;
        ensure!(gone >= seconds(least) && gone < seconds(most), "{gone:?}");
    }
    Ok(())
}

#[test]
fn a_single_node_reaches_its_vip_without_carrier() -> Result<()> {
    let allowed = [("vip_allow_interface_not_up", "true")];
    Kubernetes::start(Lab::bridge(1, 1)?, &allowed)?.explain(|cluster| {
        cluster.owner()?;
        cluster.lab.unplug("n1")?;
        let node = cluster.lab.host("n1").clone();
        // A node without a link first yields to other candidates.
        std::thread::sleep(Duration::from_secs(5));
        eventually(TIMEOUT, "its own address", || cluster.server.answers(&node, VIPS[0]))?;
        cluster.agent("n1").restart()?;
        std::thread::sleep(Duration::from_secs(1));
        eventually(TIMEOUT, "the same from the start", || {
            ensure!(holds(&node, VIPS[0])?, "it is not there");
            cluster.server.answers(&node, VIPS[0])
        })?;
        cluster.lab.plug_in("n1")?;
        cluster.owner().map(drop)
    })
}

#[test]
fn a_vip_preserved_after_leadership_loss_is_not_announced() -> Result<()> {
    let keeps = [("vip_preserve_on_leadership_loss", "true"), ("vip_strictlease", "true")];
    Kubernetes::start(Lab::bridge(2, 1)?, &keeps)?.explain(|cluster| {
        let owner = cluster.owner()?;
        let node = cluster.lab.host(&owner).clone();
        let questions = OwnerPoller::start(cluster.lab.host("c1"), VIPS[0])?;
        cluster.server.process().kill()?;
        eventually(TIMEOUT, "the lease's end", || {
            ensure!(who_has(cluster.lab.host("c1"), VIPS[0])?.is_empty(), "unexpected reply");
            Ok(())
        })?;
        std::thread::sleep(Duration::from_secs(2));
        for vip in VIPS {
            ensure!(holds(&node, vip)?, "{vip} is gone from {owner}");
            ping(&node, vip)?;
            ensure!(who_has(cluster.lab.host("c1"), vip)?.is_empty(), "unexpected reply for {vip}");
        }
        cluster.agent(&owner).process().freeze()?;
        cluster.server.restart()?;
        let next = cluster.owner()?;
        ensure!(next != owner, "frozen node {owner} is still the owner");
        cluster.agent(&owner).process().thaw()?;
        eventually(TIMEOUT, "one node with the address", || {
            ensure!(!holds(&node, VIPS[0])?, "{owner} has it still, and {next} owns it");
            ping(&node, VIPS[0])
        })?;
        expect_one_answer(&questions.finish()?)
    })
}

#[test]
fn sigusr1_dumps_the_state_and_the_agent_keeps_running() -> Result<()> {
    Kubernetes::start(Lab::bridge(1, 1)?, &[])?.explain(|cluster| {
        cluster.owner()?;
        for number in 1..=2 {
            cluster.agent("n1").process().signal(Signal::SIGUSR1)?;
            eventually(TIMEOUT, "a dump", || {
                let text = cluster.agents[0].output();
                ensure!(text.matches("END OF CONFIGURATION DUMP").count() == number, "{text}");
                ensure!(text.contains("\nVIP: 10.77.0.100,fd77::100\n"), "{text}");
                ensure!(text.contains("\nOwner of 10.77.0.100: n1\n"), "{text}");
                ensure!(text.contains("\nLease Name: kube-system/plndr-cp-lock\n"), "{text}");
                Ok(())
            })?;
        }
        cluster.agent("n1").process().expect_running()
    })
}
