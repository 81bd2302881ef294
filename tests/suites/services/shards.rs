//! Sharding of Service addresses over several Leases, and handover from cordoned or excluded nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Burst, Intervals, Services, brief_or, eventually, expect_one_owner, who_has};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(60);

/// How long a state must last to count as stable; longer than the rebalancing delay.
const STABLE_PERIOD: Duration = Duration::from_secs(6);

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Enough Services to cover all six Leases.
const SERVICES: u8 = 18;

fn address(number: u8) -> IpAddr {
    IpAddr::from([10, 77, 0, 120 + number])
}

fn serve(cluster: &Services) -> Result<()> {
    (0..SERVICES).try_for_each(|number| {
        let annotations = format!("kube-vip.io/loadbalancerIPs: {}", address(number));
        cluster.serve(&format!("s{number}"), "web", &format!("annotations: {{{annotations}}}"))
    })
}

/// Asserts that each address is owned by its Lease's holder. Returns the number of Leases per node.
fn owners(cluster: &Services, leases: u32) -> Result<BTreeMap<String, usize>> {
    let mut owners: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for number in 0..SERVICES {
        let address = address(number);
        let name = match kube_vip_kubernetes::lease::index_of(&address, leases) {
            0 => "plndr-svcs-lock".to_owned(),
            index => format!("plndr-svcs-lock-{}-of-{leases}", index + 1),
        };
        let (owner, holder) = (cluster.lab.owner_of(address)?, cluster.server.holder(&name)?);
        ensure!(holder.as_ref() == Some(&owner), "{name} is {holder:?}'s, {address} is {owner}'s");
        owners.entry(owner).or_default().insert(name);
    }
    Ok(owners.into_iter().map(|(owner, leases)| (owner, leases.len())).collect())
}

fn expect_shares(cluster: &Services, leases: u32, shares: &[(&str, usize)]) -> Result<()> {
    let expected = shares.iter().map(|(node, share)| ((*node).to_owned(), *share)).collect();
    eventually(TIMEOUT, "a share for each node", || {
        let owners = owners(cluster, leases)?;
        ensure!(owners == expected, "{owners:?} instead of {expected:?}");
        Ok(())
    })
}

/// Connects to all addresses while `happens` runs; no connection may fail.
fn with_client_traffic(cluster: &Services, happens: impl FnOnce() -> Result<()>) -> Result<usize> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let clients = scope.spawn(|| {
            let mut connections = 0;
            while !is_over.load(Ordering::Relaxed) {
                for number in 0..SERVICES {
                    let target = SocketAddr::new(address(number), 80);
                    cluster.client.connect(Burst::new(target, 5))?.expect_all(5)?;
                    connections += 5;
                    std::thread::sleep(Duration::from_millis(brief_or(10, 0)));
                }
            }
            Ok(connections)
        });
        let happened = happens();
        is_over.store(true, Ordering::Relaxed);
        let connections = clients.join().map_err(|_| anyhow::anyhow!("a panic, see above"))?;
        happened.and(connections)
    })
}

fn set_cordoned(cluster: &Services, node: &str, cordoned: bool) -> Result<()> {
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: Node, metadata: {{name: {node}}}, spec: {{unschedulable: {cordoned}}}}}"
    ))
}

#[test]
fn a_cordoned_owner_of_the_only_lease_hands_over_without_bpf_or_kube_proxy() -> Result<()> {
    lab::without_bpf(|| {
        let lab = lab::Lab::new(&lab::Topology::bridge(2, 1)?.and("x1")?)?;
        lab.pod_network()?;
        let mut cluster = Services::without_agents(lab)?;
        cluster.stop_kube_proxy();
        cluster.start_agent("n2", &[])?;
        cluster.explain(|cluster| {
            cluster.run_pod("n1", "web")?;
            let annotation =
                format!("annotations: {{kube-vip.io/loadbalancerIPs: {}}}", address(0));
            cluster.serve("web", "web", &annotation)?;
            ensure!(cluster.owner_other_than(address(0), "n1")? == "n2", "n2 is not the owner");
            cluster.start_agent("n1", &[])?;
            cluster.agent("n1").wait_ready()?;
            set_cordoned(cluster, "n2", true)?;
            cluster.owner_other_than(address(0), "n2").map(drop)
        })
    })
}

