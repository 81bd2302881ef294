//! Further configuration of the optional features. Unlike the types beside them, these can grow.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::CowMap;
use kube_vip_types::pools::Labels;
use kube_vip_types::services::Name;

use super::{AddressRule, FeatureData, HostOptions, PreferredNode, TunnelKey};

/// The port of Services that exist only for egress (RFC 863).
pub const DISCARD_PORT: u16 = 9;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureOptions {
    /// By VIP.
    pub tunnels: BTreeMap<IpAddr, TunnelOptions>,
    /// The Services whose Pods must never connect from another address.
    pub strict_egress: BTreeSet<Name>,
    /// The agent sees the Pods of only one namespace.
    pub is_namespaced: bool,
    /// What features keep in types of their own.
    pub data: FeatureData,
    /// Most addresses have none.
    pub rules: CowMap<IpAddr, Arc<AddressRule>>,
    /// By node, once a rule needs them.
    pub node_labels: Arc<BTreeMap<String, Labels>>,
    pub preferred_node: Option<PreferredNode>,
    /// The nodes that are known to run no agent, and so are not probed. Empty in a small cluster.
    pub agentless_nodes: Arc<BTreeSet<String>>,
    /// The agent may announce some addresses on a link, and others by BGP.
    pub is_mixed: bool,
    pub host: HostOptions,
}

/// The optional fields of a [`Tunnel`](super::Tunnel).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TunnelOptions {
    pub preshared_key: Option<TunnelKey>,
    /// Seconds between keepalives; never zero.
    pub keepalive: u16,
    pub mtu: u16,
    /// The hub may reach the node's own ports at the VIP.
    pub host_ports: bool,
    /// The firewall mark that routes a packet into the tunnel.
    pub mark: u8,
}

impl TunnelOptions {
    /// The firewall marks to try for a WireGuard tunnel: every usable mark once, starting at one that depends on the
    /// port.
    ///
    /// The marks stay in the low byte, because other software uses the higher bits: Cilium matches 0x1f00, the portmap
    /// plugin 0x2000, kube-proxy 0xc000, and Calico and Tailscale bits above those.
    pub fn marks(listen_port: u16) -> impl Iterator<Item = u8> {
        const LOWEST_MARK: u8 = 0x20;
        /// Marks that kube-vip uses for other purposes.
        const RESERVED_MARKS: [u8; 2] = [0x6b, 0x6c];
        const USUAL_WIREGUARD_PORT: u16 = 51820;

        let usable = (LOWEST_MARK..=u8::MAX).filter(|mark| !RESERVED_MARKS.contains(mark));
        let count = usable.clone().count();

        // The usual port starts at the lowest mark, the next port at the next mark, and so on.
        let start = usize::from(listen_port.wrapping_sub(USUAL_WIREGUARD_PORT)) % count;
        usable.cycle().skip(start).take(count)
    }

    /// The default options of a WireGuard tunnel on this port.
    pub fn new(listen_port: u16) -> Self {
        /// As in Go kube-vip.
        const KEEPALIVE_SECONDS: u16 = 5;
        /// 1500 bytes, less WireGuard's overhead over IPv6.
        const MTU: u16 = 1420;

        // A firewall mark routes packets into the tunnel. It depends on the port, so that tunnels tend to differ in it.
        // `marks` is never empty, so the fallback is unused.
        let mark = Self::marks(listen_port).next().unwrap_or(u8::MAX);
        Self { preshared_key: None, keepalive: KEEPALIVE_SECONDS, mtu: MTU, host_ports: true, mark }
    }
}
