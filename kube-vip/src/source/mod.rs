//! What is learnt from outside. No source changes the host.

pub mod arp_flux;
mod change;
pub mod default_route;
pub mod duplicates;
pub mod egress;
pub mod file;
pub mod firewall;
pub mod health;
pub mod kubernetes;
pub mod links;
pub mod names;
pub mod neighbours;
mod pause;
pub mod probes;
pub mod service_proxy;

pub use change::{Change, Source};
