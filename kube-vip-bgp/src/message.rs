//! Framing, and all messages but UPDATE (RFC 4271 §4).

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use crate::{Notification, Restart};

const MARKER: [u8; 16] = [0xff; 16];
pub(crate) const HEADER: usize = 19;
pub(crate) const MAX_LENGTH: usize = 4096;

const OPEN: u8 = 1;
pub(crate) const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;
/// RFC 2918.
const ROUTE_REFRESH: u8 = 5;

/// The bytes of the fixed fields that follow the header in each type of message.
const OPEN_FIXED_LENGTH: usize = 10;
const UPDATE_FIXED_LENGTH: usize = 4;
const NOTIFICATION_FIXED_LENGTH: usize = 2;
const ROUTE_REFRESH_FIXED_LENGTH: usize = 4;

const VERSION: u8 = 4;
pub(crate) const UNICAST: u8 = 1;

/// Placeholder for an AS number that does not fit in two bytes (RFC 6793 §9).
const AS_TRANS: u16 = 23456;

/// The optional parameter that holds capabilities (RFC 5492), and their codes in IANA's registry.
const CAPABILITIES: u8 = 2;
const MULTIPROTOCOL: u8 = 1;
const ROUTE_REFRESH_CAPABILITY: u8 = 2;
const EXTENDED_NEXT_HOP: u8 = 5;
const GRACEFUL_RESTART: u8 = 64;
const FOUR_OCTET_AS: u8 = 65;

/// As the first parameter type, signals two-byte parameter lengths (RFC 9072 §2).
const EXTENDED_LENGTHS: u8 = 255;

/// An address family, as IANA numbers them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    V4 = 1,
    V6 = 2,
}

impl Family {
    pub(crate) const BOTH: [Self; 2] = [Self::V4, Self::V6];

    pub(crate) fn of(address: &IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Parses AFI, a reserved byte and SAFI. `None` unless it is IPv4 or IPv6 unicast.
    fn read(bytes: &[u8]) -> Option<Self> {
        let &[0, afi, _, UNICAST] = bytes else { return None };
        Self::BOTH.into_iter().find(|family| *family as u8 == afi)
    }
}

/// An OPEN message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Open {
    pub(crate) asn: u32,
    /// Seconds.
    pub(crate) hold_time: u16,
    pub(crate) router_id: Ipv4Addr,
    pub(crate) families: Vec<Family>,
    pub(crate) four_octet_as: bool,
    /// The sender accepts IPv4 routes with an IPv6 next hop (RFC 8950).
    pub(crate) extended_next_hop: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Open(Open),
    /// Not parsed, because this speaker learns no routes.
    Update,
    Notification(Notification),
    Keepalive,
    /// `None` for an unsupported address family.
    RouteRefresh(Option<Family>),
}

/// The NOTIFICATION and its data field, sent in reply to a malformed message.
pub(crate) type Malformed = (Notification, Vec<u8>);

/// Decodes the first BGP message in `bytes`, and returns it with its length; `None` if it is incomplete. For a
/// malformed message, the error is the NOTIFICATION to send in reply, with its data.
pub(crate) fn decode(bytes: &[u8]) -> Result<Option<(Message, usize)>, Malformed> {
    let Some(header) = bytes.first_chunk::<HEADER>() else { return Ok(None) };
    let [marker @ .., length_high, length_low, kind] = *header;
    if marker != MARKER {
        return Err((Notification::NOT_SYNCHRONIZED, Vec::new()));
    }

    let length = usize::from(u16::from_be_bytes([length_high, length_low]));
    let Some(allowed_lengths) = allowed_lengths(kind) else {
        return Err((Notification::BAD_TYPE, vec![kind]));
    };
    if !allowed_lengths.contains(&length) {
        return Err((Notification::BAD_LENGTH, vec![length_high, length_low]));
    }

    let Some(body) = bytes.get(HEADER..length) else { return Ok(None) };
    Ok(Some((decode_body(kind, body)?, length)))
}

/// The lengths that a BGP message of type `kind` may have, header included; `None` for an unknown type.
fn allowed_lengths(kind: u8) -> Option<RangeInclusive<usize>> {
    let fixed_fields_length = match kind {
        OPEN => OPEN_FIXED_LENGTH,
        UPDATE => UPDATE_FIXED_LENGTH,
        NOTIFICATION => NOTIFICATION_FIXED_LENGTH,
        ROUTE_REFRESH => ROUTE_REFRESH_FIXED_LENGTH,
        KEEPALIVE => return Some(HEADER..=HEADER),
        _ => return None,
    };
    Some(HEADER + fixed_fields_length..=MAX_LENGTH)
}

