//! Wire format of replication messages. No I/O.
//!
//! ```text
//! message      version (1 byte) | kind (1 byte) | records
//! translation  family (1) | client | VIP | protocol (1) | server | NAT source port (2) | state (2)
//!              | seconds since it was last used (4) | next hop to the client (6) | to the server (6)
//! location     family (1) | client | VIP | protocol (1) | seconds since it began (4)
//! relayed      length (2) | name of the host with the flows, once; then locations
//! ask, ended   family (1) | client | VIP | protocol (1)
//! session      family (1) | client, port 0 | VIP | protocol (1) | backend | seconds since last use (4)
//! excluded     length (2) | key of a failing health check
//! bulletin     the JSON of `connections/report.rs`
//! answer       version (1) | outcome (1) | incarnation ID of the agent (8)
//! ```
//!
//! The family is 4 or 6. An endpoint is an address and a port (2). Integers are in network byte order. All records of
//! a message are of one kind.
//!
//! A translation carries both next hops: after a failover the first packet may be the backend's, and the new owner
//! has never seen the client.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::config::TransportAddr;
use crate::drivers::dataplane::{Flow, Session};
use crate::view::Mac;

/// Wire format version. Messages with any other version are rejected.
const VERSION: u8 = 2;

const GREETING: u8 = 0;
const TRANSLATIONS: u8 = 1;
const FLOW_LOCATIONS: u8 = 2;
const EXCLUDED_BACKENDS: u8 = 3;
const SESSIONS: u8 = 4;
const BULLETIN: u8 = 5;
const RELAYED_LOCATIONS: u8 = 6;
const ASK_WHICH_ENDED: u8 = 7;
const ENDED: u8 = 8;

/// Maximum records per message, chosen so that the largest records fit the transport's limit.
pub(super) const MAX_BATCH: usize = 500;

/// A replication message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// Keepalive, which also marks the end of a full sync.
    Greeting,
    /// The sender's NAT flows.
    Translations(Vec<NatRecord>),
    /// Flows on the sender whose table slots now map to another host.
    FlowLocations(Vec<FlowLocation>),
    /// Session affinity entries for the sender's local backends.
    Sessions(Vec<AffinityRecord>),
    /// The backends that the sender excludes as the VIP owner.
    ExcludedBackends(BTreeSet<String>),
    Bulletin(Vec<u8>),
    /// UDP sessions that a host had reported to the sender before it fell silent.
    RelayedLocations {
        host: String,
        sessions: Vec<FlowLocation>,
    },
    /// Asks which of the flows whose location the receiver has reported have ended.
    AskWhichEnded(Vec<Flow>),
    /// The answer to [`Self::AskWhichEnded`].
    Ended(Vec<Flow>),
}

/// A NAT flow in host-independent form, without interface indexes or backend IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NatRecord {
    pub flow: Flow,
    /// NAT source port on the VIP.
    pub port: u16,
    /// Backend address.
    pub server: SocketAddr,
    /// See [`kube_vip_common::nat`].
    pub state: u16,
    /// Seconds since the flow was last used.
    pub idle: u32,
    /// Next hop to the client on the VIP's network; all zeros if unknown.
    pub to_client: Mac,
    /// Next hop to the backend; all zeros if unknown.
    pub to_server: Mac,
}

/// Says that a flow lives on the sender, although the balancing table may send its packets to another host. The data
/// plane calls such a flow a stray.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FlowLocation {
    pub flow: Flow,
    /// Seconds since the flow began, or [`UNKNOWN_AGE`].
    pub age: u32,
}

/// A session affinity entry: binds a client to a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AffinityRecord {
    /// Client and frontend; the client port is unused.
    pub flow: Flow,
    /// Backend address.
    pub server: SocketAddr,
    /// Seconds since the client's last connection began.
    pub age: u32,
}

impl AffinityRecord {
    /// Converts a session affinity entry into its form on the wire, which has an age instead of a timestamp and no
    /// client port. `now` is in seconds of the data plane's clock.
    pub(super) fn from_session(session: &Session, now: u32) -> Self {
        let Session { port: (vip, port, protocol), client, server, seen } = *session;
        let client = SocketAddr::new(client, 0);
        let vip = SocketAddr::new(vip, port);
        let flow = Flow { client, vip, protocol: protocol as u8 };
        Self { flow, server, age: now.saturating_sub(seen) }
    }

