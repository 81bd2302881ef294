//! Maglev consistent hashing (Eisenbud et al., NSDI 2016, §3.4), with weights.
//!
//! A table depends on the set of backends, their weights, the seed and the size, and on nothing
//! else: neither on the order they are listed in nor on what the table was before.

use crate::address::Address;
use crate::hash::FlowHash;
use crate::table::{MAX_MEMBERS, TableSize};

/// Index of a slot without a candidate.
const NO_MEMBER: u16 = MAX_MEMBERS as u16;

/// With this few free slots, computing a candidate's next one is faster than walking its permutation, which would
/// spend half of all steps on them.
const DIRECT_SEARCH_SLOTS: usize = 16;

/// A backend and its state while a table is filled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Address and port identify the backend and determine its permutation.
    pub address: Address,
    pub port: u16,
    /// Relative share of the slots; 0 gets none.
    pub weight: u16,
    /// Opaque value for the caller; does not affect the table.
    pub tag: u32,
    offset: u32,
    skip: u32,
    credit: u32,
}

impl Candidate {
    /// Prepares a backend for a Maglev table of that seed and size. Its address and port are hashed to a permutation of
    /// the slots, which is the order in which it claims them. `tag` is only kept for the caller.
    pub const fn new(
        address: Address,
        port: u16,
        weight: u16,
        tag: u32,
        seed: u64,
        size: TableSize,
    ) -> Self {
        let address_bits = u128::from_be_bytes(address.octets);
        let hash = FlowHash::new(seed)
            .mix((address_bits >> 64) as u64)
            .mix(address_bits as u64)
            .mix(port as u64);

        // The permutation begins at `offset` and advances by `skip`, which is never 0. Mixing in 1 and 2 derives two
        // different hashes for them.
        let slots = size.slots();
        let offset = hash.mix(1).slot(slots);
        let skip = hash.mix(2).slot(slots - 1) + 1;

        // `credit` collects the backend's weight while a table is filled, until it pays for a slot.
        Self { address, port, weight, tag, offset, skip, credit: 0 }
    }

    /// Adds the candidate's weight to its credit, once per round of filling a table. If that pays for a slot, deducts
    /// the price and returns true.
    ///
    /// A slot costs `max_weight`, so the heaviest candidate gets one in each round, and the others in proportion to
    /// their weight.
    #[inline]
    const fn earn_turn(&mut self, max_weight: u32) -> bool {
        self.credit += self.weight as u32;
        if self.credit < max_weight {
            return false;
        }
        self.credit -= max_weight;
        true
    }
}

/// Builds a Maglev lookup table: the candidates take turns to claim the next free slot in their own permutation.
///
/// This sorts `candidates` by address and port, then fills `slots` with indices into them. The length of `slots` must
/// be the size passed to [`Candidate::new`]. Without a candidate of positive weight every slot is `NO_MEMBER`, which
/// equals [`MAX_MEMBERS`].
pub fn fill(slots: &mut [u16], candidates: &mut [Candidate]) {
    slots.fill(NO_MEMBER);
    candidates.sort_unstable_by_key(|candidate| (candidate.address, candidate.port));

    let weights = candidates.iter().map(|candidate| u32::from(candidate.weight));
    let max_weight = weights.max().unwrap_or(0);
    if max_weight == 0 {
        return;
    }

    for candidate in candidates.iter_mut() {
        candidate.credit = 0;
    }

    let size = slots.len() as u32;
    let mut free_count = slots.len();
    let mut free_slots = [0; DIRECT_SEARCH_SLOTS];
    loop {
        for (index, candidate) in candidates.iter_mut().enumerate() {
            // Each round adds a candidate's weight to its credit, and a turn costs `max_weight`. So the turns are in
            // proportion to the weights.
            if !candidate.earn_turn(max_weight) {
                continue;
            }

            // Claim the first free slot in this candidate's permutation.
            let Candidate { offset, skip, .. } = *candidate;
            let slot = if free_count > DIRECT_SEARCH_SLOTS {
                walk_to_free_slot(slots, offset, skip, size)
            } else {
                take_first_in_permutation(&mut free_slots[..free_count], offset, skip, size)
            };
            slots[slot as usize] = index as u16;
            candidate.offset = step(slot, skip, size);

            free_count -= 1;
            if free_count == 0 {
                return;
            }
            if free_count == DIRECT_SEARCH_SLOTS {
                // So few slots are left that choosing from a list of them is faster than walking a permutation.
                free_slots = list_free_slots(slots);
            }
        }
    }
}

/// Returns the first free slot in the sequence `offset`, `offset + skip`, ... modulo `size`. That sequence visits every
/// slot, so the walk ends as long as one is free.
#[inline]
fn walk_to_free_slot(slots: &[u16], offset: u32, skip: u32, size: u32) -> u32 {
    let mut slot = offset;
    while slots[slot as usize] != NO_MEMBER {
        slot = step(slot, skip, size);
    }
    slot
}

