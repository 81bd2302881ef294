//! What the clients on both sides of the link see.

use super::host::Host;
use super::network::Network;

#[derive(Clone, Debug, Default)]
pub(super) struct Clients {
    /// The time for which the first side's client was not served.
    pub(super) downtime: u64,
    /// How often its owner has changed.
    pub(super) moves: u32,
    pub(super) owner: Option<usize>,
    /// The longest time for which a client saw two owners whose agents could both act, and when that ended.
    pub(super) longest_overlap: (u64, u64),
    /// The time for which a client saw two owners, whatever their agents did.
    pub(super) total_overlap: u64,
    overlap: u64,
}

impl Clients {
    /// Accounts for the `length` nanoseconds that follow `time`.
    pub(super) fn observe(&mut self, time: u64, length: u64, hosts: &[Host], network: &Network) {
        let seen = |side| {
            (0..hosts.len())
                .filter(move |it| network.is_visible(*it, side) && hosts[*it].answers(time))
        };
        // A deaf owner attracts clients without serving them.
        let is_served = seen(0).next().is_some() && seen(0).all(|it| !network.deaf.contains(&it));
        self.downtime += if is_served { 0 } else { length };
        if let Some(owner) = seen(0).next().filter(|_| seen(0).count() == 1) {
            self.moves += u32::from(self.owner.replace(owner).is_some_and(|last| last != owner));
        }
        let can_act = |it: &usize| hosts[*it].agent.is_some() && hosts[*it].frozen_until <= time;
        let contested = (0..2).find(|side| seen(*side).count() > 1);
        self.total_overlap += contested.map_or(0, |_| length);
        let is_resolvable = contested.is_some_and(|side| seen(side).all(|it| can_act(&it)));
        self.overlap = if is_resolvable { self.overlap + length } else { 0 };
        self.longest_overlap = self.longest_overlap.max((self.overlap, time));
    }
}
