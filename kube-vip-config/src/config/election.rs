//! How this host takes part in choosing owners.

use std::path::PathBuf;

use kube_vip_quorum::time::Timing;
use kube_vip_quorum::transport::Secrets;

/// Who says who owns the VIPs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Election {
    /// The files: `singleNode`, or `startAsLeader` on one of the hosts.
    #[default]
    File,
    /// A majority of the hosts.
    Quorum(Box<Quorum>),
    /// Kubernetes Leases, or keys in etcd: the owner may be a host that is no peer of this one.
    Lease {
        /// A VIP stays an address of its last owner until the next owner is known.
        keeps_address: bool,
    },
}

impl Election {
    /// Whether VIPs fail over to other hosts.
    pub fn fails_over(&self) -> bool {
        *self != Self::File
    }

    /// Whether Leases say who owns the VIPs.
    pub fn is_by_lease(&self) -> bool {
        matches!(self, Self::Lease { .. })
    }

    /// Whether a running agent can go on by the other one: it can with another secret.
    pub fn can_become(&self, other: &Self) -> bool {
        let (Self::Quorum(old), Self::Quorum(new)) = (self, other) else { return self == other };
        let is_insecure = |quorum: &Quorum| quorum.secret == SecretSource::Insecure;
        let same = Quorum { secret: old.secret.clone(), ..(**new).clone() } == **old;
        same && is_insecure(old) == is_insecure(new)
    }
}

/// How the hosts agree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// What protects their talk.
    pub secret: SecretSource,
    /// Where each instance has a directory with what it has promised.
    pub state_dir: PathBuf,
    /// Share of the VIPs that are spread.
    pub weight: u32,
    /// Lengths of time, the same on all hosts.
    pub timing: Timing,
    /// The other hosts were found, and are not what somebody has written: one that is missing is
    /// removed only if it is silent too, and may have other addresses from one moment to the next.
    pub discovered: bool,
}

impl Quorum {
    /// Of hosts that find each other.
    pub fn discovered(secret: SecretSource, state_dir: PathBuf) -> Self {
        Self { secret, state_dir, weight: 1, timing: Timing::default(), discovered: true }
    }
}

/// Where the shared secret is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretSource {
    /// In the file itself.
    Text(Secrets),
    /// In another file.
    File(PathBuf),
    /// In the environment, if anywhere.
    Environment,
    /// There is none: whoever reaches the port can take part.
    Insecure,
}
