//! The VIP of a Kubernetes control plane.

pub(crate) mod discovery;
pub(crate) mod dns;
pub(crate) mod failover;
pub(crate) mod kubeadm;
pub(crate) mod manager;
pub(crate) mod node;
pub(crate) mod node_addresses;
pub(crate) mod raft;
