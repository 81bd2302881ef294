//! Extends [`Kubernetes`] for Service tests, with Pods, controllers and a client.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::Launch;
use crate::agent::Agent;
use crate::build::Lab;
use crate::client::{Burst, Client};
use crate::controllers::{controllers, kube_proxy_with};
use crate::host::Host;
use crate::kubernetes::{Kubernetes, managing};
use crate::pods::{Pod, attach_to_bridge};
use crate::process::Process;
use crate::profile::{go_account, has_bpf};
use crate::report::Report;
use crate::topology::Topology;
use crate::wait::eventually;

/// The convergence timeout, allowing for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The Pods' listening port.
const PORT: u16 = 8080;

/// The settings of `kube-vip manifest daemonset --services --arp`.
const SETTINGS: [(&str, &str); 3] = [
    ("cp_enable", "false"),
    ("vip_keeponexit", "true"),
    // A lab host sees only a subtree of the machine's cgroups.
    ("vip_cgrouproot", "/sys/fs/cgroup"),
];

/// A test case that runs on a shared cluster.
pub type Case = fn(&mut Services) -> Result<()>;

/// Nodes n1 to n3 with agents that serve Services alone, the API server on x1, and a client c1.
#[derive(Debug)]
pub struct Services {
    pods: Vec<Pod>,
    /// A counter for allocating Pod addresses.
    numbers: u8,
    /// Runs on c1.
    pub client: Client,
    _controllers: Process,
    _proxies: Vec<Process>,
    /// For the agents.
    kubeconfig: PathBuf,
    kubernetes: Kubernetes,
}

impl Deref for Services {
    type Target = Kubernetes;

    fn deref(&self) -> &Kubernetes {
        &self.kubernetes
    }
}

impl DerefMut for Services {
    fn deref_mut(&mut self) -> &mut Kubernetes {
        &mut self.kubernetes
    }
}

impl Services {
    /// Starts the cluster and waits for peer discovery, before which agents use NAT. `more` adds environment
    /// variables for the agents.
    pub fn start(more: &[(&str, &str)]) -> Result<Self> {
        Self::start_in(Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?, more)
    }

    /// Like `start`, in an existing lab.
    pub fn start_in(lab: Lab, more: &[(&str, &str)]) -> Result<Self> {
        let all = Self::launch(lab, more, |launch| launch)?;
        eventually(TIMEOUT, "answers of all data planes", || {
            all.agents.iter().try_for_each(|agent| {
                if !has_bpf() {
                    let kind = agent.status()?["data_plane"]["kind"].take();
                    ensure!(kind == "nftables", "data plane is {kind}");
                    return Ok(());
                }
                let peers = agent.status()?["peers"].take();
                let peers = peers.as_array().context("no peers")?;
                let known = peers.iter().filter(|peer| peer["version"].is_string()).count();
                ensure!(known >= 2, "{} knows {known}: {peers:?}", agent.host().name());
                Ok(())
            })
        })?;
        Ok(all)
    }

    /// Starts the cluster with custom launch options, without waiting for the agents.
    pub fn launch(
        lab: Lab,
        more: &[(&str, &str)],
        adapt: impl Fn(Launch) -> Launch,
    ) -> Result<Self> {
        lab.pod_network()?;
        let mut cluster = Self::without_agents(lab)?;
        let start = |node| Agent::start_as(node, "", &adapt(cluster.manager(node, more)));
        cluster.agents = cluster.lab.nodes().map(start).collect::<Result<_>>()?;
        Ok(cluster)
    }

    /// Starts only the control plane. The Pod network and the agents are up to the caller.
    pub fn without_agents(lab: Lab) -> Result<Self> {
        let kubernetes = Kubernetes::with_server_on(lab, "x1")?;
        let Kubernetes { admin, server, lab, .. } = &kubernetes;
        let _controllers = controllers(server)?;
        eventually(TIMEOUT, "the account that Pods run as", || {
            admin.get("/api/v1/namespaces/default/serviceaccounts/default")
        })
        .context(crate::build::SETUP_FAILED)?;
        let client = Client::start(lab.host("c1"))?;
        let (kubeconfig, _proxies) = if has_bpf() {
            (server.kubeconfig(), Vec::new())
        } else {
            let user = go_account(server, admin)?;
            let pods = format!("--cluster-cidr={}", crate::pods::ALL.join(","));
            let proxies = lab.nodes().map(|node| kube_proxy_with(server, node, &[&pods]));
            (
                server.credentials().kubeconfig("go.conf", server.address(), &user)?,
                proxies.collect::<Result<_>>()?,
            )
        };
        Ok(Self {
            pods: Vec::new(),
            numbers: 0,
            client,
            _controllers,
            _proxies,
            kubeconfig,
            kubernetes,
        })
    }