/// Returns the numbers of the first [`DIRECT_SEARCH_SLOTS`] slots that no candidate has claimed.
fn list_free_slots(slots: &[u16]) -> [u32; DIRECT_SEARCH_SLOTS] {
    let unclaimed = (0..slots.len()).filter(|slot| slots[*slot] == NO_MEMBER);

    let mut free_slots = [0; DIRECT_SEARCH_SLOTS];
    for (entry, slot) in free_slots.iter_mut().zip(unclaimed) {
        *entry = slot as u32;
    }
    free_slots
}

/// Returns the first of the `free_slots` that the sequence `offset`, `offset + skip`, ... reaches modulo `size`. Swaps
/// that slot to the end, so that the caller can drop it from the list.
fn take_first_in_permutation(free_slots: &mut [u32], offset: u32, skip: u32, size: u32) -> u32 {
    // Solving `offset + steps * skip = slot` modulo `size` gives the number of steps to each slot.
    let skip_inverse = modular_inverse(skip, size);
    let steps_to = |slot: u32| u64::from(slot + size - offset) * skip_inverse % u64::from(size);

    let indices = 0..free_slots.len();
    let nearest = indices.min_by_key(|index| steps_to(free_slots[*index])).unwrap_or(0);

    let last = free_slots.len() - 1;
    free_slots.swap(nearest, last);
    free_slots[last]
}

/// Returns the multiplicative inverse of `number` modulo the prime `size`, by the extended Euclidean algorithm.
fn modular_inverse(number: u32, size: u32) -> u64 {
    // Modulo `size`, each remainder always equals its factor times `number`.
    let mut remainder = i64::from(size);
    let mut factor: i64 = 0;
    let mut next_remainder = i64::from(number);
    let mut next_factor: i64 = 1;

    while next_remainder != 0 {
        let quotient = remainder / next_remainder;
        remainder -= quotient * next_remainder;
        factor -= quotient * next_factor;
        core::mem::swap(&mut remainder, &mut next_remainder);
        core::mem::swap(&mut factor, &mut next_factor);
    }

    // The last remainder is 1, so its factor is the inverse.
    factor.rem_euclid(i64::from(size)).unsigned_abs()
}

