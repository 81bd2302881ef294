//! Removes a DaemonSet of agents together with their state on the nodes.
//!
//! An agent cannot tell its removal from an update, and so leaves its data plane running. The steps are:
//!
//! 1. [`Removal::begin`] records what a repeated run must know about the DaemonSet.
//! 2. If the API server may vanish with the agents, [`DaemonSet::start_standby_pods`].
//! 3. [`DaemonSet::delete`].
//! 4. [`Removal::clean_nodes`] runs `kube-vip cleanup` on every node.
//! 5. [`Removal::remove_leftovers`] deletes annotations and Leases.
//! 6. [`Removal::finish`] deletes the record.
//!
//! A run may end anywhere. No controller restarts its Pods, and one that starts late refuses to work.

mod agents;
mod cluster;
mod daemon_set;
mod job;
mod leftovers;
mod nodes;
mod pods;
mod removal;
mod target;

pub use self::cluster::Cluster;
pub use self::daemon_set::DaemonSet;
pub use self::job::job;
pub use self::nodes::{Outcome, Outcomes};
pub use self::pods::{EXPIRY_VARIABLE, STANDBY_GRACE_PERIOD};
pub use self::removal::Removal;
pub use self::target::{Overrides, Target};

#[derive(Debug, thiserror::Error)]
pub enum UninstallError {
    #[error("failed to find a cluster: {0}; set KUBECONFIG")]
    Config(String),
    #[error("failed to {0} the DaemonSet: {1}")]
    Request(&'static str, String),
    #[error("it has no container named kube-vip; `kubectl get daemonsets -A` lists the others")]
    Foreign,
    #[error(
        "its image {image} cannot run `kube-vip cleanup` ({reason}); if that is Go kube-vip, \
         remove it with `kubectl delete daemonset`"
    )]
    ForeignImage { image: String, reason: String },
    #[error("failed to {operation}: {message} ({code}); correct that, and repeat the command")]
    Rejected { operation: String, code: u16, message: String },
    #[error("failed to {operation}: {cause}; repeat the command when the API server answers")]
    Unreachable { operation: String, cause: String },
    #[error(
        "no such DaemonSet; `kubectl get daemonsets -A` lists them. If it is deleted already, \
         pass its agents' instance name, usually --instance default"
    )]
    UnknownInstance,
    #[error("that DaemonSet is in another namespace; pass --namespace {0}")]
    OtherNamespace(String),
    #[error("no Linux node has the labels {0:?}; `kubectl get nodes --show-labels` lists them")]
    NoNodes(String),
    #[error(
        "the DaemonSet is still installed, or installed again; if Argo CD or Flux manages it, \
         remove it there first"
    )]
    Installed,
}

type Result<T> = std::result::Result<T, UninstallError>;
