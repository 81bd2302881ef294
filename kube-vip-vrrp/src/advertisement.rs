//! The wire format (RFC 3768 §5, RFC 9568 §5).

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

/// VRRP's IP protocol number.
pub const PROTOCOL: u8 = 112;

const HEADER_LENGTH: usize = 8;
const TYPE_ADVERTISEMENT: u8 = 1;
const AUTH_NONE: u8 = 0;
/// RFC 2338 §5.3.6.2. RFC 3768 removed it, but keepalived kept it as `auth_type PASS`.
const AUTH_PASSWORD: u8 = 1;

/// The destination of multicast advertisements from `source`.
pub fn multicast_group(source: IpAddr) -> IpAddr {
    match source {
        IpAddr::V4(_) => Ipv4Addr::new(224, 0, 0, 18).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12).into(),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V2 = 2,
    V3 = 3,
}

impl Version {
    /// The unit of the interval field, and its largest value.
    pub fn interval_field(self) -> (Duration, u32) {
        match self {
            Self::V2 => (Duration::from_secs(1), 0xff),
            Self::V3 => (Duration::from_millis(10), 0xfff),
        }
    }
}

/// A version 2 password. It is sent in clear text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Password([u8; Self::LENGTH]);

impl Password {
    pub const LENGTH: usize = 8;

    /// Truncates or pads the text, as keepalived does.
    pub fn new(text: &str) -> Self {
        Self(std::array::from_fn(|at| text.as_bytes().get(at).copied().unwrap_or(0)))
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(..)")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertisement {
    pub version: Version,
    /// The virtual router ID.
    pub id: u8,
    /// 0 means that the sender has stopped being the master.
    pub priority: u8,
    pub interval: Duration,
    /// Of the packet's IP version. Only the first 255 are encoded.
    pub addresses: Vec<IpAddr>,
    pub password: Option<Password>,
    /// The checksum covers an IP pseudo-header. For version 3 over IPv4, keepalived requires one, while RFC 9568 §5.2.8
    /// forbids it.
    pub pseudo_header: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("truncated packet")]
    Truncated,
    #[error("unsupported version and type {0:#04x}")]
    Version(u8),
    #[error("invalid checksum")]
    Checksum,
    #[error("invalid interval 0")]
    Interval,
    #[error("unsupported authentication type {0}")]
    Authentication(u8),
}

impl Advertisement {
    /// The virtual router ID of a packet that may be invalid.
    pub fn peek_id(packet: &[u8]) -> Option<u8> {
        packet.get(1).copied()
    }

    /// Serializes this VRRP advertisement as an IP payload. `source` and `destination` are needed for the checksum's
    /// pseudo-header.
    pub fn encode(&self, source: IpAddr, destination: IpAddr) -> Vec<u8> {
        let count = u8::try_from(self.addresses.len()).unwrap_or(u8::MAX);
        let version_and_type = (self.version as u8) << 4 | TYPE_ADVERTISEMENT;

        let mut packet = vec![version_and_type, self.id, self.priority, count];
        packet.extend(self.interval_bytes());
        // The checksum is zero while it is computed.
        let checksum_field = packet.len()..packet.len() + 2;
        packet.extend([0, 0]);

        for address in self.addresses.iter().take(count.into()) {
            packet.extend(octets(*address));
        }
        if self.version == Version::V2 {
            packet.extend(self.password.map(|Password(bytes)| bytes).unwrap_or_default());
        }

        let sum = checksum(&packet, self.pseudo_header.then_some([source, destination]));
        packet[checksum_field].copy_from_slice(&sum.to_be_bytes());
        packet
    }

    /// The two header bytes before the checksum. Version 2 has the authentication type and the interval there, and
    /// version 3 only the interval.
    fn interval_bytes(&self) -> [u8; 2] {
        let (unit, max_units) = self.version.interval_field();
        let units =
            (self.interval.as_millis() / unit.as_millis()).clamp(1, max_units.into()) as u16;
        let auth_type = if self.password.is_some() { AUTH_PASSWORD } else { AUTH_NONE };

        match self.version {
            Version::V2 => [auth_type, units as u8],
            Version::V3 => units.to_be_bytes(),
        }
    }

    /// Parses a VRRP version 2 or 3 advertisement from an IP payload, and verifies its checksum.
    pub fn decode(packet: &[u8], source: IpAddr, destination: IpAddr) -> Result<Self, DecodeError> {
        let (header, body) =
            packet.split_first_chunk::<HEADER_LENGTH>().ok_or(DecodeError::Truncated)?;
        // Version 2 has its authentication type in `interval_high`. The last two bytes are the checksum.
        let [version_and_type, id, priority, address_count, interval_high, interval_low, _, _] =
            *header;
        let version = parse_version(version_and_type, source)?;

        let address_list_length = usize::from(address_count) * octets(source).len();
        let (address_list, auth_data) =
            body.split_at_checked(address_list_length).ok_or(DecodeError::Truncated)?;

        let is_valid_with_pseudo_header =
            version == Version::V3 && checksum(packet, Some([source, destination])) == 0;
        // Only over IPv4 may the checksum leave out the pseudo-header.
        let is_intact =
            is_valid_with_pseudo_header || (source.is_ipv4() && checksum(packet, None) == 0);
        if !is_intact {
            return Err(DecodeError::Checksum);
        }

        let interval = parse_interval(version, interval_high, interval_low)?;
        let password = match version {
            Version::V2 => {
                let auth_type = interval_high;
                parse_password(auth_type, auth_data)?
            }
            Version::V3 => None,
        };
        let addresses = parse_addresses(address_list, source);
        Ok(Self {
            version,
            id,
            priority,
            interval,
            addresses,
            password,
            pseudo_header: is_valid_with_pseudo_header,
        })
    }
}

