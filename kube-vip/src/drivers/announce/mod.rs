//! Drivers that advertise VIPs: ARP/NDP, BGP and kernel routing tables.

mod announcer;
pub mod bgp;
pub mod link;
pub mod table;

pub use announcer::Announcer;
