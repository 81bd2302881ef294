//! Which Leases this host stands for, and where they are kept.

use kube_vip_kubernetes::lease::{LeaseName, Many, Settings, Several, Timing};
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::{Client, etcd};
use tokio::sync::watch;

use super::RegistrySettings;

/// A Lease's name; `None` for the main Lease.
pub(super) type Key = Option<LeaseName>;

/// How this host stands, for what, and as whom.
#[derive(Clone)]
pub struct Candidacy {
    /// Who is asked.
    pub by: By,
    /// This host stands for the Lease for all even while no VIP hangs on it.
    pub always: bool,
    /// What the tables of all hosts that stand begin with.
    pub seed: String,
    /// The Leases of Services' addresses, where this host stands for those and the control plane has
    /// another one.
    pub services: Option<ForServices>,
    /// Where Service addresses are recorded, if this host serves any.
    pub registry: Option<RegistrySettings>,
}

/// How this host stands for Services' addresses.
#[derive(Clone)]
pub struct ForServices {
    /// The Leases that addresses without one of their own are spread over.
    pub leases: Several,
    /// This node's name.
    pub node: String,
    /// All nodes, as the API has them.
    pub nodes: watch::Receiver<Option<Nodes>>,
}

/// Who is asked, and the Lease for all.
#[derive(Clone)]
pub enum By {
    /// The Kubernetes API.
    Lease {
        /// The way to it.
        client: Client,
        /// The rest.
        settings: Box<Settings>,
    },
    /// etcd.
    Etcd {
        /// The ways to its servers.
        clients: Vec<Client>,
        /// The rest.
        settings: etcd::Settings,
    },
}

impl By {
    pub(super) fn node(&self) -> &str {
        match self {
            Self::Lease { settings, .. } => &settings.name,
            Self::Etcd { settings, .. } => &settings.name,
        }
    }

    /// What a Lease is called here: the one for all has no name.
    pub(super) fn key(&self, lease: LeaseName) -> Option<LeaseName> {
        let for_all = match self {
            Self::Lease { settings, .. } => Some(&settings.lease),
            Self::Etcd { .. } => None,
        };
        (Some(&lease) != for_all).then_some(lease)
    }

    /// The same for a single Lease; there may be many besides the one for all. `several` are those that
    /// Services share.
    pub(super) fn for_lease(
        mut self,
        lease: Option<&LeaseName>,
        many: &Many,
        several: Option<&Several>,
    ) -> Self {
        match &mut self {
            Self::Lease { settings, .. } => {
                if let Some(lease) = lease {
                    settings.lease = lease.clone();
                    settings.annotations.clear();
                }
                let several = several.filter(|several| several.number > 1);
                let is_first = |several: &&Several| several.first == settings.lease;
                settings.number = several.filter(is_first).map(|several| several.number);
                if lease.is_some() || settings.number.is_some() {
                    settings.many = Some(many.clone());
                    // Three renewals within the deadline are enough: the API server feels each of many.
                    let Timing { renew, retry, .. } = &mut settings.timing;
                    *retry = (*retry).max(*renew / 3);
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
