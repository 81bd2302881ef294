//! One lab: nodes with kube-proxy, an API server, a router and clients.

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{
    Admin, Agent, ApiServer, BY_BGP, Host, Lab, Launch, Pod, Process, Router, Topology, eventually,
    frr_for_nodes, go_account, kube_proxy_with, managing,
};
use serde_json::json;

use super::faults::exclusion_label;
use super::ip::Ip;
use super::servers::Servers;
use super::surroundings::{self, Running, rulesets};
use crate::names::name;
use crate::options::Options;
use crate::plan::Mode;
use crate::plan::sequence::{Node, Place};
use crate::plan::surroundings::{Surrounding, Surroundings};

pub(super) const API_HOST: &str = "x1";
pub(super) const OBSERVER: &str = "c3";
pub(super) const BANNED: &str = "c4";

const TIMEOUT: Duration = Duration::from_secs(90);

/// After repeated outages of the API server, client-go waits up to a minute before it watches, and again before it lists.
const WATCH_TIMEOUT: Duration = Duration::from_secs(150);

/// What holds the addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    Ours,
    /// The test assigns each address to one node.
    Static,
    Go(PathBuf),
}

pub(super) struct LabNode {
    pub host: Host,
    pub ip: Ip,
    /// One namespace has the addresses of all backend Pods of the node, which makes Pods cheap.
    pub backends: Pod,
    pub backends_ip: Ip,
    client_pod: Pod,
    pub kube_proxy: Process,
}

pub(super) struct Side {
    pub holder: Holder,
    pub is_routed: bool,
    pub surroundings: Surroundings,
    pub servers: Servers,
    pub switch: Ip,
    bridge: Ip,
    agents: Vec<Mutex<Agent>>,
    nodes: Vec<LabNode>,
    admin: Mutex<Admin>,
    api_server: Mutex<ApiServer>,
    _router: Option<Router>,
    _running: Running,
    pub lab: Lab,
}

impl Side {
    pub(super) fn start(holder: Holder, mode: Mode, options: &Options) -> Result<Self> {
        let lab = start_lab(&holder, mode)?;
        let is_routed = holder == Holder::Ours && mode == Mode::Bgp;
        let router = if is_routed { Some(frr_for_nodes(&lab, "")?) } else { None };

        let surroundings = options.surroundings.clone();
        let running = surroundings::start(&lab, &surroundings)?;
        if surroundings.has(Surrounding::Rulesets) {
            rulesets::load(&lab, options.seed, 1, is_routed)?;
        }

        let api_server = ApiServer::start(lab.host(API_HOST))?;
        let admin = Admin::new(&api_server, api_server.host())?;
        let mut nodes = Vec::new();
        for host in lab.nodes() {
            nodes.push(start_node(&lab, host, &api_server, &admin, &surroundings)?);
        }
        for node in Node::all() {
            if surroundings.lacks_route(node) {
                let path = format!("/api/v1/nodes/{}", name(&node));
                admin.merge(&path, &exclusion_label(Some("true")))?;
            }
        }

        let mut kubeconfig = api_server.kubeconfig();
        if !mode.has_bpf() {
            let user = go_account(&api_server, &admin)?;
            let credentials = api_server.credentials();
            kubeconfig = credentials.kubeconfig("go.conf", api_server.address(), &user)?;
        }

        let mut agents = Vec::new();
        if holder != Holder::Static {
            for host in lab.nodes() {
                let launch = launch(host, &kubeconfig, &holder, mode)?;
                agents.push(Mutex::new(Agent::start_as(host, "", &launch)?));
            }
        }

        Ok(Self {
            holder,
            is_routed,
            surroundings,
            servers: Servers::start(&[lab.host("c1"), lab.host("c2"), lab.host(BANNED)])?,
            switch: Ip::start(lab.wire())?,
            bridge: Ip::start_program(lab.wire(), "bridge")?,
            agents,
            nodes,
            admin: Mutex::new(admin),
            api_server: Mutex::new(api_server),
            _router: router,
            _running: running,
            lab,
        })
    }

    pub(super) fn node(&self, node: Node) -> &LabNode {
        &self.nodes[node as usize]
    }

