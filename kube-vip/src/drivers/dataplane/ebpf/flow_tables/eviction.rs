//! Decides which records make room in a table that cannot grow. No I/O.
//!
//! The kernel would evict the least recently used record, which is that of an idle connection. So the agent keeps a
//! part of each table free, and takes that room from the flows that clients miss least.

/// What a record is worth, in the order of removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    /// No packet needs it any more.
    Expired,
    /// Only a retransmission or session affinity could use it.
    Closed,
    /// The connection was reset, but the RST may have been forged.
    Reset,
    /// A UDP flow that may be a single exchange.
    UdpExchange,
    /// A NAT flow that awaits its answer or the end of its handshake.
    Opening,
    /// An established UDP flow.
    UdpSession,
    /// An established TCP or SCTP connection. Only the kernel knows which was used last, so only it evicts them.
    Connection,
}

impl Class {
    /// The least valuable class whose flows may still carry traffic.
    const FIRST_OPEN: Self = Self::UdpExchange;

    /// Whether the flow may still carry traffic: it has not expired, and was neither closed nor reset.
    pub(super) fn is_open(self) -> bool {
        self >= Self::FIRST_OPEN
    }
}

/// A table's records by [`Class`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClassCounts([u32; Class::Connection as usize + 1]);

impl ClassCounts {
    pub(super) fn add(&mut self, class: Class) {
        self.0[class as usize] += 1;
    }

    pub(super) fn remove(&mut self, class: Class) {
        self.0[class as usize] -= 1;
    }

    fn count_of(&self, class: Class) -> u32 {
        self.0[class as usize]
    }

    /// The records of this class and the more valuable ones.
    fn at_least_as_valuable_as(&self, class: Class) -> u32 {
        self.0[class as usize..].iter().sum()
    }

    /// The number of records whose flows may still carry traffic.
    pub(super) fn open_count(&self) -> u32 {
        // Classes are ordered by value, and the expired, closed and reset ones come first.
        self.at_least_as_valuable_as(Class::FIRST_OPEN)
    }

    pub(super) fn total(&self) -> u32 {
        self.0.iter().sum()
    }

    /// Whether a record of this class must be removed to keep room in a flow table that can hold `usable` records.
    pub(super) fn must_remove(&self, class: Class, usable: u32) -> bool {
        let udp_sessions = self.count_of(Class::UdpSession);
        let established = udp_sessions + self.count_of(Class::Connection);
        let room = usable.saturating_sub(established);
        let unestablished = self.total() - established;

        match class {
            Class::Expired => true,
            // Unestablished flows include UDP flows that may be a single request and answer (`UdpExchange`). They may
            // fill half of the room that established ones leave. Closed flows are worth less, and get only a quarter.
            Class::Closed => unestablished > room / 4,
            Class::Reset | Class::UdpExchange | Class::Opening => unestablished > room / 2,
            // In a nearly full table, UDP sessions yield to TCP: a session may just be a client that reuses its port.
            // But they keep a quarter of the table, or abandoned TCP connections could displace them all.
            Class::UdpSession => {
                let is_nearly_full = room < usable / 8;
                is_nearly_full && udp_sessions > usable / 4
            }
            Class::Connection => false,
        }
    }
}

/// Notices the established flows that the kernel has evicted, which it does not report.
#[derive(Default)]
pub(super) struct EvictionDetector {
    /// Fingerprints of the flows that were established at the last sweep.
    established: Vec<u64>,
}

impl EvictionDetector {
    /// Counts the flows that were established at the last sweep and have vanished since. `present` holds the
    /// fingerprints (5-tuple hashes) of the flows that are in the table now.
    pub(super) fn count_missing(&self, mut present: Vec<u64>) -> u64 {
        present.sort_unstable();
        let missing = self.established.iter().filter(|flow| present.binary_search(flow).is_err());
        missing.count() as u64
    }

    /// Remembers the fingerprints (5-tuple hashes) of the flows that are established now, so that the next sweep can
    /// tell which of them have vanished.
    pub(super) fn set_established(&mut self, fingerprints: Vec<u64>) {
        self.established = fingerprints;
    }
}

#[cfg(test)]
mod tests {
    use super::Class::{Closed, Connection, Expired, Reset, UdpExchange, UdpSession};
    use super::{Class, ClassCounts, EvictionDetector};

    /// How many records of each class remain in a table for 800.
    fn sweep<const N: usize>(records: [(Class, u32); N]) -> [u32; N] {
        let mut counts = ClassCounts::default();
        for (class, count) in records {
            counts.0[class as usize] = count;
        }
        records.map(|(class, mut count)| {
            while count > 0 && counts.must_remove(class, 800) {
                counts.remove(class);
                count -= 1;
            }
            count
        })
    }

    #[test]
    fn a_table_with_room_loses_only_expired_records() {
        assert_eq!(
            sweep([(Expired, 50), (Closed, 50), (UdpExchange, 50), (UdpSession, 50)]),
            [0, 50, 50, 50]
        );
    }

    #[test]
    fn closed_flows_make_room_before_unconfirmed_ones() {
        assert_eq!(sweep([(Closed, 300), (UdpExchange, 100), (Connection, 400)]), [0, 100, 400]);
        assert_eq!(sweep([(Reset, 100), (UdpExchange, 300), (Connection, 400)]), [0, 200, 400]);
    }

    #[test]
    fn sessions_yield_to_connections_but_keep_a_quarter() {
        assert_eq!(sweep([(UdpSession, 700), (Connection, 100)]), [600, 100]);
        assert_eq!(sweep([(UdpSession, 250), (Connection, 700)]), [200, 700]);
    }

    #[test]
    fn flows_that_have_vanished_are_counted() {
        let mut eviction_detector = EvictionDetector::default();
        eviction_detector.set_established(vec![7, 3, 5]);
        assert_eq!(eviction_detector.count_missing(vec![9, 5, 1]), 2);
    }
}
