//! Agent components that are used only in Kubernetes.

mod candidacy;
mod cluster;
mod egress;
mod network;
mod pools;
mod raft;

pub(super) use cluster::{Cluster, join};
