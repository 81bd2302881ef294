//! A host's shared secrets: normally one, and two during a rotation.

use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

use super::{Secret, SecretError};

/// One or two shared secrets. A host connects with the first and accepts either, so hosts can rotate one at a time
/// without losing contact.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secrets {
    first: Secret,
    second: Option<Secret>,
}

impl Secrets {
    /// The secrets, in the order in which they are tried.
    pub fn iter(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.first).chain(&self.second)
    }

    /// Formats the secrets one per line.
    pub fn text(&self) -> String {
        self.iter().map(|secret| secret.text() + "\n").collect()
    }

    /// Starts a rotation: `new` becomes the first secret, and the current first one the second.
    pub fn renewed(&self, new: Secret) -> Self {
        Self { first: new, second: Some(self.first.clone()) }
    }

    /// The old secret during a rotation, otherwise the only one.
    pub fn oldest(&self) -> &Secret {
        self.second.as_ref().unwrap_or(&self.first)
    }
}

impl From<Secret> for Secrets {
    fn from(first: Secret) -> Self {
        Self { first, second: None }
    }
}

impl FromStr for Secrets {
    type Err = SecretError;

    /// Parses one or two whitespace-separated secrets.
    fn from_str(text: &str) -> Result<Self, SecretError> {
        let mut words = text.split_whitespace();
        let first: Secret = words.next().unwrap_or_default().parse()?;
        let second = words.next().map(str::parse).transpose()?;
        if words.next().is_some() {
            return Err(SecretError::Many);
        }
        Ok(Self { second: second.filter(|second| *second != first), first })
    }
}

/// The current secrets for all connections of a host. Clones share them.
#[derive(Clone, Debug)]
pub struct Keyring {
    secrets: Arc<watch::Sender<Secrets>>,
    seed: Arc<AtomicU64>,
}

/// Domain separator for deriving the hash seed from a secret.
const SEED: &str = "kube-vip: the seed of tables";

impl<T: Into<Secrets>> From<T> for Keyring {
    fn from(secrets: T) -> Self {
        let secrets = secrets.into();
        let seed = Arc::new(AtomicU64::new(secrets.oldest().number(SEED)));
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
    pub(crate) fn agree(&self, seed: u64) {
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
    /// Waits until the secret is removed from the keyring.
    pub(super) async fn revoked(&mut self) {
        if let Some((secret, secrets)) = &mut self.0
            && secrets.wait_for(|all| all.iter().all(|it| it != secret)).await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_or_two_secrets_are_accepted() {
        let [a, b, c] = [(); 3].map(|()| Secret::random().unwrap());
        let read = |text: String| text.parse::<Secrets>();
        let one = read(format!("{}\n", a.text())).unwrap();
        assert_eq!((one.iter().collect::<Vec<_>>(), one.oldest()), (vec![&a], &a));
        let two = read(format!("{}\n{}\n", b.text(), a.text())).unwrap();
        assert_eq!((two.iter().collect::<Vec<_>>(), two.oldest()), (vec![&b, &a], &a));
        assert_eq!(read(format!("{0} {0}", a.text())), Ok(a.clone().into()));
        let three = [a, b, c].map(|secret| secret.text()).join(" ");
        assert_eq!(read(three), Err(SecretError::Many));
        assert_eq!(read(" \n".to_owned()), Err(SecretError::Empty));
        assert!(matches!(read("correct horse".to_owned()), Err(SecretError::Length { .. })));
    }
}
