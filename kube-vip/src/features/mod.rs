//! Optional features.

pub mod dhcp;
pub mod egress;
pub mod mirror;
pub mod sublinks;
pub mod upnp;
pub mod wireguard;
