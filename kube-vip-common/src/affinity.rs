//! `AFFINITIES`: clients that stay with their backend though their slot leads to another one by now.
//!
//! With session affinity a client's address chooses its slot, and a slot may change hands whenever a
//! backend comes or goes. The keys are [`Client`](crate::rate::Client)s.
//!
//! Only clients whose slot has moved have an entry: entries for all would cost a lookup for every packet.

use crate::assert_size;
use crate::table::Slot;

/// Most clients that have an entry.
pub const CLIENTS: usize = 16384;

/// Value of `AFFINITIES`. Only the agent writes it.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Affinity {
    /// Takes the place of the client's own.
    pub slot: Slot,
    /// Second by [`Clock`](crate::clock::Clock) in which the client came last, but for an eighth of its session's time.
    pub seen: u32,
}

assert_size!(Affinity: 8);
