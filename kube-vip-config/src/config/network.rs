//! DHCP leases, VLAN links and UPnP mappings requested by Services and the control plane.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_types::dhcp::Identity;
use kube_vip_types::lease::LeaseName;
use kube_vip_types::services::Name;

/// All DHCP, VLAN and UPnP requests; identical on every node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// DHCP clients, by a key that changes only with the client's identity.
    pub dhcp: BTreeMap<String, Arc<DhcpClient>>,
    /// VLAN links by name.
    pub vlans: BTreeMap<String, Vlan>,
    /// The Services whose ports the gateway should forward.
    pub upnp: BTreeMap<Name, Upnp>,
    /// Annotations to write to Services, without their prefix.
    pub annotations: BTreeMap<Name, Vec<(&'static str, String)>>,
}

/// The DHCP client for one address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DhcpClient {
    pub identity: Identity,
    /// The Services that use the address, with their UIDs; none for the control plane.
    pub services: Vec<(Name, Arc<str>)>,
    /// The interface to run DHCP on; `None` is the primary uplink.
    pub interface: Option<String>,
    /// If `None`, the leased address is an ordinary VIP on the interface.
    pub macvlan: Option<Arc<Macvlan>>,
    /// The Lease whose holder runs the client while the address has no owner; `None` is the main one.
    pub lease: Option<LeaseName>,
    /// The address in use.
    pub address: Option<IpAddr>,
    /// The address to request if none is in use.
    pub hint: Option<IpAddr>,
    /// `dhcp_backoff_attempts`.
    pub attempts: u32,
    /// The recorded leases have been read, and no other client has this identity.
    pub is_admitted: bool,
}

impl DhcpClient {
    /// The namespace of its first Service; empty for the control plane.
    pub fn namespace(&self) -> &str {
        self.services.first().map_or("", |(name, _)| &name.namespace)
    }
}

/// The link that gives a leased address its own MAC address. It exists only on the owner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Macvlan {
    pub name: String,
    /// The MAC address that the DHCP server knows.
    pub mac: [u8; 6],
    /// `None` accepts clients whatever the host's default is.
    pub rp_filter: Option<u8>,
}

impl Macvlan {
    /// The prefix of generated MAC addresses, as in Go kube-vip.
    pub const PREFIX: [u8; 3] = [0, 0, 0x6c];
}

/// An 802.1Q link that every node needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vlan {
    /// The parent interface's name.
    pub parent: String,
    pub id: u16,
    /// The subnets of its VIPs, by `vip_subnet`.
    pub subnets: BTreeSet<IpNet>,
    /// The Services on this VLAN, with their UIDs.
    pub services: Vec<(Name, Arc<str>)>,
}

/// A Service's UPnP settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upnp {
    /// Lifetime of the port mappings; zero is permanent.
    pub lease: Duration,
    /// The external address in the Service status. A new owner keeps it until it has queried the gateway.
    pub published: Option<IpAddr>,
}

/// The recorded DHCP leases of all agents, by the keys of [`Network::dhcp`].
pub type DhcpBindings = BTreeMap<String, DhcpBinding>;

/// The part of a recorded lease that renewals do not change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DhcpBinding {
    /// `None` once the lease has ended.
    pub address: Option<IpAddr>,
    /// See [`DhcpClient::namespace`].
    pub namespace: String,
    pub mac: [u8; 6],
    /// The client's hostname, or empty.
    pub hostname: String,
    /// The name of the client's macvlan, or empty.
    pub link: String,
}

/// The device groups (`IFLA_GROUP`) that mark an instance's links, so that it recognises them after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkGroups {
    pub macvlan: u32,
    pub vlan: u32,
    /// Links that are about to be deleted together.
    pub deleted: u32,
}

impl LinkGroups {
    /// Derives four consecutive link group numbers (`IFLA_GROUP`) from an instance's name. Three are stored: for its
    /// macvlans, its VLANs, and the links that it is about to delete. [`Self::wireguard`] computes the fourth.
    pub fn of(instance: &str) -> Self {
        /// Clears the top bits, because the kernel's type is signed, and the two lowest, to align the four numbers.
        const HASH_MASK: u32 = 0x3fff_fffc;
        /// Keeps clear of the small numbers that administrators use.
        const LOWEST_GROUP: u32 = 0x4000_0000;

        let first = LOWEST_GROUP | (crate::instance::tag(instance) & HASH_MASK);
        Self { macvlan: first, vlan: first + 1, deleted: first + 2 }
    }

    /// The group of the instance's WireGuard devices.
    pub fn wireguard(self) -> u32 {
        // An instance has four consecutive groups. The macvlans have the first, and this is the last.
        let first_group = self.macvlan;
        first_group + 3
    }

    /// The groups of the macvlans and VLANs, including the group of those that are about to be deleted. WireGuard
    /// devices are handled separately, through [`Self::wireguard`].
    pub fn all(self) -> [u32; 3] {
        [self.macvlan, self.vlan, self.deleted]
    }
}
