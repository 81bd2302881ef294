//! Election through Kubernetes Leases or etcd. There is one main Lease, and a Service may have its own.

mod candidacy;
mod candidate;
mod candidates;
mod groups;
mod legacy;
mod locality;
mod rebalance;
mod registry;
mod verified;
mod writer;

pub use candidacy::{By, Candidacy, ForServices};
pub use candidates::Candidates;
pub use registry::RegistrySettings;
