//! Flow tables that grow without losing entries.
//!
//! The programs reach each table through an array of two maps, such as `FLOWS4_REF`. They write to [`CURRENT`], and
//! also read [`PREVIOUS`] while the agent copies its entries. `BUDGETS` keeps a table from filling up unnoticed.

use crate::assert_size;

/// Index of the map that receives new entries.
pub const CURRENT: u32 = 0;
/// Index of the outgrown map; usually empty.
pub const PREVIOUS: u32 = 1;

/// Tables that grow together: index into `BUDGETS`.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Group {
    /// `FLOWS4`, `REVERSE4` and `HALF4`.
    Flows4,
    Flows6,
    Nat4,
    Nat6,
    Strays4,
    Strays6,
    Clients,
    Rates,
    Fragments,
}

impl Group {
    /// All groups in index order.
    pub const ALL: [Self; 9] = [
        Self::Flows4,
        Self::Flows6,
        Self::Nat4,
        Self::Nat6,
        Self::Strays4,
        Self::Strays6,
        Self::Clients,
        Self::Rates,
        Self::Fragments,
    ];
}

/// Value of `BUDGETS`: the new flows that a group can take without evicting any.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Budget {
    /// Counts down to [`EXHAUSTED`], unless it is [`UNLIMITED`].
    pub remaining: u32,
    /// The value of `remaining` at which the agent is notified.
    pub threshold: u32,
    /// The time of that notification, in nanoseconds since boot.
    pub notified: u64,
}

assert_size!(Budget: 16);

/// [`Budget::remaining`] of tables that have their full size.
pub const UNLIMITED: u32 = 0;
/// [`Budget::remaining`] of tables that must grow before they take another flow.
pub const EXHAUSTED: u32 = 1;

/// An agent that ignores a notification for this many nanoseconds is not awaited: new flows then evict old ones.
pub const GROWTH_TIMEOUT: u64 = 1_000_000_000;