/// Decodes what follows the header of a BGP message. The caller has checked that the type `kind` is known, and that
/// `body` is long enough for its fixed fields.
fn decode_body(kind: u8, body: &[u8]) -> Result<Message, Malformed> {
    Ok(match kind {
        OPEN => Message::Open(Open::decode(body)?),
        UPDATE => Message::Update,
        NOTIFICATION => {
            let code = body[0];
            let subcode = body[1];
            Message::Notification(Notification(code, subcode))
        }
        KEEPALIVE => Message::Keepalive,
        // ROUTE-REFRESH is the only type left.
        _ => Message::RouteRefresh(Family::read(&body[..ROUTE_REFRESH_FIXED_LENGTH])),
    })
}

/// Appends a BGP message of type `kind` to `out`: the header, followed by the concatenated `parts`.
pub(crate) fn frame(out: &mut Vec<u8>, kind: u8, parts: &[&[u8]]) {
    let length = HEADER + parts.iter().map(|part| part.len()).sum::<usize>();
    debug_assert!(length <= MAX_LENGTH);

    out.extend(MARKER);
    out.extend((length as u16).to_be_bytes());
    out.push(kind);
    for part in parts {
        out.extend_from_slice(part);
    }
}

pub(crate) fn keepalive(out: &mut Vec<u8>) {
    frame(out, KEEPALIVE, &[]);
}

pub(crate) fn notification(out: &mut Vec<u8>, Notification(code, sub): Notification, data: &[u8]) {
    frame(out, NOTIFICATION, &[&[code, sub], data]);
}

pub(crate) fn two_octet_as(asn: u32) -> [u8; 2] {
    u16::try_from(asn).unwrap_or(AS_TRANS).to_be_bytes()
}

impl Open {
    /// Appends the OPEN message (RFC 4271 §4.2), with all capabilities in one optional parameter. With `restart`, they
    /// include graceful restart.
    pub(crate) fn encode(&self, out: &mut Vec<u8>, restart: Option<Restart>) {
        let capabilities = self.encode_capabilities(restart);
        let capabilities_length = capabilities.len() as u8;
        let parameter_header = [CAPABILITIES, capabilities_length];
        let parameters_length = capabilities_length + parameter_header.len() as u8;

        let parts: [&[u8]; 7] = [
            &[VERSION],
            &two_octet_as(self.asn),
            &self.hold_time.to_be_bytes(),
            &self.router_id.octets(),
            &[parameters_length],
            &parameter_header,
            &capabilities,
        ];
        frame(out, OPEN, &parts);
    }

    /// Encodes the capabilities that this OPEN message advertises (RFC 5492).
    fn encode_capabilities(&self, restart: Option<Restart>) -> Vec<u8> {
        let mut out = Vec::new();
        for family in &self.families {
            // The value is a two-byte address family (AFI), a reserved byte and the subsequent family (SAFI).
            append_capability(&mut out, MULTIPROTOCOL, &[0, *family as u8, 0, UNICAST]);
        }
        append_capability(&mut out, ROUTE_REFRESH_CAPABILITY, &[]);

        if self.four_octet_as {
            append_capability(&mut out, FOUR_OCTET_AS, &self.asn.to_be_bytes());
        }
        if self.extended_next_hop {
            append_capability(&mut out, EXTENDED_NEXT_HOP, &IPV4_WITH_IPV6_NEXT_HOP);
        }
        if let Some(restart) = restart {
            append_capability(&mut out, GRACEFUL_RESTART, &self.encode_restart(restart));
        }
        out
    }

    /// The value of the graceful restart capability: flags and restart time, then an entry per family.
    fn encode_restart(&self, restart: Restart) -> Vec<u8> {
        /// Flags of RFC 4724 §3.
        const RESTARTED: u16 = 0x8000;
        const FORWARDING_PRESERVED: u8 = 0x80;
        /// The restart time has 12 bits.
        const MAX_SECONDS: u64 = 0xfff;

        let seconds = restart.time.as_secs().min(MAX_SECONDS) as u16;
        let flags = if restart.restarted { RESTARTED } else { 0 };
        let mut value = (flags | seconds).to_be_bytes().to_vec();
        for family in &self.families {
            // An entry is a two-byte address family (AFI), the subsequent family (SAFI) and flags.
            value.extend([0, *family as u8, UNICAST, FORWARDING_PRESERVED]);
        }
        value
    }

