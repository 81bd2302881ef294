//! Random faults on a Service's nodes, while the API server comes and goes.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Burst, SeededRng, Services, eventually, responders};

use super::{MINUTES, SEED, number};

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 77, 0, 110));
const API: &str = "x1";
const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Twice the lab's Lease duration. A frozen or killed agent's successor waits for one.
const MAX_GAP: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    ToggleApi,
    Kill,
    Stop,
    Freeze,
    Unplug,
    LosePackets,
    CutFromApi,
    /// Nothing passes between the node and the rest, although it has a carrier.
    Partition,
    /// Only while the API server runs: a kubelet starts no DaemonSet without it.
    PowerCycle,
}

const FAULTS: [Fault; 10] = {
    use Fault::{
        CutFromApi, Freeze, Kill, LosePackets, Partition, PowerCycle, Stop, ToggleApi, Unplug,
    };
    [
        ToggleApi,
        ToggleApi,
        Kill,
        Stop,
        Freeze,
        Unplug,
        LosePackets,
        CutFromApi,
        Partition,
        PowerCycle,
    ]
};

/// Injects a fault, and reverts it after `length`.
fn inject(cluster: &mut Services, fault: Fault, node: &str, length: Duration) -> Result<()> {
    let others: Vec<_> = NODES.into_iter().chain([API, "c1"]).filter(|it| *it != node).collect();
    match fault {
        Fault::ToggleApi if cluster.server.process().ended()?.is_some() => cluster.power_on(API)?,
        Fault::ToggleApi => cluster.power_off(API)?,
        Fault::Kill => cluster.agent(node).process().kill()?,
        Fault::Stop => cluster.agent(node).stop().map(drop)?,
        Fault::Freeze => cluster.agent(node).process().freeze()?,
        Fault::Unplug => cluster.lab.unplug(node)?,
        Fault::LosePackets => cluster.lab.lose(node, 5)?,
        Fault::CutFromApi => cluster.lab.partition(&[node], &[API])?,
        Fault::Partition => cluster.lab.partition(&[node], &others)?,
        Fault::PowerCycle => cluster.power_off(node)?,
    }
    std::thread::sleep(length);
    match fault {
        Fault::Kill | Fault::Stop => cluster.agent(node).restart(),
        Fault::Freeze => cluster.agent(node).process().thaw(),
        Fault::Unplug => cluster.lab.plug_in(node),
        Fault::PowerCycle => cluster.power_on(node),
        Fault::LosePackets | Fault::CutFromApi => cluster.lab.heal(),
        // The caller heals a partition, because two hosts answer for a moment then.
        Fault::ToggleApi | Fault::Partition => Ok(()),
    }
}

#[test]
#[ignore = "`cargo xtask chaos` runs it"]
fn a_service_never_has_two_owners_across_api_outages() -> Result<()> {
    let end = Duration::from_secs_f64(number(MINUTES, 1.0)? * 60.0);
    let mut random = SeededRng::new(number(SEED, 1.0)? as u64);
    Services::start(&[])?.explain(|cluster| {
        NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
        cluster.serve("web", "web", &format!("annotations: {{kube-vip.io/loadbalancerIPs: {ADDRESS}}}"))?;
        cluster.expect_all_pods(ADDRESS)?;
        let (start, mut round) = (Instant::now(), Vec::new());
        while start.elapsed() < end {
            cluster.expect_rule(&NODES, "link")?;
            if round.is_empty() {
                round = FAULTS.to_vec();
            }
            let (fault, has_api) = (round.swap_remove(random.below(round.len())), cluster.server.process().ended()?.is_none());
            let fault = if fault == Fault::PowerCycle && !has_api { Fault::Unplug } else { fault };
            let owner = cluster.lab.owner_of(ADDRESS)?;
            let node = if random.below(3) == 0 { *random.pick(&NODES) } else { &owner };
            let length = Duration::from_millis(300 + random.below(9000) as u64);
            let open = cluster.client.connect(Burst::new(SocketAddr::new(ADDRESS, 80), 30).hold())?;
            open.expect_all(30)?;
            let gap = cluster.unanswered(ADDRESS, |cluster| inject(cluster, fault, node, length))?;
            println!("API {has_api}, owner {owner}: {fault:?} on {node} for {length:?}; unanswered for {gap:?}");
            ensure!(gap < MAX_GAP, "unanswered for {gap:?}");
            cluster.lab.heal()?;
            eventually(Duration::from_secs(3), "one owner", || {
                let answers = responders(cluster.lab.host("c1"), ADDRESS)?;
                ensure!(answers.len() == 1, "{answers:?}");
                Ok(())
            })?;
            cluster.expect_all_pods(ADDRESS)?;
            for (who, mut connection) in open.held.into_iter().filter(|(who, _)| !who.host.starts_with(node)) {
                ensure!(connection.who()?.host == who.host, "a connection to {} has moved", who.host);
            }
        }
        Ok(())
    })
}
