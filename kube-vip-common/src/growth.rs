//! Flow tables that grow and shrink without losing entries.
//!
//! The programs reach each table through an array of two maps, such as `FLOWS4_REF`. They write to [`CURRENT`], and
//! also read [`PREVIOUS`] while the agent copies its entries. `BUDGETS` keeps a table from filling up unnoticed.

use crate::assert_size;

/// Index of the map that receives new entries.
pub const CURRENT: u32 = 0;
/// Index of the outgrown map; usually empty.
pub const PREVIOUS: u32 = 1;

/// Tables that grow together: index into `BUDGETS` and `NEW_FLOWS`.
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

/// Value of `BUDGETS`: how far [`NewFlows::count`] may rise before a flow could be evicted.
///
/// Only the agent writes it. The programs have no atomic operations, so a countdown could overwrite a new budget.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Budget {
    /// The count at which the agent is notified.
    pub threshold: u32,
    /// The count at which the tables must grow or be swept before they take another flow.
    pub limit: u32,
    /// What is counted: [`COUNTS_NEW`], [`COUNTS_CONFIRMED`], or 0 for nothing.
    pub is_limited: u32,
}

/// [`Budget::is_limited`]: the first packet of each flow is counted.
pub const COUNTS_NEW: u32 = 1;

/// [`Budget::is_limited`]: flows are counted when they leave the half-open table, so a flood uses no budget.
pub const COUNTS_CONFIRMED: u32 = 2;

/// Value of `NEW_FLOWS`. Only the programs write it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NewFlows {
    /// The flows that began under a limited budget. It wraps.
    pub count: u32,
    /// The last [`Budget::threshold`] of which the agent was notified.
    pub notified_threshold: u32,
    /// The time of that notification, in nanoseconds since boot.
    pub notified: u64,
}

assert_size!(Budget: 12, NewFlows: 16);

impl NewFlows {
    /// Returns by how much the count exceeds `level`, or `None` if it has not reached it.
    #[inline(always)]
    #[must_use]
    pub fn beyond(&self, level: u32) -> Option<u32> {
        // The count wraps, so a difference of 2^31 or more counts as negative (serial numbers, RFC 1982 §3.2).
        Some(self.count.wrapping_sub(level)).filter(|distance| *distance < 1 << 31)
    }
}

/// An agent that ignores a notification for this many nanoseconds is not awaited: new flows then evict old ones.
pub const GROWTH_TIMEOUT: u64 = 1_000_000_000;
