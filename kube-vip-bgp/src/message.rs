//! Framing, and all messages but UPDATE (RFC 4271 §4).

use std::net::{IpAddr, Ipv4Addr};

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

const VERSION: u8 = 4;
pub(crate) const UNICAST: u8 = 1;

/// Placeholder for an AS number that does not fit in two bytes (RFC 6793 §9).
const AS_TRANS: u16 = 23456;

/// The optional parameter that holds capabilities (RFC 5492), and their codes in IANA's registry.
const CAPABILITIES: u8 = 2;
const MULTIPROTOCOL: u8 = 1;
const REFRESHES: u8 = 2;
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

/// Decodes the first message in `bytes`, and returns it with its length. `None` if it is incomplete.
pub(crate) fn decode(bytes: &[u8]) -> Result<Option<(Message, usize)>, Malformed> {
    let Some(&[ref marker @ .., high, low, kind]) = bytes.first_chunk::<HEADER>() else {
        return Ok(None);
    };
    if *marker != MARKER {
        return Err((Notification::NOT_SYNCHRONIZED, Vec::new()));
    }

    let length = usize::from(u16::from_be_bytes([high, low]));
    // Each minimum is the header plus the fixed fields of that type of message.
    let allowed_lengths = match kind {
        OPEN => HEADER + 10..=MAX_LENGTH,
        UPDATE | ROUTE_REFRESH => HEADER + 4..=MAX_LENGTH,
        NOTIFICATION => HEADER + 2..=MAX_LENGTH,
        KEEPALIVE => HEADER..=HEADER,
        _ => return Err((Notification::BAD_TYPE, vec![kind])),
    };
    if !allowed_lengths.contains(&length) {
        return Err((Notification::BAD_LENGTH, vec![high, low]));
    }

    let Some(body) = bytes.get(HEADER..length) else { return Ok(None) };
    let message = match kind {
        OPEN => Message::Open(Open::decode(body)?),
        UPDATE => Message::Update,
        NOTIFICATION => Message::Notification(Notification(body[0], body[1])),
        KEEPALIVE => Message::Keepalive,
        _ => Message::RouteRefresh(Family::read(&body[..4])),
    };
    Ok(Some((message, length)))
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
    /// Appends the OPEN message, with all capabilities in one optional parameter.
    pub(crate) fn encode(&self, out: &mut Vec<u8>, restart: Option<Restart>) {
        let capabilities = self.encode_capabilities(restart);
        let length = capabilities.len() as u8;
        let parameter_header = [CAPABILITIES, length];
        let parameters_length = length + parameter_header.len() as u8;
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
            // The value is a two-byte AFI, a reserved byte and the SAFI.
            capability(&mut out, MULTIPROTOCOL, &[0, *family as u8, 0, UNICAST]);
        }
        capability(&mut out, REFRESHES, &[]);

        if self.four_octet_as {
            capability(&mut out, FOUR_OCTET_AS, &self.asn.to_be_bytes());
        }
        if self.extended_next_hop {
            capability(&mut out, EXTENDED_NEXT_HOP, &IPV4_BY_IPV6);
        }
        if let Some(restart) = restart {
            capability(&mut out, GRACEFUL_RESTART, &self.encode_restart(restart));
        }
        out
    }

    /// The value of the graceful restart capability: flags and restart time, then an entry per family.
    fn encode_restart(&self, Restart { time, restarted }: Restart) -> Vec<u8> {
        /// Flags of RFC 4724 §3.
        const RESTARTED: u16 = 0x8000;
        const FORWARDING_PRESERVED: u8 = 0x80;
        /// The restart time has 12 bits.
        const MAX_SECONDS: u64 = 0xfff;

        let seconds = time.as_secs().min(MAX_SECONDS) as u16;
        let flags = if restarted { RESTARTED } else { 0 };
        let mut value = (flags | seconds).to_be_bytes().to_vec();
        for family in &self.families {
            value.extend([0, *family as u8, UNICAST, FORWARDING_PRESERVED]);
        }
        value
    }

    /// Parses the body of an OPEN message.
    fn decode(body: &[u8]) -> Result<Self, Malformed> {
        const FIXED_FIELDS_LENGTH: usize = 10;

        let (fixed_fields, rest) =
            body.split_first_chunk::<FIXED_FIELDS_LENGTH>().ok_or_else(bad_open)?;
        let [version, as0, as1, hold0, hold1, id @ .., length] = *fixed_fields;
        if version != VERSION {
            return Err((Notification::BAD_VERSION, vec![0, VERSION]));
        }

        let mut open = Self {
            asn: u16::from_be_bytes([as0, as1]).into(),
            hold_time: u16::from_be_bytes([hold0, hold1]),
            router_id: id.into(),
            families: Vec::new(),
            four_octet_as: false,
            extended_next_hop: false,
        };

        // In the extended format (RFC 9072 §2), the total length and each parameter's length have two bytes.
        let (length, parameters, length_width) = match rest {
            [EXTENDED_LENGTHS, high, low, parameters @ ..] if length != 0 => {
                (u16::from_be_bytes([*high, *low]), parameters, 2)
            }
            _ => (length.into(), rest, 1),
        };
        if usize::from(length) != parameters.len() {
            return Err(bad_open());
        }

        open.decode_parameters(parameters, length_width)?;
        Ok(open)
    }

    /// Reads the capabilities from optional parameters whose length fields have `width` bytes.
    fn decode_parameters(&mut self, parameters: &[u8], width: usize) -> Result<(), Malformed> {
        let mut is_multiprotocol = false;
        for (kind, capabilities) in split_tlvs(parameters, width).ok_or_else(bad_open)? {
            if kind != CAPABILITIES {
                return Err((Notification::BAD_PARAMETER, Vec::new()));
            }
            for (code, value) in split_tlvs(capabilities, 1).ok_or_else(bad_open)? {
                is_multiprotocol |= code == MULTIPROTOCOL;
                match code {
                    MULTIPROTOCOL => self.families.extend(Family::read(value)),
                    FOUR_OCTET_AS => {
                        self.asn = u32::from_be_bytes(value.try_into().map_err(|_| bad_open())?);
                        self.four_octet_as = true;
                    }
                    EXTENDED_NEXT_HOP => {
                        self.extended_next_hop |=
                            value.chunks(IPV4_BY_IPV6.len()).any(|entry| entry == IPV4_BY_IPV6);
                    }
                    _ => {}
                }
            }
        }

        // A router without the multiprotocol capability speaks plain BGP-4, which carries only IPv4.
        if !is_multiprotocol {
            self.families.push(Family::V4);
        }
        Ok(())
    }
}

fn bad_open() -> Malformed {
    (Notification::BAD_OPEN, Vec::new())
}

fn capability(out: &mut Vec<u8>, code: u8, value: &[u8]) {
    out.extend([code, value.len() as u8]);
    out.extend_from_slice(value);
}

/// AFI and SAFI of the routes, AFI of their next hops (RFC 8950 §4).
const IPV4_BY_IPV6: [u8; 6] = [0, Family::V4 as u8, 0, UNICAST, 0, Family::V6 as u8];

/// Splits TLVs whose length field has `width` bytes into types and values. `None` if the last is truncated.
fn split_tlvs(mut bytes: &[u8], width: usize) -> Option<Vec<(u8, &[u8])>> {
    let mut all = Vec::new();
    while let Some((kind, rest)) = bytes.split_first() {
        let (length, rest) = rest.split_at_checked(width)?;
        let length = length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        let (value, rest) = rest.split_at_checked(length)?;
        all.push((*kind, value));
        bytes = rest;
    }
    Some(all)
}
