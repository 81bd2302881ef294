//! Drivers that tell the network where a VIP is, one for each way in which it learns of an address.

mod announcer;
pub mod bgp;
pub mod link;
pub mod table;

pub use announcer::Announcer;
