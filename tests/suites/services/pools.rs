//! Addresses for Services out of pools: two nodes, a real API server, hundreds of Services at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Admin, Agent, Host, Kubernetes, Lab, container, eventually, program};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The Lease that elects the allocator.
const LEASE: &str = "kube-vip-cloud-controller";

/// Usable addresses in [`POOL`], excluding the four that end in 0 or 255.
const FREE: usize = 508;
const POOL: &str = "10.77.8.0/23";

/// Number of Services created concurrently.
const SERVICES: usize = 500;
const WRITERS: usize = 8;

/// Starts two nodes from the DaemonSet and RBAC that `kube-vip manifest` prints.
fn start() -> Result<Kubernetes> {
    let cluster = Kubernetes::without_agents(Lab::bridge(2, 0)?)?;
    let node = cluster.lab.host("n1");
    cluster.admin.apply(&printed(node, "manifest rbac --features pools,events")?)?;
    let manifest =
        printed(node, "manifest daemonset --services --pools --inCluster --arp --interface eth0")?;
    let cluster = cluster
        .launch(|cluster, node| container(&manifest, node, &cluster.server, &cluster.admin))?;
    eventually(TIMEOUT, "agents that are ready", || {
        cluster.agents.iter().try_for_each(|agent| {
            ensure!(agent.status()?["ready"] == true, "{} is not", agent.host().name());
            Ok(())
        })
    })?;
    Ok(cluster)
}

fn set_pools(cluster: &Kubernetes, pools: &str) -> Result<()> {
    cluster.admin.apply(&format!(
        "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: kubevip, namespace: kube-system}}, \
             data: {{{pools}}}}}"
    ))
}

/// Waits for an allocator on a node other than `but`.
fn await_allocator<'a>(cluster: &'a mut Kubernetes, but: &str) -> Result<&'a mut Agent> {
    let holder = eventually(TIMEOUT, "an allocator", || {
        let holder = cluster.server.holder(LEASE)?.context("no holder")?;
        ensure!(but.is_empty() || !holder.starts_with(but), "still {holder}");
        Ok(holder)
    })?;
    let mut agents = cluster.agents.iter_mut();
    let found = agents.find(|agent| holder == format!("{}_default", agent.host().name()));
    found.with_context(|| format!("{holder} is none of the agents"))
}

/// Allocated addresses by Service name.
fn allocations(cluster: &Kubernetes) -> Result<BTreeMap<String, Ipv4Addr>> {
    // Throttle polling, so that large lists do not starve the writers.
    std::thread::sleep(Duration::from_millis(200));
    let services = cluster.admin.get("/api/v1/namespaces/default/services")?;
    let address = |service: &Value| {
        let metadata = &service["metadata"];
        let address = metadata["annotations"]["kube-vip.io/loadbalancerIPs"].as_str()?;
        let same = service["spec"]["loadBalancerIP"] == address
            && metadata["labels"]["implementation"] == "kube-vip";
        same.then_some((metadata["name"].as_str()?.to_owned(), address.parse().ok()?))
    };
    Ok(services["items"].as_array().into_iter().flatten().filter_map(address).collect())
}

/// Waits until `count` Services have distinct addresses.
fn wait_given(cluster: &Kubernetes, count: usize) -> Result<BTreeMap<String, Ipv4Addr>> {
    let given = eventually(TIMEOUT, "an address for each", || {
        let given = allocations(cluster)?;
        ensure!(given.len() == count, "{} of {count}", given.len());
        Ok(given)
    })?;
    let distinct: BTreeSet<&Ipv4Addr> = given.values().collect();
    ensure!(distinct.len() == count, "{} addresses for {count} Services", distinct.len());
    Ok(given)
}

/// Waits for a Service event with this reason whose note contains `words`.
fn expect_event(cluster: &Kubernetes, namespace: &str, reason: &str, words: &str) -> Result<()> {
    let path = format!("/apis/events.k8s.io/v1/namespaces/{namespace}/events");
    eventually(TIMEOUT, "an event", || {
        let events = cluster.admin.get(&path)?;
        let mut all = events["items"].as_array().into_iter().flatten();
        let found = all.any(|event| {
            event["reason"] == reason
                && event["regarding"]["kind"] == "Service"
                && event["note"].as_str().is_some_and(|note| note.contains(words))
        });
        ensure!(found, "no {reason} with {words:?}: {events:#}");
        Ok(())
    })
}

