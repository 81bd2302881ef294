//! DHCPv4 on the wire. RFC 2131, tables 4 and 5, say which message has which field.

use std::net::{IpAddr, Ipv4Addr};

use dhcproto::Encodable as _;
use dhcproto::v4::borrowed::{self, DhcpOptionIterator};
use dhcproto::v4::{DhcpOption, Flags, Message, MessageType, Opcode, OptionCode};

use crate::message::Kind;
use crate::{Datagram, Error, Identity, Offer, Reply, Request, Server};

/// Relays may discard shorter messages (RFC 1542 §2.1).
const MIN_LENGTH: usize = 300;

const NONE: Ipv4Addr = Ipv4Addr::UNSPECIFIED;
const SERVER_PORT: u16 = 67;
const CLIENT_PORT: u16 = 68;
const MAC_LENGTH: u8 = 6;
const BROADCAST_MAC: [u8; 6] = [0xff; 6];
/// The bit of the overload option, and the bytes of the message, for the fields `file` and `sname`.
const FILE_FIELD: (u8, std::ops::Range<usize>) = (1, 108..236);
const SNAME_FIELD: (u8, std::ops::Range<usize>) = (2, 44..108);

/// Builds the datagram for `request`. It is broadcast unless a bound client addresses its server.
pub(crate) fn encode(request: &Request, identity: &Identity) -> Option<Datagram> {
    let Request { kind, transaction, elapsed, .. } = *request;
    let address = if let Some(IpAddr::V4(address)) = request.address { address } else { NONE };
    let is_bound = matches!(kind, Kind::Renew | Kind::Rebind | Kind::Release);
    let source = if is_bound { address } else { NONE };
    let server = request.server.as_ref().and_then(|server| Some((server.ipv4()?, server.next_hop)));

    let mut options = identifying_options(kind, identity);
    // A bound client names its address in `ciaddr`; any other asks for it in an option.
    if address != source {
        options.push(DhcpOption::RequestedIpAddress(address));
    }
    if kind != Kind::Renew
        && let Some((id, _)) = server
    {
        options.push(DhcpOption::ServerIdentifier(id));
    }

    let mut message = Message::new_with_id(transaction, source, NONE, NONE, NONE, &identity.mac);
    if !matches!(kind, Kind::Decline | Kind::Release) {
        add_lease_options(&mut options, identity);
        message.set_secs(elapsed.as_secs().try_into().unwrap_or(u16::MAX));
        if identity.broadcast {
            message.set_flags(Flags::default().set_broadcast());
        }
    }
    message.set_opts(options.into_iter().collect());

    let mut payload = message.to_vec().ok()?;
    payload.resize(payload.len().max(MIN_LENGTH), 0);

    let (destination, next_hop) = match server {
        Some(server) if is_bound => server,
        _ => (Ipv4Addr::BROADCAST, BROADCAST_MAC),
    };
    Some(Datagram {
        next_hop,
        source: (source, CLIENT_PORT).into(),
        destination: (destination, SERVER_PORT).into(),
        payload,
    })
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
    if message.opcode() != Opcode::BootReply
        || message.hlen() != MAC_LENGTH
        || message.chaddr() != identity.mac
    {
        return Ok(None);
    }

    let options = all_options(&message, payload);
    let [kind] = find(&options, OptionCode::MessageType)
        .ok_or(Error::Malformed("it has no message type"))?;
    let id: [u8; 4] = find(&options, OptionCode::ServerIdentifier)
        .ok_or(Error::Malformed("it has no server identifier"))?;
    let time = |code| find(&options, code).map_or(0, u32::from_be_bytes);
    let offer = Offer {
        address: message.yiaddr().into(),
        server: Server { id: id.into(), next_hop: sender },
        lifetime: time(OptionCode::AddressLeaseTime),
        renew: time(OptionCode::Renewal),
        rebind: time(OptionCode::Rebinding),
    };

    Ok(match MessageType::from(kind) {
        MessageType::Offer => Some(Reply::Offer(offer)),
        MessageType::Ack => Some(Reply::Ack(offer)),
        MessageType::Nak => Some(Reply::Nak(offer.server)),
        _ => None,
    })
}

/// A message's options, which may continue in the fields `file` and `sname` (RFC 2132 §9.3).
fn all_options<'a>(
    message: &'a borrowed::Message<'a>,
    payload: &'a [u8],
) -> Vec<borrowed::DhcpOption<'a>> {
    let mut options: Vec<_> = message.opts().collect();
    let [overload] = find(&options, OptionCode::OptionOverload).unwrap_or([0]);
    for (flag, field) in [FILE_FIELD, SNAME_FIELD] {
        if overload & flag != 0 {
            options.extend(DhcpOptionIterator::new(&payload[field]));
        }
    }
    options
}

fn find<const N: usize>(options: &[borrowed::DhcpOption<'_>], code: OptionCode) -> Option<[u8; N]> {
    let option = options.iter().find(|option| option.code() == code)?;
    option.data().try_into().ok()
}
