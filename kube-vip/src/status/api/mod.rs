//! Writes events, Service statuses and Node labels to the Kubernetes API.

mod connections;
mod events;
mod paths;
mod reporter;
mod sessions;

pub(crate) use connections::ConnectionEvents;
pub(crate) use paths::PathEvents;
pub(crate) use reporter::Reporter;
