//! Pods as a network plugin with a bridge makes them: a namespace with an address of its node's range, routes
//! between the nodes, and the node's own address for what leaves the cluster.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::Result;

use crate::build::{Lab, join};
use crate::frame::Mac;
use crate::host::{Addresses, Host};
use crate::server::Server;
use crate::worker::Worker;

const BRIDGE: &str = "cni0";

/// The number of a node's gateway among its Pods.
const GATEWAY: u8 = 1;

/// A Pod that says who it is and whom it sees; gone when dropped.
#[derive(Debug)]
pub struct Pod {
    server: Server,
    /// The process that serves in its place.
    worker: Option<Worker>,
    host: Host,
    node: Host,
}

/// The addresses of all Pods.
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
    /// The addresses of the Pods on this node.
    pub fn pod_ranges(&self) -> [String; 2] {
        let Addresses { v4, v6, .. } = addresses(self, 0);
        [format!("{v4}/24"), format!("{v6}/64")]
    }
}

impl Lab {
    /// Makes the nodes' part of it.
    pub fn pod_network(&self) -> Result<()> {
        for node in self.nodes() {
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
    // kube-proxy may lead a Pod to itself.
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
    /// Its name, which its answers have: the node's and its own.
    pub fn name(&self) -> &str {
        self.host.name()
    }

    /// Its namespace.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// The node it runs on.
    pub fn node(&self) -> &Host {
        &self.node
    }

    /// Moves its server into a process with a limit of open files of its own. [`Self::server`] sees nobody then.
    pub(crate) fn serve_apart(&mut self, port: u16) -> Result<()> {
        self.server = Server::start(&self.host, &[])?;
        let places = [(self.host.v4(), port).into(), (self.host.v6(), port).into()];
        self.worker = Some(Worker::serve(&self.host, &places)?);
        Ok(())
    }

    /// Whom it has seen.
    pub fn server(&self) -> &Server {
        &self.server
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        self.host.end();
    }
}
