//! A control plane fixture: nodes with one API server each, a shared etcd, and agents that hold the VIP. As in a
//! static Pod, each agent uses its local API server. It has only the permissions from `kube-vip manifest rbac`.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::agent::{Agent, Launch, program};
use crate::api_proxy::{ApiProxy, ApiProxyMode};
use crate::apiserver::{ApiServer, PORT, kubernetes_program};
use crate::build::{Lab, VIPS};
use crate::credentials::{Credentials, User};
use crate::etcd::Etcd;
use crate::host::Host;
use crate::inspect::Snapshot;
use crate::owner_poll::{OwnerPoller, expect_one_answer, outage};
use crate::profile::{self, GO_RBAC, has_bpf};
use crate::topology::Topology;
use crate::wait::eventually;

/// Long enough for a Lease to expire on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The Lease that elects the VIP's owner.
pub const LEASE: &str = "plndr-cp-lock";

/// The settings of `kube-vip manifest pod` for ARP mode, with a short lease duration.
pub fn managing(node: &Host, kubeconfig: &Path, more: &[(&str, &str)]) -> Launch {
    let kubeconfig = kubeconfig.display().to_string();
    let usual = [
        ("vip_arp", "true"),
        ("port", "6443"),
        ("vip_nodename", node.name()),
        ("vip_interface", "eth0"),
        ("vip_subnet", "32"),
        ("dns_mode", "first"),
        ("dhcp_mode", "ipv4"),
        ("cp_enable", "true"),
        ("cp_namespace", "kube-system"),
        ("svc_enable", "true"),
        ("svc_leasename", "plndr-svcs-lock"),
        ("vip_leaderelection", "true"),
        ("vip_leasename", LEASE),
        ("vip_leaseduration", "5"),
        ("vip_renewdeadline", "3"),
        ("vip_retryperiod", "1"),
        ("address", "10.77.0.100,fd77::100"),
        ("prometheus_server", ":2112"),
        ("k8s_config_file", &kubeconfig),
    ];
    let all = usual.iter().chain(more);
    all.fold(profile::manager(), |launch, (name, it)| launch.environment(name, it))
}

/// n1 to n3 with API servers and agents, etcd on x1, and a client c1.
#[derive(Debug)]
pub struct ControlPlane {
    agents: Vec<Agent>,
    gates: Vec<ApiProxy>,
    servers: Vec<ApiServer>,
    etcd: Etcd,
    credentials: Arc<Credentials>,
    /// Node snapshots from before the agents started.
    found: Vec<Snapshot>,
    has_lease: bool,
    pub lab: Lab,
}

impl ControlPlane {
    /// Starts the cluster and waits for an owner. `more` adds environment variables for the agents.
    pub fn start(more: &[(&str, &str)]) -> Result<Self> {
        let lab = Lab::new(&Topology::bridge(3, 1)?.and("x1")?)?;
        let nodes: Vec<&Host> = lab.nodes().collect();
        let credentials = Arc::new(Credentials::new(&lab.directory().join("kubernetes"), &nodes)?);
        let etcd = Etcd::start(lab.host("x1"))?;
        let server =
            |node: &&Host| ApiServer::launch(node, node.v4().into(), &credentials, &etcd.url());
        let mut servers = nodes.iter().map(server).collect::<Result<Vec<_>>>()?;
        servers.iter_mut().try_for_each(ApiServer::wait_ready)?;
        let gate = |node: &&Host| ApiProxy::start(node, &credentials, PORT);
        let gates = nodes.iter().map(gate).collect::<Result<Vec<_>>>()?;
        let found = nodes.iter().map(|node| node.snapshot()).collect::<Result<Vec<_>>>()?;
        nodes.iter().try_for_each(|node| servers[0].register(node, true))?;
        let (agents, has_lease) = (Vec::new(), more.iter().all(|(_, value)| *value != "vrrp"));
        let mut plane = Self { agents, gates, servers, etcd, credentials, found, has_lease, lab };
        plane.grant(&plane.rights()?)?;
        plane.give_token("first")?;
        let kubeconfig = plane.credentials.kubeconfig(
            "kube-vip.conf",
            ApiProxy::address(),
            &User::Token(plane.token_file()),
        )?;
        for node in plane.lab.nodes() {
            let mut launch = managing(node, &kubeconfig, more);
            if more.contains(&("svc_enable", "false")) {
                launch = launch.instance("control-plane");
            }
            plane.agents.push(Agent::start_as(node, "", &launch)?);
        }
        plane.owner()?;
        Ok(plane)
    }

