//! Connections whose other side has proved nothing yet: how many there may be, and who makes room.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;

/// How much of this host strangers may occupy.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Connections of one address that have proved nothing.
    pub half_open_each: usize,
    /// Such connections of all addresses that no peer is known by.
    pub half_open_strangers: usize,
    /// How long the other side may take to prove that it knows the secret, or has its key.
    pub handshake: Duration,
    /// Requests of one connection that are answered at the same time.
    pub requests: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            half_open_each: 8,
            half_open_strangers: 64,
            handshake: Duration::from_secs(1),
            requests: 64,
        }
    }
}

/// The permits there are. Where none is left the connection that has had one the longest makes room: a
/// peer needs it for two round trips, and a flood would keep it for as long as it may.
#[derive(Debug)]
pub(super) struct Gate {
    limits: Limits,
    waiting: Mutex<Waiting>,
}

#[derive(Debug, Default)]
struct Waiting {
    /// The oldest comes first.
    permits: Vec<Held>,
    count: u64,
}

#[derive(Debug)]
struct Held {
    number: u64,
    address: IpAddr,
    known: bool,
    /// Dropped, the permit is lost.
    _claim: oneshot::Sender<Infallible>,
}

/// One of the permits, free again when dropped.
#[derive(Debug)]
pub(super) struct Permit {
    gate: Arc<Gate>,
    number: u64,
    claim: oneshot::Receiver<Infallible>,
}

impl Gate {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, waiting: Mutex::default() }
    }

    /// A permit for a connection from that address, by which a peer is `known` or not.
    pub(super) fn enter(self: &Arc<Self>, address: IpAddr, known: bool) -> Permit {
        let mut waiting = self.waiting();
        let Waiting { permits, count } = &mut *waiting;
        make_room(permits, self.limits.half_open_each, |held| held.address == address);
        if !known {
            make_room(permits, self.limits.half_open_strangers, |held| !held.known);
        }
        *count += 1;
        let (number, (held, claim)) = (*count, oneshot::channel());
        permits.push(Held { number, address, known, _claim: held });
        Permit { gate: Arc::clone(self), number, claim }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Leaves room for one more among those that are `alike`.
fn make_room(permits: &mut Vec<Held>, most: usize, alike: impl Fn(&Held) -> bool) {
    if permits.iter().filter(|held| alike(held)).count() >= most
        && let Some(oldest) = permits.iter().position(alike)
    {
        permits.remove(oldest);
    }
}

impl Permit {
    /// Waits until another connection has got the permit.
    pub(super) async fn lost(&mut self) {
        let _ = (&mut self.claim).await;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.gate.waiting().permits.retain(|held| held.number != self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_lost(permit: &mut Permit) -> bool {
        permit.claim.try_recv() == Err(oneshot::error::TryRecvError::Closed)
    }

    #[test]
    fn the_oldest_makes_room_for_its_like_and_for_nobody_else() {
        let limits = Limits { half_open_each: 2, half_open_strangers: 3, ..Limits::default() };
        let gate = Arc::new(Gate::new(limits));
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
        // A permit that is free again costs nobody his.
        drop(strangers.pop());
        let _other = gate.enter(address(99), false);
        assert!(!is_lost(&mut strangers[17]));
        // One address, even a peer's, has fewer.
        let _more = [(); 2].map(|()| gate.enter(address(1), true));
        assert!(is_lost(&mut peer[0]) && !is_lost(&mut peer[1]));
        drop((peer, strangers));
        assert_eq!(gate.waiting().permits.len(), 3);
    }
}
