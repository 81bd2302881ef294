//! Leader election configuration.

use std::path::PathBuf;

use kube_vip_quorum::time::Timing;
use kube_vip_quorum::transport::Secrets;

/// How VIP owners are chosen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Election {
    /// Statically, by `singleNode` or by `startAsLeader` on one host.
    #[default]
    File,
    /// By a Raft quorum of the hosts.
    Quorum(Box<Quorum>),
    /// By Kubernetes Leases or etcd keys. The owner need not be a known peer.
    Lease {
        /// The previous owner keeps the VIP on its interface until a new owner is known.
        keeps_address: bool,
    },
}

impl Election {
    /// Whether VIPs fail over to other hosts.
    pub fn fails_over(&self) -> bool {
        *self != Self::File
    }

    pub fn is_by_lease(&self) -> bool {
        matches!(self, Self::Lease { .. })
    }

    /// Whether a running agent can reload to `other`. Only the secret may change.
    pub fn can_become(&self, other: &Self) -> bool {
        let (Self::Quorum(old), Self::Quorum(new)) = (self, other) else { return self == other };
        let is_insecure = |quorum: &Quorum| quorum.secret == SecretSource::Insecure;
        let same = Quorum { secret: old.secret.clone(), ..(**new).clone() } == **old;
        same && is_insecure(old) == is_insecure(new)
    }
}

/// Raft quorum configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// The shared secret that protects peer traffic.
    pub secret: SecretSource,
    /// The parent of each instance's Raft state directory.
    pub state_dir: PathBuf,
    /// This host's relative share when VIPs are spread across hosts.
    pub weight: u32,
    /// Election timers; must match on all hosts.
    pub timing: Timing,
    /// Peers are discovered rather than configured. An unlisted peer is then removed only if it is also unresponsive,
    /// and peer addresses may change at any time.
    pub discovered: bool,
}

impl Quorum {
    /// The default configuration for discovered peers.
    pub fn discovered(secret: SecretSource, state_dir: PathBuf) -> Self {
        Self { secret, state_dir, weight: 1, timing: Timing::default(), discovered: true }
    }
}

/// Where the shared secret is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretSource {
    /// Inline in the configuration.
    Text(Secrets),
    File(PathBuf),
    /// In an environment variable, which may be unset.
    Environment,
    /// No authentication: any host that reaches the port can join.
    Insecure,
}