/// Returns `offset + skip` modulo `size`. Both must be less than `size`.
const fn step(offset: u32, skip: u32, size: u32) -> u32 {
    let next = offset + skip;
    if next >= size { next - size } else { next }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::vec;
    use std::vec::Vec;

    use proptest::prelude::*;

    use super::*;

    type Identity = (Address, u16);

    fn table(backends: &[(Identity, u16)], seed: u64, size: TableSize) -> Vec<Option<Identity>> {
        let mut candidates: Vec<_> = backends
            .iter()
            .map(|((address, port), weight)| {
                Candidate::new(*address, *port, *weight, 0, seed, size)
            })
            .collect();
        let mut slots = vec![0; size.slots() as usize];
        fill(&mut slots, &mut candidates);
        let name = |index: &u16| candidates.get(usize::from(*index)).map(|c| (c.address, c.port));
        slots.iter().map(name).collect()
    }

    fn loads(table: &[Option<Identity>]) -> BTreeMap<Identity, u32> {
        let mut loads = BTreeMap::new();
        for slot in table {
            *loads.entry(slot.expect("every slot is filled")).or_default() += 1;
        }
        loads
    }

    fn identity() -> impl Strategy<Value = Identity> {
        let v4 = any::<[u8; 4]>().prop_map(Address::from_v4);
        let address = prop_oneof![v4, any::<[u8; 16]>().prop_map(Address::from_v6)];
        (address, 1..=u16::MAX)
    }

    fn size() -> impl Strategy<Value = TableSize> {
        proptest::sample::select(&TableSize::ALL[..5])
    }

    /// Size and a set of backends with at least 100 slots each.
    fn sparse_backends() -> impl Strategy<Value = (TableSize, Vec<Identity>)> {
        size().prop_flat_map(|size| {
            let most = (size.slots() / 100).min(60) as usize;
            let backends = proptest::collection::btree_set(identity(), 1..=most);
            (Just(size), backends.prop_map(|set| set.into_iter().collect()))
        })
    }

    /// Reference implementation from the paper: every candidate walks its permutation.
    fn walked(candidates: &mut [Candidate], size: u32) -> Vec<u16> {
        let mut slots = vec![NO_MEMBER; size as usize];
        candidates.sort_unstable_by_key(|candidate| (candidate.address, candidate.port));
        let full = candidates.iter().map(|it| u32::from(it.weight)).max().expect("a candidate");
        for _ in 0.. {
            for (index, candidate) in candidates.iter_mut().enumerate() {
                candidate.credit += u32::from(candidate.weight);
                if candidate.credit < full {
                    continue;
                }
                candidate.credit -= full;
                if !slots.contains(&NO_MEMBER) {
                    return slots;
                }
                while slots[candidate.offset as usize] != NO_MEMBER {
                    candidate.offset = (candidate.offset + candidate.skip) % size;
                }
                slots[candidate.offset as usize] = index as u16;
            }
        }
        slots
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_last_slots_go_to_whom_walking_would_give_them(
            backends in proptest::collection::btree_map(identity(), 1u16..4, 1..40),
            seed: u64, size in size(),
        ) {
            let of = |((address, port), weight): (&Identity, &u16)| {
                Candidate::new(*address, *port, *weight, 0, seed, size)
            };
            let mut candidates: Vec<_> = backends.iter().map(of).collect();
            let expected = walked(&mut candidates.clone(), size.slots());
            let mut slots = vec![0; size.slots() as usize];
            fill(&mut slots, &mut candidates);
            prop_assert_eq!(slots, expected);
        }

        #[test]
        fn every_slot_is_filled_and_load_is_even((size, backends) in sparse_backends(), seed: u64) {
            let equal: Vec<_> = backends.iter().map(|identity| (*identity, 1)).collect();
            let loads = loads(&table(&equal, seed, size));
            let average = f64::from(size.slots()) / backends.len() as f64;
            for load in loads.values() {
                prop_assert!(f64::from(*load) / average <= 1.05, "{load} of {average}");
            }
            prop_assert_eq!(loads.len(), backends.len());
        }

        #[test]
        fn order_of_the_list_does_not_matter((size, backends) in sparse_backends(), seed: u64, turn: usize) {
            let mut list: Vec<_> = backends.iter().map(|identity| (*identity, 3)).collect();
            let straight = table(&list, seed, size);
            list.reverse();
            prop_assert_eq!(&table(&list, seed, size), &straight);
            let turn = turn % list.len();
            list.rotate_left(turn);
            prop_assert_eq!(&table(&list, seed, size), &straight);
        }

        #[test]
        fn load_follows_weight(
            weights in proptest::collection::vec(0u16..=256, 1..20), seed: u64,
        ) {
            prop_assume!(weights.iter().any(|weight| *weight > 0));
            let backends: Vec<_> = (1u16..).zip(&weights)
                .map(|(port, weight)| ((Address::from_v4([10, 0, 0, 1]), port), *weight))
                .collect();
            let loads = loads(&table(&backends, seed, TableSize::S16381));
            let sum: u32 = weights.iter().map(|weight| u32::from(*weight)).sum();
            for (identity, weight) in &backends {
                let expected = 16381.0 * f64::from(*weight) / f64::from(sum);
                let load = f64::from(loads.get(identity).copied().unwrap_or(0));
                // The credit not yet paid out, at most one slot for each backend, is shared by weight.
                let unpaid = weights.len() as f64 * f64::from(*weight) / f64::from(sum);
                prop_assert!((load - expected).abs() <= 1.0 + unpaid, "{weight}: {load} of {expected}");
            }
        }

        #[test]
        fn any_weights_and_sizes_end(
            list in proptest::collection::btree_map(identity(), any::<u16>(), 0..300),
            seed: u64, size in size(),
        ) {
            let backends: Vec<_> = list.into_iter().collect();
            let table = table(&backends, seed, size);
            let some = backends.iter().any(|(_, weight)| *weight > 0);
            prop_assert!(table.iter().all(|slot| slot.is_some() == some));
        }
    }

    #[test]
    fn removing_one_of_ten_moves_few_others() {
        let size = TableSize::S16381;
        let mut moved = Vec::new();
        for seed in 0..20 {
            let backends: Vec<_> = (1..=10)
                .map(|host| ((Address::from_v4([10, 0, seed as u8, host]), 6443), 1))
                .collect();
            let before = table(&backends, seed, size);
            for gone in 0..backends.len() {
                let mut rest = backends.clone();
                let (gone, _) = rest.remove(gone);
                let after = table(&rest, seed, size);
                let survivors = before.iter().zip(&after).filter(|(old, _)| **old != Some(gone));
                let changed = survivors.clone().filter(|(old, new)| old != new).count();
                moved.push(changed as f64 / survivors.count() as f64);
            }
        }
        let average = moved.iter().sum::<f64>() / moved.len() as f64;
        let most = moved.iter().copied().fold(0.0, f64::max);
        assert!(average <= 0.008, "average {average}");
        assert!(most <= 0.015, "most {most}");
    }

    #[test]
    fn table_is_the_same_for_ever() {
        // Hosts of different versions must agree: a change here needs a new layout version.
        let backends: Vec<_> =
            (1..=3).map(|host| ((Address::from_v4([10, 0, 0, host]), 80), 1)).collect();
        let table = table(&backends, 7, TableSize::S251);
        let print = table.iter().fold(FlowHash::new(0), |hash, slot| {
            hash.mix(u64::from(slot.expect("every slot is filled").0.v4()[3]))
        });
        assert_eq!(print.slot(1_000_003), 249_472);
    }
}
