//! Plain types that the configuration and the plan share with the Kubernetes, quorum and DHCP crates.
//!
//! A separate crate, so that the plan builds without an API client, TLS or Raft. Those three crates re-export the
//! types by name.

#![forbid(unsafe_code)]

pub mod dhcp;
pub mod etcd;
pub mod format;
mod installation;
pub mod lease;
pub mod pods;
pub mod pools;
pub mod quorum;
pub mod service_labels;
pub mod services;
pub mod store;

pub use installation::{Installation, InstallationError};
