//! Abstracts over the IPv4 and IPv6 key and value types of the flow maps.

use std::net::{SocketAddr, SocketAddrV4, SocketAddrV6};

use aya::Pod;
use kube_vip_common::flow::{Endpoint4, Endpoint6, Tuple4, Tuple6, is_over};
use kube_vip_common::growth::Group;
use kube_vip_common::nat::{Nat4, Nat6};

use super::{Flow, Link};
use crate::view::Mac;

/// A value of `NAT4` or `NAT6`.
pub(crate) struct Direction {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub backend: u32,
    pub seen: u32,
    pub ifindex: u32,
    pub link: [u32; 3],
    pub state: u16,
    pub flags: u16,
}

/// The flow map types of one IP version.
pub(crate) trait Version {
    type Tuple: Pod + Default + PartialEq;
    type Nat: Pod + Default + PartialEq;
    type Endpoint: Pod + Default + PartialEq;

    const FLOWS: Group;
    const NAT: Group;
    const STRAYS: Group;

    fn tuple(from: SocketAddr, to: SocketAddr, protocol: u8) -> Self::Tuple;
    fn parts(tuple: &Self::Tuple) -> (SocketAddr, SocketAddr, u8);
    /// A record that rewrites to this address, and counts for no backend.
    fn endpoint(to: SocketAddr, stamp: u32) -> Self::Endpoint;
    /// The flow's start time; `None` if it is closed.
    fn start_time_if_open(endpoint: &Self::Endpoint) -> Option<u32>;
    /// The address that the record rewrites to: the backend in a flow record, and the VIP in a reply record.
    fn address(endpoint: &Self::Endpoint) -> SocketAddr;
    /// See [`Endpoint4::stamp`], which is usually a time in `CLOCK` seconds.
    fn stamp(endpoint: &Self::Endpoint) -> u32;
    fn flags(endpoint: &Self::Endpoint) -> u16;
    fn with_flags(endpoint: &Self::Endpoint, flags: u16) -> Self::Endpoint;
    fn backend_id(endpoint: &Self::Endpoint) -> u32;
    /// The client's address after the record has been applied.
    fn rewrite_client_port(endpoint: &Self::Endpoint, client: SocketAddr) -> SocketAddr;
    fn direction(nat: &Self::Nat) -> Direction;
    fn nat(direction: &Direction) -> Self::Nat;
}

pub(crate) struct V4;
pub(crate) struct V6;

macro_rules! version {
    ($version:ty, $tuple:ident, $nat:ident, $endpoint:ident, $flows:ident, $strays:ident, $socket:ident, $socket_of:expr) => {
        impl Version for $version {
            type Tuple = $tuple;
            type Nat = $nat;
            type Endpoint = $endpoint;

            const FLOWS: Group = Group::$flows;
            const NAT: Group = Group::$nat;
            const STRAYS: Group = Group::$strays;

            fn tuple(from: SocketAddr, to: SocketAddr, protocol: u8) -> $tuple {
                match (from, to) {
                    (SocketAddr::$socket(from), SocketAddr::$socket(to)) => $tuple {
                        source: from.ip().octets(),
                        destination: to.ip().octets(),
                        source_port: from.port(),
                        destination_port: to.port(),
                        protocol: protocol.into(),
                    },
                    // Wrong address family: return a key that matches no packet.
                    _ => $tuple::default(),
                }
            }

            fn parts(tuple: &$tuple) -> (SocketAddr, SocketAddr, u8) {
                let from = $socket_of(tuple.source.into(), tuple.source_port);
                let to = $socket_of(tuple.destination.into(), tuple.destination_port);
                (from, to, tuple.protocol as u8)
            }

            /// Builds a flow record that rewrites packets to the address `to`. `stamp` is its timestamp.
            fn endpoint(to: SocketAddr, stamp: u32) -> $endpoint {
                // The tuple only serves to convert the address to the octets of this IP version.
                let unused_protocol = 0;
                let address = Self::tuple(to, to, unused_protocol).destination;
                $endpoint { address, port: to.port(), stamp, ..$endpoint::default() }
            }

            fn start_time_if_open(endpoint: &$endpoint) -> Option<u32> {
                // The stamp holds a connection's start time only until it is closed or reset.
                (!is_over(endpoint.flags)).then_some(endpoint.stamp)
            }

            fn address(endpoint: &$endpoint) -> SocketAddr {
                $socket_of(endpoint.address.into(), endpoint.port)
            }

            fn stamp(endpoint: &$endpoint) -> u32 {
                endpoint.stamp
            }

            fn backend_id(endpoint: &$endpoint) -> u32 {
                endpoint.backend
            }

            fn flags(endpoint: &$endpoint) -> u16 {
                endpoint.flags
            }

            fn with_flags(endpoint: &$endpoint, flags: u16) -> $endpoint {
                $endpoint { flags, ..*endpoint }
            }

            fn rewrite_client_port(endpoint: &$endpoint, client: SocketAddr) -> SocketAddr {
                // A record replaces the client's port only if two connections would collide at the backend. Otherwise
                // the field is 0.
                match endpoint.client_port {
                    0 => client,
                    port => SocketAddr::new(client.ip(), port),
                }
            }

            /// Decodes a value of the NAT map. A flow has one such entry for each of its two directions.
            fn direction(nat: &$nat) -> Direction {
                Direction {
                    source: $socket_of(nat.source.into(), nat.source_port),
                    destination: $socket_of(nat.destination.into(), nat.destination_port),
                    backend: nat.backend,
                    // The time of the last packet.
                    seen: nat.seen,
                    ifindex: nat.ifindex,
                    // The MAC addresses for the next hop.
                    link: nat.link,
                    state: nat.state,
                    flags: nat.flags,
                }
            }

            /// Encodes one direction of a NAT flow as a value of the NAT map.
            fn nat(direction: &Direction) -> $nat {
                // The tuple only serves to convert the addresses to the octets of this IP version.
                let unused_protocol = 0;
                let ends = Self::tuple(direction.source, direction.destination, unused_protocol);
                $nat {
                    source: ends.source,
                    destination: ends.destination,
                    source_port: ends.source_port,
                    destination_port: ends.destination_port,
                    backend: direction.backend,
                    seen: direction.seen,
                    ifindex: direction.ifindex,
                    link: direction.link,
                    state: direction.state,
                    flags: direction.flags,
                }
            }
        }
    };
}

