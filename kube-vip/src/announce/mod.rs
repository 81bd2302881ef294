//! Drivers that tell the network where a VIP is, one for each way in which it learns of an address.

mod announcer;
pub mod link;

pub use announcer::Announcer;
