//! Bootstrap of a cluster's first node: the agent starts first and must bring up the VIP that kubeadm waits for.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{
    Agent, ApiServer, Credentials, Host, LEASE, Lab, User, VIPS, eventually, kubectl, managing,
    owner, who_has,
};

const TIMEOUT: Duration = Duration::from_secs(60);

const ADMIN: &str = "/etc/kubernetes/admin.conf";
const SUPER_ADMIN: &str = "/etc/kubernetes/super-admin.conf";

/// Impersonates the user of kubeadm's `admin.conf` (Kubernetes 1.29+), whose group initially has no permissions.
const KUBEADM_USER: &str = "    as: kubernetes-admin\n    as-groups: ['kubeadm:cluster-admins']\n";

/// Binds `kubeadm:cluster-admins` to `cluster-admin`, as kubeadm does.
const BIND: [&str; 5] = [
    "create",
    "clusterrolebinding",
    "kubeadm:cluster-admins",
    "--clusterrole=cluster-admin",
    "--group=kubeadm:cluster-admins",
];

/// n1 with an `/etc` of its own, and a client c1.
struct FirstNode {
    lab: Lab,
    credentials: Arc<Credentials>,
    vip: IpAddr,
    /// The address of n1.
    address: IpAddr,
}

impl FirstNode {
    fn new(vip: IpAddr) -> Result<Self> {
        let lab = Lab::bridge(1, 1)?;
        if vip.is_ipv6() {
            for host in lab.hosts() {
                host.run(&["ip", "-4", "addr", "flush", "dev", "eth0"])?;
            }
        }
        let node = lab.host("n1");
        let address = if vip.is_ipv4() { node.v4().into() } else { node.v6().into() };
        let credentials = Credentials::new(&node.directory().join("kubernetes"), &[node])?;
        // The `/etc/hosts` entry mimics the static Pod's `hostAliases`.
        node.shell(
            "mkdir /run/etc; cp -a /etc/. /run/etc; mount --bind /run/etc /etc
             mkdir -p /etc/kubernetes; echo '127.0.0.1 kubernetes' >>/etc/hosts",
        )?;
        Ok(Self { lab, credentials: Arc::new(credentials), vip, address })
    }

    fn node(&self) -> &Host {
        self.lab.host("n1")
    }

    fn client(&self) -> &Host {
        self.lab.host("c1")
    }

    /// An admin kubeconfig that points at the VIP, as kubeadm writes it. `more` is appended to the user entry.
    fn kubeconfig(&self, more: &str) -> Result<String> {
        let server = SocketAddr::new(self.vip, 6443);
        let path = self.credentials.kubeconfig("kubeadm.conf", server, &User::Admin)?;
        Ok(fs::read_to_string(path)? + more)
    }

    fn write(&self, path: &str, text: &str) -> Result<()> {
        self.node().feed(&["sh", "-c", "cat >$0", path], text)
    }

    fn agent(&self, kubeconfig: &str) -> Result<Agent> {
        let vip = self.vip.to_string();
        let subnet = if self.vip.is_ipv4() { "32" } else { "128" };
        let more = [
            ("address", vip.as_str()),
            ("vip_subnet", subnet),
            ("lb_enable", "true"),
            ("lb_port", "6443"),
            ("backend_health_check_interval", "1"),
        ];
        Agent::start_as(self.node(), "", &managing(self.node(), kubeconfig.as_ref(), &more))
    }

    fn server(&self) -> Result<ApiServer> {
        ApiServer::start_with(self.node(), self.address, &self.credentials)
    }

    fn expect_owner(&self) -> Result<()> {
        eventually(TIMEOUT, "the node answers for its address", || owner(self.client(), self.vip))
            .map(drop)
    }

    /// `kubectl` on the node, through the virtual IP.
    fn kubectl(&self, kubeconfig: &str, words: &[&str]) -> Result<String> {
        kubectl(self.node(), Path::new(kubeconfig), words)
    }
}

/// Runs a test, and adds the agent's log to any error.
fn explain(agent: &mut Agent, test: impl FnOnce(&mut Agent) -> Result<()>) -> Result<()> {
    test(agent).map_err(|error| anyhow::anyhow!("{error:#}\n{}", agent.log()))
}

#[test]
fn the_first_node_of_a_cluster_gets_the_address_that_kubeadm_waits_for() -> Result<()> {
    begin(VIPS[0])
}

#[test]
fn a_cluster_without_ipv4_gets_its_address_too() -> Result<()> {
    begin(VIPS[1])
}

