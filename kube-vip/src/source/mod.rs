//! The agent's inputs: configuration, interfaces, neighbours, DNS, health checks and peer probes. Sources do not
//! modify the host.

pub mod arp_flux;
mod change;
pub mod default_route;
pub mod dns;
pub mod duplicates;
pub mod egress;
pub mod file;
pub mod firewall;
pub mod health;
pub mod kubernetes;
pub mod links;
pub(crate) mod liveness;
pub mod neighbours;
pub mod probes;
pub mod service_proxy;
mod throttle;

pub use change::{Change, Source};

#[deprecated = "renamed to `dns`"]
pub mod names {
    pub use super::dns::*;
}