/// Runs `kube-vip` with these arguments and returns its output.
fn printed(host: &Host, line: &str) -> Result<String> {
    let program = program()?;
    let program = program.to_str().context("a path that is not UTF-8")?;
    let words: Vec<&str> = [program].into_iter().chain(line.split_whitespace()).collect();
    host.run(&words)
}

/// The label and finalizer that Go kube-vip's cloud provider leaves on a Service.
const OLD: &str = "labels: {implementation: kube-vip}, \
                   finalizers: [service.kubernetes.io/load-balancer-cleanup]";

fn serve(admin: &Admin, namespace: &str, number: usize) -> Result<()> {
    let metadata = if number == 0 { OLD } else { "" };
    admin.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: s{number}, namespace: {namespace}, {metadata}}}, \
         spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}}}"
    ))
}

#[test]
fn addresses_are_unique_across_allocators() -> Result<()> {
    start()?.explain(|cluster| {
        set_pools(cluster, &format!("cidr-global: {POOL}, cidr-kube-public: 10.77.8/24"))?;
        let first = await_allocator(cluster, "")?.host().name().to_owned();

        // Stop the allocator while Services are being created.
        let admins = (0..WRITERS).map(|_| Admin::new(&cluster.server, cluster.lab.host("n1")));
        let admins = admins.collect::<Result<Vec<_>>>()?;
        std::thread::scope(|scope| {
            let hands = admins.into_iter().enumerate().map(|(hand, admin)| {
                let mut own = (hand..SERVICES).step_by(WRITERS);
                let make = move |number| serve(&admin, "default", number);
                scope.spawn(move || own.try_for_each(make))
            });
            let hands: Vec<_> = hands.collect();
            eventually(TIMEOUT, "the first addresses", || {
                ensure!(allocations(cluster,)?.len() >= SERVICES / 10, "too few");
                Ok(())
            })?;
            ensure!(
                await_allocator(cluster, "")?.stop()?.success(),
                "the agent exited with an error"
            );
            hands.into_iter().try_for_each(|hand| hand.join().expect("a writer panicked"))
        })?;
        let given = wait_given(cluster, SERVICES)?;

        // The next allocator runs out of addresses for the last three Services, and reassigns none.
        let second = await_allocator(cluster, &first)?;
        let stopped = second.host().name().to_owned();
        ensure!(second.stop()?.success(), "the agent exited with an error");
        let agent = cluster.agents.iter_mut().find(|agent| agent.host().name() == first);
        agent.context("no agent")?.restart()?;
        for number in SERVICES..FREE + 3 {
            serve(&cluster.admin, "default", number)?;
        }
        serve(&cluster.admin, "kube-public", 1)?;
        let last = wait_given(cluster, FREE)?;
        ensure!(given.iter().all(|(name, address)| last.get(name) == Some(address)), "moved");
        expect_event(cluster, "default", "AddressPoolExhausted", "cidr-global has no free IPv4")?;
        expect_event(
            cluster,
            "kube-public",
            "AddressPoolUnreadable",
            "invalid entry \"10.77.8/24\"",
        )?;

        for agent in cluster.agents.iter().filter(|it| it.host().name() != stopped) {
            eventually(TIMEOUT, "the causes in the status", || {
                let text = agent.cli(&["status"])?;
                ensure!(
                    text.contains("cidr-global has no free") && text.contains("10.77.8/24"),
                    "{text}"
                );
                Ok(())
            })?;
        }

        // A deleted Service's address is reused.
        cluster.admin.delete("/api/v1/namespaces/default/services/s0")?;
        let next = eventually(TIMEOUT, "its address at another", || {
            let now = wait_given(cluster, FREE)?;
            ensure!(!now.contains_key("s0"), "it is there still");
            Ok(now)
        })?;
        ensure!(next.values().any(|address| *address == last["s0"]), "nobody has {}", last["s0"]);
        set_pools(cluster, &format!("cidr-global: '{POOL},10.77.10.1-10.77.10.3'"))?;
        wait_given(cluster, FREE + 2).map(drop)
    })
}
