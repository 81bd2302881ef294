//! Sets the network sysctls that either data plane needs.

pub(super) mod arp_announce;
pub(super) mod arp_ignore;
mod forward_filter;
pub(super) mod forwarding;
pub(super) mod parameters;
pub(super) mod reserved_ports;
