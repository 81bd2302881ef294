//! The Kubernetes fixture: one or several API servers, and an agent on every node.

use std::iter::once;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::Value;

use crate::admin::Admin;
use crate::agent::Agent;
use crate::apiserver::ApiServer;
use crate::build::{Lab, VIPS};
use crate::credentials::Credentials;
use crate::etcd::Etcd;
use crate::wait::eventually;
use crate::{Host, Launch, profile};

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

#[derive(Debug)]
pub struct Kubernetes {
    pub agents: Vec<Agent>,
    pub admin: Admin,
    pub server: ApiServer,
    /// Further API servers that share the first one's etcd.
    replicas: Vec<ApiServer>,
    /// Whether a Lease elects the control plane's owner.
    pub(crate) has_lease: bool,
    pub lab: Lab,
}

impl Kubernetes {
    /// Starts agents for the control plane's VIPs, with these extra variables. Does not wait for them.
    pub fn start(lab: Lab, more: &[(&str, &str)]) -> Result<Self> {
        Self::without_agents(lab)?
            .launch(|cluster, node| Ok(managing(node, &cluster.server.kubeconfig(), more)))
    }

    pub fn without_agents(lab: Lab) -> Result<Self> {
        Self::with_server_on(lab, "n1")
    }

    /// Starts no agents.
    pub fn with_server_on(lab: Lab, host: &str) -> Result<Self> {
        let server = ApiServer::start(lab.host(host))?;
        lab.nodes().try_for_each(|node| server.register(node, true))?;
        Self::new(lab, server)
    }

    /// Starts an API server on every node, and their etcd on `etcd_host`.
    pub(crate) fn replicated(lab: Lab, etcd_host: &str) -> Result<Self> {
        let nodes: Vec<&Host> = lab.nodes().collect();
        let credentials = Arc::new(Credentials::new(&lab.directory().join("kubernetes"), &nodes)?);
        let etcd = Etcd::start(lab.host(etcd_host))?;
        let launch =
            |node: &Host| ApiServer::launch(node, node.v4().into(), &credentials, &etcd.url());
        let mut replicas = lab.nodes().map(launch).collect::<Result<Vec<_>>>()?;
        replicas.iter_mut().try_for_each(ApiServer::wait_ready)?;
        let mut server = replicas.remove(0);
        server.own_etcd = Some(etcd);
        lab.nodes().try_for_each(|node| server.register(node, true))?;
        Ok(Self { replicas, ..Self::new(lab, server)? })
    }

    /// Registers no nodes and starts no agents.
    pub fn new(lab: Lab, server: ApiServer) -> Result<Self> {
        let admin = Admin::new(&server, server.host())?;
        Ok(Self { agents: Vec::new(), admin, server, replicas: Vec::new(), has_lease: true, lab })
    }

    pub fn launch(mut self, launch: impl Fn(&Self, &Host) -> Result<Launch>) -> Result<Self> {
        let agents = self.lab.nodes().map(|node| Agent::start_as(node, "", &launch(&self, node)?));
        self.agents = agents.collect::<Result<_>>()?;
        Ok(self)
    }

    #[track_caller]
    pub fn agent(&mut self, node: &str) -> &mut Agent {
        let found = self.agents.iter_mut().find(|agent| agent.host().name() == node);
        found.unwrap_or_else(|| panic!("no agent on {node}"))
    }

    fn servers(&mut self) -> impl Iterator<Item = &mut ApiServer> {
        once(&mut self.server).chain(&mut self.replicas)
    }

    #[track_caller]
    pub fn server(&mut self, host: &str) -> &mut ApiServer {
        let found = self.servers().find(|server| server.host().name() == host);
        found.unwrap_or_else(|| panic!("no API server on {host}"))
    }

    pub fn restart_servers(&mut self) -> Result<()> {
        self.servers().try_for_each(ApiServer::relaunch)?;
        self.servers().try_for_each(ApiServer::wait_ready)
    }

    /// Tries each API server until one succeeds.
    pub fn ask<T>(&self, request: impl Fn(&ApiServer) -> Result<T>) -> Result<T> {
        let first = request(&self.server);
        self.replicas.iter().fold(first, |result, server| result.or_else(|_| request(server)))
    }

    pub fn etcd(&mut self) -> &mut Etcd {
        self.server.own_etcd.as_mut().expect("the first API server owns etcd")
    }

    pub fn credentials(&self) -> &Credentials {
        self.server.credentials()
    }

    pub fn current_holder(&self) -> Result<Option<String>> {
        self.ask(|server| server.holder(LEASE))
    }

    /// Waits until the control plane's Lease has a holder.
    pub fn holder(&self) -> Result<String> {
        eventually(TIMEOUT, "a holder", || self.current_holder()?.context("no holder"))
    }

    /// Waits until that holder answers for both VIPs.
    pub fn owner(&self) -> Result<String> {
        self.owner_other_than("")
    }

    pub fn owner_other_than(&self, old: &str) -> Result<String> {
        eventually(TIMEOUT, "an owner", || {
            let [v4, v6] = VIPS.map(|vip| self.lab.owner_of(vip));
            let (v4, v6) = (v4?, v6?);
            let holder = if self.has_lease { self.current_holder()? } else { None };
            ensure!(
                v4 == v6 && holder.as_ref() == self.has_lease.then_some(&v4),
                "{v4}, {v6}, {holder:?}"
            );
            ensure!(v4 != old, "still {old}");
            Ok(v4)
        })
    }

    /// Runs a test, attaching the agents' logs and status to any error.
    pub fn explain(mut self, test: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        test(&mut self).map_err(|error| self.explanation(&error))
    }

    /// Appends the agents' logs and status to `error`.
    pub fn explanation(&self, error: &anyhow::Error) -> anyhow::Error {
        let logs = self.agents.iter().map(|agent| {
            let status = agent.cli(&["status", "-o", "wide"]);
            let status = status.unwrap_or_else(|error| format!("{error:#}"));
            format!("== {} ==\n{}\n{status}", agent.host().name(), agent.log())
        });
        // The summaries come first, because a test run ends with only the first lines of each error.
        let summaries = self.agents.iter().map(summary);
        anyhow!("{error:#}\n{}", summaries.chain(logs).collect::<Vec<_>>().join("\n"))
    }

    pub fn status_of(&self, name: &str) -> Result<Value> {
        let agent = self.agents.iter().find(|agent| agent.host().name() == name);
        agent.with_context(|| format!("no agent on {name}"))?.status()
    }
}

/// One line with the addresses that an agent owns, and the first trouble of its Services.
fn summary(agent: &Agent) -> String {
    let host = agent.host().name();
    let Ok(status) = agent.status() else { return format!("{host} has no status") };

    let vips = || status["vips"].as_array().into_iter().flatten();
    let owned = vips().filter(|vip| vip["owned"] == true).count();
    let services = status["services"].as_array().into_iter().flatten();
    let trouble = services.filter_map(|service| service["troubles"][0]["text"].as_str()).next();
    format!("{host} owns {owned} of {}: {}", vips().count(), trouble.unwrap_or("no trouble"))
}
