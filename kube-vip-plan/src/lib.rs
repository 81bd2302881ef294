//! `View` ──[`plan::plan`]──> `Desired`: no I/O, no clock, no randomness.
//!
//! A crate of its own, so that the plan cannot reach a source or a driver, and its tests build in seconds.

#![forbid(unsafe_code)]

pub mod plan;
pub mod view;

use kube_vip_config::config;
