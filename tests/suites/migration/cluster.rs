//! Nodes with kube-proxy whose agents run from printed manifests, with those manifests' capabilities and RBAC.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use lab::{
    Agent, Burst, Client, Lab, Process, Routed, Router, Services, Topology, container, eventually,
    frr_for_nodes, kube_proxy, program,
};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) const ONE_LEASE: &str = "--arp --interface eth0 --leaderElection";
pub(super) const LEASE_PER_SERVICE: &str = "--arp --interface eth0 --servicesElection";
pub(super) const BGP: &str =
    "--bgp --interface lo --localAS 65001 --bgppeers 10.77.1.1:65100:s3cret:false";

/// A container that can neither see nor detach eBPF programs. `$0` is its `/etc`.
const UNPRIVILEGED: &str = "mount --bind \"$0\" /etc; mount -t tmpfs none /sys/fs/bpf; \
    mkdir -p /run/kube-vip; mount -t tmpfs -o mode=0700 none /run/kube-vip; \
    exec setpriv --inh-caps -all,+net_admin,+net_raw --bounding-set -all,+net_admin,+net_raw \"$@\"";

/// Time for kube-proxy to remove an endpoint before its Pod stops.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Variant {
    /// Go kube-vip with its own manifest.
    Go,
    /// Our binary with Go's manifest.
    ImageOnly,
    /// Our manifest, printed with `--noBPF`.
    NoBpf,
    /// Our default manifest.
    Bpf,
}

pub(super) struct Cluster {
    agents: BTreeMap<String, Agent>,
    _proxies: Vec<Process>,
    router: Option<Router>,
    flags: &'static str,
    /// One for each Service.
    pub(super) vips: Vec<IpAddr>,
    pub(super) nodes: Vec<String>,
    pub(super) services: Services,
}

