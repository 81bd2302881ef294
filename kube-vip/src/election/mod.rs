//! Election of VIP owners: static, by Raft quorum, by VRRP, or through Kubernetes Leases or etcd.
//!
//! An [`Election`] reports this host's state per VIP ([`VipRole`](crate::view::VipRole)) for planning, and renews
//! the ownership deadlines in the [`Fence`](crate::drivers::dataplane::Fence).

mod absent_members;
mod bootstrap_probe;
mod carrier;
pub mod fixed;
mod interface;
pub mod kubernetes;
mod local_server;
mod membership;
pub mod quorum;
mod secret;
mod shard_assignment;
pub mod vrrp;
mod watchdog;

pub use interface::{Election, Eligibility, LoopIteration, Placement, Priority, Summary};
pub(crate) use secret::load_credentials as protection;
pub(crate) use watchdog::STALL_TIMEOUT;
