//! Drivers that advertise VIPs: ARP/NDP, BGP and kernel routing tables.

mod announcer;
pub(crate) mod bgp;
pub(crate) mod link;
pub(crate) mod table;

pub(crate) use announcer::Announcer;
