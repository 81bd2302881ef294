//! The drivers that every agent has. Each applies its part of the plan to the host.

pub(crate) mod addresses;
pub(crate) mod announce;
pub(crate) mod conntrack;
pub(crate) mod dataplane;
mod interface;
pub(crate) mod peers;
pub(crate) mod proxy;
mod steps;

pub(crate) use interface::{Driver, Outcome, Step, Transition, done};
