//! Messages, independent of the IP version.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::{Error, Identity, Server, v4, v6};

/// Seconds. A shorter lease would expire before a lost renewal is repeated.
const MIN_LIFETIME: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Discover,
    Request,
    Renew,
    Rebind,
    Decline,
    Release,
}

/// A message to servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub(crate) kind: Kind,
    pub(crate) transaction: u32,
    pub(crate) elapsed: Duration,
    pub(crate) address: Option<IpAddr>,
    pub(crate) server: Option<Server>,
}

/// An encoded request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    /// The destination MAC address.
    pub next_hop: [u8; 6],
    /// Unspecified while a DHCPv4 client has no address.
    pub source: SocketAddr,
    /// A server's address, or the broadcast or multicast address.
    pub destination: SocketAddr,
    /// The DHCP message.
    pub payload: Vec<u8>,
}

impl Request {
    /// `None` if a name is too long for its option.
    pub fn encode(&self, identity: &Identity) -> Option<Datagram> {
        if identity.ipv6 { v6::encode(self, identity) } else { v4::encode(self, identity) }
    }
}

/// A server's terms. Times are in seconds; zero leaves T1 or T2 to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The address for the client.
    pub address: IpAddr,
    pub(crate) server: Server,
    pub(crate) lifetime: u32,
    pub(crate) renew: u32,
    pub(crate) rebind: u32,
}

/// A message from a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// DHCPOFFER or Advertise.
    Offer(Offer),
    /// The address is leased.
    Ack(Offer),
    /// The address must not be used.
    Nak(Server),
    /// The server has no record of the lease, which stays valid (RFC 8415 §18.2.10.1).
    NoBinding,
}

impl Reply {
    /// Decodes a UDP payload from the MAC address `sender`. `None` if it is for another client.
    ///
    /// # Errors
    /// The message is malformed, or reports a failure.
    pub fn decode(
        payload: &[u8],
        sender: [u8; 6],
        identity: &Identity,
    ) -> Result<Option<Self>, Error> {
        let decode = if identity.ipv6 { v6::decode } else { v4::decode };
        match decode(payload, sender, identity)? {
            Some(Self::Offer(offer) | Self::Ack(offer)) if !is_assignable(offer.address) => {
                Err(Error::Malformed("the address is not a usable unicast address"))
            }
            Some(Self::Ack(offer)) if offer.lifetime < MIN_LIFETIME => {
                Err(Error::Malformed("the lease time is missing or under 4 s"))
            }
            reply => Ok(reply),
        }
    }
}

/// The transaction ID of a message, even of a malformed one.
pub fn transaction_id(payload: &[u8], ipv6: bool) -> Option<u32> {
    match (ipv6, payload) {
        // DHCPv6 has three bytes after the message type.
        (true, &[_, a, b, c, ..]) => Some(u32::from_be_bytes([0, a, b, c])),
        // DHCPv4 has four bytes after `op`, `htype`, `hlen` and `hops`.
        (false, &[_, _, _, _, a, b, c, d, ..]) => Some(u32::from_be_bytes([a, b, c, d])),
        _ => None,
    }
}

fn is_assignable(address: IpAddr) -> bool {
    let is_special = match address {
        IpAddr::V4(v4) => v4.is_broadcast() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    !(is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast())
}
