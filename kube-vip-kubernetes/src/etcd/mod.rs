//! Leader election directly in etcd, without Kubernetes.
//!
//! Each candidate creates a key under a common prefix, attached to an etcd lease that it keeps alive. The oldest key
//! wins. Go kube-vip uses the same protocol (`concurrency.Election`), so both kinds of agent can compete.
//!
//! `candidate` is the pure state machine, `elector` sends its requests, and `gateway` encodes them.

mod candidate;
mod elector;
mod gateway;
#[cfg(test)]
mod tests;

pub use candidate::{Action, Answer, Candidate, Entry, Event, Request};
pub use elector::{Settings, stand};
pub use gateway::KeyPrefix;
pub use kube_vip_types::etcd::{Endpoints, SetupError};