version!(V4, Tuple4, Nat4, Endpoint4, Flows4, Strays4, V4, |ip, port| SocketAddrV4::new(ip, port)
    .into());
version!(V6, Tuple6, Nat6, Endpoint6, Flows6, Strays6, V6, |ip, port| SocketAddrV6::new(
    ip, port, 0, 0
)
.into());

/// The key (backend to client) of the record for a flow's replies, from the flow's own key and record.
pub(crate) fn reply_key<V: Version>(flow: &V::Tuple, flow_record: &V::Endpoint) -> V::Tuple {
    let (client, _, protocol) = V::parts(flow);
    let server = V::address(flow_record);
    // The backend sees another client port if two connections would have collided there.
    V::tuple(server, V::rewrite_client_port(flow_record, client), protocol)
}

/// The key (client to VIP) of the flow to which a reply record belongs. `reply` is that record's key (backend to
/// client).
pub(crate) fn flow_key<V: Version>(reply: &V::Tuple, reply_record: &V::Endpoint) -> V::Tuple {
    let (_, client, protocol) = V::parts(reply);
    // The record holds what its packets are rewritten to: the VIP, and the client's original port if that was replaced.
    let vip = V::address(reply_record);
    let original_client = V::rewrite_client_port(reply_record, client);
    V::tuple(original_client, vip, protocol)
}

pub(crate) fn flow<V: Version>(key: &V::Tuple) -> Flow {
    let (client, vip, protocol) = V::parts(key);
    Flow { client, vip, protocol }
}

/// Decodes the next hop of a NAT record; `None` if it has none. The record stores the destination and then the source
/// MAC address, twelve bytes in all, as three native-endian words.
pub(super) fn decode_next_hop(direction: &Direction) -> Option<Link> {
    if direction.ifindex == 0 {
        return None;
    }

    let [first, middle, last] = direction.link.map(u32::to_ne_bytes);
    let destination = Mac([first[0], first[1], first[2], first[3], middle[0], middle[1]]);
    let source = Mac([middle[2], middle[3], last[0], last[1], last[2], last[3]]);
    Some(Link { interface: direction.ifindex, there: destination, own: source })
}

/// Encodes a next hop's MAC addresses as a NAT record stores them: the destination and then the source, twelve bytes in
/// all, as three native-endian words.
pub(super) fn encode_macs(next_hop: &Link) -> [u32; 3] {
    let Link { there: Mac(destination), own: Mac(source), .. } = *next_hop;
    [
        u32::from_ne_bytes([destination[0], destination[1], destination[2], destination[3]]),
        u32::from_ne_bytes([destination[4], destination[5], source[0], source[1]]),
        u32::from_ne_bytes([source[2], source[3], source[4], source[5]]),
    ]
}

#[cfg(test)]
mod tests {
    use kube_vip_common::nat::REPLY;

    use super::*;

    fn at(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn tuples_and_links_round_trip_through_the_maps() {
        let a = at("10.0.0.1:1000");
        let b = at("10.0.0.2:80");
        assert_eq!(V4::parts(&V4::tuple(a, b, 6)), (a, b, 6));
        let c = at("[fd00::1]:1000");
        let d = at("[fd00::2]:80");
        assert_eq!(V6::parts(&V6::tuple(c, d, 17)), (c, d, 17));
        let own =
            Link { interface: 3, there: Mac([1, 2, 3, 4, 5, 6]), own: Mac([7, 8, 9, 10, 11, 12]) };
        let direction = Direction {
            source: a,
            destination: b,
            backend: 1,
            seen: 2,
            ifindex: 3,
            link: encode_macs(&own),
            state: 4,
            flags: REPLY,
        };
        let read = V4::direction(&V4::nat(&direction));
        assert_eq!((read.source, read.destination, read.flags), (a, b, REPLY));
        assert_eq!(decode_next_hop(&read), Some(own));
        assert_eq!(decode_next_hop(&Direction { ifindex: 0, ..read }), None);
    }
}
