//! Writes events, Service statuses and Node labels to the Kubernetes API.

mod egress;
mod events;
mod paths;
mod reporter;
mod sessions;

pub use paths::PathEvents;
pub use reporter::Reporter;
