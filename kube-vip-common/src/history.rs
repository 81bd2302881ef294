//! Slot history and second-chance forwarding, which keep connections alive across table changes.
//!
//! A reassigned slot records its previous hosts in a [`Past`]. A host that receives a segment of an unknown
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
use crate::node::THIS_NODE;
use crate::table::Slot;

/// Number of previous hosts recorded per slot.
pub const DEPTH: usize = LAST as usize;

/// The previous hosts of a slot.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Past {
    /// Distinct indices into `NODES`, most recent first, padded with 0.
    pub nodes: [u8; DEPTH],
}

assert_size!(Past: 4);

impl Past {
    /// An empty history.
    pub const NONE: Self = Self { nodes: [0; DEPTH] };

    /// Whether the history is non-empty.
    pub const fn is_some(self) -> bool {
        self.nodes[0] != 0
    }

    /// Whether the history contains `node`.
    pub fn names(self, node: u8) -> bool {
        node != 0 && self.nodes.contains(&node)
    }

    /// The history after the slot moves from `old` to `new` (0 for no host). Hosts that `kept` rejects are removed.
    #[must_use]
    pub fn after(self, old: u8, new: u8, kept: impl Fn(u8) -> bool) -> Self {
        // Fast path: most slots are unchanged.
        if old == new && !self.is_some() {
            return self;
        }
        let mut nodes = [0; DEPTH];
        let mut length = 0;
        for node in [old].into_iter().chain(self.nodes) {
            let wanted = node != 0 && node != new && kept(node);
            if wanted && length < DEPTH && !nodes[..length].contains(&node) {
                nodes[length] = node;
                length += 1;
            }
        }
        Self { nodes }
    }
}

/// A set of hosts, indexed like `NODES`.
pub type Hosts = [bool; Slot::MAX_NODES as usize];

/// A slot of the table that is being replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OldSlot {
    pub past: Past,
    /// Index into `NODES` of the slot's host, or 0.
    pub node: u8,
    /// Whether the slot ever mapped to this host.
    pub was_here: bool,
}

impl OldSlot {
    /// A slot with an empty history.
    pub const fn new(slot: Slot) -> Self {
        Self { past: Past::NONE, node: slot.node() as u8, was_here: false }
    }
}

/// Derives a new table's slot histories from `old` and writes them to `pasts`, which must be zeroed. Returns whether
/// any slot has a history. The three slices have equal length.
///
/// Hosts missing from `kept` are removed. `hops` are NAT next hops, whose flows are tracked on this host.
pub fn follow(
    slots: &mut [Slot],
    old: &[OldSlot],
    pasts: &mut [Past],
    kept: &Hosts,
    hops: &Hosts,
) -> bool {
    let mut any = false;
    for ((slot, old), past) in slots.iter_mut().zip(old).zip(pasts) {
        let node = slot.node() as u8;
        // Fast path: most slots are unchanged.
        if old.node == node && !old.past.is_some() && !old.was_here {
            continue;
        }
        *past = old.past.after(old.node, node, |node| kept[usize::from(node)]);
        // Connections can outlive the history. Peers forward reported strays to this host, which must not forward
        // them again.
        let was_here = old.was_here || old.node != node && hops[usize::from(old.node)];
        let was_here = past.names(THIS_NODE as u8) || was_here && slot.node() != THIS_NODE;
        if past.is_some() || was_here {
            *slot = slot.with_history(was_here);
        }
        any |= past.is_some();
    }
    any
}

/// Like [`next`], for a connection that a reachable host has reported as a [`stray`](crate::stray). `reporter` is
/// that host's index into `NODES`, or 0.
#[inline(always)]
pub fn straight(position: u8, reporter: u8) -> Option<(u8, u8)> {
    let is_another = reporter != 0 && reporter != THIS_NODE as u8;
    (is_another && position < LAST).then_some((reporter, position + 1))
}

