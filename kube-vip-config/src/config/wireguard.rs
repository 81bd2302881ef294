//! The tunnels of WireGuard mode.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;

/// The tunnels in force.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WireGuard {
    /// By VIP.
    pub tunnels: BTreeMap<IpAddr, Arc<Tunnel>>,
    /// Problems with the Secret and with DNS.
    pub errors: Vec<String>,
}

/// One VIP's tunnel to a hub.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnel {
    /// The device's name.
    pub name: String,
    /// The VIP, with the prefix length of its network.
    pub vip: IpNet,
    /// All nodes share it, so the hub sees one roaming peer.
    pub private_key: TunnelKey,
    /// The hub's key.
    pub peer_public_key: TunnelKey,
    /// The hub's name or address, and its port.
    pub peer: (String, u16),
    /// `None` until the name has been resolved.
    pub endpoint: Option<SocketAddr>,
    /// The clients' networks, of the VIP's family.
    pub allowed_ips: BTreeSet<IpNet>,
    /// The local UDP port, which also numbers the routing table.
    pub listen_port: u16,
}

impl Tunnel {
    /// The firewall mark of encrypted packets.
    ///
    /// Go kube-vip uses the port. A different mark keeps a killed agent's fence from blocking it after a rollback, and
    /// avoids the bits by which kube-proxy masquerades (0x4000) and older kubelets drop (0x8000).
    pub const MARK: u32 = 0x6b;
}

/// A Curve25519 key, which `Debug` does not reveal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TunnelKey(pub [u8; 32]);

impl fmt::Debug for TunnelKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TunnelKey(..)")
    }
}
