//! Announces VIPs to routers by BGP. The protocols are in `kube-vip-bgp`; here are their sockets and tasks.

mod announcer;
mod bfd;
mod listener;
mod next_hops;
mod peering;
mod socket;
mod unnumbered;

pub use announcer::BgpAnnouncer;
pub use peering::SessionReport;
