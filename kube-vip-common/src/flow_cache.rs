//! An array in front of large IPv4 flow tables, whose hash maps no longer fit into the CPU's caches.
//!
//! It maps a TCP connection to its backend. One half holds copies of open connections in `FLOWS4`. The other half holds
//! handshakes, and saves them one of their two records in `HALF4`.
//!
//! No locks are needed: an entry that two CPUs have written at once matches no connection.

use crate::assert_size;

/// The buckets in each half of the array.
pub const BUCKETS: u32 = 1 << 16;

/// `BPF_F_INNER_MAP`, so that the template can be short, and `BPF_F_MMAPABLE`, which aligns the buckets with the CPU's
/// cache lines (Linux `kernel/bpf/arraymap.c`, `array_map_alloc`).
pub const MAP_FLAGS: u32 = 0x1000 | 0x400;

const WAYS: usize = 4;

/// Value of `CACHE_SEEDS`: the secret seeds of the fingerprints. A new seed empties its half of the cache.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seeds {
    /// 0 if there is no cache.
    pub handshakes: u64,
    /// 0 pauses the cache: it takes no entries, and only handshakes are looked up.
    pub connections: u64,
}

/// Value of the array in `FLOW_CACHE`. The newest entry comes first.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Bucket {
    entries: [Entry; WAYS],
}

#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    /// 0 if the entry is free.
    value: u64,
    /// Depends on both the fingerprint and the value.
    check: u64,
}

assert_size!(Seeds: 16, Bucket: 64);

impl Entry {
    /// Builds an entry. `check` depends on `value` too, so an entry that mixes the writes of two CPUs matches no
    /// connection.
    #[inline(always)]
    const fn new(fingerprint: u64, value: u64) -> Self {
        Self { value, check: fingerprint ^ value }
    }

    /// Whether the entry is for the connection with this `fingerprint`. `check` stores the XOR of fingerprint and
    /// value, so the test also fails if two CPUs have each written one of the fields.
    #[inline(always)]
    const fn matches(self, fingerprint: u64) -> bool {
        self.check ^ self.value == fingerprint
    }
}

impl Bucket {
    /// Returns the value that this bucket holds for a connection's `fingerprint`, or 0 if it has none.
    #[inline(always)]
    pub fn get(&self, fingerprint: u64) -> u64 {
        for entry in &self.entries {
            // SAFETY: the reference is valid. Volatile, so that the value that was checked is the one returned.
            let value = unsafe { (&raw const entry.value).read_volatile() };
            if (Entry { value, check: entry.check }).matches(fingerprint) {
                return value;
            }
        }
        0
    }

    /// Stores `value` for a connection's `fingerprint`, in place of any earlier value. A full bucket loses its oldest
    /// entry.
    #[inline(always)]
    pub fn insert(&mut self, fingerprint: u64, value: u64) {
        self.remove(fingerprint);

        // The new entry goes first, and the others move back as far as the first free entry, whose value is 0.
        let mut displaced = Entry::new(fingerprint, value);
        for entry in &mut self.entries {
            displaced = core::mem::replace(entry, displaced);
            if displaced.value == 0 {
                break;
            }
        }
    }

    /// Removes the entry for a connection's `fingerprint`, and returns its value, or 0 if there is none. All entries
    /// are checked, because a race between CPUs may have left two.
    #[inline(always)]
    pub fn remove(&mut self, fingerprint: u64) -> u64 {
        let mut value = 0;
        for entry in &mut self.entries {
            if entry.matches(fingerprint) {
                value = core::mem::take(entry).value;
            }
        }
        value
    }
}

#[cfg(test)]
mod tests {
    use super::{Bucket, Entry};

    #[test]
    fn a_bucket_fills_its_gaps_before_it_loses_the_oldest_entry() {
        let mut bucket = Bucket::default();
        for fingerprint in 1..=4 {
            bucket.insert(fingerprint, 10 * fingerprint);
        }

        assert_eq!(bucket.remove(3), 30);
        bucket.insert(5, 50);
        bucket.insert(2, 21);
        assert_eq!([1, 2, 3, 4, 5].map(|it| bucket.get(it)), [10, 21, 0, 40, 50]);

        bucket.insert(6, 60);
        assert_eq!([1, 2, 4, 5, 6].map(|it| bucket.get(it)), [0, 21, 40, 50, 60]);
    }

    #[test]
    fn an_entry_with_words_from_two_writers_matches_neither() {
        let mut bucket = Bucket::default();
        bucket.entries[0] = Entry { value: Entry::new(1, 100).value, ..Entry::new(2, 200) };

        assert_eq!([1, 2].map(|it| bucket.get(it)), [0, 0]);
    }
}
