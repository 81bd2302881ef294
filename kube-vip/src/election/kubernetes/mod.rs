//! Election through Kubernetes Leases or etcd. There is one main Lease, and a Service may have its own.

mod assignment;
mod candidacy;
mod candidate;
mod candidates;
mod departures;
pub(crate) mod group;
mod groups;
mod incumbents;
mod legacy;
mod locality;
mod postponed;
mod preference;
mod rebalance;
mod registry;
mod verified;
mod writer;

pub use candidacy::{Candidacy, ElectionStore, ServiceElection};
pub use candidates::Candidates;
pub use registry::RegistrySettings;
