//! Limits the number of unauthenticated connections.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Resource limits for incoming connections.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum unauthenticated connections per source address.
    pub half_open_each: usize,
    /// Maximum unauthenticated connections from all unknown addresses together.
    pub half_open_strangers: usize,
    /// Timeout for a peer to authenticate.
    pub handshake: Duration,
    /// Maximum concurrent requests per connection.
    pub requests: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            // Unfinished handshakes per source address, and from all unknown addresses together.
            half_open_each: 8,
            half_open_strangers: 64,
            // The time limit for a handshake.
            handshake: Duration::from_secs(1),
            // Concurrent requests per connection.
            requests: 64,
        }
    }
}

/// Issues handshake permits. At the limit it evicts the oldest connection: a real peer needs only two round trips,
/// while a flood holds its permits until the timeout.
#[derive(Debug)]
pub(super) struct HandshakeLimiter {
    limits: Limits,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    /// Ordered oldest first.
    permits: Vec<PermitEntry>,
    last_number: u64,
}

#[derive(Debug)]
struct PermitEntry {
    number: u64,
    address: IpAddr,
    known: bool,
    /// Dropping this sender revokes the permit.
    _keep_alive: oneshot::Sender<Infallible>,
}

/// A handshake permit, released on drop.
#[derive(Debug)]
pub(super) struct Permit {
    limiter: Arc<HandshakeLimiter>,
    number: u64,
    revoked: oneshot::Receiver<Infallible>,
}

impl HandshakeLimiter {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, waiting: Mutex::default() }
    }

    /// Issues a permit for an unfinished handshake from `address`. `known` means that the address belongs to a peer.
    ///
    /// Handshakes are limited per address, and for all unknown addresses together. At a limit, the oldest handshake of
    /// that group is aborted, so the new one always gets a permit.
    pub(super) fn enter(self: &Arc<Self>, address: IpAddr, known: bool) -> Permit {
        let mut waiting = self.waiting.lock();
        let Waiting { permits, last_number } = &mut *waiting;
        let limit_per_address = self.limits.half_open_each;
        evict_oldest_if_full(permits, limit_per_address, |entry| entry.address == address);
        if !known {
            let limit_for_unknown_addresses = self.limits.half_open_strangers;
            evict_oldest_if_full(permits, limit_for_unknown_addresses, |entry| !entry.known);
        }

        *last_number += 1;
        let number = *last_number;
        // Evicting the entry drops its sender, which tells the permit's owner to abort the handshake.
        let (keep_alive, revoked) = oneshot::channel();
        permits.push(PermitEntry { number, address, known, _keep_alive: keep_alive });
        Permit { limiter: Arc::clone(self), number, revoked }
    }
}

/// Evicts the oldest handshake permit of a group, if that group has reached `limit`. `permits` is ordered oldest first.
fn evict_oldest_if_full(
    permits: &mut Vec<PermitEntry>,
    limit: usize,
    is_in_group: impl Fn(&PermitEntry) -> bool,
) {
    let group_size = permits.iter().filter(|entry| is_in_group(entry)).count();
    if group_size >= limit
        && let Some(oldest) = permits.iter().position(is_in_group)
    {
        permits.remove(oldest);
    }
}

impl Permit {
    /// Waits until this permit is evicted.
    pub(super) async fn lost(&mut self) {
        let _ = (&mut self.revoked).await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.limiter.waiting.lock().permits.retain(|entry| entry.number != self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_lost(permit: &mut Permit) -> bool {
        permit.revoked.try_recv() == Err(oneshot::error::TryRecvError::Closed)
    }

    #[test]
    fn the_oldest_handshake_is_evicted_only_for_its_own_kind() {
        let limits = Limits { half_open_each: 2, half_open_strangers: 3, ..Limits::default() };
        let gate = Arc::new(HandshakeLimiter::new(limits));
        let address = |n: u8| IpAddr::from([10, 0, 0, n]);
        let mut peer = [1, 2].map(|n| gate.enter(address(n), true));
        let mut strangers: Vec<Permit> =
            (0..20).map(|n| gate.enter(address(100 + n), false)).collect();
        assert!(peer.iter_mut().all(|permit| !is_lost(permit)));
        let left = strangers.iter_mut().map(is_lost).filter(|lost| !lost).count();
        assert_eq!(
            (left, is_lost(&mut strangers[16]), is_lost(&mut strangers[17])),
            (3, true, false)
        );
        // A released permit is reused without an eviction.
        drop(strangers.pop());
        let _other = gate.enter(address(99), false);
        assert!(!is_lost(&mut strangers[17]));
        // The per-address limit also applies to known peers.
        let _more = [(); 2].map(|()| gate.enter(address(1), true));
        assert!(is_lost(&mut peer[0]) && !is_lost(&mut peer[1]));
        drop((peer, strangers));
        assert_eq!(gate.waiting.lock().permits.len(), 3);
    }
}