/// Parses the first byte of a packet from `source`, which must be an advertisement. Version 2 exists only for IPv4.
fn parse_version(version_and_type: u8, source: IpAddr) -> Result<Version, DecodeError> {
    match (version_and_type >> 4, version_and_type & 0xf) {
        (2, TYPE_ADVERTISEMENT) if source.is_ipv4() => Ok(Version::V2),
        (3, TYPE_ADVERTISEMENT) => Ok(Version::V3),
        _ => Err(DecodeError::Version(version_and_type)),
    }
}

/// Parses the advertisement interval from its two header bytes, and rejects zero. Version 2 uses only the `low` byte,
/// and version 3 the lower 12 bits of both.
fn parse_interval(version: Version, high: u8, low: u8) -> Result<Duration, DecodeError> {
    let units = match version {
        Version::V2 => u16::from(low),
        Version::V3 => u16::from_be_bytes([high & 0xf, low]),
    };
    if units == 0 {
        return Err(DecodeError::Interval);
    }

    let (unit, _) = version.interval_field();
    Ok(unit * u32::from(units))
}

/// Parses the password of a version 2 advertisement from the `auth_data` that follows its addresses.
fn parse_password(auth_type: u8, auth_data: &[u8]) -> Result<Option<Password>, DecodeError> {
    match auth_type {
        AUTH_NONE => Ok(None),
        AUTH_PASSWORD => {
            let bytes = auth_data.first_chunk().ok_or(DecodeError::Truncated)?;
            Ok(Some(Password(*bytes)))
        }
        other => Err(DecodeError::Authentication(other)),
    }
}

/// Splits an advertisement's address list into addresses, which have the IP version of `source`.
fn parse_addresses(bytes: &[u8], source: IpAddr) -> Vec<IpAddr> {
    if source.is_ipv4() {
        let (addresses, _) = bytes.as_chunks::<4>();
        addresses.iter().copied().map(IpAddr::from).collect()
    } else {
        let (addresses, _) = bytes.as_chunks::<16>();
        addresses.iter().copied().map(IpAddr::from).collect()
    }
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().into(),
        IpAddr::V6(v6) => v6.octets().into(),
    }
}

/// Computes the Internet checksum (RFC 1071), which is 0 for a packet that includes a correct one. With
/// `pseudo_header`, the source and destination addresses, it also covers those, the protocol and the length.
fn checksum(packet: &[u8], pseudo_header: Option<[IpAddr; 2]>) -> u16 {
    let mut sum = sum_words(packet);
    if let Some(addresses) = pseudo_header {
        sum += sum_words(&addresses.map(octets).concat());
        sum += u64::from(PROTOCOL) + packet.len() as u64;
    }

    // Fold the carries into the lower 16 bits.
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

/// Adds up big-endian 16-bit words. An odd byte at the end is padded with zero.
fn sum_words(bytes: &[u8]) -> u64 {
    let shifts = [8, 0].iter().cycle();
    bytes.iter().zip(shifts).map(|(byte, shift)| u64::from(*byte) << shift).sum()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn version_2() -> Advertisement {
        Advertisement {
            version: Version::V2,
            id: 51,
            priority: 100,
            interval: Duration::from_secs(1),
            addresses: vec![[10, 0, 0, 100].into()],
            password: Some(Password::new("42")),
            pseudo_header: false,
        }
    }

    #[test]
    fn version_2_has_the_layout_of_the_rfc() {
        let source = [10, 0, 0, 1].into();
        assert_eq!(
            version_2().encode(source, multicast_group(source)),
            b"\x21\x33\x64\x01\x01\x01\x3b\x34\x0a\x00\x00\x6442\0\0\0\0\0\0"
        );
    }

    #[test]
    fn every_variant_round_trips_and_any_flipped_bit_is_detected() {
        let interval = Duration::from_millis(40_950);
        let v3 = Advertisement { version: Version::V3, password: None, interval, ..version_2() };
        let keepalived = Advertisement { pseudo_header: true, ..v3.clone() };
        let ipv6 =
            Advertisement { addresses: vec!["fd00::1".parse().unwrap()], ..keepalived.clone() };
        for sent in [version_2(), v3, keepalived, ipv6] {
            let source = sent.addresses[0];
            let group = multicast_group(sent.addresses[0]);
            let packet = sent.encode(source, group);
            assert_eq!(Advertisement::decode(&packet, source, group), Ok(sent));
            for bit in 0..8 * packet.len() {
                let mut damaged = packet.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert!(Advertisement::decode(&damaged, source, group).is_err(), "bit {bit}");
                assert!(Advertisement::decode(&packet[..bit / 8], source, group).is_err());
            }
        }
    }

    #[test]
    fn only_eight_bytes_of_a_password_count() {
        assert_eq!(Password::new("12345678"), Password::new("123456789"));
        assert_ne!(Password::new("1234567"), Password::new("12345678"));
    }
}
