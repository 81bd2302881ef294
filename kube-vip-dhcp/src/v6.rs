//! DHCPv6 on the wire (RFC 8415), for one non-temporary address.

use std::net::{IpAddr, Ipv6Addr};

use dhcproto::v6::{
    DhcpOption, DhcpOptions, IAAddr, IANA, Message, MessageType, ORO, OptionCode, Status,
    UnknownOption,
};
use dhcproto::{Decoder, Encodable as _};

use crate::message::Kind;
use crate::{Datagram, Error, Identity, Offer, Reply, Request, Server};

/// `All_DHCP_Relay_Agents_and_Servers` (§7.1).
const SERVERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 1, 2);
const SERVERS_MAC: [u8; 6] = [0x33, 0x33, 0, 1, 0, 2];
const CLIENT_PORT: u16 = 546;
const SERVER_PORT: u16 = 547;

/// Maximum DUID length, including the type code (§11.1).
const MAX_DUID: usize = 130;

/// The content of an `IA_NA` option (§21.4), which groups the addresses that a server assigns to a client.
#[derive(Default)]
struct Association<'a> {
    /// T1 and T2, in seconds.
    renew: u32,
    rebind: u32,
    /// The nested options, which hold the addresses.
    options: &'a [u8],
}

/// The content of an IA Address option (§21.6). The order of the fields makes the best address the greatest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AssignedAddress {
    preferred_lifetime: u32,
    valid_lifetime: u32,
    address: IpAddr,
}

/// The link-local address that a client with this MAC address sends from (RFC 4291, appendix A).
pub fn link_local([a, b, c, d, e, f]: [u8; 6]) -> Ipv6Addr {
    [0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f].into()
}

/// Go kube-vip's DUID: type DUID-EN, enterprise number 1, then the text.
fn duid(identity: &Identity) -> Vec<u8> {
    [0, 2, 0, 0, 0, 1].into_iter().chain(identity.client_id.bytes()).take(MAX_DUID).collect()
}

/// Builds the Client FQDN option (RFC 4704 §4): a flag for whether the server updates DNS, and the host name as
/// length-prefixed labels. A single label is sent as a partial name, which the server completes.
fn fqdn_option(Identity { hostname, ddns, .. }: &Identity) -> DhcpOption {
    const SERVER_UPDATES: u8 = 1;
    const NO_UPDATES: u8 = 4;

    let mut data = vec![if *ddns { SERVER_UPDATES } else { NO_UPDATES }];
    for label in hostname.split_terminator('.') {
        data.push(label.len() as u8);
        data.extend(label.bytes());
    }
    // The empty root label marks a name as fully qualified.
    if hostname.contains('.') {
        data.push(0);
    }
    DhcpOption::Unknown(UnknownOption::new(OptionCode::ClientFqdn, data))
}

/// Builds the datagram for `request`, which is always multicast to all servers.
pub(crate) fn encode(request: &Request, identity: &Identity) -> Option<Datagram> {
    let [_, transaction @ ..] = request.transaction.to_be_bytes();
    let mut message = Message::new_with_id(message_type(request.kind), transaction);
    message.set_opts(request_options(request, identity).into_iter().collect());

    Some(Datagram {
        next_hop: SERVERS_MAC,
        source: (link_local(identity.mac), CLIENT_PORT).into(),
        destination: (SERVERS, SERVER_PORT).into(),
        payload: message.to_vec().ok()?,
    })
}

fn message_type(kind: Kind) -> MessageType {
    match kind {
        Kind::Discover => MessageType::Solicit,
        Kind::Request => MessageType::Request,
        Kind::Renew => MessageType::Renew,
        Kind::Rebind => MessageType::Rebind,
        Kind::Decline => MessageType::Decline,
        Kind::Release => MessageType::Release,
    }
}

/// The options of a DHCPv6 message: the client's identifier, its address association (`IA_NA`), the elapsed time and
/// the server's identifier. A message that asks for a lease also has an option request (ORO) and the host name.
fn request_options(request: &Request, identity: &Identity) -> Vec<DhcpOption> {
    let mut association = IANA { id: identity.iaid, t1: 0, t2: 0, opts: DhcpOptions::new() };
    if let Some(IpAddr::V6(addr)) = request.address {
        let address = IAAddr { addr, preferred_life: 0, valid_life: 0, opts: DhcpOptions::new() };
        association.opts.insert(DhcpOption::IAAddr(address));
    }

    let centiseconds = (request.elapsed.as_millis() / 10).try_into().unwrap_or(u16::MAX);
    let mut options = vec![
        DhcpOption::ClientId(duid(identity)),
        DhcpOption::IANA(association),
        DhcpOption::ElapsedTime(centiseconds),
    ];
    if let Some(server) = &request.server {
        options.push(DhcpOption::ServerId(server.id.clone()));
    }
    if !matches!(request.kind, Kind::Decline | Kind::Release) {
        options.push(DhcpOption::ORO(ORO { opts: vec![OptionCode::SolMaxRt] }));
        if !identity.hostname.is_empty() {
            options.push(fqdn_option(identity));
        }
    }
    options
}

