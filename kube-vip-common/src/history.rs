//! Slot history and second-chance forwarding, which keep connections alive across table changes.
//!
//! A reassigned slot records its previous hosts in a [`History`]. A host that receives a segment of an unknown
//! connection forwards it to the next of the slot's current and previous hosts. "Next" follows a cyclic order that
//! all hosts share, so no host is skipped or visited twice even while tables differ. The position in the TTL
//! [`mark`](crate::mark) counts the retries.
//!
//! ```text
//! the slot maps to D, and mapped to A, C and E before
//!
//! client ─> owner ── 0 ──> D ── 1 ──> E ── 2 ──> A ── 3 ──> C, which has the connection
//! ```
//!
//! The position only increases, up to [`LAST`](crate::mark::LAST). A packet therefore visits the receiving host, the
//! host in that host's table, and at most [`DEPTH`] more. A marked frame from an unknown peer is treated as a
//! client's and forwarded at the last position, so it can visit the owner once more, and one further host.
//!
//! Visiting hosts in history order would miss 5 to 8% of such segments while half of the hosts have yet to see a
//! change. The agreed order misses none, unless a slot has had more hosts than it remembers.

use crate::assert_size;
use crate::mark::LAST;
use crate::node::{MAX_ENTRIES, SILENT_RANK, THIS_NODE};
use crate::table::Slot;

/// Number of previous hosts recorded per slot.
pub const DEPTH: usize = LAST as usize;

/// A [`History`] as the tables store it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Past {
    /// A byte for each index. If one does not fit, the little-endian word has the first two indices instead, in 13
    /// bits each, and its upper six bits are set.
    pub nodes: [u8; DEPTH],
}

assert_size!(Past: 4);

const WIDE_BITS: u32 = MAX_ENTRIES.ilog2();
const WIDE_TAG: u32 = u32::MAX << (2 * WIDE_BITS);
/// The last byte of a wide [`Past`] has at least this value.
const MIN_WIDE_BYTE: u16 = (WIDE_TAG >> 24) as u16;

impl Past {
    /// An empty history.
    pub const NONE: Self = Self { nodes: [0; DEPTH] };

    /// Whether the history is non-empty.
    pub const fn is_some(self) -> bool {
        u32::from_le_bytes(self.nodes) != 0
    }
}

/// The previous hosts of a slot: distinct indices into `NODES`, most recent first, padded with 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History(pub [u16; DEPTH]);

impl From<Past> for History {
    /// Unpacks the previous hosts of a Maglev table slot from their stored form, `Past`.
    ///
    /// Its four bytes normally hold one node index each. In the wide format, they form one word with two indices of
    /// `WIDE_BITS` bits. The spare top bits of that word are all set, so its last byte is at least `MIN_WIDE_BYTE`.
    #[inline(always)]
    fn from(Past { nodes: [a, b, c, d] }: Past) -> Self {
        if u16::from(d) < MIN_WIDE_BYTE {
            return Self([a.into(), b.into(), c.into(), d.into()]);
        }

        // `MAX_ENTRIES` is 2 to the power of `WIDE_BITS`, so the remainder keeps the bits of one index.
        let word = u32::from_le_bytes([a, b, c, d]);
        let newest = (word % MAX_ENTRIES) as u16;
        let second_newest = ((word >> WIDE_BITS) % MAX_ENTRIES) as u16;
        Self([newest, second_newest, 0, 0])
    }
}

impl From<History> for Past {
    /// Packs a slot's previous hosts into four bytes, one for each node index. If an index is too large for that, only
    /// the two most recent hosts are kept, in `WIDE_BITS` bits each, and `WIDE_TAG` marks this format.
    fn from(History(nodes): History) -> Self {
        // The tag makes the last byte at least `MIN_WIDE_BYTE`, so one-byte indices must stay below that value.
        if nodes.iter().all(|node| *node < MIN_WIDE_BYTE) {
            return Self { nodes: nodes.map(|node| node as u8) };
        }

        let [newest, second_newest, ..] = nodes;
        let word = WIDE_TAG | u32::from(second_newest) << WIDE_BITS | u32::from(newest);
        Self { nodes: word.to_le_bytes() }
    }
}