#[test]
fn addresses_are_spread_over_all_nodes_and_fail_over() -> Result<()> {
    Services::start(&[("svc_leases", "6")])?.explain(|cluster| {
        let intervals = Intervals::start(&cluster.lab)?;
        serve(cluster)?;
        for number in 0..SERVICES {
            cluster.expect_status(&format!("s{number}"), &[&address(number).to_string()])?;
        }
        NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
        expect_shares(cluster, 6, &[("n1", 2), ("n2", 2), ("n3", 2)])?;

        cluster.agent("n3").process().kill()?;
        expect_shares(cluster, 6, &[("n1", 3), ("n2", 3)])?;
        std::thread::sleep(STABLE_PERIOD);
        expect_shares(cluster, 6, &[("n1", 3), ("n2", 3)])?;
        cluster.agent("n3").restart()?;
        expect_shares(cluster, 6, &[("n1", 2), ("n2", 2), ("n3", 2)])?;

        // A balanced assignment is stable.
        let of = |cluster: &Services| {
            (0..SERVICES).map(|it| cluster.lab.owner_of(address(it))).collect::<Result<Vec<_>>>()
        };
        let before = of(cluster)?;
        std::thread::sleep(STABLE_PERIOD);
        ensure!(of(cluster)? == before, "addresses have moved without a reason");
        expect_one_owner(&intervals.finish()?)
    })
}

#[test]
fn addresses_are_spread_without_bpf() -> Result<()> {
    lab::without_bpf(addresses_are_spread_over_all_nodes_and_fail_over)
}

#[test]
fn a_cordoned_node_hands_its_addresses_over_without_a_lost_request() -> Result<()> {
    Services::start(&[("svc_leases", "6")])?.explain(|cluster| {
        let intervals = Intervals::start(&cluster.lab)?;
        NODES.iter().try_for_each(|node| cluster.run_pod(node, "web").map(drop))?;
        serve(cluster)?;
        expect_shares(cluster, 6, &[("n1", 2), ("n2", 2), ("n3", 2)])?;
        let connections = with_client_traffic(cluster, || {
            set_cordoned(cluster, "n1", true)?;
            expect_shares(cluster, 6, &[("n2", 3), ("n3", 3)])?;
            set_cordoned(cluster, "n2", true)?;
            expect_shares(cluster, 6, &[("n3", 6)])?;
            // When all nodes are cordoned, the addresses stay where they are.
            set_cordoned(cluster, "n3", true)?;
            std::thread::sleep(STABLE_PERIOD);
            expect_shares(cluster, 6, &[("n3", 6)])
        })?;
        println!("{connections} connections, none lost");
        expect_one_owner(&intervals.finish()?)
    })
}

#[test]
fn an_excluded_or_networkless_node_releases_the_only_lease() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        cluster.run_pod("n1", "web")?;
        serve(cluster)?;
        let first = eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(address(0)))?;
        cluster.admin.apply(&format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: {first}, labels: \
             {{node.kubernetes.io/exclude-from-external-load-balancers: ''}}}}}}"
        ))?;
        let other_than = |cluster: &Services, spared: &[&String]| {
            eventually(TIMEOUT, "another owner", || {
                let owners = owners(cluster, 1)?;
                let is_spared = spared.iter().any(|node| owners.contains_key(*node));
                ensure!(owners.len() == 1 && !is_spared, "{owners:?}");
                cluster.lab.owner_of(address(0))
            })
        };
        let second = other_than(cluster, &[&first])?;
        // A network plugin sets this condition until it has configured a freshly booted node.
        let conditions = json!({ "conditions": [
            { "type": "Ready", "status": "True" },
            { "type": "NetworkUnavailable", "status": "True" },
        ] });
        cluster.admin.set_status(&format!("/api/v1/nodes/{second}"), &conditions)?;
        other_than(cluster, &[&first, &second]).map(drop)
    })
}