/// Parses a DHCPv6 Advertise or Reply from the MAC address `sender`; `None` if the message is for another client or of
/// another type.
pub(crate) fn decode(
    payload: &[u8],
    sender: [u8; 6],
    identity: &Identity,
) -> Result<Option<Reply>, Error> {
    // The header has the message type and three bytes of transaction ID.
    let ([kind, ..], options) =
        payload.split_first_chunk::<4>().ok_or(Error::Malformed("it is truncated"))?;
    let is_offer = match MessageType::from(*kind) {
        MessageType::Advertise => true,
        MessageType::Reply => false,
        _ => return Ok(None),
    };

    let client_id = find_options(options, OptionCode::ClientId).next();
    let client_id = client_id.ok_or(Error::Malformed("it has no client identifier"))?;
    if client_id != duid(identity) {
        return Ok(None);
    }

    let server = parse_server(options, sender)?;
    parse_assignment(options, identity.iaid, server, is_offer).map(Some)
}

/// Finds out from a DHCPv6 message's `options` whether `server` offers, grants or refuses an address for the client's
/// address association `iaid`. `is_offer` is true for an Advertise. Other failures yield an error with their status.
fn parse_assignment(
    options: &[u8],
    iaid: u32,
    server: Server,
    is_offer: bool,
) -> Result<Reply, Error> {
    let association = find_options(options, OptionCode::IANA)
        .find_map(|value| parse_association(value, iaid))
        .unwrap_or_default();
    // The address with the longest preferred lifetime wins.
    let best =
        find_options(association.options, OptionCode::IAAddr).filter_map(parse_address).max();
    let failure = failure_status(options).or(failure_status(association.options));

    if failure.is_none()
        && let Some(AssignedAddress { address, valid_lifetime, .. }) = best
        && valid_lifetime > 0
    {
        let Association { renew, rebind, .. } = association;
        let offer = Offer { address, server, lifetime: valid_lifetime, renew, rebind };
        return Ok(if is_offer { Reply::Offer(offer) } else { Reply::Ack(offer) });
    }

    // The message grants no address. A lifetime of zero means that the server takes the address back.
    let is_withdrawn = best.is_some_and(|assigned| assigned.valid_lifetime == 0);
    if !is_offer && (is_withdrawn || failure == Some(Status::NotOnLink)) {
        return Ok(Reply::Nak(server));
    }
    match failure.unwrap_or(Status::NoAddrsAvail) {
        Status::NoBinding => Ok(Reply::NoBinding),
        status => Err(Error::Status(format!("{status:?}"))),
    }
}

/// The server that a reply names, which is reached through the MAC address `sender`.
fn parse_server(options: &[u8], sender: [u8; 6]) -> Result<Server, Error> {
    let id =
        find_options(options, OptionCode::ServerId).find(|id| (1..=MAX_DUID).contains(&id.len()));
    let id = id.ok_or(Error::Malformed("it has no server identifier"))?;
    Ok(Server { id: id.into(), next_hop: sender })
}

/// The values of all DHCPv6 options with this code.
///
/// The options are split here, and not by dhcproto's typed decoder, because that underflows on short options and
/// recurses without a limit.
fn find_options(options: &[u8], code: OptionCode) -> impl Iterator<Item = &[u8]> {
    let mut decoder = Decoder::new(options);
    let all = std::iter::from_fn(move || {
        let code = decoder.read_u16().ok()?;
        let length = decoder.read_u16().ok()?;
        Some((code, decoder.read_slice(length.into()).ok()?))
    });
    all.filter(move |(found, _)| *found == u16::from(code)).map(|(_, value)| value)
}

/// Parses the value of an `IA_NA` option (RFC 8415 §21.4) into its renewal time, rebinding time and nested options.
/// Returns `None` if it is truncated, or if its identifier is not `iaid`.
fn parse_association(value: &[u8], iaid: u32) -> Option<Association<'_>> {
    /// The identifier and the two times have four bytes each.
    const HEADER_LENGTH: usize = 12;

    let mut decoder = Decoder::new(value.strip_prefix(&iaid.to_be_bytes())?);
    let renew = decoder.read_u32().ok()?;
    let rebind = decoder.read_u32().ok()?;
    Some(Association { renew, rebind, options: value.get(HEADER_LENGTH..)? })
}

/// Parses the value of an IA Address option (§21.6); `None` if it is truncated, or its lifetimes are inconsistent.
fn parse_address(value: &[u8]) -> Option<AssignedAddress> {
    let mut decoder = Decoder::new(value);
    let address = decoder.read::<16>().ok()?.into();
    let preferred_lifetime = decoder.read_u32().ok()?;
    let valid_lifetime = decoder.read_u32().ok()?;

    let assigned = AssignedAddress { preferred_lifetime, valid_lifetime, address };
    (preferred_lifetime <= valid_lifetime).then_some(assigned)
}

/// The status in the first Status Code option, unless there is none or it means success.
fn failure_status(options: &[u8]) -> Option<Status> {
    let code = find_options(options, OptionCode::StatusCode).next()?.first_chunk()?;
    let status = Status::from(u16::from_be_bytes(*code));
    (status != Status::Success).then_some(status)
}
