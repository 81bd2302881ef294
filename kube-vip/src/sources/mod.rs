//! The agent's inputs: configuration, interfaces, neighbours, DNS, health checks and peer probes. Sources do not
//! modify the host.

pub mod arp_flux;
mod change;
pub mod default_route;
pub mod dns;
pub mod duplicates;
pub mod ebpf_events;
pub mod file;
pub mod firewall;
pub mod health;
pub mod kubernetes;
pub mod links;
pub mod neighbours;
pub(crate) mod peer_annotation;
pub(crate) mod preflight;
pub mod probes;
pub mod service_proxy;
mod throttle;
pub(crate) mod unrouted;

pub use change::{Change, Source};
