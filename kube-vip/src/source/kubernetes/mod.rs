//! What `kube-vip manager` goes by: its settings and what the cluster says, as one configuration
//! after the other.

mod addresses;
mod annotations;
mod catalog;
mod claims;
mod control_plane;
mod egress;
pub(crate) mod fuzzing;
mod known;
mod lease_name;
mod link_addresses;
mod memory;
mod network;
mod node;
mod own_links;
mod pace;
mod placement;
mod ports;
mod reserved;
mod room;
mod routers;
mod routing;
mod services;
mod shares;
mod source_ranges;
mod uplink;
mod wireguard;
mod wishes;

pub(crate) use lease_name::lease_name;
pub use node::{Watches, follow, follow_with_dhcp, least_limits};
pub use reserved::Reserved;