    /// How the cluster starts an agent, with extra settings.
    pub fn manager(&self, node: &Host, more: &[(&str, &str)]) -> Launch {
        let settings = if has_bpf() { &SETTINGS[..] } else { &[("cp_enable", "false")] };
        managing(node, &self.kubeconfig, &[settings, more].concat())
    }

    /// Starts an agent with extra settings, killing the node's previous one. Does not wait for it.
    pub fn start_agent(&mut self, node: &str, more: &[(&str, &str)]) -> Result<()> {
        self.agents.retain(|agent| agent.host().name() != node);
        let node = self.lab.host(node);
        let agent = Agent::start_as(node, "", &self.manager(node, more))?;
        self.agents.push(agent);
        Ok(())
    }

    /// Stops the kube-proxies that a cluster without BPF has. To be called before any Service is created.
    pub fn stop_kube_proxy(&mut self) {
        self._proxies.clear();
    }

    /// Runs a test, attaching the agents' logs and status to any error.
    pub fn explain(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        test(&mut self).map_err(|error| self.explanation(&error))
    }

    /// Runs named cases one after the other, which spares each the start of a cluster. Pods and the Services of
    /// the namespace `default` are deleted between them. The error names every case that failed.
    pub fn cases(mut self, cases: &[(&str, Case)]) -> Result<()> {
        let mut failures = Vec::new();
        let filter = std::env::var("KUBE_VIP_CASE").unwrap_or_default();
        for (name, case) in cases {
            if !name.contains(&filter) {
                println!("{name}: SKIPPED by KUBE_VIP_CASE");
                continue;
            }
            let result = case(&mut self);
            println!("{name}: {}", if result.is_ok() { "ok" } else { "FAILED" });
            failures.extend(result.err().map(|it| format!("{name}: {}", self.explanation(&it))));
            self.clear()?;
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
        Ok(())
    }

    /// Deletes all Pods, and the Services of the namespace `default`.
    pub fn clear(&mut self) -> Result<()> {
        self.delete_services()?;
        let pods: Vec<String> = self.pods.iter().map(|pod| pod.name().to_owned()).collect();
        pods.iter().try_for_each(|pod| self.end_pod(pod))
    }

    fn delete_services(&self) -> Result<()> {
        const ALL: &str = "/api/v1/namespaces/default/services";
        let services = self.admin.get(ALL)?;
        let services = services["items"].as_array().into_iter().flatten();
        services
            .filter(|it| it["spec"]["type"] == "LoadBalancer")
            .filter_map(|it| it["metadata"]["name"].as_str())
            .try_for_each(|name| self.admin.delete(&format!("{ALL}/{name}")))
    }

    pub fn pods(&self) -> &[Pod] {
        &self.pods
    }

    /// Starts a ready Pod with this `app` label and returns its name.
    pub fn run_pod(&mut self, node: &str, app: &str) -> Result<String> {
        self.run_pod_with(node, app, attach_to_bridge)
    }

    /// Starts a Pod whose network is set up by `attach(node, pod)`; its name.
    pub fn run_pod_with(
        &mut self,
        node: &str,
        app: &str,
        attach: impl FnOnce(&Host, &Host) -> Result<()>,
    ) -> Result<String> {
        // Pod addresses are eventually reused, as in real clusters.
        self.numbers = self.numbers % 240 + 1;
        let pod = self.lab.pod_with(node, 9 + self.numbers, PORT, attach)?;
        let name = pod.name().to_owned();
        self.admin.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: default, \
             labels: {{app: {app}}}}}, spec: {{nodeName: {node}, containers: [{{name: it, image: it}}]}}}}"
        ))?;
        self.pods.push(pod);
        self.set_ready(&name, true)?;
        Ok(name)
    }

    /// Starts a Pod that can hold thousands of connections. Call this before a Service selects it.
    pub fn run_large_pod(&mut self, node: &str, app: &str) -> Result<()> {
        self.run_pod(node, app)?;
        self.pods.last_mut().context("no Pod")?.serve_apart(PORT)
    }

    /// Sets a Pod's `Ready` condition.
    pub fn set_ready(&self, name: &str, ready: bool) -> Result<()> {
        let pod = self.pods.iter().find(|pod| pod.name() == name);
        let pod = pod.with_context(|| format!("no Pod {name}"))?;
        let (node, pod) = (pod.node(), pod.host());
        let [v4, v6] = [IpAddr::from(pod.v4()), pod.v6().into()];
        let status = json!({
            "phase": "Running",
            "hostIP": node.v4(),
            "podIP": v4,
            "podIPs": [{ "ip": v4 }, { "ip": v6 }],
            "conditions": [{ "type": "Ready", "status": if ready { "True" } else { "False" } }],
        });
        self.admin.set_status(&path_of_pod(name), &status)
    }

    /// Stops or restarts a Pod's server, without telling Kubernetes.
    pub fn set_listening(&mut self, name: &str, listens: bool) -> Result<()> {
        let pod = self.pods.iter_mut().find(|pod| pod.name() == name);
        pod.with_context(|| format!("no Pod {name}"))?.listen(listens.then_some(PORT))
    }

    /// Marks a Pod as terminating, leaving its server running.
    pub fn drain_pod(&self, name: &str) -> Result<()> {
        self.admin.delete_within(&path_of_pod(name), 30)
    }

    /// Replaces each Pod by one on the next node. An old Pod closes its listener as soon as it is deleted.
    pub fn roll_pods(&mut self, app: &str) -> Result<()> {
        const STEP: Duration = Duration::from_millis(1500);

        let nodes = self.node_names();
        for _ in 0..self.pods.len() {
            let old = self.pods[0].name().to_owned();
            let position = nodes.iter().position(|node| node == self.pods[0].node().name());
            self.run_pod(&nodes[(position.unwrap_or(0) + 1) % nodes.len()], app)?;
            // As with `minReadySeconds`.
            std::thread::sleep(STEP / 3);

            self.drain_pod(&old)?;
            self.set_listening(&old, false)?;
            std::thread::sleep(STEP);
            self.end_pod(&old)?;
        }
        Ok(())
    }

    /// Kills and deletes a Pod.
    pub fn end_pod(&mut self, name: &str) -> Result<()> {
        self.pods.retain(|pod| pod.name() != name);
        self.admin.delete(&path_of_pod(name))
    }

    pub fn end_pods(&mut self, node: &str) -> Result<()> {
        let there = self.pods.iter().filter(|pod| pod.node().name() == node);
        let there: Vec<_> = there.map(|pod| pod.name().to_owned()).collect();
        there.iter().try_for_each(|name| self.end_pod(name))
    }

    /// Creates a dual-stack Service for `app` on TCP and UDP port 80.
    pub fn serve(&self, name: &str, app: &str, metadata: &str) -> Result<()> {
        self.serve_with(name, app, metadata, "ipFamilyPolicy: PreferDualStack")
    }

    /// Like `serve`, with custom `spec` fields.
    pub fn serve_with(&self, name: &str, app: &str, metadata: &str, spec: &str) -> Result<()> {
        self.admin.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: default, {metadata}}}, \
             spec: {{type: LoadBalancer, selector: {{app: {app}}}, {spec}, \
             ports: [{{name: web, port: 80, targetPort: {PORT}}}, \
             {{name: dns, protocol: UDP, port: 80, targetPort: {PORT}}}]}}}}"
        ))
    }

    pub fn service(&self, name: &str) -> Result<Value> {
        self.admin.get(&format!("/api/v1/namespaces/default/services/{name}"))
    }

    /// The addresses in the Service's `status.loadBalancer.ingress`.
    pub fn ingress(&self, name: &str) -> Result<Vec<String>> {
        let service = self.service(name)?;
        let reported =
            service["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
        Ok(reported.filter_map(|it| it["ip"].as_str().map(str::to_owned)).collect())
    }

    /// Waits until the Service's status lists exactly these addresses.
    pub fn expect_status(&self, name: &str, addresses: &[&str]) -> Result<()> {
        eventually(TIMEOUT, "the Service's status", || {
            let reported = self.ingress(name)?;
            ensure!(reported == addresses, "{name} is at {reported:?}, not at {addresses:?}");
            Ok(())
        })
    }

    /// Like `expect_status`, and waits until the Service names an owner, since a status may precede the endpoints.
    pub fn expect_ingress(&self, name: &str, addresses: &[&str]) -> Result<()> {
        self.expect_status(name, addresses)?;
        eventually(TIMEOUT, "the Service's owner", || {
            let service = self.service(name)?;
            let owner = &service["metadata"]["annotations"]["kube-vip.io/vipHost"];
            ensure!(owner.is_string(), "{name} names none");
            Ok(())
        })
    }

    /// Waits until the Service has exactly one event with this reason and note, across all nodes.
    pub fn expect_event(&self, name: &str, reason: &str, note: &str) -> Result<()> {
        if !has_bpf() {
            println!("not checked: event {reason}, since Go kube-vip's RBAC allows none");
            return Ok(());
        }
        let uid = self.service(name)?["metadata"]["uid"].take();
        let uid = uid.as_str().context("no uid")?;
        let path = "/api/v1/namespaces/default/events?fieldSelector=involvedObject.kind%3DService";
        let about = format!("{path},involvedObject.uid%3D{uid},involvedObject.name%3D{name}");
        eventually(TIMEOUT, "an event", || {
            let events = self.admin.get(&about)?;
            let events = events["items"].as_array().cloned().unwrap_or_default();
            let is_selected = |event: &&Value| {
                let message = event["message"].as_str().unwrap_or_default();
                event["reason"] == reason && message.contains(note)
            };
            let count = events.iter().filter(is_selected).count();
            ensure!(count == 1, "{name} has {count} {reason} events with {note}: {events:#?}");
            Ok(())
        })
    }

    /// Waits until a node answers for `address`.
    pub fn expect_owner(&self, address: &str) -> Result<()> {
        let address = address.parse()?;
        eventually(TIMEOUT, "an owner", || self.lab.owner_of(address).map(drop))
    }

    /// Checks that external TCP and UDP traffic reaches all Pods evenly and keeps its source address.
    pub fn expect_all_pods(&self, address: IpAddr) -> Result<()> {
        let seen = self.lab.host("c1").address_like(address);
        self.expect_all_pods_see(&self.client, seen, address)
    }

    /// Like `expect_all_pods`, for a client that Pods see as `seen`.
    pub fn expect_all_pods_see(
        &self,
        client: &Client,
        seen: IpAddr,
        address: IpAddr,
    ) -> Result<()> {
        const COUNT: usize = 300;
        let target = SocketAddr::new(address, 80);
        let mut names: Vec<&str> = self.pods.iter().map(Pod::name).collect();
        names.sort_unstable();
        // kube-proxy masquerades.
        let sees_client =
            |report: &Report| if has_bpf() { report.expect_client(seen) } else { Ok(()) };
        let fits = |report: Report| {
            report.expect_all(COUNT)?;
            report.expect_even(&names, 0.5)?;
            sees_client(&report)
        };
        eventually(TIMEOUT, "all Pods behind the address", || {
            let report = client.connect(Burst::new(target, 60).timeout(TIMEOUT / 30))?;
            report.expect_all(60)?;
            let reached: BTreeSet<&str> = report.by_host.keys().map(String::as_str).collect();
            ensure!(reached.iter().eq(&names), "{reached:?} instead of {names:?}");
            // The owner uses NAT until peers are discovered in this address family, and its table may lag behind
            // those of the Pods' nodes.
            sees_client(&report)?;
            fits(client.connect(Burst::new(target, COUNT))?).context("TCP")
        })?;

        // No datagram may be lost. But a node whose table lags keeps the flows that visit it, which skews the shares.
        let delivery = eventually(TIMEOUT, "UDP at all Pods", || {
            let report = client.send(Burst::new(target, COUNT).at_once(16))?;
            let delivery = report.expect_all(COUNT);
            if delivery.is_ok() {
                fits(report)?;
            }
            Ok(delivery)
        })?;
        delivery.context("UDP")
    }
}

fn path_of_pod(name: &str) -> String {
    format!("/api/v1/namespaces/default/pods/{name}")
}
