//! A cluster with kube-proxy and one Service of nginx Pods, whose address is on n1.

use std::fs;
use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{BACKEND_PORT, Host, Lab, Process, Services, Topology, eventually, kube_proxy};
use serde_json::json;

use super::wrk::{self, Workload};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 110);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Time for all nodes to apply a change, once the owner has.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Leftovers of earlier rounds would stall kube-proxy's NAT, and flatter kube-vip.
const NO_TIME_WAIT: [(&str, &str); 1] = [("net.ipv4.tcp_max_tw_buckets", "0")];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Balancer {
    KubeVip,
    /// No program of ours runs in its cluster.
    KubeProxy,
}

pub(super) struct Site {
    servers: Vec<Process>,
    _proxies: Vec<Process>,
    cluster: Services,
}

impl Site {
    pub(super) fn start(balancer: Balancer, nodes: usize) -> Result<Self> {
        let lab = Lab::new(&Topology::bridge(nodes, 1)?.and("x1")?.untouched())?;
        lab.pod_network()?;
        lab.host("c1").sysctl(&NO_TIME_WAIT)?;

        let mut cluster = Services::without_agents(lab)?;
        let proxies = cluster.lab.nodes().map(|node| kube_proxy(&cluster.server, node));
        let _proxies = proxies.collect::<Result<_>>()?;

        cluster.serve_with("web", "web", "", &format!("loadBalancerIP: {ADDRESS}"))?;
        match balancer {
            Balancer::KubeVip => start_agents(&mut cluster)?,
            Balancer::KubeProxy => assign_address(&cluster)?,
        }
        Ok(Self { servers: Vec::new(), _proxies, cluster })
    }

    pub(super) fn set_datapath(&mut self, path: &str) -> Result<()> {
        for agent in &mut self.cluster.agents {
            agent.restart_with("vip_datapath", path)?;
            eventually(TIMEOUT, "the new datapath", || {
                ensure!(agent.status()?["kubernetes"]["datapaths"]["default/web"]["path"] == path);
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Limits what each node sends.
    pub(super) fn limit_links(&self, mbits: f64) -> Result<()> {
        for node in self.cluster.lab.nodes() {
            node.shell(&format!(
                "tc qdisc add dev eth0 root tbf rate {mbits}mbit burst 128k latency 20ms"
            ))?;
        }
        Ok(())
    }

    /// Returns once the Pod gets requests.
    pub(super) fn add_pod(&mut self, node: &str) -> Result<()> {
        let name = self.cluster.run_pod(node, "web")?;
        self.cluster.set_listening(&name, false)?;
        self.servers.push(nginx(self.cluster.pods().last().context("no Pod")?.host())?);

        let request = format!("curl -sS -m 1 --noproxy '*' http://{ADDRESS}/name");
        eventually(TIMEOUT, "an answer from the new Pod", || {
            let answer = self.cluster.lab.host("c1").shell(&request)?;
            ensure!(answer == name, "{answer} has answered");
            Ok(())
        })?;

        sleep(SETTLE_TIME);
        Ok(())
    }

    pub(super) fn remove_pods(&mut self) -> Result<()> {
        self.servers.clear();
        for node in self.cluster.node_names() {
            self.cluster.end_pods(&node)?;
        }
        Ok(())
    }

    /// Bytes a second.
    pub(super) fn measure(&self, workload: Workload) -> Result<f64> {
        for node in self.cluster.lab.nodes() {
            node.shell("conntrack --flush")?;
        }
        wrk::run(self.cluster.lab.host("c1"), ADDRESS, workload)
    }
}

/// The first agent takes the Lease, and keeps it.
fn start_agents(cluster: &mut Services) -> Result<()> {
    let pod = cluster.run_pod("n1", "web")?;
    for node in cluster.node_names() {
        cluster.start_agent(&node, &[])?;
        cluster.agent(&node).wait_until("an owner", |status| status["vips"][0]["owner"] == "n1")?;
    }
    cluster.end_pod(&pod)
}

/// Does what Go kube-vip does on its leader.
fn assign_address(cluster: &Services) -> Result<()> {
    cluster.lab.host("n1").shell(&format!("ip address add {ADDRESS} dev eth0"))?;

    let status = json!({ "loadBalancer": { "ingress": [{ "ip": ADDRESS }] } });
    cluster.admin.set_status("/api/v1/namespaces/default/services/web", &status)
}

fn nginx(pod: &Host) -> Result<Process> {
    let directory = pod.directory();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{
           access_log off; sendfile on; keepalive_requests 1000000;
           server {{ listen {BACKEND_PORT}; root .; location /name {{ return 200 {}; }} }}
         }}",
        pod.name()
    );
    fs::write(directory.join("nginx.conf"), config)?;
    fs::write(directory.join("large"), vec![0; 1 << 20])?;
    pod.sysctl(&NO_TIME_WAIT)?;

    let mut command = pod.command("nginx");
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(directory);
    pod.spawn("nginx", command).context("failed to start nginx; install the package `nginx`")
}
