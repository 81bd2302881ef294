//! A leased address and its timers.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use crate::Offer;

/// Longer leases, including infinite ones, are treated as this long.
const MAX_LIFETIME: Duration = Duration::from_hours(30 * 24);

/// Times are on the caller's monotonic clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    pub address: IpAddr,
    /// `None` for an address that a server has yet to confirm.
    pub server: Option<Server>,
    /// T1.
    pub renew_at: Duration,
    /// T2.
    pub rebind_at: Duration,
    /// The address must not be used after this time.
    pub expires_at: Duration,
}

impl Lease {
    /// Computes a lease's renewal (T1), rebinding (T2) and expiry times from the server's offer.
    ///
    /// They count from when the lease was requested (RFC 2131 §4.4.1). Without valid timers from the server, T1 is half
    /// and T2 is 7/8 of the lifetime (§4.4.5).
    pub(crate) fn new(offer: Offer, requested_at: Duration) -> Self {
        let lifetime = seconds(offer.lifetime).min(MAX_LIFETIME);
        let rebind = timer_before(offer.rebind, lifetime).unwrap_or(lifetime * 7 / 8);
        let renew = timer_before(offer.renew, rebind).unwrap_or(rebind.min(lifetime / 2));

        Self {
            address: offer.address,
            server: Some(offer.server),
            renew_at: requested_at + renew,
            rebind_at: requested_at + rebind,
            expires_at: requested_at + lifetime,
        }
    }

    /// An address that stays in use while the client looks for its server.
    pub fn unconfirmed(address: IpAddr, expires_at: Duration) -> Self {
        Self { address, server: None, renew_at: expires_at, rebind_at: expires_at, expires_at }
    }
}

/// Validates a renewal (T1) or rebinding (T2) time from the server. Returns `None` if it is 0, which means unset, or is
/// not below `limit`.
fn timer_before(timer_seconds: u32, limit: Duration) -> Option<Duration> {
    let timer = seconds(timer_seconds);
    (!timer.is_zero() && timer < limit).then_some(timer)
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}

/// A DHCP server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// Its IPv4 address or its DUID.
    pub id: Vec<u8>,
    /// The MAC address that its reply came from: its own, a relay's or a router's.
    pub next_hop: [u8; 6],
}

impl Server {
    /// The address of a DHCPv4 server, which is its four-byte identifier. `None` if `id` has another length.
    pub(crate) fn ipv4(&self) -> Option<Ipv4Addr> {
        <[u8; 4]>::try_from(&*self.id).ok().map(Into::into)
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ipv4() {
            Some(address) => address.fmt(f),
            None => self.id.iter().try_for_each(|byte| write!(f, "{byte:02x}")),
        }
    }
}