impl History {
    /// Whether the history contains `node`. Index 0 only pads the list, and is never a host.
    pub fn names(self, node: u16) -> bool {
        node != 0 && self.0.contains(&node)
    }

    /// Returns a table slot's list of previous hosts after the slot moves from host `old` to host `new` (0 for no
    /// host). `old` comes first. Duplicates, `new` and hosts that `is_kept` rejects are removed, and so are those
    /// beyond the first [`DEPTH`].
    #[must_use]
    pub fn after(self, old: u16, new: u16, is_kept: impl Fn(u16) -> bool) -> Self {
        let mut nodes = [0; DEPTH];
        let mut length = 0;
        for node in [old].into_iter().chain(self.0) {
            let is_wanted = node != 0 && node != new && is_kept(node);
            if is_wanted && length < DEPTH && !nodes[..length].contains(&node) {
                nodes[length] = node;
                length += 1;
            }
        }
        Self(nodes)
    }

    /// Chooses the host to which a segment of an unknown connection is forwarded next, among a table slot's
    /// `current_host` and its previous hosts in `self`. Returns that host and the next `attempt` number. Returns
    /// `None` if no candidate remains, or the number has reached its limit, `LAST`.
    ///
    /// All hosts try the candidates in the same cyclic order. A host's rank is its place in that order, and each starts
    /// after its `own_rank`. `rank_of` returns another host's rank, or `None` if that host is unreachable or sent the
    /// segment.
    #[inline(always)]
    pub fn next(
        self,
        attempt: u8,
        own_rank: u32,
        current_host: u16,
        rank_of: impl Fn(u16) -> Option<u32>,
    ) -> Option<(u16, u8)> {
        if attempt >= LAST {
            return None;
        }

        // A host that has stopped answering has the bit `SILENT_RANK` in its rank. It would not pass the segment on, so
        // it is normally avoided. But the last attempt prefers it: the connection may still recover, and a live host
        // would reset it.
        let one_if_last_attempt = (u32::from(attempt) + 1) / u32::from(LAST);
        // This is computed without a branch, because a branch would double the verifier's work.
        let preferred_silent_bit = one_if_last_attempt * SILENT_RANK;

        // Find the candidate with the lowest cost. The cost and the node index are packed into one number, to reduce
        // verifier states.
        let [a, b, c, d] = self.0;
        let mut cheapest = u64::MAX;
        for node in [current_host, a, b, c, d] {
            // Index 0 means no host.
            if node != 0
                && node != THIS_NODE
                && let Some(rank) = rank_of(node)
            {
                // A host of the preferred kind, silent or live, has no penalty. For the other kind, the XOR leaves the
                // bit `SILENT_RANK`, which outweighs any distance.
                let penalty = (rank ^ preferred_silent_bit) & SILENT_RANK;
                let cost = penalty | distance(own_rank, rank);
                cheapest = cheapest.min(u64::from(cost) << 16 | u64::from(node));
            }
        }

        let next_host = cheapest as u16;
        (cheapest != u64::MAX).then_some((next_host, attempt + 1))
    }
}

/// Returns the number of steps between two ranks, which are places in the cyclic order in which hosts are tried.
///
/// The flag bit [`SILENT_RANK`] is above all places. So the remainder both removes that flag and closes the cycle.
#[inline(always)]
pub const fn distance(from: u32, to: u32) -> u32 {
    to.wrapping_sub(from) % SILENT_RANK
}

/// Chooses the peer that has reported having a connection as the next host for its segment. `reporter` is that peer's
/// index into `NODES`, or 0 for none, and `attempt` counts how often the segment was passed on.
///
/// Returns the peer and the next count, or `None` if there is no such peer, or the count has reached its limit, `LAST`.
#[inline(always)]
pub fn to_reporter(attempt: u8, reporter: u16) -> Option<(u16, u8)> {
    let is_peer = reporter != 0 && reporter != THIS_NODE;
    (is_peer && attempt < LAST).then_some((reporter, attempt + 1))
}

/// A slot of the table that is being replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PreviousSlot {
    pub history: History,
    /// Index into `NODES` of the slot's host, or 0.
    pub node: u16,
    /// Whether the slot ever mapped to this host.
    pub was_here: bool,
}

