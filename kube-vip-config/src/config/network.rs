//! What Services and the control plane request from the local network: DHCP leases, VLAN links and UPnP mappings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_dhcp::Identity;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::services::Name;

/// All such requests. Every node derives the same ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Network {
    /// By a key that changes only when a server would see another client.
    pub dhcp: BTreeMap<String, Arc<DhcpClient>>,
    /// By link name.
    pub vlans: BTreeMap<String, Vlan>,
    /// The Services whose ports the gateway should forward.
    pub upnp: BTreeMap<Name, Upnp>,
    /// Annotations to write to Services, without their prefix.
    pub annotations: BTreeMap<Name, Vec<(&'static str, String)>>,
}

/// The DHCP client for one address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DhcpClient {
    /// How servers know it.
    pub identity: Identity,
    /// The Services that use the address, with their UIDs; none for the control plane.
    pub services: Vec<(Name, Arc<str>)>,
    /// `None` is the first uplink.
    pub interface: Option<String>,
    /// Without one, the address is an ordinary VIP of the interface.
    pub macvlan: Option<Arc<Macvlan>>,
    /// The Lease whose holder runs the client while the address has no owner; `None` is the main one.
    pub lease: Option<LeaseName>,
    /// The address in use.
    pub address: Option<IpAddr>,
    /// The address to ask for otherwise.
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
    /// The link's name.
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
    /// The interface below it.
    pub parent: String,
    /// The VLAN ID.
    pub id: u16,
    /// The subnets of its VIPs, by `vip_subnet`.
    pub subnets: BTreeSet<IpNet>,
    /// The Services on it, with their UIDs.
    pub services: Vec<(Name, Arc<str>)>,
}

/// A Service's UPnP settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upnp {
    /// Zero is permanent.
    pub lease: Duration,
    /// The external address in its status, which a new owner keeps until it has asked the gateway.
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
    /// The client's MAC address.
    pub mac: [u8; 6],
    /// Its host name, or empty.
    pub hostname: String,
    /// The name of its macvlan, or empty.
    pub link: String,
}

/// The device groups (`IFLA_GROUP`) that mark an instance's links, so that it recognises them after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkGroups {
    /// Its macvlans.
    pub macvlan: u32,
    /// Its VLAN links.
    pub vlan: u32,
    /// Links that are about to be deleted together.
    pub deleted: u32,
}

impl LinkGroups {
    /// The kernel's group is a signed integer, and administrators use small ones.
    pub fn of(instance: &str) -> Self {
        let first = crate::instance::tag(instance) & 0x3fff_fffc | 0x4000_0000;
        Self { macvlan: first, vlan: first + 1, deleted: first + 2 }
    }

    /// Its WireGuard devices.
    pub fn wireguard(self) -> u32 {
        self.macvlan + 3
    }

    /// Those of macvlans and VLAN links.
    pub fn all(self) -> [u32; 3] {
        [self.macvlan, self.vlan, self.deleted]
    }
}
