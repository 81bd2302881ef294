//! Agent components that are used only in Kubernetes.

pub(super) mod api;
mod candidacy;
mod cluster;
mod pools;
mod raft;
pub(super) mod saved;

pub(super) use cluster::{Cluster, join};
