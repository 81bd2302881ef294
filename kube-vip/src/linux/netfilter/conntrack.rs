//! Lists and deletes conntrack entries (`include/uapi/linux/netfilter/nfnetlink_conntrack.h`).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tracing::{info, warn};

use super::attributes::{self, Attributes};
use super::batch::request;
use super::{Filter, NetfilterError};

/// `NFNL_SUBSYS_CTNETLINK` in the upper byte, then `IPCTNL_MSG_CT_GET` and `IPCTNL_MSG_CT_DELETE`.
const GET: u16 = 1 << 8 | 1;
const DELETE: u16 = 1 << 8 | 2;
/// `CTA_TUPLE_ORIG` and `CTA_TUPLE_REPLY`.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
/// `CTA_STATUS`, and its bit `IPS_SEEN_REPLY`.
const STATUS: u16 = 3;
const SEEN_REPLY: u8 = 1 << 1;
/// `CTA_PROTOINFO`, which nests `CTA_PROTOINFO_TCP` and `CTA_PROTOINFO_TCP_STATE`.
const TCP_STATE_PATH: [u16; 3] = [4, 1, 1];
/// `TCP_CONNTRACK_LAST_ACK` to `TCP_CONNTRACK_CLOSE` in `nf_conntrack_tcp.h`.
const CLOSED_STATES: [u8; 3] = [6, 7, 8];
/// `CTA_FILTER`, which nests `CTA_FILTER_ORIG_FLAGS`.
const FILTER: u16 = 25;
/// `CTA_FILTER_F_*` in `net/netfilter/nf_internals.h`.
const BY_DESTINATION: u32 = 1 << 1;
const BY_PROTOCOL: u32 = 1 << 3;
const BY_DESTINATION_PORT: u32 = 1 << 5;
/// The attributes of a tuple, those of its addresses, and those of its protocol.
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
/// The maximum size of one datagram of a dump.
const MAX_DATAGRAM: usize = 32 << 10;

/// A conntrack entry of a protocol with ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Connection {
    /// The IP protocol number.
    pub(crate) protocol: u8,
    /// The original destination.
    pub(crate) target: SocketAddr,
    /// The destination after NAT.
    pub(crate) server: SocketAddr,
    /// The source and destination of the original direction, then those of the reply.
    pub(crate) addresses: [IpAddr; 4],
    /// The source port before NAT.
    pub(crate) client_port: u16,
    /// The source port after NAT.
    pub(crate) source_port: u16,
    /// A reply has been seen.
    pub(crate) is_replied: bool,
    /// Both ends have closed this TCP connection, or one has reset it.
    pub(crate) is_closed: bool,
    /// The encoded original tuple, which identifies the entry.
    original_tuple: Vec<u8>,
}

/// Deletes the conntrack entries that have one of `addresses` at either end, before or after NAT, and that
/// `is_selected` accepts. The outcome is only logged.
pub(crate) fn delete_connections(addresses: &[IpAddr], is_selected: impl Fn(&Connection) -> bool) {
    if addresses.is_empty() {
        return;
    }

    let result = tokio::task::block_in_place(|| {
        Filter::open()?.delete_connections(|connection| {
            connection.involves_any(addresses) && is_selected(connection)
        })
    });
    match result {
        Ok(count) => {
            info!(count, addresses = %comma_separated(addresses), "deleted conntrack entries");
        }
        Err(error) => {
            warn!(addresses = %comma_separated(addresses), %error, "failed to delete conntrack entries");
        }
    }
}

fn comma_separated(addresses: &[IpAddr]) -> String {
    addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",")
}

impl Filter {
    /// Visits all tracked connections.
    pub(crate) fn connections(
        &self,
        mut each: impl FnMut(Connection),
    ) -> Result<(), NetfilterError> {
        let all_families = 0;
        let query = request(GET, libc::NLM_F_DUMP as u16, all_families, |_| ());
        self.dump(&query, MAX_DATAGRAM, |message| {
            if let Some(connection) = Connection::read(message) {
                each(connection);
            }
        })
    }

    /// Calls `each` for the conntrack entries whose destination before NAT is `target`. The kernel filters them, which
    /// is far quicker than listing all.
    pub(crate) fn connections_to(
        &self,
        target: SocketAddr,
        protocol: u8,
        mut each: impl FnMut(Connection),
    ) -> Result<(), NetfilterError> {
        self.dump(&filtered_dump(target, protocol), MAX_DATAGRAM, |message| {
            // The kernel's filter is incomplete: it does not compare IPv6 addresses.
            if let Some(connection) = Connection::read(message)
                && connection.target == target
                && connection.protocol == protocol
            {
                each(connection);
            }
        })
    }

