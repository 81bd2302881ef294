//! What the status remembers of past events.

pub(crate) mod conflicts;
pub(crate) mod owners;
pub(crate) mod peer_macs;
