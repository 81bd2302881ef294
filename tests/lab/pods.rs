//! Simulates a bridge CNI plugin: a namespace per Pod, routes between the nodes' Pod CIDRs, and masquerading for
//! traffic that leaves the cluster.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::Result;

use crate::build::{Lab, join};
use crate::frame::Mac;
use crate::host::{Addresses, Host};
use crate::server::Server;
use crate::worker::Worker;

const BRIDGE: &str = "cni0";

/// The host part of the gateway address in each Pod CIDR.
const GATEWAY: u8 = 1;

/// A Pod that runs a backend server, removed on drop.
#[derive(Debug)]
pub struct Pod {
    server: Server,
    /// Set if the server runs in a separate process.
    worker: Option<Worker>,
    host: Host,
    node: Host,
}

/// The cluster CIDRs.
pub(crate) const ALL: [&str; 2] = ["10.244.0.0/16", "fd00:10:244::/48"];

fn addresses(node: &Host, number: u8) -> Addresses {
    let node = node.v4().octets()[3];
    Addresses {
        v4: Ipv4Addr::new(10, 244, node, number),
        v6: Ipv6Addr::new(0xfd00, 0x10, 0x244, node.into(), 0, 0, 0, number.into()),
        mac: Mac([0x02, 0x44, 0, 0, node, number]),
    }
}

impl Host {
    /// This node's Pod CIDRs.
    pub fn pod_ranges(&self) -> [String; 2] {
        let Addresses { v4, v6, .. } = addresses(self, 0);
        [format!("{v4}/24"), format!("{v6}/64")]
    }
}

impl Lab {
    /// Creates the Pod bridge, routes and masquerade rules on every node.
    pub fn pod_network(&self) -> Result<()> {
        for node in self.nodes() {
            // As on kubeadm and k3s nodes. The virtual machines lack the module.
            if std::fs::exists("/proc/sys/net/bridge")? {
                node.sysctl(&[
                    ("net.bridge.bridge-nf-call-iptables", "1"),
                    ("net.bridge.bridge-nf-call-ip6tables", "1"),
                ])?;
            }
            let Addresses { v4, v6, mac } = addresses(node, GATEWAY);
            let mut batch = format!(
                "link add {BRIDGE} address {mac} type bridge mcast_snooping 0 stp_state 0 forward_delay 0\n\
                 link set {BRIDGE} up\naddr add {v4}/24 dev {BRIDGE}\naddr add {v6}/64 dev {BRIDGE} nodad\n"
            );
            for other in self.nodes().filter(|other| other.name() != node.name()) {
                for (range, via) in
                    other.pod_ranges().iter().zip([IpAddr::from(other.v4()), other.v6().into()])
                {
                    writeln!(batch, "route add {range} via {via}")?;
                }
            }
            node.feed(&["ip", "-batch", "-"], &batch)?;
            let mut rules = String::new();
            for (family, (own, all)) in ["ip", "ip6"].iter().zip(node.pod_ranges().iter().zip(ALL))
            {
                writeln!(
                    rules,
                    "table {family} cni {{\nchain leaving {{\n\
                     type nat hook postrouting priority srcnat\n\
                     {family} saddr {own} {family} daddr != {all} masquerade\n}}\n}}"
                )?;
            }
            node.feed(&["nft", "-f", "-"], &rules)?;
        }
        Ok(())
    }

    /// A Pod on a node, with a server at this port.
    pub fn pod(&self, node: &str, number: u8, port: u16) -> Result<Pod> {
        self.pod_with(node, number, port, attach_to_bridge)
    }

    /// A Pod whose network is set up by `attach(node, pod)`.
    pub(crate) fn pod_with(
        &self,
        node: &str,
        number: u8,
        port: u16,
        attach: impl FnOnce(&Host, &Host) -> Result<()>,
    ) -> Result<Pod> {
        let node = self.host(node).clone();
        let own @ Addresses { v4, v6, .. } = addresses(&node, number);
        let host = self.start_in(&node, &format!("p{number}"), own)?;
        attach(&node, &host)?;
        let places: [SocketAddr; 2] = [(v4, port).into(), (v6, port).into()];
        Ok(Pod { server: Server::start(&host, &places)?, worker: None, host, node })
    }
}

/// Connects a Pod's namespace to the bridge of [`Lab::pod_network`].
pub(crate) fn attach_to_bridge(node: &Host, host: &Host) -> Result<()> {
    let number = host.v4().octets()[3];
    let (own, gateway) = (addresses(node, number), addresses(node, GATEWAY));
    let link = format!("pod{number}");
    let mut batch = String::new();
    join(&mut batch, BRIDGE, &link, "eth0", host.holder(), own.mac)?;
    // kube-proxy may route a Pod's connection back to that Pod.
    writeln!(batch, "link set {link} type bridge_slave hairpin on")?;
    node.feed(&["ip", "-batch", "-"], &batch)?;
    let Addresses { v4, v6, .. } = own;
    let batch = format!(
        "link set lo up\nlink set eth0 up\naddr add {v4}/24 dev eth0\naddr add {v6}/64 dev eth0 nodad\n\
         route add default via {}\nroute add default via {}\n",
        gateway.v4, gateway.v6
    );
    host.feed(&["ip", "-batch", "-"], &batch)?;
    Ok(())
}

impl Pod {
    /// The name in the Pod's replies, such as `n1-p10`.
    pub fn name(&self) -> &str {
        self.host.name()
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    pub fn node(&self) -> &Host {
        &self.node
    }

    /// Moves the server to a process with its own open file limit. [`Self::server`] then records no clients.
    pub(crate) fn serve_apart(&mut self, port: u16) -> Result<()> {
        self.server = Server::start(&self.host, &[])?;
        let addresses = [(self.host.v4(), port).into(), (self.host.v6(), port).into()];
        self.worker = Some(Worker::serve(&self.host, &addresses)?);
        Ok(())
    }

    /// Replaces the server by one at this port, if any.
    pub(crate) fn listen(&mut self, port: Option<u16>) -> Result<()> {
        let addresses = port.map(|port| crate::backends([&self.host], port)).unwrap_or_default();
        self.server = Server::start(&self.host, &addresses)?;
        Ok(())
    }

    pub fn server(&self) -> &Server {
        &self.server
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        self.host.end();
    }
}
