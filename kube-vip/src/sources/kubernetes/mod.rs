//! The configuration source of `kube-vip manager`: combines its settings with Kubernetes objects.

mod addresses;
mod agentless;
mod annotations;
pub(crate) mod balancers;
mod cache;
mod capacity;
mod catalog;
mod channels;
mod claims;
mod control_plane;
mod fair_share;
mod feature_steps;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
pub(crate) mod keepalived_vip;
mod lease_name;
pub(crate) mod link_addresses;
mod mistaken_edits;
mod network;
mod node;
mod node_addresses;
mod node_name;
mod own_links;
mod placement;
mod pools;
mod ports;
mod preview;
mod quota;
mod reserved;
mod routers;
mod routing;
mod services;
mod source_ranges;
mod throttle;
mod uplink;
mod watches;
mod wireguard;

pub(crate) use capacity::{exceeds_least_limits, with_max_flows};
pub(crate) use feature_steps::Publisher;
pub(crate) use lease_name::lease_name;
pub(crate) use node::{PoolWatches, follow_with_features};
pub(crate) use node::{Watches, least_limits};
pub(crate) use preview::{Admitted, preview, preview_admission};
pub(crate) use reserved::Reserved;
