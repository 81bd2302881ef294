//! UPDATE messages (RFC 4271 §4.3, RFC 4760).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

use crate::message::{Family, HEADER, MAX_LENGTH, UNICAST, UPDATE, frame, two_octet_as};
use crate::{Attributes, Community};

/// Attribute flags.
const OPTIONAL: u8 = 0x80;
const TRANSITIVE: u8 = 0x40;
const EXTENDED_LENGTH: u8 = 0x10;

/// Flags and type code of each attribute.
type Kind = (u8, u8);
const ORIGIN: Kind = (TRANSITIVE, 1);
const AS_PATH: Kind = (TRANSITIVE, 2);
const NEXT_HOP: Kind = (TRANSITIVE, 3);
const MULTI_EXIT_DISC: Kind = (OPTIONAL, 4);
const LOCAL_PREF: Kind = (TRANSITIVE, 5);
const COMMUNITIES: Kind = (OPTIONAL | TRANSITIVE, 8);
const MP_REACH_NLRI: Kind = (OPTIONAL, 14);
const MP_UNREACH_NLRI: Kind = (OPTIONAL, 15);
const AS4_PATH: Kind = (OPTIONAL | TRANSITIVE, 17);
const LARGE_COMMUNITY: Kind = (OPTIONAL | TRANSITIVE, 32);

const IGP: u8 = 0;
const AS_SEQUENCE: u8 = 2;

/// The usual default of routers, which Go kube-vip sends too.
const DEFAULT_LOCAL_PREF: u32 = 100;

/// Bytes of an UPDATE besides routes and [`Path::encode_attributes`]: two lengths, and `MP_REACH_NLRI` with two
/// addresses.
const OVERHEAD: usize = HEADER + 4 + 4 + 5 + 32;

/// This host's addresses that a router can send packets to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NextHops {
    /// If `None`, IPv4 routes use the IPv6 next hop, provided that the router supports it (RFC 8950).
    pub v4: Option<Ipv4Addr>,
    /// A global or unique local address.
    pub v6: Option<Ipv6Addr>,
    /// This end of a session between link-local addresses.
    pub link_local: Option<Ipv6Addr>,
}

/// The next hop of one family's routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextHop {
    V4(Ipv4Addr),
    /// The global and the optional link-local address (RFC 2545 §3).
    V6(Ipv6Addr, Option<Ipv6Addr>),
}

impl NextHops {
    /// The next hop for routes of `family`, if this host has a suitable address. With `allows_ipv6_for_ipv4`, IPv4
    /// routes use the IPv6 next hop when there is no IPv4 one (RFC 8950).
    pub(crate) fn for_family(&self, family: Family, allows_ipv6_for_ipv4: bool) -> Option<NextHop> {
        // An IPv6 next hop is a global address, optionally followed by a link-local one. Without a global address, send
        // the link-local address twice, as FRR does.
        let first_address = self.v6.or(self.link_local);
        let ipv6_next_hop = first_address.map(|address| NextHop::V6(address, self.link_local));

        match family {
            Family::V4 => match self.v4 {
                Some(address) => Some(NextHop::V4(address)),
                None if allows_ipv6_for_ipv4 => ipv6_next_hop,
                None => None,
            },
            Family::V6 => ipv6_next_hop,
        }
    }
}

/// How routes of one family are announced to one router.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Path {
    pub(crate) family: Family,
    pub(crate) next_hop: NextHop,
    pub(crate) local_as: u32,
    pub(crate) internal: bool,
    pub(crate) four_octet_as: bool,
}