    /// Runs a test, attaching the agents' logs to any error. Also fails if an agent logged an address conflict, which
    /// a handover must not cause.
    pub fn explain(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let mut done = test(&mut self);
        let conflict = |agent: &&Agent| agent.log().contains("address conflict");
        if let (Ok(()), Some(agent)) = (&done, self.agents.iter().find(conflict)) {
            done = Err(anyhow::anyhow!("{:?} logged an address conflict", agent.host()));
        }
        done.map_err(|error| {
            let logs = self.agents.iter();
            let logs = logs.map(|it| format!("== {} ==\n{}", it.host().name(), it.log()));
            anyhow::anyhow!("{error:#}\n{}", logs.collect::<Vec<_>>().join("\n"))
        })
    }

    /// Runs one test stage while checking that no VIP has two owners. Returns the longest outage.
    pub fn stage(
        &mut self,
        name: &str,
        part: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Duration> {
        let questions = VIPS.map(|vip| OwnerPoller::start(self.lab.host("c1"), vip));
        // Let the first probes be answered before the stage starts.
        std::thread::sleep(Duration::from_millis(100));
        let from = Instant::now();
        part(self).with_context(|| name.to_owned())?;
        let to = Instant::now();
        eventually(TIMEOUT, "an answer at the end", || self.lab.owner_of(VIPS[0]))
            .with_context(|| name.to_owned())?;
        let mut longest = Duration::ZERO;
        for questions in questions {
            let questions = questions?.finish_answered()?;
            expect_one_answer(&questions).with_context(|| name.to_owned())?;
            longest = longest.max(outage(&questions, from, to)?);
        }
        println!("{name}: {:?}, longest outage {longest:?}", from.elapsed());
        Ok(longest)
    }

    /// The one node that answers for both addresses and that the Lease names.
    pub fn owner(&self) -> Result<String> {
        self.owner_other_than("nobody")
    }

    /// Waits for an owner other than `old`.
    pub fn owner_other_than(&self, old: &str) -> Result<String> {
        eventually(TIMEOUT, "an owner", || {
            let [v4, v6] = VIPS.map(|vip| self.lab.owner_of(vip));
            let (v4, v6, holder) = (v4?, v6?, if self.has_lease { self.holder()? } else { None });
            ensure!(
                v4 == v6 && holder.as_ref() == self.has_lease.then_some(&v4),
                "{v4}, {v6}, {holder:?}"
            );
            ensure!(v4 != old, "still {old}");
            Ok(v4)
        })
    }

    /// The Lease holder.
    pub fn holder(&self) -> Result<Option<String>> {
        self.ask(|server| server.holder(LEASE))
    }

    /// All nodes except `than`.
    pub fn others(&self, than: &str) -> Vec<String> {
        let names = self.lab.nodes().map(|node| node.name().to_owned());
        names.filter(|name| name != than).collect()
    }

    #[track_caller]
    pub fn agent(&mut self, node: &str) -> &mut Agent {
        let at = self.number(node);
        &mut self.agents[at]
    }

    #[track_caller]
    pub fn server(&mut self, node: &str) -> &mut ApiServer {
        let at = self.number(node);
        &mut self.servers[at]
    }

    /// The proxy between a node's agent and its API server.
    #[track_caller]
    pub fn gate(&self, node: &str) -> &ApiProxy {
        &self.gates[self.number(node)]
    }

    /// Sets the behaviour of all API proxies.
    pub fn set_gates(&self, answers: ApiProxyMode) {
        self.gates.iter().for_each(|gate| gate.set(answers));
    }

    /// Tries each API server until one succeeds.
    pub fn ask<T>(&self, question: impl Fn(&ApiServer) -> Result<T>) -> Result<T> {
        let mut last = None;
        for server in &self.servers {
            match question(server) {
                Ok(answer) => return Ok(answer),
                Err(error) => last = Some(error),
            }
        }
        Err(last.context("there is no API server")?)
    }

    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Runs `kubectl` as admin on `from`, against the API at `address`.
    pub fn kubectl(&self, from: &Host, address: IpAddr, words: &[&str]) -> Result<String> {
        let name = format!("{address}.conf").replace(':', "-");
        let path = self.credentials.kubeconfig(&name, (address, PORT).into(), &User::Admin)?;
        kubectl(from, &path, words)
    }

    /// Checks that `kubectl` reaches the API through the VIPs from every host, including the owner.
    pub fn expect_kubectl_everywhere(&self) -> Result<()> {
        for host in self.lab.hosts() {
            for vip in VIPS {
                let output = self.kubectl(host, vip, &["get", "nodes", "-o", "name"])?;
                ensure!(output == "node/n1\nnode/n2\nnode/n3\n", "{host:?} at {vip}: {output}");
            }
        }
        Ok(())
    }

    /// Runs `kubectl` on x1 against any working API server.
    pub fn administer(&self, words: &[&str]) -> Result<String> {
        self.ask(|server| kubectl(self.lab.host("x1"), &server.kubeconfig(), words))
    }

    /// The output of `kube-vip manifest rbac`, or Go kube-vip's RBAC rules when testing without BPF.
    pub fn rights(&self) -> Result<String> {
        if !has_bpf() {
            return Ok(GO_RBAC.to_owned());
        }
        let program = program()?.display().to_string();
        self.lab.host("x1").run(&[&program, "manifest", "rbac"])
    }

    /// Applies a manifest with `kubectl apply`.
    pub fn grant(&self, manifest: &str) -> Result<()> {
        let path = self.credentials.file("manifest.yaml");
        fs::write(&path, manifest)?;
        self.administer(&["apply", "-f", &path.display().to_string()]).map(drop)
    }

    /// Rotates the agents' token, as a kubelet does.
    pub fn give_token(&self, name: &str) -> Result<()> {
        let (path, token) = (self.token_file(), self.ask(|server| server.token(name))?);
        let new = path.with_extension("new");
        fs::write(&new, token)?;
        fs::rename(&new, &path).context("changing the agents' token")
    }

    pub fn token_file(&self) -> PathBuf {
        self.credentials.file("token")
    }

    /// etcd runs on x1, so node faults do not affect it.
    pub fn etcd(&mut self) -> &mut Etcd {
        &mut self.etcd
    }

    pub fn restart_servers(&mut self) -> Result<()> {
        self.servers.iter_mut().try_for_each(ApiServer::relaunch)?;
        self.servers.iter_mut().try_for_each(ApiServer::wait_ready)
    }

    /// Checks that a node is back in its state from before the agent started.
    pub fn expect_as_found(&self, node: &str) -> Result<()> {
        self.found[self.number(node)].expect_same(&self.lab.host(node).snapshot()?)
    }

    /// The nodes whose API servers a client reaches through the VIP. Fails if any connection does.
    pub fn reached(&self) -> Result<BTreeSet<String>> {
        crate::api_client::servers(self.lab.host("c1"), VIPS[0], &self.credentials, 40)
    }

    #[track_caller]
    fn number(&self, node: &str) -> usize {
        let found = self.lab.nodes().position(|host| host.name() == node);
        found.unwrap_or_else(|| panic!("the lab has no node {node}"))
    }
}

/// Runs `kubectl` with a per-host `HOME` for its discovery cache.
pub fn kubectl(from: &Host, kubeconfig: &Path, words: &[&str]) -> Result<String> {
    let home = format!("HOME={}", from.directory().display());
    let config = format!("--kubeconfig={}", kubeconfig.display());
    let program = kubernetes_program("kubectl")?;
    let program = program.to_str().context("a path that is not UTF-8")?;
    from.run(
        &[&["env", &home, "GOGC=off", program, &config, "--request-timeout=5s"], words].concat(),
    )
}
