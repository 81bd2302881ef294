//! Who owns the VIPs.
//!
//! An [`Election`] says where this host stands ([`Standing`](crate::view::Standing)), which becomes part of the view,
//! and offers terms to the [`Fence`](crate::dataplane::Fence) for as long as its own right lasts.

mod absent_members;
mod bootstrap_probe;
mod carrier;
pub mod fixed;
mod interface;
pub mod kubernetes;
mod local_server;
pub mod quorum;
mod secret;
mod shard_assignment;
mod watchdog;

pub use interface::{Election, Eligibility, Placement, Priority, Summary, Turn};
pub(crate) use watchdog::PATIENCE;
