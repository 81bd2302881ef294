//! Leaves Services to the other load balancers of a cluster.
//!
//! ```text
//! Leases, Pods, ARP ─ survey ─> sightings ─> tracker ─> filter ─> Services, some marked as left
//! ```
//!
//! A **survey** is one search for other load balancers. A **competitor** is one that takes Services which these agents
//! would otherwise serve.
//!
//! Only `survey`, `task`, `foresight` and `latecomers` perform I/O. The configuration and the allocator read the filter's
//! output, in which a Service of another load balancer looks like one with `kube-vip.io/ignore`.

mod balancer;
mod filter;
mod foresight;
mod identity;
mod latecomers;
mod pods;
mod sightings;
mod survey;
mod task;
#[cfg(test)]
mod tests;
mod tracker;

pub(crate) use self::balancer::State;
pub(crate) use self::filter::{claimed_addresses, condition, is_left_to_other_balancer};
pub(crate) use self::foresight::{BalancerPrediction, predict_other_balancers};
pub(crate) use self::identity::Identity;
pub(crate) use self::latecomers::find_competing_balancers;
pub(crate) use self::pods::{is_own_manifest, setting};
pub(super) use self::task::{Inputs, follow};

/// Which of the unnamed installation's usual Leases another load balancer needs for itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TakenLeases {
    pub(crate) services: bool,
    pub(crate) allocator: bool,
}

impl TakenLeases {
    /// Returns the value that is stored in `config`, or else that no Lease is taken.
    pub(crate) fn of(config: &crate::config::Config) -> Self {
        // `data` holds one value of each type.
        config.features.data.get::<Self>().copied().unwrap_or_default()
    }
}
