//! Election in etcd itself, where there need be no Kubernetes.
//!
//! Candidates have a key each under one prefix, tied to a lease of etcd's that they keep alive. Whose
//! key is the oldest owns. That is how etcd's own client elects (`concurrency.Election`), and with it
//! the Go program, so that agents of both kinds can compete.
//!
//! ```text
//!  candidate   what to do next (pure)
//!  elector     its requests, for `campaign`
//!  gateway     etcd, by its JSON gateway
//! ```

mod candidate;
mod elector;
mod gateway;
#[cfg(test)]
mod tests;

pub use candidate::{Action, Answer, Candidate, Entry, Event, Request};
pub use elector::{Settings, stand};
pub use gateway::{Endpoints, KeyPrefix, SetupError};
