//! The agent's inputs: configuration, interfaces, neighbours, DNS, health checks and peer probes. Sources do not
//! modify the host.

pub(crate) mod arp_flux;
mod change;
pub(crate) mod default_route;
pub(crate) mod dns;
pub(crate) mod duplicates;
pub(crate) mod ebpf_events;
pub(crate) mod file;
pub(crate) mod firewall;
pub(crate) mod health;
pub(crate) mod kubernetes;
pub(crate) mod links;
pub(crate) mod neighbours;
pub(crate) mod peer_annotation;
pub(crate) mod preflight;
pub(crate) mod probes;
pub(crate) mod routes;
pub(crate) mod service_proxy;
mod throttle;

pub(crate) use change::{Change, Source};