    /// Converts a peer's session affinity record into a local entry for the frontend `port`. Its age becomes a time on
    /// the local clock, which is at least 1.
    pub(super) fn to_session(self, port: TransportAddr, now: u32) -> Session {
        let Self { flow, server, age } = self;
        Session { port, client: flow.client.ip(), server, seen: now.saturating_sub(age).max(1) }
    }
}

/// Marks an unknown flow age.
pub(super) const UNKNOWN_AGE: u32 = u32::MAX;

/// The receiver's result for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Accepted = 0,
    /// The receiver is not ready; retry later.
    RetryLater = 1,
    /// The receiver failed to decode the message.
    Unsupported = 2,
}

/// Response to a replication message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Response {
    pub outcome: Outcome,
    /// The responder's incarnation ID. A change triggers a full resync.
    pub incarnation: u64,
}

/// Failure to decode a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum MessageError {
    #[error("unsupported version {0}, expected {VERSION}")]
    Version(u8),
    #[error("unknown message kind {0}")]
    Kind(u8),
    #[error("truncated message or invalid record")]
    Records,
}

impl Message {
    /// Serialises the message: a version byte, a byte for its kind, and then its records.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![VERSION];
        match self {
            Self::Greeting => bytes.push(GREETING),
            // Flows that the sender translates by NAT.
            Self::Translations(records) => {
                bytes.push(TRANSLATIONS);
                for record in records {
                    write_nat_record(&mut bytes, record);
                }
            }
            Self::FlowLocations(records) => {
                bytes.push(FLOW_LOCATIONS);
                write_locations(&mut bytes, records);
            }
            // The UDP sessions of a third `host`, which has stopped answering.
            Self::RelayedLocations { host, sessions: locations } => {
                bytes.push(RELAYED_LOCATIONS);
                write_text(&mut bytes, host);
                write_locations(&mut bytes, locations);
            }
            Self::AskWhichEnded(flows) => {
                bytes.push(ASK_WHICH_ENDED);
                write_flows(&mut bytes, flows);
            }
            Self::Ended(flows) => {
                bytes.push(ENDED);
                write_flows(&mut bytes, flows);
            }
            // Session affinity entries, which bind a client to a backend.
            Self::Sessions(affinities) => {
                bytes.push(SESSIONS);
                for affinity in affinities {
                    write_affinity(&mut bytes, affinity);
                }
            }
            // A bulletin is a broadcast of probe results, which the caller has already encoded as JSON.
            Self::Bulletin(body) => {
                bytes.push(BULLETIN);
                bytes.extend_from_slice(body);
            }
            // Each backend is identified by the key of its health check.
            Self::ExcludedBackends(check_keys) => {
                bytes.push(EXCLUDED_BACKENDS);
                for key in check_keys {
                    write_text(&mut bytes, key);
                }
            }
        }
        bytes
    }

    /// Parses a message: a version byte, a byte for its kind, and then records of that kind up to the end.
    ///
    /// A truncated message or an invalid record yields [`MessageError::Records`].
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, MessageError> {
        let mut reader = Reader { unread: bytes };
        let version = reader.byte().ok_or(MessageError::Records)?;
        if version != VERSION {
            return Err(MessageError::Version(version));
        }

        let message = match reader.byte().ok_or(MessageError::Records)? {
            GREETING => reader.unread.is_empty().then_some(Self::Greeting),
            TRANSLATIONS => reader.read_to_end(read_nat_record).map(Self::Translations),
            FLOW_LOCATIONS => reader.read_to_end(read_location).map(Self::FlowLocations),
            RELAYED_LOCATIONS => read_relayed(reader),
            ASK_WHICH_ENDED => reader.read_to_end(read_flow).map(Self::AskWhichEnded),
            ENDED => reader.read_to_end(read_flow).map(Self::Ended),
            SESSIONS => reader.read_to_end(read_affinity).map(Self::Sessions),
            EXCLUDED_BACKENDS => read_excluded(reader),
            // A bulletin has a host's probe results as JSON, which is decoded later.
            BULLETIN => Some(Self::Bulletin(reader.unread.to_vec())),
            kind => return Err(MessageError::Kind(kind)),
        };
        message.ok_or(MessageError::Records)
    }
}

