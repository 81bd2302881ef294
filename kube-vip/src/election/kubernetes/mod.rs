//! Kubernetes Leases, or keys in etcd, say who owns the VIPs. There is a main one; a Service may have its own.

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
