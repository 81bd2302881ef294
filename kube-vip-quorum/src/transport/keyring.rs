//! Shares a host's current secrets among its connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

use super::{Secret, Secrets};

/// The current secrets for all connections of a host. Clones share them.
#[derive(Clone, Debug)]
pub struct Keyring {
    secrets: Arc<watch::Sender<Secrets>>,
    seed: Arc<AtomicU64>,
}

/// Domain separator for deriving the hash seed from a secret.
const SEED_LABEL: &str = "kube-vip: the seed of tables";

impl<T: Into<Secrets>> From<T> for Keyring {
    /// Creates a keyring whose hash seed is derived from the oldest secret.
    fn from(secrets: T) -> Self {
        let secrets = secrets.into();
        let hash_of_secret = secrets.oldest().number(SEED_LABEL);
        let seed = Arc::new(AtomicU64::new(hash_of_secret));
        Self { secrets: Arc::new(watch::Sender::new(secrets)), seed }
    }
}

impl Keyring {
    pub fn secrets(&self) -> Secrets {
        self.secrets.borrow().clone()
    }

    /// Replaces the secrets and returns true if they changed. Connections that used a removed secret are closed.
    pub fn set(&self, secrets: Secrets) -> bool {
        self.secrets.send_if_modified(|known| {
            let changed = *known != secrets;
            *known = secrets;
            changed
        })
    }

    /// The cluster-wide hash seed. It is derived from the secret, and survives a rotation.
    pub fn seed(&self) -> u64 {
        self.seed.load(Ordering::Relaxed)
    }

    /// Adopts the leader's hash seed.
    pub(crate) fn adopt_seed(&self, seed: u64) {
        self.seed.store(seed, Ordering::Relaxed);
    }

    /// Returns a credential that is revoked when `secret` is removed.
    pub(super) fn credential(&self, secret: Secret) -> Credential {
        Credential(Some((secret, self.secrets.subscribe())))
    }
}

/// The secret that authenticated a connection, if any.
#[derive(Debug, Default)]
pub(super) struct Credential(Option<(Secret, watch::Receiver<Secrets>)>);

impl Credential {
    /// Waits until this connection's secret is removed from the keyring. Never returns if it has no secret, or if the
    /// keyring is dropped.
    pub(super) async fn revoked(&mut self) {
        if let Some((secret, secrets)) = &mut self.0
            && secrets.wait_for(|all| all.iter().all(|known| known != secret)).await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }
}
