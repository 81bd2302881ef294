//! Driver: what the Kubernetes API is told. Events, the statuses of Services, and the owner's label.

mod events;
mod reporter;
mod sessions;

pub use reporter::Reporter;
