//! Election of VIP owners: static, by Raft quorum, or through Kubernetes Leases or etcd.
//!
//! An [`Election`] reports this host's state per VIP ([`Standing`](crate::view::Standing)) for planning, and renews
//! the ownership deadlines in the [`Fence`](crate::dataplane::Fence).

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
