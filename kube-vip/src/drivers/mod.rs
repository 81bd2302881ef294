//! The drivers that every agent has. Each applies its part of the plan to the host.

pub mod addresses;
pub mod announce;
pub mod dataplane;
pub mod peers;
pub mod proxy;