    pub(super) fn agent(&self, node: Node) -> MutexGuard<'_, Agent> {
        lock(&self.agents[node as usize])
    }

    pub(super) fn admin(&self) -> MutexGuard<'_, Admin> {
        lock(&self.admin)
    }

    pub(super) fn api_server(&self) -> MutexGuard<'_, ApiServer> {
        lock(&self.api_server)
    }

    pub(super) fn client_host(&self, place: Place) -> &Host {
        match place.node() {
            None if place == Place::Link => self.lab.host("c1"),
            None if place == Place::Banned => self.lab.host(BANNED),
            None => self.lab.host("c2"),
            Some(node) if place.is_pod() => self.node(node).client_pod.host(),
            Some(node) => &self.node(node).host,
        }
    }

    /// Waits until our agents are ready, with the data plane that the mode is about.
    pub(super) fn wait_for_agents(&self, mode: Mode) -> Result<()> {
        for node in Node::all() {
            let mut agent = self.agent(node);
            agent.process().expect_running()?;

            eventually(TIMEOUT, "a ready agent", || {
                let status = agent.status()?;
                let has_bpf = status["data_plane"]["kind"] != "nftables";
                ensure!(status["ready"] == true, "{} is not ready: {status}", name(&node));
                ensure!(has_bpf == mode.has_bpf(), "wrong data plane: {}", status["data_plane"]);

                let peers = status["peers"].as_array().into_iter().flatten();
                let known = peers.filter(|peer| peer["version"].is_string()).count();
                ensure!(
                    !has_bpf || known + 1 >= self.nodes.len(),
                    "{} knows {known} peers",
                    name(&node)
                );
                Ok(())
            })?;
        }
        Ok(())
    }

    /// A Service's cluster IP, with its first port.
    pub(super) fn cluster_address(&self, name: &str) -> Result<SocketAddr> {
        let service = self.admin().get(&format!("/api/v1/namespaces/default/services/{name}"))?;
        let address = serde_json::from_value(service["spec"]["clusterIP"].clone())?;
        let port = serde_json::from_value(service["spec"]["ports"][0]["port"].clone())?;
        Ok(SocketAddr::new(address, port))
    }

    pub(super) fn wait_for_kube_proxies(&self, address: SocketAddr) -> Result<()> {
        for node in &self.nodes {
            node.host.in_net(|| {
                eventually(WATCH_TIMEOUT, "kube-proxy's rules", || {
                    TcpStream::connect_timeout(&address, Duration::from_millis(300))?;
                    Ok(())
                })
            })?;
        }
        Ok(())
    }

    /// Disables the node's switch port, whose carrier stays up. `ip link set` would raise an event that enables it again
    /// (`br_port_carrier_check` in `net/bridge/br_if.c`).
    pub(super) fn set_silent(&self, node: Node, is_silent: bool) -> Result<()> {
        let state = if is_silent { 0 } else { 3 };
        self.bridge.send(&format!("link set dev {} state {state}", name(&node)))
    }

    /// A fault without an effect would let every sequence pass.
    pub(super) fn check_silence(&self) -> Result<()> {
        let address = self.node(Node::N3).host.v4().to_string();
        for is_silent in [true, false] {
            self.set_silent(Node::N3, is_silent)?;
            eventually(TIMEOUT, "the effect of a silence", || {
                let ping = self.lab.host("c1").run(&["ping", "-c1", "-W0.3", &address]);
                ensure!(ping.is_err() == is_silent, "{ping:?}");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Forgets which nodes held the previous round's addresses.
    pub(super) fn flush_neighbours(&self) -> Result<()> {
        for host in ["c1", "core"] {
            self.lab.host(host).run(&["ip", "neighbour", "flush", "all"])?;
        }

        // New Pods would not inherit redirects.
        for node in &self.nodes {
            node.backends.host().run(&["ip", "-6", "route", "flush", "cache"])?;
        }
        Ok(())
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn can_cap_backoff() -> bool {
    Path::new("/proc/sys/net/ipv4/tcp_rto_max_ms").exists()
}

/// Without a cap, successive faults can hit every retransmission and keep doubling the timeout.
fn cap_backoff(host: &Host) -> Result<()> {
    if can_cap_backoff() {
        host.sysctl(&[("net.ipv4.tcp_rto_max_ms", "1000"), ("net.ipv4.tcp_retries2", "200")])?;
    }
    Ok(())
}

fn start_lab(holder: &Holder, mode: Mode) -> Result<Lab> {
    let nodes: Vec<String> = Node::all().iter().map(name).collect();
    let mut on_link: Vec<&str> = nodes.iter().map(String::as_str).collect();
    on_link.extend([API_HOST, "c1", OBSERVER]);

    let mut topology = Topology::routed(&[&on_link, &["c2", BANNED]])?;
    if *holder == Holder::Ours && mode == Mode::Xdp {
        topology = topology.native();
    }

    let lab = Lab::new(&topology)?;
    lab.pod_network()?;
    for host in lab.hosts() {
        cap_backoff(host)?;
    }

    // The router revalidates its neighbours within a round, as real ones do within minutes.
    lab.host("core").sysctl(&[
        ("net.ipv4.neigh.eth0.base_reachable_time_ms", "2000"),
        ("net.ipv6.neigh.eth0.base_reachable_time_ms", "2000"),
        ("net.ipv4.neigh.eth0.delay_first_probe_time", "1"),
        ("net.ipv6.neigh.eth0.delay_first_probe_time", "1"),
    ])?;

    // A redirect would pin this client to one next hop of a routed address.
    lab.host("c1").sysctl(&[
        ("net.ipv4.conf.all.accept_redirects", "0"),
        ("net.ipv4.conf.eth0.accept_redirects", "0"),
        ("net.ipv6.conf.eth0.accept_redirects", "0"),
    ])?;
    Ok(lab)
}

fn start_node(
    lab: &Lab,
    host: &Host,
    api_server: &ApiServer,
    admin: &Admin,
    surroundings: &Surroundings,
) -> Result<LabNode> {
    api_server.register(host, true)?;
    let labels = json!({ "metadata": { "labels": { "kubernetes.io/hostname": host.name() } } });
    admin.merge(&format!("/api/v1/nodes/{}", host.name()), &labels)?;

    // Flow tables are sized by memory. A node with 1 GiB has the smallest, which a burst can fill.
    let meminfo = host.directory().join("meminfo");
    fs::write(&meminfo, "MemTotal:        1048576 kB\n")?;
    host.run(&["mount", "--bind", &meminfo.to_string_lossy(), "/proc/meminfo"])?;

    host.sysctl(&[
        // kube-proxy reads all of conntrack at each change, so closed connections cost CPU time.
        ("net.netfilter.nf_conntrack_tcp_timeout_time_wait", "3"),
        // Linux's default, which avoids the node ports.
        ("net.ipv4.ip_local_port_range", "32768 60999"),
    ])?;

    let mut flags = vec!["--cluster-cidr=10.244.0.0/16,fd00:10:244::/48", "--vmodule=cleanup=4"];
    if surroundings.has(Surrounding::Ipvs) {
        // Without strict ARP, every node of the reference would answer for every address.
        flags.extend(["--proxy-mode=ipvs", "--ipvs-strict-arp"]);
    }
    let kube_proxy = kube_proxy_with(api_server, host, &flags)?;
    kube_proxy.prefer();

    let backends = lab.pod(host.name(), 10, 80)?;
    let client_pod = lab.pod(host.name(), 11, 80)?;
    cap_backoff(backends.host())?;
    cap_backoff(client_pod.host())?;

    Ok(LabNode {
        host: host.clone(),
        ip: Ip::start(host)?,
        backends_ip: Ip::start(backends.host())?,
        backends,
        client_pod,
        kube_proxy,
    })
}

fn launch(host: &Host, kubeconfig: &Path, holder: &Holder, mode: Mode) -> Result<Launch> {
    let mut settings = vec![("cp_enable", "false"), ("address", ""), ("vip_subnet", "32,128")];
    if mode.elects_per_service() {
        settings.push(("svc_election", "true"));
    }

    if let Holder::Go(program) = holder {
        // The Lease outlasts every fault, because the reference never fails over.
        settings.extend([("vip_leaseduration", "120"), ("vip_renewdeadline", "90")]);
        settings.push(("vip_retryperiod", "2"));

        let home = host.directory();
        fs::create_dir_all(home.join(".kube"))?;
        fs::copy(kubeconfig, home.join(".kube/config"))?;
        let launch = managing(host, kubeconfig, &settings).program(program);
        return Ok(launch.environment("HOME", &home.to_string_lossy()));
    }

    // Short enough to expire within a round.
    settings.extend([("vip_leaseduration", "8"), ("vip_renewdeadline", "6")]);
    if !mode.elects_per_service() {
        settings.push(("per_service_election_on_demand", "true"));
    }
    if !mode.has_bpf() {
        return Ok(managing(host, kubeconfig, &settings).without_programs());
    }

    settings.extend([("vip_keeponexit", "true"), ("vip_cgrouproot", "/sys/fs/cgroup")]);
    settings.push(("vip_xdpmode", if mode == Mode::Xdp { "native" } else { "tc" }));
    if mode == Mode::Bgp {
        settings.extend(BY_BGP);
    }
    Ok(managing(host, kubeconfig, &settings))
}