impl PreviousSlot {
    /// Computes a slot's list of previous hosts for a new Maglev table, in the stored form `Past`. `self` is the slot
    /// in the old table, and `new_slot` replaces it with the host `new_node`. Also sets the flags in `new_slot` that
    /// say whether it has previous hosts, and whether this host may still have its connections.
    ///
    /// Hosts that `is_kept` rejects are removed. `is_nat_hop` selects NAT next hops, whose flows this host tracks.
    pub fn follow(
        self,
        new_slot: &mut Slot,
        new_node: u16,
        is_kept: impl Fn(u16) -> bool,
        is_nat_hop: impl Fn(u16) -> bool,
    ) -> Past {
        // Most slots keep their host and have no history.
        if self == (Self { node: new_node, ..Self::default() }) {
            return Past::NONE;
        }

        let history = self.history.after(self.node, new_node, is_kept);

        // This host's connections can outlive its entry in the history, and it must not forward their packets. So it
        // remembers that it had flows in this slot (`was_here`), until the slot maps to it again. Flows to a NAT next
        // hop count too, because this host translates them.
        let had_local_flows = self.was_here || (self.node != new_node && is_nat_hop(self.node));
        let may_have_local_flows =
            history.names(THIS_NODE) || (had_local_flows && new_node != THIS_NODE);

        if history != History::default() || may_have_local_flows {
            *new_slot = new_slot.with_history(may_have_local_flows);
        }
        history.into()
    }
}

#[cfg(test)]
mod tests {
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;
    use crate::mark::{self, POSITIONS};

    /// Number of simulated hosts. Each has its own node numbering.
    const HOSTS: usize = 9;

    /// One host's view of a slot, in its own node numbering (itself being 1).
    #[derive(Clone, Debug)]
    struct SlotView {
        slots: u16,
        past: History,
        /// The host that reported the connection as a stray, or 0.
        reporter: u16,
        /// The host that has stopped answering.
        silent: Option<usize>,
    }

    #[derive(Debug)]
    struct Walk {
        /// Hosts in the order they were visited.
        visited: Vec<usize>,
        /// Where the packet was delivered.
        found: Option<usize>,
    }

    /// The node index that `here` uses for `host`.
    fn number(here: usize, host: usize) -> u16 {
        let distance = (host + HOSTS - here) % HOSTS;
        distance as u16 + 1
    }

    fn named(here: usize, number: u16) -> usize {
        (here + usize::from(number) - 1) % HOSTS
    }

    /// Which hosts know each other as peers, and which one owns the VIP.
    #[derive(Clone, Debug)]
    struct Trust {
        known: Vec<Vec<bool>>,
        owner: Option<usize>,
    }

    impl Trust {
        fn full() -> Self {
            Self { known: std::vec![std::vec![true; HOSTS]; HOSTS], owner: None }
        }

        /// The mark position that `here` trusts; models `ingress/agent.rs`.
        fn position(&self, here: usize, sender: Option<usize>, marked: Option<u8>) -> Option<u8> {
            let known = sender.is_some_and(|sender| self.known[here][sender]);
            marked.filter(|marked| known || *marked == LAST && self.owner != Some(here))
        }
    }

    /// Simulates a client segment that arrives at `first` and whose connection is on `home`. Its TTL may fall into
    /// the mark range.
    fn walk(
        views: &[SlotView],
        trust: &Trust,
        (first, ttl): (usize, u8),
        home: Option<usize>,
    ) -> Walk {
        let mut visited = std::vec![first];
        let (mut here, mut sender, mut ttl) = (first, None, ttl);
        loop {
            if home == Some(here) {
                return Walk { visited, found: home };
            }
            let SlotView { slots, past, reporter, silent } = views[here];
            // A host can identify the sender only if it is a known peer.
            let from = sender.filter(|sender| trust.known[here][*sender]);
            let place = |node: u16| {
                let node = named(here, node);
                let flag = if Some(node) == silent { SILENT_RANK } else { 0 };
                (Some(node) != from).then_some(node as u32 | flag)
            };
            let step = match trust.position(here, sender, mark::position(ttl)) {
                // Models `ingress/forward.rs`: always the slot's host.
                None if slots > 1 => Some((slots, mark::entry(ttl))),
                position => {
                    let position = position.unwrap_or(mark::entry(ttl));
                    let reporter =
                        if reporter != 0 && place(reporter).is_some() { reporter } else { 0 };
                    to_reporter(position, reporter)
                        .or_else(|| past.next(position, here as u32, slots, place))
                }
            };
            let Some((node, marked)) = step else {
                return Walk { visited, found: None };
            };
            assert!(marked < POSITIONS);
            let there = named(here, node);
            assert!(there != here, "to itself: {visited:?}");
            (sender, here, ttl) = (Some(here), there, mark::ttl(marked));
            visited.push(there);
            assert!(visited.len() < 100, "forwarding loop: {visited:?}");
        }
    }

