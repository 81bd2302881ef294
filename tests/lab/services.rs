//! Nodes that serve Services: agents, Pods behind bridges, and beside them an API server with its own
//! controllers.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::Launch;
use crate::admin::Admin;
use crate::agent::Agent;
use crate::apiserver::ApiServer;
use crate::build::Lab;
use crate::client::{Burst, Client};
use crate::control_plane::managing;
use crate::controllers::{controllers, kube_proxy_with};
use crate::host::Host;
use crate::pods::{Pod, attach_to_bridge};
use crate::process::Process;
use crate::profile::{go_account, has_bpf};
use crate::report::Report;
use crate::topology::Topology;
use crate::wait::eventually;

/// How long a cluster may take to do what it should, on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Where Pods listen.
const PORT: u16 = 8080;

/// As `kube-vip manifest daemonset --services --arp` has it.
const SETTINGS: [(&str, &str); 3] = [
    ("cp_enable", "false"),
    ("vip_keeponexit", "true"),
    // A lab host sees a part of the machine's.
    ("vip_cgrouproot", "/sys/fs/cgroup"),
];

/// A part of a test.
pub type Case = fn(&mut Services) -> Result<()>;

/// Nodes n1 to n3 with agents that serve Services alone, the API server on x1, and a client c1.
#[derive(Debug)]
pub struct Services {
    pods: Vec<Pod>,
    /// Pods that there have been.
    numbers: u8,
    agents: Vec<Agent>,
    /// Whoever may do everything.
    pub admin: Admin,
    /// It is on c1.
    pub client: Client,
    _controllers: Process,
    _proxies: Vec<Process>,
    /// For the agents.
    kubeconfig: PathBuf,
    /// The API server.
    pub server: ApiServer,
    /// The hosts.
    pub lab: Lab,
}

impl Services {
    /// Starts it and waits until the agents know each other: before that they translate. `more` is in the
    /// agents' environment besides what is usual.
    pub fn start(more: &[(&str, &str)]) -> Result<Self> {
        Self::start_in(Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?, more)
    }