impl Response {
    pub(super) fn encode(self) -> Vec<u8> {
        [&[VERSION, self.outcome as u8][..], &self.incarnation.to_be_bytes()].concat()
    }

    /// Parses a response: a version byte, an outcome byte, and the ID of the responding agent's run (its incarnation).
    /// Returns `None` for another version or invalid input.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader { unread: bytes };
        if reader.byte()? != VERSION {
            return None;
        }

        let outcome = match reader.byte()? {
            0 => Outcome::Accepted,
            1 => Outcome::RetryLater,
            2 => Outcome::Unsupported,
            _ => return None,
        };
        let incarnation = u64::from_be_bytes(reader.take()?);
        reader.unread.is_empty().then_some(Self { outcome, incarnation })
    }
}

fn write_nat_record(bytes: &mut Vec<u8>, record: &NatRecord) {
    write_flow(bytes, &record.flow);
    write_endpoint(bytes, record.server);
    bytes.extend_from_slice(&record.port.to_be_bytes());
    bytes.extend_from_slice(&record.state.to_be_bytes());
    bytes.extend_from_slice(&record.idle.to_be_bytes());
    bytes.extend_from_slice(&record.to_client.0);
    bytes.extend_from_slice(&record.to_server.0);
}

fn write_affinity(bytes: &mut Vec<u8>, record: &AffinityRecord) {
    write_flow(bytes, &record.flow);
    write_endpoint(bytes, record.server);
    bytes.extend_from_slice(&record.age.to_be_bytes());
}

fn write_locations(bytes: &mut Vec<u8>, locations: &[FlowLocation]) {
    for FlowLocation { flow, age } in locations {
        write_flow(bytes, flow);
        bytes.extend_from_slice(&age.to_be_bytes());
    }
}

fn write_flows(bytes: &mut Vec<u8>, flows: &[Flow]) {
    for flow in flows {
        write_flow(bytes, flow);
    }
}

/// Appends a flow's IP version, client endpoint, VIP endpoint and protocol number.
fn write_flow(bytes: &mut Vec<u8>, flow: &Flow) {
    bytes.push(if flow.vip.is_ipv4() { 4 } else { 6 });
    write_endpoint(bytes, flow.client);
    write_endpoint(bytes, flow.vip);
    bytes.push(flow.protocol);
}

/// Writes a length-prefixed string, truncated to 65,535 bytes.
fn write_text(bytes: &mut Vec<u8>, text: &str) {
    let text = &text.as_bytes()[..text.len().min(usize::from(u16::MAX))];
    bytes.extend_from_slice(&(text.len() as u16).to_be_bytes());
    bytes.extend_from_slice(text);
}

fn write_endpoint(bytes: &mut Vec<u8>, endpoint: SocketAddr) {
    match endpoint.ip() {
        IpAddr::V4(ip) => bytes.extend_from_slice(&ip.octets()),
        IpAddr::V6(ip) => bytes.extend_from_slice(&ip.octets()),
    }
    bytes.extend_from_slice(&endpoint.port().to_be_bytes());
}

fn read_location(reader: &mut Reader<'_>) -> Option<FlowLocation> {
    Some(FlowLocation { flow: read_flow(reader)?, age: u32::from_be_bytes(reader.take()?) })
}

fn read_relayed(mut reader: Reader<'_>) -> Option<Message> {
    let host = reader.text()?;
    Some(Message::RelayedLocations { host, sessions: reader.read_to_end(read_location)? })
}

fn read_excluded(reader: Reader<'_>) -> Option<Message> {
    let check_keys = reader.read_to_end(Reader::text)?;
    Some(Message::ExcludedBackends(check_keys.into_iter().collect()))
}

fn read_affinity(reader: &mut Reader<'_>) -> Option<AffinityRecord> {
    let flow = read_flow(reader)?;
    let server = reader.endpoint(flow.vip.is_ipv4())?;
    Some(AffinityRecord { flow, server, age: u32::from_be_bytes(reader.take()?) })
}

