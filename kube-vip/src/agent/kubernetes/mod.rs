//! The parts that only an agent in Kubernetes has.

mod candidacy;
mod cluster;
mod egress;
mod network;
mod pools;
mod raft;

pub(super) use cluster::{Cluster, join};
