//! Builds the netlink message for a VIP address, and recognises our addresses in a dump.

use std::net::IpAddr;

use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage, AddressProtocol, AddressScope,
};

use crate::linux::netlink::{LOOPBACK, local_address};

/// Our `IFA_PROTO` value (Linux 5.18), which identifies an address's creator. The kernel uses 0 to 3.
const PROTOCOL: AddressProtocol = AddressProtocol::Other(250);

/// The lifetime of an address that never expires.
pub(super) const INFINITE_LIFETIME: u32 = u32::MAX;

/// Builds the netlink message that describes a VIP as a /32 or /128 on the interface `index`. The address expires after
/// `valid_lifetime` seconds, unless that is [`INFINITE_LIFETIME`].
///
/// `tag` identifies this agent instance as the address's creator. It is stored as the prefix route's metric
/// (`IFA_RT_PRIORITY`, Linux 4.18), which is harmless because VIPs have no prefix route.
pub(super) fn message(
    index: u32,
    address: IpAddr,
    tag: u32,
    valid_lifetime: u32,
) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.index = index;
    let mut flags = AddressFlags::NoPrefixRoute;
    if address.is_ipv4() {
        message.header.family = AddressFamily::Inet;
        message.header.prefix_len = 32;
    } else {
        message.header.family = AddressFamily::Inet6;
        message.header.prefix_len = 128;
        // The election ensures uniqueness; duplicate address detection would only add seconds of delay.
        flags |= AddressFlags::NoDad;
    }

    // A preferred lifetime of 0 makes the address deprecated: it accepts traffic, but is not chosen as the source of
    // new connections (RFC 6724 §5, rule 3). Linux has no such rule for IPv4, but skips a /32 because it shares no
    // subnet with any next hop (`inet_select_addr` in net/ipv4/devinet.c).
    let mut lifetime = AddressCacheInfo::default();
    lifetime.ifa_preferred = 0;
    lifetime.ifa_valid = valid_lifetime;

    message.attributes = vec![
        AddressAttribute::Local(address),
        AddressAttribute::Address(address),
        AddressAttribute::Flags(flags),
        AddressAttribute::CacheInfo(lifetime),
        AddressAttribute::RoutePriority(tag),
        AddressAttribute::Protocol(PROTOCOL),
    ];
    message
}

/// Gives an IPv4 address on `lo` host scope, so that an interface without an address does not borrow it as its source.
pub(super) fn set_host_scope_on_loopback(message: &mut AddressMessage) {
    if message.header.index == LOOPBACK && message.header.family == AddressFamily::Inet {
        message.header.scope = AddressScope::Host;
    }
}

/// An address from the kernel's dump.
#[derive(Debug)]
pub(super) struct Entry {
    message: AddressMessage,
    address: IpAddr,
    flags: AddressFlags,
    metric: Option<u32>,
    protocol: Option<AddressProtocol>,
    valid_lifetime: u32,
}

impl Entry {
    /// Parses one message of the kernel's address dump. Returns `None` if it has no IP address.
    pub(super) fn read(message: AddressMessage) -> Option<Self> {
        let address = local_address(&message)?;

        let mut flags = AddressFlags::empty();
        let mut metric = None;
        let mut protocol = None;
        let mut valid_lifetime = INFINITE_LIFETIME;
        for attribute in &message.attributes {
            match attribute {
                AddressAttribute::CacheInfo(found) => valid_lifetime = found.ifa_valid,
                AddressAttribute::Flags(found) => flags = *found,
                AddressAttribute::RoutePriority(found) => metric = Some(*found),
                AddressAttribute::Protocol(found) => protocol = Some(*found),
                _ => {}
            }
        }

        Some(Self { message, address, flags, metric, protocol, valid_lifetime })
    }

    pub(super) fn index(&self) -> u32 {
        self.message.header.index
    }

    pub(super) fn address(&self) -> IpAddr {
        self.address
    }

    pub(super) fn message(&self) -> &AddressMessage {
        &self.message
    }

    /// Whether the address has this instance's marks. Kernels without `IFA_PROTO` keep only the metric.
    pub(super) fn is_marked(&self, tag: u32) -> bool {
        self.metric == Some(tag) && self.protocol.is_none_or(|protocol| protocol == PROTOCOL)
    }

    /// Whether this is a /32 or /128.
    pub(super) fn is_host_prefix(&self) -> bool {
        self.message.header.prefix_len == if self.address.is_ipv4() { 32 } else { 128 }
    }

    /// Whether this is a /32 or /128 without a metric or protocol number, by which a program could mark it as its own.
    pub(super) fn is_unmarked_host_prefix(&self) -> bool {
        self.is_host_prefix() && !self.has_metric_or_protocol()
    }

    /// Whether the address has a metric or a protocol number. kube-vip sets both, to recognise its own addresses.
    pub(super) fn has_metric_or_protocol(&self) -> bool {
        self.metric.is_some() || self.protocol.is_some()
    }

    /// The remaining lifetime in seconds; [`INFINITE_LIFETIME`] if permanent.
    pub(super) fn valid_lifetime(&self) -> u32 {
        self.valid_lifetime
    }

    /// Whether the address has the flags that a VIP needs.
    ///
    /// A VIP is added as deprecated on purpose, so that the kernel accepts traffic for it but does not pick it as a
    /// source address. It must also not be blocked by duplicate address detection.
    pub(super) fn has_intended_flags(&self) -> bool {
        let bad = AddressFlags::Tentative | AddressFlags::DadFailed;
        self.flags.contains(AddressFlags::Deprecated) && !self.flags.intersects(bad)
    }
}
