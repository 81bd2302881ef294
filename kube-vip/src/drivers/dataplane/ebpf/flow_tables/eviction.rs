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
    Brief,
    /// A NAT flow that awaits its answer or the end of its handshake.
    Opening,
    /// An established UDP flow.
    Session,
    /// An established TCP or SCTP connection. Only the kernel knows which was used last, so only it evicts them.
    Connection,
}

/// A table's records by [`Class`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally([u32; Class::Connection as usize + 1]);

impl Tally {
    pub(super) fn add(&mut self, class: Class) {
        self.0[class as usize] += 1;
    }

    pub(super) fn remove(&mut self, class: Class) {
        self.0[class as usize] -= 1;
    }

    /// The records of this class and the more valuable ones.
    pub(super) fn at_least(&self, class: Class) -> u32 {
        self.0[class as usize..].iter().sum()
    }

    pub(super) fn total(&self) -> u32 {
        self.at_least(Class::Expired)
    }

    /// Whether a record of this class must go, in a table that has room for `usable` records.
    pub(super) fn must_remove(&self, class: Class, usable: u32) -> bool {
        let established = self.at_least(Class::Session);
        let room = usable.saturating_sub(established);
        let unestablished = self.total() - established;

        match class {
            Class::Expired => true,
            // Unestablished flows get a part of the room that established ones leave. Closed ones go first.
            Class::Closed => unestablished > room / 4,
            Class::Reset | Class::Brief | Class::Opening => unestablished > room / 2,
            // Clients that reuse their ports look like sessions, and must not displace connections. But connections
            // whose ends have vanished can fill a table, and must not displace all sessions.
            Class::Session => {
                let is_nearly_full = room < usable / 8;
                let sessions = self.0[Class::Session as usize];
                is_nearly_full && sessions > usable / 4
            }
            Class::Connection => false,
        }
    }
}

/// Notices the established flows that the kernel has evicted, which it does not report.
#[derive(Default)]
pub(super) struct Roll {
    /// Fingerprints of the flows that were established at the last census.
    established: Vec<u64>,
}

impl Roll {
    /// The number of flows from the last census that are not among those `present`.
    pub(super) fn count_missing(&self, mut present: Vec<u64>) -> u64 {
        present.sort_unstable();
        let missing = self.established.iter().filter(|flow| present.binary_search(flow).is_err());
        missing.count() as u64
    }

    pub(super) fn replace(&mut self, established: Vec<u64>) {
        self.established = established;
    }
}

#[cfg(test)]
mod tests {
    use super::Class::{Brief, Closed, Connection, Expired, Reset, Session};
    use super::{Class, Roll, Tally};

    /// How many records of each class remain in a table for 800.
    fn sweep<const N: usize>(records: [(Class, u32); N]) -> [u32; N] {
        let mut tally = Tally::default();
        for (class, count) in records {
            tally.0[class as usize] = count;
        }
        records.map(|(class, mut count)| {
            while count > 0 && tally.must_remove(class, 800) {
                tally.remove(class);
                count -= 1;
            }
            count
        })
    }

    #[test]
    fn a_table_with_room_loses_only_expired_records() {
        assert_eq!(
            sweep([(Expired, 50), (Closed, 50), (Brief, 50), (Session, 50)]),
            [0, 50, 50, 50]
        );
    }

    #[test]
    fn closed_flows_make_room_before_unconfirmed_ones() {
        assert_eq!(sweep([(Closed, 300), (Brief, 100), (Connection, 400)]), [0, 100, 400]);
        assert_eq!(sweep([(Reset, 100), (Brief, 300), (Connection, 400)]), [0, 200, 400]);
    }

    #[test]
    fn sessions_yield_to_connections_but_keep_a_quarter() {
        assert_eq!(sweep([(Session, 700), (Connection, 100)]), [600, 100]);
        assert_eq!(sweep([(Session, 250), (Connection, 700)]), [200, 700]);
    }

    #[test]
    fn flows_that_have_vanished_are_counted() {
        let mut roll = Roll::default();
        roll.replace(vec![7, 3, 5]);
        assert_eq!(roll.count_missing(vec![9, 5, 1]), 2);
    }
}
