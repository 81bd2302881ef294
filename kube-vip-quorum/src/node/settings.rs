//! Settings of a quorum node and their validation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::Vip;
use crate::time::{Timing, TimingError};
use crate::transport::Protection;

/// A configured peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub name: String,
    pub addresses: Vec<SocketAddr>,
}

/// Startup settings of a quorum node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// State directory.
    pub directory: PathBuf,
    /// This host's ID in the configuration.
    pub name: String,
    pub listen: SocketAddr,
    /// Addresses advertised to peers; if empty, `listen` is used.
    pub addresses: Vec<SocketAddr>,
    /// This host's relative share of the VIPs.
    pub weight: u32,
    /// The host only votes, and ignores `vips`.
    pub witness: bool,
    pub peers: Vec<Peer>,
    pub vips: BTreeMap<IpAddr, Vip>,
    /// Authentication and encryption of peer traffic.
    pub protection: Protection,
    /// Protocol timing, which must match on all hosts.
    pub timing: Timing,
    pub bootstrap: Bootstrap,
    /// How long to search for an existing cluster before bootstrapping.
    pub bootstrap_wait: Duration,
    /// Probe for existing VIP owners, run before bootstrapping.
    pub lookout: BootstrapProbe,
}

/// When a host may bootstrap a new cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Bootstrap {
    /// Only join an existing cluster.
    #[default]
    Never,
    /// Bootstrap once all peers confirm that they belong to no cluster.
    AllAgree,
    /// Bootstrap if no reachable peer belongs to a cluster; the others may not exist yet.
    Told,
}

/// Detects an unreachable cluster by checking whether another host answers for a VIP.
#[derive(Clone, Default)]
pub struct BootstrapProbe(Option<Arc<dyn Fn() -> ProbeFuture + Send + Sync>>);

/// Resolves to a description of the VIP owner that a probe found, or `None`.
pub type ProbeFuture = Pin<Box<dyn Future<Output = Option<String>> + Send>>;

impl BootstrapProbe {
    /// Wraps `probe`, a function that checks whether another host answers for a VIP. The default has no such function,
    /// and finds no owner.
    pub fn new(probe: impl Fn() -> ProbeFuture + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(probe)))
    }

    /// Checks whether another host answers for a VIP. If so, returns a description of that owner, for use in a message.
    pub(super) async fn find_vip_owner(&self) -> Option<String> {
        match &self.0 {
            Some(probe) => probe().await,
            None => None,
        }
    }
}

impl fmt::Debug for BootstrapProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BootstrapProbe")
    }
}

/// An invalid quorum setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    #[error(transparent)]
    Timing(#[from] TimingError),
    #[error("remotePeers: {0:?} is a duplicate or this host's own id; give each host its own")]
    Name(String),
    #[error("remotePeers: {0:?} has no address; set one that is reachable from this host")]
    Address(String),
}

impl Settings {
    /// Validates the timing and the peer list, without I/O.
    pub fn check(&self) -> Result<(), SettingsError> {
        self.timing.checked()?;

        let mut names = BTreeSet::from([&self.name]);
        for peer in &self.peers {
            if !names.insert(&peer.name) {
                return Err(SettingsError::Name(peer.name.clone()));
            }
            if peer.addresses.is_empty() {
                return Err(SettingsError::Address(peer.name.clone()));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(peers: &[&str]) -> Settings {
        let address = SocketAddr::from(([127, 0, 0, 1], 10000));
        let peer = |name: &&str| Peer { name: (*name).to_owned(), addresses: vec![address] };
        Settings {
            directory: PathBuf::new(),
            name: "n1".to_owned(),
            listen: address,
            addresses: Vec::new(),
            weight: 1,
            peers: peers.iter().map(peer).collect(),
            vips: BTreeMap::new(),
            protection: Protection::Insecure,
            timing: Timing::default(),
            bootstrap: Bootstrap::Never,
            bootstrap_wait: Duration::ZERO,
            lookout: BootstrapProbe::default(),
            witness: false,
        }
    }

    #[test]
    fn settings_are_checked() {
        assert_eq!(settings(&["n2", "n3"]).check(), Ok(()));
        assert_eq!(settings(&["n1"]).check(), Err(SettingsError::Name("n1".to_owned())));
        assert_eq!(settings(&["n2", "n2"]).check(), Err(SettingsError::Name("n2".to_owned())));
        let mut homeless = settings(&["n2"]);
        homeless.peers[0].addresses.clear();
        assert_eq!(homeless.check(), Err(SettingsError::Address("n2".to_owned())));
        let mut hasty = settings(&[]);
        hasty.timing.lease = Duration::from_millis(1);
        assert!(matches!(hasty.check(), Err(SettingsError::Timing(_))));
    }
}
