//! Allocates Service addresses from pools, compatibly with Go kube-vip's cloud provider.
//!
//! `policy` provides the named pools and `config_map` the provider's, `allocation` assigns addresses (pure), and
//! `allocator` writes the result from the elected host. `networks` watches the reserved and the allowed networks.

mod allocation;
mod allocator;
mod config_map;
mod fence;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
pub mod networks;
pub mod permissions;
pub mod policy;
mod pool_status;
mod preview;
mod problem;
mod scope;
mod service;
mod usage;

pub use allocator::{Allocator, Obstacles, Serves, Settings};
pub use preview::{Preview, preview};
pub use scope::{CLOUD_PROVIDER_LEASE, Scope};
pub use usage::PoolUsage;