impl Cluster {
    /// Runs a test with two Services and a Pod on each node. `flags` are those of `kube-vip manifest`.
    pub(super) fn run(
        nodes: usize,
        flags: &'static str,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let (lab, network) = match flags {
            BGP => (Routed::lab(nodes)?, 99),
            _ => (Lab::new(&Topology::bridge(nodes, 1)?.and("x1")?)?, 77),
        };
        let router = (flags == BGP).then(|| frr_for_nodes(&lab, "")).transpose()?;
        lab.pod_network()?;
        let nodes: Vec<String> = lab.nodes().map(|node| node.name().to_owned()).collect();
        let mut services = Services::without_agents(lab)?;
        let proxies = services.lab.nodes().map(|node| kube_proxy(&services.server, node));
        let _proxies = proxies.collect::<Result<_>>()?;
        nodes.iter().try_for_each(|node| services.run_pod(node, "web").map(drop))?;
        let vips = [110, 111].map(|host| IpAddr::from([10, network, 0, host])).to_vec();
        for (name, vip) in ["a", "b"].iter().zip(&vips) {
            let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: {vip}}}");
            services.serve_with(name, "web", &metadata, "ipFamilyPolicy: SingleStack")?;
        }
        let agents = BTreeMap::new();
        let mut cluster = Self { agents, _proxies, router, flags, vips, nodes, services };
        test(&mut cluster).map_err(|error| {
            let logs =
                cluster.agents.iter().map(|(node, it)| format!("== {node} ==\n{}", it.log()));
            anyhow!("{error:#}\n{}", logs.collect::<Vec<_>>().join("\n"))
        })
    }

    /// Starts the first agents, and waits until they serve.
    pub(super) fn install(&mut self, variant: Variant, env: &[(&str, &str)]) -> Result<()> {
        self.nodes.clone().iter().try_for_each(|node| self.start(node, variant, env))?;
        // A SYN that precedes kube-proxy's rules leaves a conntrack entry that blocks its port for minutes.
        for node in self.services.lab.nodes() {
            eventually(TIMEOUT, "kube-proxy's rules", || {
                let rules = node.run(&["nft", "list", "table", "ip", "kube-proxy"])?;
                ensure!(self.vips.iter().all(|vip| rules.contains(&vip.to_string())));
                Ok(())
            })?;
        }
        self.expect_routes()?;
        self.expect_served(TIMEOUT)
    }

    /// Applies a variant's RBAC and starts its agent. The node's previous agent must have exited.
    pub(super) fn start(
        &mut self,
        node: &str,
        variant: Variant,
        env: &[(&str, &str)],
    ) -> Result<()> {
        let lab::Kubernetes { lab, server, admin, .. } = &*self.services;
        let host = lab.host(node);
        let (printer, binary) = match variant {
            Variant::Go => (go_binary()?, go_binary()?),
            Variant::ImageOnly => (go_binary()?, program()?),
            Variant::NoBpf | Variant::Bpf => (program()?, program()?),
        };
        let extra = if variant == Variant::NoBpf { "--noBPF" } else { "" };
        let print = |kind: &str| {
            let (printer, flags) = (printer.display(), self.flags);
            host.shell(&format!(
                "'{printer}' manifest {kind} --services --inCluster {flags} {extra}"
            ))
        };
        admin.apply(&print("rbac")?)?;
        let manifest = print("daemonset")?;
        let daemon_set = match manifest.split_once("\n---\n") {
            Some((secret, daemon_set)) => admin.apply(secret).map(|()| daemon_set)?,
            None => &manifest,
        };
        let mut launch = container(daemon_set, host, server, admin)?.program(&binary);
        let home = host.directory().display().to_string();
        launch = launch.environment("HOME", &home);
        launch = match variant {
            Variant::Bpf => launch.environment("vip_cgrouproot", "/sys/fs/cgroup"),
            _ => {
                launch.through(&["unshare", "--mount", "sh", "-ec", UNPRIVILEGED, &(home + "/etc")])
            }
        };
        if self.is_routed() {
            launch = launch.environment("bgp_routerid", &host.v4().to_string());
        }
        let launch = env.iter().fold(launch, |launch, (name, it)| launch.environment(name, it));
        self.agents.insert(node.to_owned(), Agent::start_as(host, "", &launch)?);
        Ok(())
    }

    #[track_caller]
    pub(super) fn agent(&mut self, node: &str) -> &mut Agent {
        self.agents.get_mut(node).unwrap_or_else(|| panic!("no agent on {node}"))
    }

    pub(super) fn is_routed(&self) -> bool {
        self.router.is_some()
    }

    /// With BGP, waits until every node is a next hop.
    pub(super) fn expect_routes(&self) -> Result<()> {
        let Some(router) = &self.router else { return Ok(()) };
        self.vips.iter().try_for_each(|vip| router.expect_paths(*vip, self.services.lab.nodes()))
    }

    /// A rolling update of the backends.
    pub(super) fn replace_pods(&mut self) -> Result<()> {
        let services = &mut self.services;
        let old: Vec<String> = services.pods().iter().map(|pod| pod.name().to_owned()).collect();
        self.nodes.iter().try_for_each(|node| services.run_pod(node, "web").map(drop))?;
        old.iter().try_for_each(|pod| services.drain_pod(pod))?;
        sleep(GRACE_PERIOD);
        old.iter().try_for_each(|pod| services.end_pod(pod))
    }

    pub(super) fn expect_served(&self, timeout: Duration) -> Result<()> {
        self.expect_served_from(&self.services.client, timeout)
    }

    /// Waits until all of a client's connections succeed, and reach every Pod.
    pub(super) fn expect_served_from(&self, client: &Client, timeout: Duration) -> Result<()> {
        const COUNT: usize = 40;
        eventually(timeout, "all connections served", || {
            self.vips.iter().try_for_each(|vip| {
                let burst = Burst::new((*vip, 80), COUNT).timeout(Duration::from_secs(1));
                let report = client.connect(burst)?;
                report.expect_all(COUNT)?;
                ensure!(report.by_host.len() == self.nodes.len(), "{report}");
                Ok(())
            })
        })
    }
}

fn go_binary() -> Result<PathBuf> {
    let path = std::env::var_os("KUBE_VIP_GO");
    path.map(PathBuf::from).context("set KUBE_VIP_GO to the absolute path of Go kube-vip")
}
