//! `AFFINITIES`: pins clients to their backend after their Maglev slot has moved to another one.
//!
//! With session affinity, the client address selects the slot, which may be reassigned whenever a backend is added or
//! removed. The keys are [`Client`](crate::rate::Client)s.
//!
//! Only clients whose slot has moved have an entry: entries for all would cost a lookup for every packet.

use crate::assert_size;
use crate::table::Slot;

/// Capacity of `AFFINITIES`.
pub const CLIENTS: usize = 16384;

/// Value of `AFFINITIES`. Only the agent writes it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Affinity {
    /// Overrides the slot that the client hashes to.
    pub slot: Slot,
    /// When the client was last seen, in [`Clock`](crate::clock::Clock) seconds; accurate to an eighth of the session
    /// timeout.
    pub seen: u32,
}

assert_size!(Affinity: 8);
