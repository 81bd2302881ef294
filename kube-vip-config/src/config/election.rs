//! Leader election configuration.

use std::path::PathBuf;

use kube_vip_types::quorum::{Secrets, Timing};

use super::vrrp::{Group, Vrrp};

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
    /// By VRRP, which gives two owners during a partition.
    Vrrp(Box<Vrrp>),
}

impl Election {
    /// Whether VIPs fail over to other hosts. They do not with `File`, where the configuration file fixes the owner.
    pub fn fails_over(&self) -> bool {
        *self != Self::File
    }

    /// Whether owners are elected through Kubernetes Leases or etcd keys.
    pub fn is_by_lease(&self) -> bool {
        matches!(self, Self::Lease { .. })
    }

    pub fn vrrp(&self) -> Option<&Vrrp> {
        if let Self::Vrrp(vrrp) = self { Some(vrrp) } else { None }
    }

    pub fn vrrp_groups(&self) -> &[Group] {
        self.vrrp().map_or(&[], |vrrp| &vrrp.groups)
    }

    /// The quorum's settings, if this host only votes.
    pub fn witness(&self) -> Option<&Quorum> {
        match self {
            Self::Quorum(quorum) if quorum.witness => Some(quorum),
            _ => None,
        }
    }

    /// The secret that protects traffic between configured peers.
    pub fn secret(&self) -> Option<&SecretSource> {
        match self {
            Self::Quorum(quorum) => Some(&quorum.secret),
            Self::Vrrp(vrrp) => vrrp.secret.as_ref(),
            Self::File | Self::Lease { .. } => None,
        }
    }

    /// Whether a running agent can switch from this election to `other` by a reload. Only the shared secret and the
    /// VRRP settings may change, and authentication may be turned neither on nor off.
    pub fn can_become(&self, other: &Self) -> bool {
        let is_compatible = match (self, other) {
            (Self::Quorum(old), Self::Quorum(new)) => {
                let mut new_with_old_secret = new.clone();
                new_with_old_secret.secret = old.secret.clone();
                new_with_old_secret == *old
            }
            (Self::Vrrp(_), Self::Vrrp(_)) => true,
            _ => self == other,
        };
        is_compatible && self.is_insecure() == other.is_insecure()
    }

    /// Whether authentication between peers is turned off; `None` if the election has no secret source.
    fn is_insecure(&self) -> Option<bool> {
        self.secret().map(|source| *source == SecretSource::Insecure)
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
    /// This host only votes, and has no data plane.
    pub witness: bool,
}

impl Quorum {
    /// The default configuration for discovered peers.
    pub fn discovered(secret: SecretSource, state_dir: PathBuf) -> Self {
        Self {
            secret,
            state_dir,
            weight: 1,
            timing: Timing::default(),
            discovered: true,
            witness: false,
        }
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
