//! A bridge between a node and the switch that drops what conntrack calls invalid, as Proxmox's firewall does.

use anyhow::Result;

use crate::build::Lab;
use crate::host::{Addresses, Host};

const CLEAR: &str = "add table inet hypervisor\ndelete table inet hypervisor\n";

const FILTER: &str = "table inet hypervisor {
    chain forward {
        type filter hook forward priority 0
        ct state invalid counter drop
    }
}
";

/// The namespace of one node's bridge. Its conntrack sees only that node's traffic. It lasts as long as the lab.
#[derive(Debug)]
pub struct Hypervisor {
    host: Host,
}

impl Lab {
    /// Puts each node behind a hypervisor that filters. The nodes lose their carrier briefly, so start agents later.
    ///
    /// The switch's ports keep their names. [`Lab::unplug`] then pulls the hypervisor's cable, and the node keeps its
    /// carrier.
    pub fn hypervisors(&self) -> Result<Vec<Hypervisor>> {
        let mut hypervisors = Vec::new();
        for node in self.nodes() {
            let hypervisor = Hypervisor::insert(self, node)?;
            hypervisor.set_filtering(true)?;
            hypervisors.push(hypervisor);
        }
        Ok(hypervisors)
    }
}

impl Hypervisor {
    fn insert(lab: &Lab, node: &Host) -> Result<Self> {
        let wire = lab.wire();
        let port = node.name();

        let host = lab.start_in(wire, port, Addresses::on(255, 0))?;
        host.sysctl(&[
            ("net.ipv6.conf.default.disable_ipv6", "1"),
            ("net.bridge.bridge-nf-call-iptables", "1"),
            ("net.bridge.bridge-nf-call-ip6tables", "1"),
        ])?;

        // Moving the old port keeps the node's link, with its addresses and offloads.
        let pid = host.holder();
        wire.shell(&format!(
            "switch=$(basename $(readlink /sys/class/net/{port}/master))
             ip link set {port} netns {pid}
             ip link add {port} type veth peer name uplink netns {pid}
             ip link set {port} master $switch up"
        ))?;

        host.shell(&format!(
            "ip link add fwbr type bridge mcast_snooping 0 stp_state 0 forward_delay 0
             ip link set fwbr up
             ip link set uplink master fwbr up
             ip link set {port} master fwbr up"
        ))?;

        node.await_link("eth0")?;
        Ok(Self { host })
    }

    /// Its bridge has the port `uplink`, and one with the node's name.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Without its filter, the bridge tracks and drops nothing.
    pub fn set_filtering(&self, is_filtering: bool) -> Result<()> {
        let filter = if is_filtering { FILTER } else { "" };
        self.host.feed(&["nft", "-f", "-"], &format!("{CLEAR}{filter}"))
    }
}
