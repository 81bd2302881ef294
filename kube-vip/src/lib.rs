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

pub use kube_vip_config::{config, file, manifest, settings};
use kube_vip_config::{instance, text};
pub use kube_vip_plan::{plan, view};

pub use self::drivers::peers::Peers;
pub use self::linux::boot_time;
pub use self::status::metrics;

/// What the packet tests and benchmarks drive.
pub mod dataplane {
    pub use crate::drivers::dataplane::{
        Action, ClockWriter, Driver, DryRun, Fence, Flow, Hook, Ipv6Upgrade, Key, Link,
        MapSnapshot, MapSync, Object, Outcome, PreloadTask, Put, Recorded, Records,
        ReplicationMaps, Session, Term, Translation, counters, event, server,
    };
}

#[cfg(test)]
mod testing;
