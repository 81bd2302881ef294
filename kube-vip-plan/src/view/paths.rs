//! Path verification: what is probed, and the results. Both are per peer and IP family.

use std::net::IpAddr;

use super::Mac;

/// The paths to probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathTarget {
    /// This host's address, to which the peer answers.
    pub source: IpAddr,
    /// The default next hop to the peer.
    pub hop: ProbeHop,
    /// `hop` is the peer itself, not a router.
    pub on_link: bool,
    /// Next hops on other links that have VIPs.
    pub other_links: Vec<ProbeHop>,
    /// VIPs of the configuration. This host must be able to send from each.
    pub vips: Vec<(IpAddr, ProbeHop)>,
    /// A sample of Services' VIPs. One is enough, so that one Service's unusable address does not degrade the others.
    pub service_vips: Vec<(IpAddr, ProbeHop)>,
}

/// The link-layer addressing of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeHop {
    /// Index of the outgoing interface.
    pub interface: u32,
    /// The outgoing interface's MAC address.
    pub source: Mac,
    /// The peer's address, or a router's.
    pub destination: Mac,
}

/// Whether the network carries one kind of packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PathState {
    /// Not probed, or no result yet. The path is used.
    #[default]
    Unknown,
    /// Probes arrive.
    Open,
    /// Probes are lost while ordinary packets arrive.
    Blocked,
}

/// The results for one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Paths {
    /// Frames with a client's source address, on the default link.
    pub direct: PathState,
    /// Frames with a client's source address, on [`PathTarget::other_links`].
    pub other_links: PathState,
    /// Encapsulated packets; probed only where there is no direct path.
    pub tunnel: PathState,
    /// Packets that this host sends from a VIP.
    pub from_vip: PathState,
    /// The results of the peer's own probes.
    pub report: Option<PathReport>,
}

/// The probe results that a host reports to its peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathReport {
    /// The host has no direct path, so the peer must accept its tunnel.
    pub needs_tunnel: bool,
    /// The host cannot send from a VIP, so its backends cannot reply to clients directly.
    pub replies_blocked: bool,
}