/// The next host to try for a segment, and the new mark position. `None` if no attempts or candidates remain.
///
/// `slots` is the index into `NODES` of the slot's current host, and `here` is this host's rank. `place` returns
/// another host's rank, or `None` if it is unreachable or sent the segment.
#[inline(always)]
pub fn next(
    position: u8,
    here: u32,
    slots: u8,
    past: Past,
    place: impl Fn(u8) -> Option<u32>,
) -> Option<(u8, u8)> {
    if position >= LAST {
        return None;
    }
    let [a, b, c, d] = past.nodes;
    // Packs the rank distance and the node index into one number, to reduce verifier states.
    let mut next = u64::MAX;
    for node in [slots, a, b, c, d] {
        if node != 0
            && node != THIS_NODE as u8
            && let Some(place) = place(node)
        {
            let behind = place.wrapping_sub(here) & 0xff;
            next = next.min(u64::from(behind) << 8 | u64::from(node));
        }
    }
    (next != u64::MAX).then_some((next as u8, position + 1))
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
        slots: u8,
        past: Past,
        /// The host that reported the connection as a stray, or 0.
        reporter: u8,
    }

    #[derive(Debug)]
    struct Walk {
        /// Hosts in the order they were visited.
        visited: Vec<usize>,
        /// Where the packet was delivered.
        found: Option<usize>,
    }

    /// The node index that `here` uses for `host`.
    fn number(here: usize, host: usize) -> u8 {
        let distance = (host + HOSTS - here) % HOSTS;
        distance as u8 + 1
    }

    fn named(here: usize, number: u8) -> usize {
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
            let SlotView { slots, past, reporter } = views[here];
            // A host can identify the sender only if it is a known peer.
            let from = sender.filter(|sender| trust.known[here][*sender]);
            let place = |node: u8| {
                let node = named(here, node);
                (Some(node) != from).then_some(node as u32)
            };
            let step = match trust.position(here, sender, mark::position(ttl)) {
                // Models `ingress/forward.rs`: always the slot's host.
                None if slots > 1 => Some((slots, mark::entry(ttl))),
                position => {
                    let position = position.unwrap_or(mark::entry(ttl));
                    let reporter =
                        if reporter != 0 && place(reporter).is_some() { reporter } else { 0 };
                    straight(position, reporter)
                        .or_else(|| next(position, here as u32, slots, past, place))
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
        let node = 0..=HOSTS as u8;
        let slot = (node.clone(), any::<[u8; DEPTH]>(), node.clone());
        (slot, node).prop_map(|((slots, nodes, wrap), reporter)| SlotView {
            slots,
            // Histories may even contain duplicates.
            past: Past { nodes: nodes.map(|node| node % (wrap + 1)) },
            reporter,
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
        let past = moves.windows(2).fold(Past::NONE, |past, pair| {
            past.after(number(here, pair[0]), number(here, pair[1]), |_| true)
        });
        SlotView { slots: number(here, *moves.last().expect("one at least")), past, reporter: 0 }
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
        let mut past = Past::NONE;
        assert!(!past.is_some());
        for (old, new) in [(1, 2), (2, 3), (3, 4), (4, 5), (5, 6)] {
            past = past.after(old, new, all);
        }
        assert_eq!(past.nodes, [5, 4, 3, 2]);
        assert!(past.names(2) && !past.names(1) && !past.names(0));
        assert_eq!(past.after(6, 6, all).nodes, [5, 4, 3, 2], "nothing changed");
        assert_eq!(past.after(6, 3, all).nodes, [6, 5, 4, 2], "back to an earlier one");
        assert_eq!(past.after(6, 7, |node| node != 4).nodes, [6, 5, 3, 2], "4 is gone");
        assert_eq!(past.after(6, 0, all).nodes, [6, 5, 4, 3], "the slot became empty");
        assert_eq!(Past::NONE.after(0, 3, all), Past::NONE, "the slot was empty");
    }

    #[test]
    fn the_next_in_the_order_of_all_is_tried() {
        let past = Past { nodes: [7, 3, 9, 1] };
        let all = |node: u8| Some(u32::from(node));
        let but = |gone: u8| move |node: u8| (node != gone).then_some(node.into());
        assert_eq!(next(0, 1, 5, past, all), Some((3, 1)));
        assert_eq!(next(0, 1, 5, past, but(3)), Some((5, 1)));
        assert_eq!(next(1, 4, 5, past, all), Some((5, 2)));
        assert_eq!(next(2, 8, 5, past, all), Some((9, 3)));
        assert_eq!(next(3, 10, 5, past, all), Some((3, 4)), "the order wraps around");
        assert_eq!(next(3, 10, 0, Past::NONE, all), None);
        for position in LAST..POSITIONS {
            assert_eq!(next(position, 1, 5, past, all), None);
        }
    }
}
