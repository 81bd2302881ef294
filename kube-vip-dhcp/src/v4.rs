//! DHCPv4 on the wire. RFC 2131, tables 4 and 5, say which message has which field.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

use dhcproto::Encodable as _;
use dhcproto::v4::borrowed::{self, DhcpOptionIterator};
use dhcproto::v4::{DhcpOption, Flags, Message, MessageType, Opcode, OptionCode};

use crate::message::Kind;
use crate::{Datagram, Error, Identity, Offer, Reply, Request, Server};

/// Relays may discard shorter messages (RFC 1542 §2.1).
const MIN_LENGTH: usize = 300;

const NO_ADDRESS: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
const MAC_LENGTH: u8 = 6;
const BROADCAST_MAC: [u8; 6] = [0xff; 6];

/// A header field that can hold further options (RFC 2132 §9.3).
struct OverloadField {
    /// The bit of the overload option that says that it does.
    flag: u8,
    /// The field's position in the message.
    bytes: Range<usize>,
}

const FILE_FIELD: OverloadField = OverloadField { flag: 1, bytes: 108..236 };
const SNAME_FIELD: OverloadField = OverloadField { flag: 2, bytes: 44..108 };

/// Builds the DHCPv4 datagram for `request`. It is broadcast, unless the client has a lease and addresses its server.
pub(crate) fn encode(request: &Request, identity: &Identity) -> Option<Datagram> {
    let is_bound = matches!(request.kind, Kind::Renew | Kind::Rebind | Kind::Release);
    let source = if is_bound { requested_address(request) } else { NO_ADDRESS };

    let mut payload = build_message(request, identity, source).to_vec().ok()?;
    payload.resize(payload.len().max(MIN_LENGTH), 0);

    let (destination, next_hop) = if is_bound
        && let Some(server) = &request.server
        && let Some(server_address) = server.ipv4()
    {
        (server_address, server.next_hop)
    } else {
        (Ipv4Addr::BROADCAST, BROADCAST_MAC)
    };

    Some(Datagram {
        next_hop,
        source: (source, CLIENT_PORT).into(),
        destination: (destination, SERVER_PORT).into(),
        payload,
    })
}

/// Builds the DHCPv4 message for `request`. `client_address` goes into the header field `ciaddr`, and is unspecified
/// unless the client has a lease.
fn build_message(request: &Request, identity: &Identity, client_address: Ipv4Addr) -> Message {
    let Request { kind, transaction, elapsed, .. } = *request;
    // Only servers and relays fill in the header's other three addresses.
    let mut message = Message::new_with_id(
        transaction,
        client_address,
        NO_ADDRESS,
        NO_ADDRESS,
        NO_ADDRESS,
        &identity.mac,
    );

    let mut options = identifying_options(kind, identity);
    // An address that is not in the header goes into an option.
    let address = requested_address(request);
    if address != client_address {
        options.push(DhcpOption::RequestedIpAddress(address));
    }
    // A renewal must not carry a server identifier (RFC 2131, table 5).
    if kind != Kind::Renew
        && let Some(server_address) = request.server.as_ref().and_then(Server::ipv4)
    {
        options.push(DhcpOption::ServerIdentifier(server_address));
    }

    let asks_for_lease = !matches!(kind, Kind::Decline | Kind::Release);
    if asks_for_lease {
        add_lease_options(&mut options, identity);
        message.set_secs(elapsed.as_secs().try_into().unwrap_or(u16::MAX));
        if identity.broadcast {
            message.set_flags(Flags::default().set_broadcast());
        }
    }

    message.set_opts(options.into_iter().collect());
    message
}

/// The IPv4 address that `request` is about; unspecified if there is none.
fn requested_address(request: &Request) -> Ipv4Addr {
    if let Some(IpAddr::V4(address)) = request.address { address } else { NO_ADDRESS }
}

