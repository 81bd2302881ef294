//! Four nodes with kube-proxy. Only n1 and n2 have agents; worker n3 is on their link, worker n4 behind a router.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{
    Burst, Connection, Host, Lab, Pod, Process, Services, Topology, eventually, kubernetes_program,
};
use serde_json::json;

use super::network::{Network, POD_RANGES};

pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const AGENTS: [&str; 2] = ["n1", "n2"];

const VISITOR: &str = env!("CARGO_BIN_EXE_visitor");

pub(super) type Case = (&'static str, fn(&mut Cluster) -> Result<()>);

/// The component that selects the Pod for a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Balancer {
    KubeVip,
    KubeProxy,
}

/// A Service at port 80, for the app of the same name.
pub(super) struct Service {
    pub(super) name: &'static str,
    /// IPv4 first.
    pub(super) targets: Vec<SocketAddr>,
    pub(super) pods: BTreeSet<String>,
}

pub(super) struct Cluster {
    pub(super) network: Box<dyn Network>,
    _proxies: Vec<Process>,
    pub(super) services: Services,
    last_vip: u8,
}

impl Cluster {
    pub(super) fn start<N: Network + 'static>(network: fn(&Services) -> Result<N>) -> Result<Self> {
        let lab = Lab::new(&Topology::routed(&[&["n1", "n2", "n3", "c1", "x1"], &["n4"]])?)?;
        for node in lab.nodes() {
            // These settings belong to the whole machine, and network plugins write to them.
            node.run(&["mount", "--bind", "-o", "ro", "/proc/sys/kernel", "/proc/sys/kernel"])?;
        }
        let services = Services::without_agents(lab)?;
        let proxies = services.lab.nodes().map(|node| start_kube_proxy(&services, node));
        let _proxies = proxies.collect::<Result<_>>()?;
        let network = Box::new(network(&services)?);
        let mut cluster = Self { network, _proxies, services, last_vip: 99 };
        cluster.start_agents(&[])?;
        cluster.network.resync(&cluster.services)?;
        cluster.network.check()?;
        Ok(cluster)
    }

    /// Starts or replaces the agents. n2 goes first to become the owner, which is the harder case: its second
    /// chances visit the workers before n1.
    pub(super) fn start_agents(&mut self, settings: &[(&str, &str)]) -> Result<()> {
        AGENTS.iter().rev().try_for_each(|node| {
            self.services.start_agent(node, settings)?;
            eventually(TIMEOUT, "a ready agent", || {
                self.services.agent(node).wait_ready().map(drop)
            })
        })
    }

    /// Runs all cases; the error names each that failed.
    pub(super) fn run(mut self, cases: &[Case]) -> Result<()> {
        let mut failures = Vec::new();
        for (name, case) in cases {
            let start = Instant::now();
            let result = case(&mut self).and_then(|()| self.network.check());
            let verdict =
                result.as_ref().map_or_else(|it| format!("FAILED: {it:#}"), |()| "ok".into());
            println!("{name} ({:.0?}): {verdict}", start.elapsed());
            failures.extend(
                result.err().map(|it| format!("{name}: {}", self.services.explanation(&it))),
            );
            self.services.clear()?;
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
        Ok(())
    }

    pub(super) fn host(&self, name: &str) -> &Host {
        self.services.lab.host(name)
    }

    pub(super) fn run_pod(&mut self, node: &str, app: &str) -> Result<String> {
        self.services.run_pod_with(node, app, |node, pod| self.network.attach(node, pod))
    }

    /// Creates a Service at new addresses, with a Pod on each of these nodes.
    pub(super) fn serve(
        &mut self,
        name: &'static str,
        nodes: &[&str],
        spec: &str,
    ) -> Result<Service> {
        let pods = nodes.iter().map(|node| self.run_pod(node, name)).collect::<Result<_>>()?;
        self.last_vip += 1;
        let mut vips = vec![IpAddr::from([10, 77, 1, self.last_vip])];
        let mut families = "SingleStack";
        if self.network.is_dual_stack() {
            vips.push(Ipv6Addr::new(0xfd77, 0, 0, 1, 0, 0, 1, self.last_vip.into()).into());
            families = "RequireDualStack";
        }
        let list = vips.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let metadata = format!("annotations: {{kube-vip.io/loadbalancerIPs: \"{list}\"}}");
        self.services.serve_with(
            name,
            name,
            &metadata,
            &format!("ipFamilyPolicy: {families}, {spec}"),
        )?;
        Ok(Service { name, targets: vips.into_iter().map(|vip| (vip, 80).into()).collect(), pods })
    }

    pub(super) fn set_announce_only(&self, service: &Service, value: &str) -> Result<()> {
        let path = format!("/api/v1/namespaces/default/services/{}", service.name);
        let annotations = json!({ "kube-vip.io/announce-only": value });
        self.services.admin.merge(&path, &json!({ "metadata": { "annotations": annotations } }))
    }

    /// Waits until the outside client reaches exactly the Service's Pods. Only kube-vip preserves its address.
    pub(super) fn expect_outside(&self, service: &Service, balancer: Balancer) -> Result<()> {
        const COUNT: usize = 60;
        let client = &self.services.client;
        for &target in &service.targets {
            let burst = || Burst::new(target, COUNT).timeout(Duration::from_secs(1));
            let source = client.host().address_like(target.ip());
            eventually(TIMEOUT, &format!("{target} served by {balancer:?}"), || {
                for send in [lab::Client::connect, lab::Client::send] {
                    let report = send(client, burst())?;
                    report.expect_all(COUNT)?;
                    ensure!(
                        report.by_host.keys().eq(&service.pods),
                        "reached {:?}",
                        report.by_host
                    );
                    let preserved = report.by_client.get(&source).copied().unwrap_or(0);
                    let expected = if balancer == Balancer::KubeVip { COUNT } else { 0 };
                    let seen = &report.by_client;
                    ensure!(
                        preserved == expected && !seen.contains_key(&target.ip()),
                        "Pods saw {seen:?}"
                    );
                }
                Ok(())
            })?;
            for _ in 0..4 {
                let mut connection = Connection::open(client.host(), target)?;
                connection.upload(200_000).with_context(|| format!("upload to {target}"))?;
                connection.download(200_000).with_context(|| format!("download from {target}"))?;
            }
        }
        Ok(())
    }

    /// Waits until processes on all nodes and in all Pods reach the Service.
    pub(super) fn expect_inside(&self, service: &Service) -> Result<()> {
        let pods = self.services.pods().iter().map(Pod::host);
        for host in self.services.lab.nodes().chain(pods) {
            for target in service.targets.iter().map(ToString::to_string) {
                eventually(TIMEOUT, &format!("{target} from {}", host.name()), || {
                    // One visit first, because each failure takes seconds.
                    for (kind, count) in [("tcp", 1), ("tcp", 12), ("udp", 12)] {
                        let answers = host.run(&[VISITOR, kind, &target, &count.to_string()])?;
                        let is_good =
                            |line: &&str| line.starts_with("ok") && line.ends_with(&target);
                        ensure!(
                            answers.lines().filter(is_good).count() == count,
                            "{kind}: {answers}"
                        );
                    }
                    Ok(())
                })?;
            }
        }
        Ok(())
    }

    /// Waits until `kube-vip status` on both agents shows the ports as left to the proxy for this cause.
    pub(super) fn expect_delegation(&mut self, cause: &str) -> Result<()> {
        AGENTS.iter().try_for_each(|node| {
            eventually(TIMEOUT, "the delegation in the status", || {
                let status = self.services.agent(node).cli(&["status"])?;
                let mut lines = status
                    .lines()
                    .filter_map(|it| it.split_once("80/tcp, 80/udp left to the service proxy"));
                ensure!(lines.any(|(_, rest)| rest.contains(cause)), "{status}");
                Ok(())
            })
        })
    }
}

fn start_kube_proxy(services: &Services, node: &Host) -> Result<Process> {
    let mut command = node.command(kubernetes_program("kube-proxy")?);
    command.arg("--kubeconfig").arg(services.server.kubeconfig());
    command.args(["--hostname-override", node.name(), "--cluster-cidr", &POD_RANGES.join(",")]);
    command.args(["--proxy-mode=iptables", "--conntrack-max-per-core=0"]);
    node.spawn("kube-proxy", command)
}
