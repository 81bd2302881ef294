//! Driver: what the Kubernetes API is told. Events, the statuses of Services, and the owner's label.

mod egress;
mod events;
mod paths;
mod reporter;
mod sessions;

pub use paths::PathEvents;
pub use reporter::Reporter;
