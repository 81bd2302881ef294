//! What the status remembers of past events.

pub mod conflicts;
pub mod owners;
pub(crate) mod peer_macs;
