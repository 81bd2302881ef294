//! Announces VIPs over BGP: the sockets and tasks that drive the state machines in `kube-vip-bgp`.

mod announcer;
mod bfd;
mod listener;
mod next_hops;
mod peering;
mod socket;
mod unnumbered;

pub(crate) use announcer::BgpAnnouncer;
pub(crate) use peering::SessionReport;