/// The options of every message: its type, and the client identifier if there is one.
fn identifying_options(kind: Kind, identity: &Identity) -> Vec<DhcpOption> {
    let mut options = vec![DhcpOption::MessageType(message_type(kind))];
    if !identity.client_id.is_empty() {
        // Go kube-vip sends no type byte before the text.
        options.push(DhcpOption::ClientIdentifier(identity.client_id.clone().into()));
    }
    options
}

/// Adds the options of a message that asks for a lease: the parameters to return, and the host name.
fn add_lease_options(options: &mut Vec<DhcpOption>, identity: &Identity) {
    let parameters = vec![OptionCode::SubnetMask, OptionCode::Renewal, OptionCode::Rebinding];
    options.push(DhcpOption::ParameterRequestList(parameters));
    if !identity.hostname.is_empty() {
        options.push(DhcpOption::Hostname(identity.hostname.clone()));
    }
}

fn message_type(kind: Kind) -> MessageType {
    match kind {
        Kind::Discover => MessageType::Discover,
        Kind::Request | Kind::Renew | Kind::Rebind => MessageType::Request,
        Kind::Decline => MessageType::Decline,
        Kind::Release => MessageType::Release,
    }
}

/// Parses a DHCPv4 reply from the MAC address `sender`. Returns `None` if it is for another client or of another type.
/// Only the needed options are decoded, so that an invalid vendor option cannot cause the loss of a lease.
pub(crate) fn decode(
    payload: &[u8],
    sender: [u8; 6],
    identity: &Identity,
) -> Result<Option<Reply>, Error> {
    let message = borrowed::Message::new(payload).or(Err(Error::Malformed("it is truncated")))?;
    let is_reply_to_this_client = message.opcode() == Opcode::BootReply
        && message.hlen() == MAC_LENGTH
        && message.chaddr() == identity.mac;
    if !is_reply_to_this_client {
        return Ok(None);
    }

    let options = all_options(&message, payload);
    let [kind] = find_option(&options, OptionCode::MessageType)
        .ok_or(Error::Malformed("it has no message type"))?;
    let server_id: [u8; 4] = find_option(&options, OptionCode::ServerIdentifier)
        .ok_or(Error::Malformed("it has no server identifier"))?;

    let offer = Offer {
        address: message.yiaddr().into(),
        server: Server { id: server_id.into(), next_hop: sender },
        lifetime: seconds_option(&options, OptionCode::AddressLeaseTime),
        renew: seconds_option(&options, OptionCode::Renewal),
        rebind: seconds_option(&options, OptionCode::Rebinding),
    };

    Ok(match MessageType::from(kind) {
        MessageType::Offer => Some(Reply::Offer(offer)),
        MessageType::Ack => Some(Reply::Ack(offer)),
        MessageType::Nak => Some(Reply::Nak(offer.server)),
        _ => None,
    })
}

/// Collects a DHCPv4 message's options. If its overload option says so, they continue in the header fields `file` and
/// `sname` (RFC 2132 §9.3). `payload` has the message's raw bytes.
fn all_options<'a>(
    message: &'a borrowed::Message<'a>,
    payload: &'a [u8],
) -> Vec<borrowed::DhcpOption<'a>> {
    let mut options: Vec<_> = message.opts().collect();
    let [overload] = find_option(&options, OptionCode::OptionOverload).unwrap_or([0]);
    for field in [FILE_FIELD, SNAME_FIELD] {
        if overload & field.flag != 0 {
            options.extend(DhcpOptionIterator::new(&payload[field.bytes]));
        }
    }
    options
}

/// The value of the first option with this code; `None` if there is none, or it does not have `N` bytes.
fn find_option<const N: usize>(
    options: &[borrowed::DhcpOption<'_>],
    code: OptionCode,
) -> Option<[u8; N]> {
    let option = options.iter().find(|option| option.code() == code)?;
    option.data().try_into().ok()
}

/// The value of an option that holds a number of seconds; 0 if it is missing or invalid.
fn seconds_option(options: &[borrowed::DhcpOption<'_>], code: OptionCode) -> u32 {
    find_option(options, code).map_or(0, u32::from_be_bytes)
}