    /// The same in a lab that has more.
    pub fn start_in(lab: Lab, more: &[(&str, &str)]) -> Result<Self> {
        let all = Self::launch(lab, more, |launch| launch)?;
        eventually(PATIENCE, "answers of all data planes", || {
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

    /// Starts it with agents that are launched in another way, and does not wait for them.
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
        let server = ApiServer::start(lab.host("x1"))?;
        lab.nodes().try_for_each(|node| server.register(node, true))?;
        let _controllers = controllers(&server)?;
        let admin = Admin::new(&server, server.host())?;
        eventually(PATIENCE, "the account that Pods run as", || {
            admin.get("/api/v1/namespaces/default/serviceaccounts/default")
        })?;
        let client = Client::start(lab.host("c1"))?;
        let (pods, numbers, agents) = (Vec::new(), 0, Vec::new());
        let (kubeconfig, _proxies) = if has_bpf() {
            (server.kubeconfig(), Vec::new())
        } else {
            let user = go_account(&server, &admin)?;
            let pods = format!("--cluster-cidr={}", crate::pods::ALL.join(","));
            let proxies = lab.nodes().map(|node| kube_proxy_with(&server, node, &[&pods]));
            (
                server.credentials().kubeconfig("go.conf", server.address(), &user)?,
                proxies.collect::<Result<_>>()?,
            )
        };
        Ok(Self {
            pods,
            numbers,
            agents,
            admin,
            client,
            _controllers,
            _proxies,
            kubeconfig,
            server,
            lab,
        })
    }

    fn manager(&self, node: &Host, more: &[(&str, &str)]) -> Launch {
        let settings = if has_bpf() { &SETTINGS[..] } else { &[("cp_enable", "false")] };
        managing(node, &self.kubeconfig, &[settings, more].concat())
    }

    /// Starts an agent with extra settings, killing the node's previous one. Does not wait for it.
    pub fn start_agent(&mut self, node: &str, more: &[(&str, &str)]) -> Result<()> {
        self.agents.retain(|agent| agent.host().name() != node);
        let node = self.lab.host(node);
        self.agents.push(Agent::start_as(node, "", &self.manager(node, more))?);
        Ok(())
    }

    /// Runs a test and adds what the agents know to what it fails with.
    pub fn explain(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        test(&mut self).map_err(|error| self.explanation(&error))
    }

    /// Runs named cases one after the other, which spares each the start of a cluster. Pods and the Services of
    /// the namespace `default` are deleted between them. The error names every case that failed.
    pub fn cases(mut self, cases: &[(&str, Case)]) -> Result<()> {
        let mut failures = Vec::new();
        for (name, case) in cases {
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

    /// An error with what the agents know.
    pub fn explanation(&self, error: &anyhow::Error) -> anyhow::Error {
        let logs = self.agents.iter().map(|agent| {
            let status = agent.cli(&["status", "-o", "wide"]);
            let status = status.unwrap_or_else(|error| format!("{error:#}"));
            format!("== {} ==\n{}\n{status}", agent.host().name(), agent.log())
        });
        anyhow::anyhow!("{error:#}\n{}", logs.collect::<Vec<_>>().join("\n"))
    }

    /// The agent on a node.
    #[track_caller]
    pub fn agent(&mut self, name: &str) -> &mut Agent {
        let found = self.agents.iter_mut().find(|agent| agent.host().name() == name);
        found.unwrap_or_else(|| panic!("no agent on {name}"))
    }

    /// What the agent on a node says of itself.
    pub fn status_of(&self, name: &str) -> Result<Value> {
        let agent = self.agents.iter().find(|agent| agent.host().name() == name);
        agent.with_context(|| format!("no agent on {name}"))?.status()
    }

    /// The Pods that run.
    pub fn pods(&self) -> &[Pod] {
        &self.pods
    }

    /// Starts a Pod of this app, as a kubelet does; its name.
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
        // An address may be another Pod's after a while, as everywhere.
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

    /// The same for a Pod that is to hold thousands of connections; before a Service selects it.
    pub fn run_large_pod(&mut self, node: &str, app: &str) -> Result<()> {
        self.run_pod(node, app)?;
        self.pods.last_mut().context("no Pod")?.serve_apart(PORT)
    }

    /// Whether a Pod is ready, as its kubelet says.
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

    /// Has a Pod end when it is done with what it has.
    pub fn drain_pod(&self, name: &str) -> Result<()> {
        self.admin.delete_within(&path_of_pod(name), 30)
    }

    /// Ends a Pod, with whatever it is doing.
    pub fn end_pod(&mut self, name: &str) -> Result<()> {
        self.pods.retain(|pod| pod.name() != name);
        self.admin.delete(&path_of_pod(name))
    }

    /// Ends all Pods on a node.
    pub fn end_pods(&mut self, node: &str) -> Result<()> {
        let there = self.pods.iter().filter(|pod| pod.node().name() == node);
        let there: Vec<_> = there.map(|pod| pod.name().to_owned()).collect();
        there.iter().try_for_each(|name| self.end_pod(name))
    }

    /// A Service for the Pods of an app, at port 80 for TCP and UDP, of both IP versions.
    pub fn serve(&self, name: &str, app: &str, metadata: &str) -> Result<()> {
        self.serve_with(name, app, metadata, "ipFamilyPolicy: PreferDualStack")
    }

    /// The same with this in its `spec`.
    pub fn serve_with(&self, name: &str, app: &str, metadata: &str, spec: &str) -> Result<()> {
        self.admin.apply(&format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, namespace: default, {metadata}}}, \
             spec: {{type: LoadBalancer, selector: {{app: {app}}}, {spec}, \
             ports: [{{name: web, port: 80, targetPort: {PORT}}}, \
             {{name: dns, protocol: UDP, port: 80, targetPort: {PORT}}}]}}}}"
        ))
    }

    /// What the API says of a Service.
    pub fn service(&self, name: &str) -> Result<Value> {
        self.admin.get(&format!("/api/v1/namespaces/default/services/{name}"))
    }

    /// Where clients are told to find it.
    pub fn told(&self, name: &str) -> Result<Vec<String>> {
        let service = self.service(name)?;
        let told = service["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
        Ok(told.filter_map(|it| it["ip"].as_str().map(str::to_owned)).collect())
    }

    /// The same, soon.
    pub fn expect_told(&self, name: &str, addresses: &[&str]) -> Result<()> {
        eventually(PATIENCE, "the Service's status", || {
            let told = self.told(name)?;
            ensure!(told == addresses, "{name} is at {told:?}, not at {addresses:?}");
            Ok(())
        })
    }

    /// `kubectl describe service` shows one event of this kind, whichever nodes there are.
    pub fn expect_event(&self, name: &str, reason: &str, note: &str) -> Result<()> {
        if !has_bpf() {
            println!("not checked: event {reason}, since Go kube-vip's RBAC allows none");
            return Ok(());
        }
        let uid = self.service(name)?["metadata"]["uid"].take();
        let uid = uid.as_str().context("no uid")?;
        let path = "/api/v1/namespaces/default/events?fieldSelector=involvedObject.kind%3DService";
        let about = format!("{path},involvedObject.uid%3D{uid},involvedObject.name%3D{name}");
        eventually(PATIENCE, "an event", || {
            let events = self.admin.get(&about)?;
            let events = events["items"].as_array().cloned().unwrap_or_default();
            let is_meant = |event: &&Value| {
                let message = event["message"].as_str().unwrap_or_default();
                event["reason"] == reason && message.contains(note)
            };
            let count = events.iter().filter(is_meant).count();
            ensure!(count == 1, "{count} say {reason} of {name} with {note}: {events:#?}");
            Ok(())
        })
    }

    /// Somebody answers for an address, soon.
    pub fn expect_owner(&self, address: &str) -> Result<()> {
        let address = address.parse()?;
        eventually(PATIENCE, "an owner", || self.lab.owner_of(address).map(drop))
    }

    /// Connections and datagrams from outside come to all Pods evenly, which see who sent them.
    pub fn expect_all_pods(&self, address: IpAddr) -> Result<()> {
        let seen = self.lab.host("c1").address_like(address);
        self.expect_all_pods_see(&self.client, seen, address)
    }

    /// The same for another client, which Pods see at this address.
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
        eventually(PATIENCE, "all Pods behind the address", || {
            let report = client.connect(Burst::new(target, 60).patience(PATIENCE / 30))?;
            report.expect_all(60)?;
            let reached: BTreeSet<&str> = report.by_host.keys().map(String::as_str).collect();
            ensure!(reached.iter().eq(&names), "{reached:?} instead of {names:?}");
            // Until the agents know each other in this IP version the owner translates. Its table may be a moment
            // older than that of the Pods' nodes.
            sees_client(&report)?;
            fits(client.connect(Burst::new(target, COUNT))?).context("TCP")
        })?;
        fits(client.send(Burst::new(target, COUNT).at_once(16))?).context("UDP")
    }
}

fn path_of_pod(name: &str) -> String {
    format!("/api/v1/namespaces/default/pods/{name}")
}
