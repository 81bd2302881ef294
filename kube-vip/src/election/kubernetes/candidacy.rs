//! Settings for elections through Kubernetes Leases or etcd.

use kube_vip_kubernetes::lease::{LeaseName, Settings, Shards, SharedWatch};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::{Client, etcd};
use tokio::sync::watch;

use super::RegistrySettings;

/// A Lease's name; `None` for the main Lease.
pub(super) type LeaseKey = Option<LeaseName>;

pub(super) const MAIN_LEASE: LeaseKey = None;

/// The Leases that this host campaigns for, and their backend.
#[derive(Clone)]
pub struct Candidacy {
    pub by: ElectionStore,
    /// Campaign for the main Lease even while it has no VIPs.
    pub always: bool,
    /// Input for the hash seed that all candidates share.
    pub seed: String,
    /// The Leases for Service addresses, if this host serves them separately from the control plane.
    pub services: Option<ServiceElection>,
    /// The address registry, if this host serves Service addresses.
    pub registry: Option<RegistrySettings>,
}

impl Candidacy {
    /// The election backend, with the settings of the main Lease.
    pub(super) fn store(&self) -> &ElectionStore {
        &self.by
    }
}

/// Election settings for Service addresses.
#[derive(Clone)]
pub struct ServiceElection {
    /// The Lease shards for addresses without a Lease of their own.
    pub leases: Shards,
    /// This node's name.
    pub node: String,
    /// All Nodes, from the API watch.
    pub nodes: watch::Receiver<Option<Nodes>>,
}

/// The election backend, with the settings of the main Lease.
#[derive(Clone)]
pub enum ElectionStore {
    Lease {
        client: Client,
        settings: Box<Settings>,
    },
    Etcd {
        /// One client per etcd endpoint.
        clients: Vec<Client>,
        settings: etcd::Settings,
    },
}

impl ElectionStore {
    pub(super) fn node(&self) -> &str {
        match self {
            Self::Lease { settings, .. } => &settings.name,
            Self::Etcd { settings, .. } => &settings.name,
        }
    }

    /// The map key of a Lease: `None` for the main Lease.
    pub(super) fn key(&self, lease: LeaseName) -> Option<LeaseName> {
        match self {
            Self::Lease { settings, .. } if settings.lease == lease => None,
            _ => Some(lease),
        }
    }

    /// Turns the main Lease's election settings into those for `lease`; `None` is the main one itself. `shards` are the
    /// Leases over which Service addresses are spread.
    pub(super) fn for_lease(
        mut self,
        lease: Option<&LeaseName>,
        shared_watch: &SharedWatch,
        shards: Option<&Shards>,
    ) -> Self {
        match &mut self {
            Self::Lease { settings, .. } => {
                if let Some(lease) = lease {
                    settings.lease = lease.clone();
                    // The configured annotations are written on the main Lease only.
                    settings.annotations.clear();
                }

                // The first of several shards publishes the shard count (`number`), so that nodes with another count
                // notice.
                let shard_count = match shards {
                    Some(shards) if shards.number > 1 && shards.first == settings.lease => {
                        Some(shards.number)
                    }
                    _ => None,
                };
                settings.number = shard_count;

                let is_one_of_many = lease.is_some() || shard_count.is_some();
                if is_one_of_many {
                    // To limit the API load, the Leases share one watch (the field `many`), and renew only three times
                    // per renew deadline.
                    settings.many = Some(shared_watch.clone());
                    let timing = &mut settings.timing;
                    let renew_deadline = timing.renew;
                    timing.retry = timing.retry.max(renew_deadline / 3);
                }
            }
            Self::Etcd { settings, .. } => {
                if let Some(lease) = lease {
                    settings.election = format!("{}-{}", lease.namespace, lease.name);
                }
            }
        }
        self
    }
}
