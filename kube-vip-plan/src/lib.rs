//! Computes a host's desired state from its observed state ([`plan::plan`]), without I/O, clocks or randomness.
//!
//! A separate crate, so that the planner cannot depend on sources or drivers, and its tests build in seconds.

#![forbid(unsafe_code)]

pub mod plan;
pub mod view;

use kube_vip_config::config;
