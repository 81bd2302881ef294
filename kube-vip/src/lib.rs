//! The kube-vip agent. Sources observe, the planner computes the desired state, and drivers apply it.
//!
//! ```text
//! sources, election ──> View ──plan()──> Desired ──> drivers, features ──> status
//! ```
//!
//! Nothing flows back but observations, which become part of the next [`view::View`]. Only [`agent`] starts and connects
//! the parts; `tests/layers.rs` says which module may use which.

pub mod agent;
pub mod cli;
mod compat;
mod connections;
mod drivers;
pub mod election;
mod features;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod linux;
pub mod logging;
mod sources;
mod status;
mod tools;

pub use compat::{
    address, announce, cleanup, dataplane, dhcp, egress, explain, host, mirror, observe, peers,
    preflight, proxy, publish, report, source, sublinks, upnp, wireguard,
};
pub use kube_vip_config::{config, file, manifest, settings};
use kube_vip_config::{instance, text};
pub use kube_vip_plan::{plan, view};

#[cfg(test)]
mod testing;