/// Parses one replicated NAT flow, whose fields are read in their order on the wire. The backend's address has the
/// flow's IP version.
fn read_nat_record(reader: &mut Reader<'_>) -> Option<NatRecord> {
    let flow = read_flow(reader)?;
    Some(NatRecord {
        flow,
        server: reader.endpoint(flow.vip.is_ipv4())?,
        port: u16::from_be_bytes(reader.take()?),
        state: u16::from_be_bytes(reader.take()?),
        idle: u32::from_be_bytes(reader.take()?),
        to_client: Mac(reader.take()?),
        to_server: Mac(reader.take()?),
    })
}

/// Parses a flow's IP version, client endpoint, VIP endpoint and protocol number.
fn read_flow(reader: &mut Reader<'_>) -> Option<Flow> {
    let is_ipv4 = match reader.byte()? {
        4 => true,
        6 => false,
        _ => return None,
    };
    Some(Flow {
        client: reader.endpoint(is_ipv4)?,
        vip: reader.endpoint(is_ipv4)?,
        protocol: reader.byte()?,
    })
}

/// Cursor over the unread input.
struct Reader<'a> {
    unread: &'a [u8],
}

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (first, rest) = self.unread.split_first_chunk()?;
        self.unread = rest;
        Some(*first)
    }

    fn byte(&mut self) -> Option<u8> {
        self.take().map(|[byte]| byte)
    }

    fn endpoint(&mut self, is_ipv4: bool) -> Option<SocketAddr> {
        let ip: IpAddr = if is_ipv4 {
            Ipv4Addr::from(self.take::<4>()?).into()
        } else {
            Ipv6Addr::from(self.take::<16>()?).into()
        };
        Some(SocketAddr::new(ip, u16::from_be_bytes(self.take()?)))
    }

    fn text(&mut self) -> Option<String> {
        let length = usize::from(u16::from_be_bytes(self.take()?));
        let (text, rest) = self.unread.split_at_checked(length)?;
        self.unread = rest;
        String::from_utf8(text.to_vec()).ok()
    }

    /// Calls `read` repeatedly until the input is used up, and collects the records. Returns `None` if one is invalid.
    fn read_to_end<T>(mut self, mut read: impl FnMut(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut records = Vec::new();
        while !self.unread.is_empty() {
            records.push(read(&mut self)?);
        }
        Some(records)
    }
}

#[cfg(test)]
mod tests {
    use kube_vip_quorum::transport::MAX_APP_MESSAGE;
    use proptest::prelude::*;

    use super::*;

    fn flow(client: &str, vip: &str) -> Flow {
        Flow { client: client.parse().unwrap(), vip: vip.parse().unwrap(), protocol: 6 }
    }

    fn translated(flow: Flow, server: &str) -> NatRecord {
        NatRecord {
            flow,
            port: 0x1234,
            server: server.parse().unwrap(),
            state: 3,
            idle: 0x0102_0304,
            to_client: Mac([1, 2, 3, 4, 5, 6]),
            to_server: Mac([7, 8, 9, 10, 11, 12]),
        }
    }

    fn v4() -> Flow {
        flow("10.0.0.1:40000", "10.0.0.100:80")
    }

    fn v6() -> Flow {
        flow("[fd00::1]:40000", "[fd00::100]:80")
    }

