//! The kube-vip agent. Sources observe, the planner computes the desired state, and drivers apply it.
//!
//! ```text
//! sources, election ──> View ──plan()──> Desired ──> drivers: address, proxy, dataplane, announce, report, …
//! ```
//!
//! Nothing flows back but observations, which become part of the next [`view::View`]. Only [`agent`] starts and connects
//! the parts; `tests/layers.rs` says which module may use which.

pub mod address;
pub mod agent;
pub mod announce;
mod capture;
pub mod cleanup;
pub mod cli;
mod connections;
pub mod dataplane;
pub mod dhcp;
mod doctor;
pub mod egress;
pub mod election;
pub mod explain;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod host;
pub mod logging;
pub mod mirror;
mod netfilter;
pub mod observe;
mod peer_annotation;
pub mod peers;
pub mod preflight;
pub mod proxy;
pub mod publish;
pub mod report;
pub mod source;
pub mod sublinks;
mod top;
pub mod upnp;
pub mod wireguard;

pub use kube_vip_config::{config, file, manifest, settings};
use kube_vip_config::{instance, text};
pub use kube_vip_plan::{plan, view};

#[cfg(test)]
mod testing;