    /// Parses the body of an OPEN message (RFC 4271 §4.2): its fixed fields, and then the capabilities in its optional
    /// parameters.
    fn decode(body: &[u8]) -> Result<Self, Malformed> {
        let (fixed_fields, rest) =
            body.split_first_chunk::<OPEN_FIXED_LENGTH>().ok_or_else(bad_open)?;
        let [version, asn_high, asn_low, hold_high, hold_low, router_id @ .., parameters_length] =
            *fixed_fields;
        if version != VERSION {
            // The error's data is the supported version, in two bytes.
            return Err((Notification::BAD_VERSION, vec![0, VERSION]));
        }

        let mut open = Self {
            asn: u16::from_be_bytes([asn_high, asn_low]).into(),
            hold_time: u16::from_be_bytes([hold_high, hold_low]),
            router_id: router_id.into(),
            families: Vec::new(),
            four_octet_as: false,
            extended_next_hop: false,
        };

        let parameters = split_parameters(parameters_length, rest).ok_or_else(bad_open)?;
        open.decode_parameters(&parameters)?;
        Ok(open)
    }

    /// Stores the capabilities in an OPEN message's optional `parameters`, each given as its type and its value. Fails
    /// if a parameter is of another type, or is malformed.
    fn decode_parameters(&mut self, parameters: &[(u8, &[u8])]) -> Result<(), Malformed> {
        let mut is_multiprotocol = false;
        for &(parameter_type, capabilities) in parameters {
            if parameter_type != CAPABILITIES {
                return Err((Notification::BAD_PARAMETER, Vec::new()));
            }
            for (code, value) in split_tlvs(capabilities, size_of::<u8>()).ok_or_else(bad_open)? {
                is_multiprotocol |= code == MULTIPROTOCOL;
                self.decode_capability(code, value)?;
            }
        }

        // A router without the multiprotocol capability speaks plain BGP-4, which carries only IPv4.
        if !is_multiprotocol {
            self.families.push(Family::V4);
        }
        Ok(())
    }

    /// Stores one capability of the router's OPEN message. Unknown capabilities are ignored.
    fn decode_capability(&mut self, code: u8, value: &[u8]) -> Result<(), Malformed> {
        match code {
            MULTIPROTOCOL => self.families.extend(Family::read(value)),
            FOUR_OCTET_AS => {
                let asn: [u8; 4] = value.try_into().map_err(|_| bad_open())?;
                self.asn = u32::from_be_bytes(asn);
                self.four_octet_as = true;
            }
            EXTENDED_NEXT_HOP => {
                // Each entry pairs a family of routes with a family of next hops. Only one such pair is of use.
                let mut entries = value.chunks(IPV4_WITH_IPV6_NEXT_HOP.len());
                self.extended_next_hop |= entries.any(|entry| entry == IPV4_WITH_IPV6_NEXT_HOP);
            }
            _ => {}
        }
        Ok(())
    }
}

fn bad_open() -> Malformed {
    (Notification::BAD_OPEN, Vec::new())
}

fn append_capability(out: &mut Vec<u8>, code: u8, value: &[u8]) {
    out.extend([code, value.len() as u8]);
    out.extend_from_slice(value);
}

/// AFI and SAFI of the routes, AFI of their next hops (RFC 8950 §4).
const IPV4_WITH_IPV6_NEXT_HOP: [u8; 6] = [0, Family::V4 as u8, 0, UNICAST, 0, Family::V6 as u8];

/// Splits the optional parameters of an OPEN message into their types and values. `length_field` is the one-byte total
/// length that precedes `bytes`. Returns `None` if a length does not match.
fn split_parameters(length_field: u8, bytes: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    // In the extended format (RFC 9072 §2), a marker is followed by the real total length. That and each parameter's
    // length have two bytes.
    let (total_length, parameters, length_width) = match bytes {
        [EXTENDED_LENGTHS, high, low, parameters @ ..] if length_field != 0 => {
            (u16::from_be_bytes([*high, *low]), parameters, size_of::<u16>())
        }
        _ => (u16::from(length_field), bytes, size_of::<u8>()),
    };

    if usize::from(total_length) != parameters.len() {
        return None;
    }
    split_tlvs(parameters, length_width)
}

/// Splits a series of type-length-value entries into their types and values. The type has one byte, and the big-endian
/// length has `length_width` bytes. Returns `None` if the last entry is truncated.
fn split_tlvs(mut bytes: &[u8], length_width: usize) -> Option<Vec<(u8, &[u8])>> {
    let mut entries = Vec::new();
    while let Some((kind, rest)) = bytes.split_first() {
        let (length_bytes, rest) = rest.split_at_checked(length_width)?;
        let length = length_bytes.iter().fold(0, |length, byte| (length << 8) | usize::from(*byte));
        let (value, rest) = rest.split_at_checked(length)?;
        entries.push((*kind, value));
        bytes = rest;
    }
    Some(entries)
}
