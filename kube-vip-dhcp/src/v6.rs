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

/// Maximum DUID length, including the type code (§11.1).
const MAX_DUID: usize = 130;

/// The link-local address that a client with this MAC address sends from (RFC 4291, appendix A).
pub fn link_local([a, b, c, d, e, f]: [u8; 6]) -> Ipv6Addr {
    [0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f].into()
}

/// Go kube-vip's DUID: type DUID-EN, enterprise number 1, then the text.
fn duid(identity: &Identity) -> Vec<u8> {
    [0, 2, 0, 0, 0, 1].into_iter().chain(identity.client_id.bytes()).take(MAX_DUID).collect()
}

/// RFC 4704 §4. A single label is sent as a partial name, which the server completes.
fn fqdn(Identity { hostname, ddns, .. }: &Identity) -> DhcpOption {
    const SERVER_UPDATES: u8 = 1;
    const NO_UPDATES: u8 = 4;
    let mut data = vec![if *ddns { SERVER_UPDATES } else { NO_UPDATES }];
    for label in hostname.split_terminator('.') {
        data.push(label.len() as u8);
        data.extend(label.bytes());
    }
    data.extend(hostname.contains('.').then_some(0));
    DhcpOption::Unknown(UnknownOption::new(OptionCode::ClientFqdn, data))
}

pub(crate) fn encode(request: &Request, identity: &Identity) -> Option<Datagram> {
    let mut association = IANA { id: identity.iaid, t1: 0, t2: 0, opts: DhcpOptions::new() };
    if let Some(IpAddr::V6(addr)) = request.address {
        let address = IAAddr { addr, preferred_life: 0, valid_life: 0, opts: DhcpOptions::new() };
        association.opts.insert(DhcpOption::IAAddr(address));
    }
    let mut options = vec![
        DhcpOption::ClientId(duid(identity)),
        DhcpOption::IANA(association),
        DhcpOption::ElapsedTime((request.elapsed.as_millis() / 10).try_into().unwrap_or(u16::MAX)),
    ];
    options.extend(request.server.as_ref().map(|it| DhcpOption::ServerId(it.id.clone())));
    if !matches!(request.kind, Kind::Decline | Kind::Release) {
        options.push(DhcpOption::ORO(ORO { opts: vec![OptionCode::SolMaxRt] }));
        options.extend((!identity.hostname.is_empty()).then(|| fqdn(identity)));
    }
    let kind = match request.kind {
        Kind::Discover => MessageType::Solicit,
        Kind::Request => MessageType::Request,
        Kind::Renew => MessageType::Renew,
        Kind::Rebind => MessageType::Rebind,
        Kind::Decline => MessageType::Decline,
        Kind::Release => MessageType::Release,
    };
    let [_, transaction @ ..] = request.transaction.to_be_bytes();
    let mut message = Message::new_with_id(kind, transaction);
    Some(Datagram {
        next_hop: SERVERS_MAC,
        source: (link_local(identity.mac), 546).into(),
        destination: (SERVERS, 547).into(),
        payload: message.set_opts(options.into_iter().collect()).to_vec().ok()?,
    })
}

pub(crate) fn decode(
    payload: &[u8],
    sender: [u8; 6],
    identity: &Identity,
) -> Result<Option<Reply>, Error> {
    let ([kind, ..], options) =
        payload.split_first_chunk::<4>().ok_or(Error::Malformed("it is truncated"))?;
    let is_offer = match MessageType::from(*kind) {
        MessageType::Advertise => true,
        MessageType::Reply => false,
        _ => return Ok(None),
    };
    let client = find(options, OptionCode::ClientId).next();
    if client.ok_or(Error::Malformed("it has no client identifier"))? != duid(identity) {
        return Ok(None);
    }
    let id = find(options, OptionCode::ServerId).find(|id| (1..=MAX_DUID).contains(&id.len()));
    let id = id.ok_or(Error::Malformed("it has no server identifier"))?;
    let server = Server { id: id.into(), next_hop: sender };
    let ours = find(options, OptionCode::IANA).find_map(|it| association(it, identity.iaid));
    let (renew, rebind, inner) = ours.unwrap_or_default();
    let best = find(inner, OptionCode::IAAddr).filter_map(address).max();
    Ok(Some(match (failure(options).or(failure(inner)), best) {
        (None, Some((_, lifetime @ 1.., address))) => {
            let offer = Offer { address, server, lifetime, renew, rebind };
            if is_offer { Reply::Offer(offer) } else { Reply::Ack(offer) }
        }
        (_, Some((_, 0, _))) | (Some(Status::NotOnLink), _) if !is_offer => Reply::Nak(server),
        (Some(Status::NoBinding), _) => Reply::NoBinding,
        (status, _) => {
            return Err(Error::Status(format!("{:?}", status.unwrap_or(Status::NoAddrsAvail))));
        }
    }))
}

/// The values of the options with a code. dhcproto's typed decoder underflows on short options and recurses without
/// a limit, so it never sees a reply.
fn find(options: &[u8], code: OptionCode) -> impl Iterator<Item = &[u8]> {
    let mut decoder = Decoder::new(options);
    let all = std::iter::from_fn(move || {
        let (code, length) = (decoder.read_u16().ok()?, decoder.read_u16().ok()?);
        Some((code, decoder.read_slice(length.into()).ok()?))
    });
    all.filter(move |it| it.0 == u16::from(code)).map(|(_, value)| value)
}

/// T1, T2 and the options of an `IA_NA` with this IAID (§21.4).
fn association(value: &[u8], iaid: u32) -> Option<(u32, u32, &[u8])> {
    let mut decoder = Decoder::new(value.strip_prefix(&iaid.to_be_bytes())?);
    Some((decoder.read_u32().ok()?, decoder.read_u32().ok()?, value.get(12..)?))
}

/// The preferred lifetime, valid lifetime and address of an IA Address option (§21.6).
fn address(value: &[u8]) -> Option<(u32, u32, IpAddr)> {
    let mut decoder = Decoder::new(value);
    let address = decoder.read::<16>().ok()?.into();
    Some((decoder.read_u32().ok()?, decoder.read_u32().ok()?, address)).filter(|it| it.0 <= it.1)
}

fn failure(options: &[u8]) -> Option<Status> {
    let code = find(options, OptionCode::StatusCode).next()?.first_chunk()?;
    Some(u16::from_be_bytes(*code).into()).filter(|status| *status != Status::Success)
}