impl Path {
    /// Appends as few UPDATEs as possible that announce `networks` with the `configured` attributes. The networks must
    /// be of the path's family.
    pub(crate) fn announce(&self, out: &mut Vec<u8>, configured: &Attributes, networks: &[IpNet]) {
        let attributes = self.encode_attributes(configured);
        let room_for_routes = MAX_LENGTH - OVERHEAD - attributes.len();
        let no_withdrawals: &[u8] = &[];

        for routes in encode_prefixes(networks, room_for_routes) {
            match self.next_hop {
                // An IPv4 next hop is among `attributes`, and its routes have their own field in the message.
                NextHop::V4(_) => append_update(out, no_withdrawals, &attributes, &routes),
                // An IPv6 next hop and its routes go into `MP_REACH_NLRI`, which must be the first attribute (RFC 7606
                // §5.1).
                NextHop::V6(global, link_local) => {
                    let mut all_attributes = self.encode_mp_reach(global, link_local, &routes);
                    all_attributes.extend_from_slice(&attributes);
                    append_update(out, no_withdrawals, &all_attributes, &[]);
                }
            }
        }
    }

    /// Encodes the attribute `MP_REACH_NLRI`, which carries encoded `routes` and their IPv6 next hop (RFC 4760 §3).
    fn encode_mp_reach(
        &self,
        global: Ipv6Addr,
        link_local: Option<Ipv6Addr>,
        routes: &[u8],
    ) -> Vec<u8> {
        let mut next_hop = global.octets().to_vec();
        if let Some(link_local) = link_local {
            next_hop.extend(link_local.octets());
        }

        // The value starts with a two-byte address family (AFI), the subsequent family (SAFI) and the next hop's size.
        let head = [0, self.family as u8, UNICAST, next_hop.len() as u8];
        let reserved = [0];
        let value = [&head[..], &next_hop, &reserved, routes].concat();

        let mut attribute = Vec::new();
        append_attribute(&mut attribute, MP_REACH_NLRI, &value);
        attribute
    }

    /// Encodes the path attributes other than `MP_REACH_NLRI`, in the order of their type codes. Defaults to origin IGP
    /// and no MED like Go kube-vip, because ECMP requires equal attributes.
    fn encode_attributes(&self, configured: &Attributes) -> Vec<u8> {
        let mut out = Vec::new();
        append_attribute(&mut out, ORIGIN, &[IGP]);
        append_attribute(&mut out, AS_PATH, &self.as_path());
        if let NextHop::V4(address) = self.next_hop {
            append_attribute(&mut out, NEXT_HOP, &address.octets());
        }
        if let Some(med) = configured.med {
            append_attribute(&mut out, MULTI_EXIT_DISC, &med.to_be_bytes());
        }
        // Only a router in our own AS gets a local preference (RFC 4271 §5.1.5).
        if self.internal {
            let preference = configured.local_pref.unwrap_or(DEFAULT_LOCAL_PREF);
            append_attribute(&mut out, LOCAL_PREF, &preference.to_be_bytes());
        }

        let CommunityValues { standard, large } = CommunityValues::new(configured);
        if !standard.is_empty() {
            append_attribute(&mut out, COMMUNITIES, &standard);
        }
        if self.needs_as4_path() {
            append_attribute(&mut out, AS4_PATH, &as_sequence(&self.local_as.to_be_bytes()));
        }
        if !large.is_empty() {
            append_attribute(&mut out, LARGE_COMMUNITY, &large);
        }
        out
    }

    /// Whether our AS number is too large for this router's two-byte `AS_PATH`. That then holds a placeholder, and
    /// `AS4_PATH` the real number (RFC 6793 §4.2.2).
    fn needs_as4_path(&self) -> bool {
        !self.internal && !self.four_octet_as && self.local_as > u32::from(u16::MAX)
    }

    /// The value of `AS_PATH`, which is empty within an AS.
    fn as_path(&self) -> Vec<u8> {
        if self.internal {
            Vec::new()
        } else if self.four_octet_as {
            as_sequence(&self.local_as.to_be_bytes())
        } else {
            as_sequence(&two_octet_as(self.local_as))
        }
    }
}

/// The encoded values of `COMMUNITIES` and `LARGE_COMMUNITY`.
struct CommunityValues {
    standard: Vec<u8>,
    large: Vec<u8>,
}

