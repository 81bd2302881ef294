//! Read-only observations for the status, metrics and log.

pub mod conflicts;
pub mod events;
pub mod owners;
pub(crate) mod peer_macs;
pub mod process;
pub(crate) mod reverse_path;