    /// Deletes the matching conntrack entries, and returns their number. Their next packet starts a new connection.
    pub(crate) fn delete_connections(
        &self,
        is_selected: impl Fn(&Connection) -> bool,
    ) -> Result<usize, NetfilterError> {
        let mut found = Vec::new();
        self.connections(|connection| {
            if is_selected(&connection) {
                found.push(connection);
            }
        })?;

        for connection in &found {
            match self.send(&connection.deletion()) {
                // The entry has already expired.
                Err(NetfilterError::Refused(error)) if error.kind() == io::ErrorKind::NotFound => {}
                result => result?,
            }
        }
        Ok(found.len())
    }
}

impl Connection {
    /// Parses the attributes of a conntrack message; `None` if the protocol has no ports.
    ///
    /// `target` and `client_port` are the values before NAT, and `server` and `source_port` those after it.
    fn read(message: &[u8]) -> Option<Self> {
        let original_tuple = attributes::find(message, ORIGINAL)?;
        let original = parse_tuple(original_tuple)?;
        // Replies come from the destination after NAT, and go to the source after NAT.
        let reply = parse_tuple(attributes::find(message, REPLY)?)?;
        let endpoints = [original.source, original.destination, reply.source, reply.destination];

        let destination_after_nat = reply.source;
        let source_after_nat = reply.destination;
        Some(Self {
            protocol: original.protocol,
            target: original.destination,
            server: destination_after_nat,
            addresses: endpoints.map(|endpoint| endpoint.ip()),
            client_port: original.source.port(),
            source_port: source_after_nat.port(),
            is_replied: has_seen_reply(message),
            is_closed: has_closed_tcp_state(message),
            original_tuple: original_tuple.to_owned(),
        })
    }

    fn involves_any(&self, addresses: &[IpAddr]) -> bool {
        self.addresses.iter().any(|address| addresses.contains(address))
    }

    /// Builds the request that deletes this entry.
    fn deletion(&self) -> Vec<u8> {
        let family = if self.target.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
        request(DELETE, libc::NLM_F_ACK as u16, family as u8, |out: &mut Attributes<'_>| {
            out.bytes(ORIGINAL | attributes::NESTED, &self.original_tuple);
        })
    }
}

/// Whether a conntrack message says that a reply has been seen. That is assumed if it has no status.
fn has_seen_reply(message: &[u8]) -> bool {
    // The status is big-endian, and the bit is in its lowest byte.
    let low_status_byte = attributes::find(message, STATUS).and_then(<[u8]>::last);
    low_status_byte.is_none_or(|bits| bits & SEEN_REPLY != 0)
}

fn has_closed_tcp_state(message: &[u8]) -> bool {
    // The state is nested three levels deep, so descend through one attribute after another.
    let tcp_state = TCP_STATE_PATH.into_iter().try_fold(message, attributes::find);
    matches!(tcp_state, Some([state]) if CLOSED_STATES.contains(state))
}

/// Builds a request that lists the conntrack entries whose destination before NAT is `target`.
///
/// For IPv6 it compares only the protocol and port, because `ctnetlink_filter_match_tuple` inverts the comparison of
/// such addresses in older kernels.
fn filtered_dump(target: SocketAddr, protocol: u8) -> Vec<u8> {
    const CTA_FILTER_ORIG_FLAGS: u16 = 1;

    let family = if target.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut compared_fields = BY_PROTOCOL | BY_DESTINATION_PORT;
    if target.is_ipv4() {
        compared_fields |= BY_DESTINATION;
    }

    request(GET, libc::NLM_F_DUMP as u16, family as u8, |out: &mut Attributes<'_>| {
        out.nest(ORIGINAL, |tuple| write_filter_tuple(tuple, target, protocol));
        out.nest(FILTER, |filter| {
            filter.bytes(CTA_FILTER_ORIG_FLAGS, &compared_fields.to_ne_bytes());
        });
    })
}

/// Encodes the conntrack tuple with which a dump's filter compares each entry: the protocol, the destination port and,
/// only for IPv4, the destination address.
///
/// An IPv6 address is left out, because older kernels invert its comparison (`ctnetlink_filter_match_tuple`).
fn write_filter_tuple(tuple: &mut Attributes<'_>, destination: SocketAddr, protocol: u8) {
    if let IpAddr::V4(address) = destination.ip() {
        tuple.nest(CTA_TUPLE_IP, |addresses| {
            addresses.bytes(CTA_IP_V4_DST, &address.octets());
        });
    }
    tuple.nest(CTA_TUPLE_PROTO, |transport| {
        transport
            .bytes(CTA_PROTO_NUM, &[protocol])
            .bytes(CTA_PROTO_DST_PORT, &destination.port().to_be_bytes());
    });
}