/// Mimics `kubeadm init` up to Kubernetes 1.28: the agent starts before the API server, no Node exists, and
/// `admin.conf` points at the VIP.
fn begin(vip: IpAddr) -> Result<()> {
    let first = FirstNode::new(vip)?;
    let (node, client) = (first.node(), first.client());
    first.write(ADMIN, &first.kubeconfig("")?)?;
    let found = node.snapshot()?;
    explain(&mut first.agent(ADMIN)?, |agent| {
        agent.wait_ready()?;
        ensure!(who_has(client, vip)?.is_empty(), "an address without a Lease");

        let server = first.server()?;
        first.expect_owner()?;
        let admin = first.credentials.kubeconfig("admin.conf", (vip, 6443).into(), &User::Admin)?;
        let nodes = |from: &Host| kubectl(from, &admin, &["get", "nodes", "-o", "name"]);
        let expect_nodes = |wanted: &str| -> Result<()> {
            for from in [client, node] {
                eventually(TIMEOUT, "an answer through the VIP", || nodes(from))?;
                let reported = nodes(from)?;
                ensure!(reported == wanted, "{reported:?} instead of {wanted:?}");
            }
            Ok(())
        };
        expect_nodes("")?;
        // The Node is not ready until a network plugin is installed.
        server.register_at(node, &[first.address], false)?;
        expect_nodes("node/n1\n")?;

        ensure!(agent.stop()?.success(), "the agent exited with an error");
        ensure!(server.holder(LEASE)?.is_none(), "the Lease was not given back");
        node.snapshot().and_then(|now| found.expect_same(&now))
    })
}

#[test]
fn kubeadm_grants_admin_rights_through_the_vip() -> Result<()> {
    let first = FirstNode::new(VIPS[0])?;
    explain(&mut first.agent(ADMIN)?, |agent| {
        // The kubelet may start the Pod before kubeadm has written anything.
        agent.wait_ready()?;
        ensure!(!agent.log().contains("saved cluster state"), "a first start has none to miss");

        first.write(ADMIN, &first.kubeconfig(KUBEADM_USER)?)?;
        first.write(SUPER_ADMIN, &first.kubeconfig("")?)?;
        let _server = first.server()?;
        first.expect_owner()?;

        let refused = eventually(TIMEOUT, "an answer through the VIP", || {
            match first.kubectl(ADMIN, &["get", "nodes"]) {
                Err(error) if format!("{error:#}").contains("forbidden") => Ok(()),
                other => Err(anyhow::anyhow!("{other:?}")),
            }
        });
        refused?;
        first.kubectl(SUPER_ADMIN, &BIND)?;
        // The Kubernetes documentation recommends removing `super-admin.conf` after bootstrap.
        first.node().run(&["rm", SUPER_ADMIN])?;
        std::thread::sleep(Duration::from_secs(10));
        first.expect_owner()?;
        first.kubectl(ADMIN, &["get", "nodes"])?;
        let log = agent.log();
        ensure!(!log.contains("forbidden"), "a transient RBAC error was logged");
        ensure!(
            log.contains("super-admin.conf until kubeadm grants"),
            "the fallback was not logged"
        );
        Ok(())
    })
}

#[test]
fn without_super_admin_the_vip_starts_once_rights_are_granted() -> Result<()> {
    let first = FirstNode::new(VIPS[0])?;
    first.write(ADMIN, &first.kubeconfig(KUBEADM_USER)?)?;
    explain(&mut first.agent(ADMIN)?, |agent| {
        let server = first.server()?;
        eventually(TIMEOUT, "the log says what is missing", || {
            ensure!(agent.log().contains("super-admin.conf next to admin.conf"), "not in the log");
            Ok(())
        })?;
        ensure!(who_has(first.client(), first.vip)?.is_empty(), "an address without a Lease");
        kubectl(first.node(), &server.kubeconfig(), &BIND)?;
        first.expect_owner()
    })
}

#[test]
fn a_kubeconfig_for_the_vip_selects_the_local_api_server() -> Result<()> {
    let first = FirstNode::new(VIPS[0])?;
    first.node().shell(&format!("echo '{} api.lab' >>/etc/hosts", first.vip))?;
    let by_address = first.kubeconfig("")?;
    let by_name = by_address.replace(&first.vip.to_string(), "api.lab");
    ensure!(by_name.contains("https://api.lab:6443"), "{by_name}");
    let server = first.server()?;
    for text in [by_address, by_name] {
        first.write(SUPER_ADMIN, &text)?;
        explain(&mut first.agent(SUPER_ADMIN)?, |agent| {
            first.expect_owner()?;
            ensure!(agent.stop()?.success(), "the agent exited with an error");
            ensure!(server.holder(LEASE)?.is_none(), "the Lease was not given back");
            Ok(())
        })?;
    }
    Ok(())
}