    #[test]
    fn messages_have_the_expected_encoding() {
        let v4_bytes = [4, 10, 0, 0, 1, 0x9c, 0x40, 10, 0, 0, 100, 0, 80, 6];
        let mut v6_bytes = vec![6, 0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0x9c, 0x40];
        v6_bytes.extend([0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 80, 6]);
        let rest = [&[0x12, 0x34, 0, 3, 1, 2, 3, 4][..], &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]]
            .concat();
        let server = [10, 0, 0, 9, 0x1f, 0x90];
        let check_keys = ["a", "bc"].map(str::to_owned).into();
        let cases = [
            (vec![2, 0], Message::Greeting),
            (vec![2, 1], Message::Translations(vec![])),
            (vec![2, 2], Message::FlowLocations(vec![])),
            (
                [&[2, 2], &v4_bytes[..], &[0, 0, 1, 2], &v6_bytes, &[255; 4]].concat(),
                Message::FlowLocations(vec![
                    FlowLocation { flow: v4(), age: 0x102 },
                    FlowLocation { flow: v6(), age: UNKNOWN_AGE },
                ]),
            ),
            (
                [&[2, 4], &v4_bytes[..], &server, &[0, 0, 1, 2]].concat(),
                Message::Sessions(vec![AffinityRecord {
                    flow: v4(),
                    server: "10.0.0.9:8080".parse().unwrap(),
                    age: 0x102,
                }]),
            ),
            (
                [&[2, 6, 0, 1, b'n'], &v4_bytes[..], &[0, 0, 1, 2]].concat(),
                Message::RelayedLocations {
                    host: "n".to_owned(),
                    sessions: vec![FlowLocation { flow: v4(), age: 0x102 }],
                },
            ),
            ([&[2, 7], &v4_bytes[..]].concat(), Message::AskWhichEnded(vec![v4()])),
            ([&[2, 8], &v6_bytes[..]].concat(), Message::Ended(vec![v6()])),
            (vec![2, 3, 0, 1, b'a', 0, 2, b'b', b'c'], Message::ExcludedBackends(check_keys)),
            (
                [&[2, 1], &v4_bytes[..], &server, &rest].concat(),
                Message::Translations(vec![translated(v4(), "10.0.0.9:8080")]),
            ),
        ];
        for (bytes, message) in cases {
            assert_eq!(message.encode(), bytes);
            assert_eq!(Message::decode(&bytes), Ok(message));
        }
    }

    #[test]
    fn invalid_messages_are_reported() {
        let cases: [(&[u8], MessageError); 8] = [
            (&[], MessageError::Records),
            (&[2], MessageError::Records),
            (&[1, 0], MessageError::Version(1)),
            (&[2, 9], MessageError::Kind(9)),
            (&[2, 0, 0], MessageError::Records),
            (&[2, 2, 5], MessageError::Records),
            (&[2, 2, 4, 10, 0, 0, 1], MessageError::Records),
            (&[2, 1, 4, 10, 0, 0, 1, 0, 80, 10, 0, 0, 2, 0, 80, 6], MessageError::Records),
        ];
        for (bytes, error) in cases {
            assert_eq!(Message::decode(bytes), Err(error), "{bytes:?}");
        }
    }

    #[test]
    fn responses_have_the_expected_encoding() {
        let incarnation = 0x0102_0304_0506_0708;
        for (outcome, byte) in
            [(Outcome::Accepted, 0), (Outcome::RetryLater, 1), (Outcome::Unsupported, 2)]
        {
            let bytes = vec![2, byte, 1, 2, 3, 4, 5, 6, 7, 8];
            let answer = Response { outcome, incarnation };
            assert_eq!(answer.encode(), bytes);
            assert_eq!(Response::decode(&bytes), Some(answer));
        }
        let wrong: [&[u8]; 4] = [&[], &[1, 0, 1, 2, 3, 4, 5, 6, 7, 8], &[2, 3], &[2, 0, 1, 2, 3]];
        for bytes in wrong {
            assert_eq!(Response::decode(bytes), None);
        }
    }

    #[test]
    fn the_longest_message_may_be_sent() {
        let longest = vec![translated(v6(), "[fd00::9]:8080"); MAX_BATCH];
        assert!(Message::Translations(longest).encode().len() <= MAX_APP_MESSAGE);
        assert!(
            Message::FlowLocations(vec![FlowLocation { flow: v6(), age: 0 }; MAX_BATCH])
                .encode()
                .len()
                <= MAX_APP_MESSAGE
        );
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200), kind in 0u8..9) {
            let _ = (Message::decode(&bytes), Response::decode(&bytes));
            let framed = [&[VERSION, kind], &bytes[..]].concat();
            if let Ok(message) = Message::decode(&framed) {
                // Decoding `ExcludedBackends` sorts its keys, so the bytes may differ.
                let same = matches!(message, Message::ExcludedBackends(_)) || message.encode() == framed;
                prop_assert!(same, "{message:?}");
            }
        }
    }
}
