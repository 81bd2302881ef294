//! Writes events, Service statuses and Node labels to the Kubernetes API.

mod connections;
mod events;
mod paths;
mod reporter;
mod sessions;

pub(crate) use connections::ConnectionEvents;
pub use paths::PathEvents;
pub use reporter::Reporter;
