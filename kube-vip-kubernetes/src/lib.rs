//! The agent's Kubernetes integration: API client, watches, leader election, address pools and status updates.
//!
//! It is a separate crate so that changes to the agent do not recompile the API types.

#![forbid(unsafe_code)]

pub mod annotation;
mod cache;
mod campaign;
pub mod client;
mod elector;
mod error;
pub mod etcd;
pub mod events;
pub mod freshness;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod inspect;
pub mod label;
pub mod lease;
mod metadata;
pub mod nodes;
mod objects;
pub mod own_node;
pub mod ownership;
pub mod pods;
pub mod polled;
pub mod pools;
mod rate_limit;
mod relist;
pub mod requests;
pub mod saved;
pub mod secrets;
pub mod service_labels;
pub mod services;
pub mod store;
pub mod survey;
pub mod uninstall;
mod write_conflict;

pub use campaign::Action;
pub use elector::{Elector, Fence, Participation};
pub use kube::Client;
use kube_vip_base::{CowMap, Symbol};
pub use kube_vip_types::Installation;