/// Fuzz target: parses a conntrack message, and checks that its deletion request has the same tuple.
#[cfg(feature = "testing")]
pub fn conntrack(bytes: &[u8]) {
    /// The size of `struct nlmsghdr` and `struct nfgenmsg`.
    const HEADERS: usize = 16 + 4;
    if let Some(connection) = Connection::read(bytes) {
        let deletion = connection.deletion();
        let deleted_tuple = attributes::find(&deletion[HEADERS..], ORIGINAL);
        assert_eq!(deleted_tuple, Some(&*connection.original_tuple));
        assert_eq!(
            deleted_tuple.and_then(parse_tuple).map(|tuple| tuple.destination),
            Some(connection.target)
        );
    }
}

/// One direction of a connection.
struct Tuple {
    protocol: u8,
    source: SocketAddr,
    destination: SocketAddr,
}

/// Parses the netlink attributes of a conntrack tuple; `None` if its protocol has no ports.
fn parse_tuple(tuple: &[u8]) -> Option<Tuple> {
    let ip = attributes::find(tuple, CTA_TUPLE_IP)?;
    let transport = attributes::find(tuple, CTA_TUPLE_PROTO)?;

    let protocol = *attributes::find(transport, CTA_PROTO_NUM)?.first()?;
    let source = SocketAddr::new(
        parse_address(ip, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?,
        parse_port(transport, CTA_PROTO_SRC_PORT)?,
    );
    let destination = SocketAddr::new(
        parse_address(ip, CTA_IP_V4_DST, CTA_IP_V6_DST)?,
        parse_port(transport, CTA_PROTO_DST_PORT)?,
    );
    Some(Tuple { protocol, source, destination })
}

fn parse_address(ip: &[u8], ipv4_kind: u16, ipv6_kind: u16) -> Option<IpAddr> {
    if let Some(octets) = attributes::find(ip, ipv4_kind) {
        let octets: [u8; 4] = octets.try_into().ok()?;
        return Some(Ipv4Addr::from(octets).into());
    }

    let octets: [u8; 16] = attributes::find(ip, ipv6_kind)?.try_into().ok()?;
    Some(Ipv6Addr::from(octets).into())
}

fn parse_port(transport: &[u8], kind: u16) -> Option<u16> {
    attributes::find(transport, kind)?.try_into().ok().map(u16::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use crate::testing::namespace::in_namespace;

    fn track_connections() {
        // Conntrack is inactive until a rule uses it.
        let rules =
            "table inet t { chain c { type filter hook output priority 0; ct state new; }; }";
        let status = std::process::Command::new("nft").arg(rules).status().unwrap();
        assert!(status.success());
    }

    #[test]
    #[ignore = "needs root"]
    fn the_kernel_lists_only_the_connections_to_one_port() {
        in_namespace(|| async {
            let filter = Filter::open().unwrap();
            track_connections();

            let targets = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.2:1", "[::1]:1", "[::1]:2"];
            let targets = targets.map(|target| target.parse::<SocketAddr>().unwrap());
            for target in targets {
                UdpSocket::bind((target.ip(), 0)).unwrap().send_to(b"a", target).unwrap();
            }

            for target in targets {
                let mut listed = Vec::new();
                let note = |message: &[u8]| listed.push(Connection::read(message).unwrap().target);
                filter.dump(&filtered_dump(target, 17), MAX_DATAGRAM, note).unwrap();
                assert_eq!(listed, [target]);
            }
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn only_matching_connections_are_flushed() {
        in_namespace(|| async {
            let filter = Filter::open().unwrap();
            track_connections();
            let sockets =
                ["127.0.0.1:0", "127.0.0.1:0", "[::1]:0"].map(|at| UdpSocket::bind(at).unwrap());
            let at: Vec<_> = sockets.iter().map(|socket| socket.local_addr().unwrap()).collect();
            sockets[0].send_to(b"a", at[1]).unwrap();
            sockets[1].send_to(b"b", at[0]).unwrap();
            sockets[2].send_to(b"c", at[2]).unwrap();
            let known = || {
                let seen = std::cell::RefCell::new(Vec::new());
                let note = |it: &Connection| {
                    seen.borrow_mut().push((it.protocol, it.target, it.server));
                    false
                };
                assert_eq!(filter.delete_connections(note).unwrap(), 0);
                seen.into_inner()
            };
            let both = known();
            assert!(
                both.contains(&(17, at[1], at[1])) && both.contains(&(17, at[2], at[2])),
                "{both:?}"
            );
            let other: IpAddr = [192, 0, 2, 1].into();
            assert_eq!(filter.delete_connections(|it| it.addresses.contains(&other)).unwrap(), 0);
            assert_eq!(filter.delete_connections(|it| it.target == at[1]).unwrap(), 1);
            let left = known();
            assert!(
                !left.contains(&(17, at[1], at[1])) && left.contains(&(17, at[2], at[2])),
                "{left:?}"
            );
            assert_eq!(
                filter.delete_connections(|it| it.addresses.contains(&at[2].ip())).unwrap(),
                1
            );
        });
    }
}