    fn view() -> impl Strategy<Value = SlotView> {
        let node = 0..=HOSTS as u16;
        let slot = (node.clone(), any::<[u16; DEPTH]>(), node.clone());
        (slot, node).prop_map(|((slots, nodes, wrap), reporter)| SlotView {
            slots,
            // Histories may even contain duplicates.
            past: History(nodes.map(|node| node % (wrap + 1))),
            reporter,
            silent: None,
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]

        #[test]
        fn a_packet_visits_at_most_two_and_depth_hosts(
            views in proptest::collection::vec(view(), HOSTS),
            first in 0..HOSTS,
            home in proptest::option::of(0..HOSTS),
        ) {
            let Walk { visited, .. } = walk(&views, &Trust::full(), (first, 64), home);
            prop_assert!(visited.len() <= 2 + DEPTH, "{visited:?}");
        }

        #[test]
        fn one_more_where_hosts_do_not_know_each_other(
            views in proptest::collection::vec(view(), HOSTS),
            known in proptest::collection::vec(proptest::collection::vec(any::<bool>(), HOSTS), HOSTS),
            owner in proptest::option::of(0..HOSTS),
            arrives in (0..HOSTS, any::<u8>()),
        ) {
            let Walk { visited, .. } = walk(&views, &Trust { known, owner }, arrives, None);
            prop_assert!(visited.len() <= 3 + DEPTH, "{visited:?}");
        }

        #[test]
        fn where_tables_agree_every_host_before_is_tried(
            moves in proptest::collection::vec(0..HOSTS, 1..12),
            first in 0..HOSTS,
        ) {
            let views: Vec<_> = (0..HOSTS).map(|here| seen(here, &moves)).collect();
            for home in remembered(&moves) {
                let walk = walk(&views, &Trust::full(), (first, 64), Some(home));
                prop_assert_eq!(walk.found, Some(home), "{:?}", walk.visited);
            }
        }

        #[test]
        fn a_silent_host_gets_its_own_connections_and_no_others(
            moves in proptest::collection::vec(0..HOSTS, 1..12),
            first in 0..HOSTS,
            silent in 0..HOSTS,
        ) {
            // A silent host neither receives from clients nor has slots.
            if first == silent || moves.last() == Some(&silent) {
                return Ok(());
            }
            let view = |here| SlotView { silent: Some(silent), ..seen(here, &moves) };
            let views: Vec<_> = (0..HOSTS).map(view).collect();

            for home in remembered(&moves) {
                let walk = walk(&views, &Trust::full(), (first, 64), Some(home));
                prop_assert_eq!(walk.found, Some(home), "{:?}", walk.visited);
                prop_assert!(home == silent || !walk.visited.contains(&silent), "{:?}", walk.visited);
            }
        }

        #[test]
        fn reported_stray_is_found_without_history(
            slots in 0..HOSTS,
            home in 0..HOSTS,
            first in 0..HOSTS,
            forgotten in proptest::collection::vec(view(), HOSTS),
        ) {
            // The slot's host has the stray report and an arbitrary history.
            let mut views = forgotten;
            for (here, view) in views.iter_mut().enumerate() {
                (view.slots, view.reporter) = (number(here, slots), 0);
            }
            views[slots].reporter = number(slots, home);
            // The connection's host checks its flow table before forwarding.
            let walk = walk(&views, &Trust::full(), (first, 64), Some(home));
            prop_assert_eq!(walk.found, Some(home), "{:?}", walk.visited);
            prop_assert!(walk.visited.len() <= 3);
        }

        #[test]
        fn connections_are_found_while_tables_differ(
            moves in proptest::collection::vec(0..=DEPTH, 2..12),
            behind in proptest::collection::vec(any::<bool>(), HOSTS),
            first in 0..HOSTS,
        ) {
            // The slot never had more hosts than its history holds. Some hosts have not seen the last move.
            let until = |here: usize| &moves[..moves.len() - usize::from(behind[here])];
            let views: Vec<_> = (0..HOSTS).map(|here| seen(here, until(here))).collect();
            // Excludes connections opened under a newer table than the first host's.
            for home in remembered(until(first)) {
                let walk = walk(&views, &Trust::full(), (first, 64), Some(home));
                prop_assert_eq!(walk.found, Some(home), "{:?}", walk.visited);
            }
        }
    }

    /// A host's view of a slot after `moves`.
    fn seen(here: usize, moves: &[usize]) -> SlotView {
        let past = moves.windows(2).fold(History::default(), |past, pair| {
            past.after(number(here, pair[0]), number(here, pair[1]), |_| true)
        });
        let slots = number(here, *moves.last().expect("one at least"));
        SlotView { slots, past, reporter: 0, silent: None }
    }

    /// The slot's current host and those still in its history.
    fn remembered(moves: &[usize]) -> Vec<usize> {
        let mut distinct = Vec::new();
        for host in moves.iter().rev() {
            if !distinct.contains(host) {
                distinct.push(*host);
            }
        }
        distinct.truncate(1 + DEPTH);
        distinct
    }

    #[test]
    fn history_is_distinct_and_forgets_hosts_that_are_gone() {
        let all = |_| true;
        let mut past = History::default();
        for (old, new) in [(1, 2), (2, 3), (3, 4), (4, 5), (5, 6)] {
            past = past.after(old, new, all);
        }
        assert_eq!(past.0, [5, 4, 3, 2]);
        assert!(past.names(2) && !past.names(1) && !past.names(0));
        assert_eq!(past.after(6, 6, all).0, [5, 4, 3, 2], "nothing changed");
        assert_eq!(past.after(6, 3, all).0, [6, 5, 4, 2], "back to an earlier one");
        assert_eq!(past.after(6, 7, |node| node != 4).0, [6, 5, 3, 2], "4 is gone");
        assert_eq!(past.after(6, 0, all).0, [6, 5, 4, 3], "the slot became empty");
        assert_eq!(History::default().after(0, 3, all), History::default(), "the slot was empty");
    }

    #[test]
    fn a_stored_history_keeps_four_small_indices_or_two_of_any_size() {
        let stored = |nodes| History::from(Past::from(History(nodes))).0;
        assert_eq!(Past::from(History([251, 2, 3, 250])).nodes, [251, 2, 3, 250]);
        assert_eq!(stored([2, 3, 4, 251]), [2, 3, 4, 251]);
        assert_eq!(stored([2, 3, 4, 252]), [2, 3, 0, 0]);
        assert_eq!(stored([8191, 4999, 7, 0]), [8191, 4999, 0, 0]);
        assert!(Past::from(History([256, 0, 0, 0])).is_some());
    }

    #[test]
    fn the_next_in_the_order_of_all_is_tried() {
        let past = History([7, 3, 9, 1]);
        let all = |node: u16| Some(u32::from(node));
        let but = |gone: u16| move |node: u16| (node != gone).then_some(node.into());
        assert_eq!(past.next(0, 1, 5, all), Some((3, 1)));
        assert_eq!(past.next(0, 1, 5, but(3)), Some((5, 1)));
        assert_eq!(past.next(1, 4, 5, all), Some((5, 2)));
        assert_eq!(past.next(2, 8, 5, all), Some((9, 3)));
        assert_eq!(past.next(3, 10, 5, all), Some((3, 4)), "the order wraps around");
        assert_eq!(History::default().next(3, 10, 0, all), None);
        for position in LAST..POSITIONS {
            assert_eq!(past.next(position, 1, 5, all), None);
        }
    }
}
