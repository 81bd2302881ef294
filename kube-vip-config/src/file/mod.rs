//! The configuration file for hosts without Kubernetes. Parsing reports all errors at once.

mod backends;
mod balancer_options;
mod balancers;
mod command;
mod dialogue;
mod forwarding;
mod health;
mod http;
pub mod import;
mod keys;
mod limits;
mod monitoring;
mod overrides;
mod parse;
mod peers;
mod proxy;
mod quorum;
mod reader;
mod render;
mod retired;
mod routes;
mod sample;
mod source_ranges;
mod top_level;
mod uplinks;
mod vrrp;

pub use overrides::{Key, Overrides};
pub use sample::{MANIFEST, SAMPLE};

#[cfg(test)]
mod overrides_tests;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