impl CommunityValues {
    /// Encodes the standard and the large communities of `attributes`, each as a series of big-endian numbers.
    fn new(attributes: &Attributes) -> Self {
        let mut standard = Vec::new();
        let mut large = Vec::new();
        for community in &attributes.communities {
            match *community {
                Community::Standard(high, low) => {
                    standard.extend([high, low].map(u16::to_be_bytes).concat());
                }
                Community::Large(global, first, second) => {
                    large.extend([global, first, second].map(u32::to_be_bytes).concat());
                }
            }
        }
        Self { standard, large }
    }
}

/// A path that consists of one AS number.
fn as_sequence(asn: &[u8]) -> Vec<u8> {
    [&[AS_SEQUENCE, 1], asn].concat()
}

/// Appends the UPDATEs that withdraw `networks`.
pub(crate) fn withdraw(out: &mut Vec<u8>, family: Family, networks: &[IpNet]) {
    for routes in encode_prefixes(networks, MAX_LENGTH - OVERHEAD) {
        append_withdrawal(out, family, &routes);
    }
}

/// Appends the End-of-RIB marker, an empty withdrawal (RFC 4724 §2).
pub(crate) fn end_of_rib(out: &mut Vec<u8>, family: Family) {
    append_withdrawal(out, family, &[]);
}

/// Appends one UPDATE that withdraws the encoded `routes`. IPv4 routes have a field of their own, and IPv6 routes go
/// into an `MP_UNREACH_NLRI` attribute (RFC 4760 §4).
fn append_withdrawal(out: &mut Vec<u8>, family: Family, routes: &[u8]) {
    if family == Family::V4 {
        return append_update(out, routes, &[], &[]);
    }

    // The value starts with a two-byte address family (AFI) and the subsequent family (SAFI).
    let head = [0, family as u8, UNICAST];
    let value = [&head[..], routes].concat();
    let mut attributes = Vec::new();
    append_attribute(&mut attributes, MP_UNREACH_NLRI, &value);
    append_update(out, &[], &attributes, &[]);
}

/// Appends an UPDATE message that consists of these three encoded fields (RFC 4271 §4.3).
fn append_update(out: &mut Vec<u8>, withdrawn: &[u8], attributes: &[u8], routes: &[u8]) {
    let withdrawn_length = (withdrawn.len() as u16).to_be_bytes();
    let attributes_length = (attributes.len() as u16).to_be_bytes();
    frame(out, UPDATE, &[&withdrawn_length, withdrawn, &attributes_length, attributes, routes]);
}

/// Appends a path attribute. Its length field has one byte if that suffices, and otherwise two.
fn append_attribute(out: &mut Vec<u8>, (flags, code): Kind, value: &[u8]) {
    match (value.len() as u16).to_be_bytes() {
        [0, low] => out.extend([flags, code, low]),
        [high, low] => out.extend([flags | EXTENDED_LENGTH, code, high, low]),
    }
    out.extend_from_slice(value);
}

/// Encodes prefixes of one family, in pieces of at most `room` bytes.
fn encode_prefixes(networks: &[IpNet], room: usize) -> impl Iterator<Item = Vec<u8>> {
    // An encoded prefix is a length byte and at most a whole address.
    let address_bytes = networks.first().map_or(0, |first| usize::from(first.max_prefix_len() / 8));
    let prefixes_per_piece = room / (1 + address_bytes);
    networks.chunks(prefixes_per_piece).map(|chunk| chunk.iter().flat_map(encode_prefix).collect())
}

/// Encodes a prefix as its length in bits, followed by only as many address bytes as it needs (RFC 4271 §4.3).
fn encode_prefix(network: &IpNet) -> Vec<u8> {
    let mut bytes = vec![network.prefix_len()];
    match network.network() {
        IpAddr::V4(address) => bytes.extend(address.octets()),
        IpAddr::V6(address) => bytes.extend(address.octets()),
    }
    bytes.truncate(1 + usize::from(network.prefix_len().div_ceil(8)));
    bytes
}
