//! Addresses for Services out of pools: two nodes, a real API server, hundreds of Services at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Admin, Agent, ApiServer, Host, Lab, container, eventually, program};
use serde_json::Value;

const PATIENCE: Duration = Duration::from_secs(60);

/// The Lease that says who gives addresses out.
const LEASE: &str = "kube-vip-cloud-controller";

/// All that are free in [`POOL`]: four end in 0 or 255.
const FREE: usize = 508;
const POOL: &str = "10.77.8.0/23";

/// So many are made at once, by so many hands.
const SERVICES: usize = 500;
const HANDS: usize = 8;

struct Cluster {
    agents: Vec<Agent>,
    admin: Admin,
    server: ApiServer,
    lab: Lab,
}

impl Cluster {
    /// Two nodes with what `kube-vip manifest` writes for this, and its rights.
    fn start() -> Result<Self> {
        let lab = Lab::bridge(2, 0)?;
        let node = lab.host("n1");
        let server = ApiServer::start(node)?;
        lab.nodes().try_for_each(|node| server.register(node, true))?;
        let admin = Admin::new(&server, node)?;
        admin.apply(&printed(node, "manifest rbac --features pools,events")?)?;
        let line = "manifest daemonset --services --pools --inCluster --arp --interface eth0";
        let manifest = printed(node, line)?;
        let start = |node| Agent::start_as(node, "", &container(&manifest, node, &server, &admin)?);
        let agents: Vec<Agent> = lab.nodes().map(start).collect::<Result<_>>()?;
        eventually(PATIENCE, "agents that are ready", || {
            agents.iter().try_for_each(|agent| {
                ensure!(agent.status()?["ready"] == true, "{} is not", agent.host().name());
                Ok(())
            })
        })?;
        Ok(Self { agents, admin, server, lab })
    }

    fn explain(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        test(&mut self).with_context(|| {
            let log = |agent: &Agent| format!("== {} ==\n{}", agent.host().name(), agent.log());
            self.agents.iter().map(log).collect::<Vec<_>>().join("\n")
        })
    }

    /// Writes the pools.
    fn set_pools(&self, pools: &str) -> Result<()> {
        self.admin.apply(&format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: kubevip, namespace: kube-system}}, \
             data: {{{pools}}}}}"
        ))
    }

    /// The agent that gives addresses out, once it is on another node than this.
    fn allocator(&mut self, but: &str) -> Result<&mut Agent> {
        let holder = eventually(PATIENCE, "somebody who gives addresses out", || {
            let holder = self.server.holder(LEASE)?.context("nobody")?;
            ensure!(but.is_empty() || !holder.starts_with(but), "still {holder}");
            Ok(holder)
        })?;
        let mut agents = self.agents.iter_mut();
        let found = agents.find(|agent| holder == format!("{}_default", agent.host().name()));
        found.with_context(|| format!("{holder} is none of the agents"))
    }

    /// The addresses of those that have one.
    fn given(&self) -> Result<BTreeMap<String, Ipv4Addr>> {
        // To list hundreds of Services without a pause would take the API server from those who write them.
        std::thread::sleep(Duration::from_millis(200));
        let services = self.admin.get("/api/v1/namespaces/default/services")?;
        let address = |service: &Value| {
            let metadata = &service["metadata"];
            let address = metadata["annotations"]["kube-vip.io/loadbalancerIPs"].as_str()?;
            let same = service["spec"]["loadBalancerIP"] == address
                && metadata["labels"]["implementation"] == "kube-vip";
            same.then_some((metadata["name"].as_str()?.to_owned(), address.parse().ok()?))
        };
        Ok(services["items"].as_array().into_iter().flatten().filter_map(address).collect())
    }

    /// Waits until so many have an address, each one of its own.
    fn wait_given(&self, count: usize) -> Result<BTreeMap<String, Ipv4Addr>> {
        let given = eventually(PATIENCE, "an address for each", || {
            let given = self.given()?;
            ensure!(given.len() == count, "{} of {count}", given.len());
            Ok(given)
        })?;
        let distinct: BTreeSet<&Ipv4Addr> = given.values().collect();
        ensure!(distinct.len() == count, "{} addresses for {count} Services", distinct.len());
        Ok(given)
    }

    /// What is told of Services.
    fn expect_event(&self, namespace: &str, reason: &str, words: &str) -> Result<()> {
        let path = format!("/apis/events.k8s.io/v1/namespaces/{namespace}/events");
        eventually(PATIENCE, "an event", || {
            let events = self.admin.get(&path)?;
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
}

/// What this program prints.
fn printed(host: &Host, line: &str) -> Result<String> {
    let program = program()?;
    let program = program.to_str().context("a path that is not UTF-8")?;
    let words: Vec<&str> = [program].into_iter().chain(line.split_whitespace()).collect();
    host.run(&words)
}

/// As the Go program's cloud provider leaves one, by whose leave it ends.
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
fn each_service_has_an_address_of_its_own_whoever_gives_them_out() -> Result<()> {
    Cluster::start()?.explain(|cluster| {
        cluster.set_pools(&format!("cidr-global: {POOL}, cidr-kube-public: 10.77.8/24"))?;
        let first = cluster.allocator("")?.host().name().to_owned();

        // The one that gives them out ends in the midst of it.
        let admins = (0..HANDS).map(|_| Admin::new(&cluster.server, cluster.lab.host("n1")));
        let admins = admins.collect::<Result<Vec<_>>>()?;
        std::thread::scope(|scope| {
            let hands = admins.into_iter().enumerate().map(|(hand, admin)| {
                let mut own = (hand..SERVICES).step_by(HANDS);
                let make = move |number| serve(&admin, "default", number);
                scope.spawn(move || own.try_for_each(make))
            });
            let hands: Vec<_> = hands.collect();
            eventually(PATIENCE, "the first addresses", || {
                ensure!(cluster.given()?.len() >= SERVICES / 10, "too few");
                Ok(())
            })?;
            ensure!(cluster.allocator("")?.stop()?.success(), "it ended badly");
            hands.into_iter().try_for_each(|hand| hand.join().expect("a hand"))
        })?;
        let given = cluster.wait_given(SERVICES)?;

        // The next one has none left for the last three, and takes nobody's.
        ensure!(cluster.allocator(&first)?.stop()?.success(), "it ended badly");
        let agent = cluster.agents.iter_mut().find(|agent| agent.host().name() == first);
        agent.context("no agent")?.restart()?;
        for number in SERVICES..FREE + 3 {
            serve(&cluster.admin, "default", number)?;
        }
        serve(&cluster.admin, "kube-public", 1)?;
        let last = cluster.wait_given(FREE)?;
        ensure!(given.iter().all(|(name, address)| last.get(name) == Some(address)), "moved");
        cluster.expect_event("default", "AddressPoolExhausted", "cidr-global has no free IPv4")?;
        cluster.expect_event(
            "kube-public",
            "AddressPoolUnreadable",
            "\"10.77.8/24\" is neither",
        )?;

        // One goes, and another has its address.
        cluster.admin.delete("/api/v1/namespaces/default/services/s0")?;
        let next = eventually(PATIENCE, "its address at another", || {
            let now = cluster.wait_given(FREE)?;
            ensure!(!now.contains_key("s0"), "it is there still");
            Ok(now)
        })?;
        ensure!(next.values().any(|address| *address == last["s0"]), "nobody has {}", last["s0"]);
        cluster.set_pools(&format!("cidr-global: '{POOL},10.77.10.1-10.77.10.3'"))?;
        cluster.wait_given(FREE + 2).map(drop)
    })
}