#[test]
fn differing_shard_counts_never_cause_two_owners() -> Result<()> {
    Services::start(&[])?.explain(|cluster| {
        let intervals = Intervals::start(&cluster.lab)?;
        cluster.run_pod("n1", "web")?;
        serve(cluster)?;
        eventually(TIMEOUT, "an owner", || owners(cluster, 1))?;
        for (leases, count) in [("6", 6), ("2", 2), ("1", 1)] {
            for node in NODES {
                let agent = cluster.agent(node);
                ensure!(agent.stop()?.success(), "the agent of {node} exited with an error");
                agent.restart_with("svc_leases", leases)?;
                agent.wait_ready()?;
                let owned = || cluster.lab.owner_of(address(0)).map(drop);
                eventually(TIMEOUT, "an owner in between", owned)?;
            }
            let shares = eventually(TIMEOUT, "an owner of each", || {
                let owners = owners(cluster, count)?;
                ensure!(owners.values().sum::<usize>() == count as usize, "{owners:?}");
                ensure!(owners.len() == NODES.len().min(count as usize), "{owners:?}");
                Ok(owners)
            });
            println!("svc_leases={leases}: {:?}", shares.context(leases)?);
        }
        expect_one_owner(&intervals.finish()?)
    })
}

#[test]
fn a_local_policy_service_is_owned_by_a_node_with_a_pod() -> Result<()> {
    Services::start(&[("per_service_election_on_demand", "true")])?.explain(|cluster| {
        let own = format!(
            "annotations: {{kube-vip.io/loadbalancerIPs: {}, \
             kube-vip.io/forcePerServiceElection: 'true'}}",
            address(0)
        );
        let mut pod = cluster.run_pod("n1", "web")?;
        cluster.serve_with("web", "web", &own, "externalTrafficPolicy: Local")?;
        for node in ["n3", "n2", "n1"] {
            let next = cluster.run_pod(node, "web")?;
            cluster.end_pod(&std::mem::replace(&mut pod, next))?;
            eventually(TIMEOUT, "the owner where the Pod is", || {
                let owner = cluster.lab.owner_of(address(0))?;
                ensure!(owner == node, "{owner} instead of {node}");
                Ok(())
            })?;
        }
        Ok(())
    })
}

#[test]
fn a_restarted_agent_resumes_a_lease_that_it_needs_later() -> Result<()> {
    // Long timings keep the Lease from expiring during the test.
    let long = [("vip_leaseduration", "60"), ("vip_renewdeadline", "40"), ("vip_retryperiod", "2")];
    let more = [&[("per_service_election_on_demand", "true")], &long[..]].concat();
    Services::start(&more)?.explain(|cluster| {
        let own = format!(
            "annotations: {{kube-vip.io/loadbalancerIPs: {}, \
             kube-vip.io/forcePerServiceElection: 'true'}}",
            address(0)
        );
        let pod = cluster.run_pod("n1", "web")?;
        cluster.serve_with("web", "web", &own, "externalTrafficPolicy: Local")?;
        eventually(TIMEOUT, "an owner", || cluster.lab.owner_of(address(0)))?;
        cluster.agent("n1").process().kill()?;
        cluster.end_pod(&pod)?;
        cluster.agent("n1").restart()?;
        cluster.agent("n1").wait_ready()?;
        let client = cluster.client.host().clone();
        eventually(TIMEOUT, "silence where no Pod serves", || {
            let owners = who_has(&client, address(0))?;
            ensure!(owners.is_empty(), "{owners:?} answer");
            Ok(())
        })?;
        cluster.run_pod("n1", "web")?;
        let began = Instant::now();
        eventually(TIMEOUT / 6, "an owner again", || cluster.lab.owner_of(address(0)))?;
        println!("owned again after {:?}", began.elapsed());
        Ok(())
    })
}
