//! Per-host key pairs, for hosts without a shared secret. The caller supplies the trusted public keys.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use blake2::{Blake2s256, Digest as _};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use snow::Keypair;
use snow::error::InitStage;
use snow::params::DHChoice;
use snow::resolvers::{CryptoResolver as _, DefaultResolver};

use super::Hello;
use crate::cluster::NodeId;

const LENGTH: usize = 32;

/// A host's public key, formatted as base64.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey([u8; LENGTH]);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid public key {0:?}: expected 32 bytes in base64")]
pub struct PublicKeyError(String);

/// This host's key pair and the trusted peer keys. Clones share them.
#[derive(Clone)]
pub struct Keys {
    own: Arc<Keypair>,
    trusted_peers: Arc<Mutex<TrustedKeys>>,
}

/// Names and public keys of trusted peers, by node ID.
pub type TrustedKeys = BTreeMap<NodeId, (String, PublicKey)>;

impl PublicKey {
    /// Derives a host's number, its node ID, from this key and its name. A host that publishes another's key thus gets
    /// a different ID.
    pub fn number(&self, name: &str) -> NodeId {
        let digest = Blake2s256::new().chain_update(self.0).chain_update(name).finalize();
        // Read the first eight bytes as a big-endian integer.
        digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    pub(super) fn bytes(&self) -> &[u8; LENGTH] {
        &self.0
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for PublicKey {
    type Err = PublicKeyError;

    fn from_str(text: &str) -> Result<Self, PublicKeyError> {
        let bytes = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Self).ok_or_else(|| PublicKeyError(text.chars().take(64).collect()))
    }
}

impl TryFrom<String> for PublicKey {
    type Error = PublicKeyError;

    fn try_from(text: String) -> Result<Self, PublicKeyError> {
        text.parse()
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> Self {
        key.to_string()
    }
}

impl Keys {
    /// Generates a key pair, with no trusted peers.
    pub fn random() -> Result<Self, snow::Error> {
        let own = super::session::key_pair()?;
        Ok(Self { own: Arc::new(own), trusted_peers: Arc::default() })
    }

    /// Derives a key pair from a secret, which may have other uses. No peer is trusted yet.
    pub fn from_seed(seed: &[u8; 32]) -> Result<Self, snow::Error> {
        let private =
            Blake2s256::new_with_prefix("kube-vip mesh key").chain_update(seed).finalize();
        let mut curve =
            DefaultResolver.resolve_dh(&DHChoice::Curve25519).ok_or(InitStage::GetDhImpl)?;
        curve.set(&private);

        let own = Keypair { private: curve.privkey().to_vec(), public: curve.pubkey().to_vec() };
        Ok(Self { own: Arc::new(own), trusted_peers: Arc::default() })
    }

    pub fn public(&self) -> PublicKey {
        let mut key = [0; LENGTH];
        key.copy_from_slice(&self.own.public);
        PublicKey(key)
    }

    /// Sets the list of trusted peers, replacing the previous one.
    pub fn list(&self, hosts: TrustedKeys) {
        *self.trusted_peers.lock() = hosts;
    }

    /// The public key of a trusted peer.
    pub(super) fn of(&self, node: NodeId) -> Option<PublicKey> {
        self.trusted_peers.lock().get(&node).map(|(_, key)| *key)
    }

    /// Whether `key` is the trusted key for the node ID and name in `hello`.
    pub(super) fn is_trusted(&self, key: &[u8], hello: &Hello) -> bool {
        let trusted_peers = self.trusted_peers.lock();
        trusted_peers
            .get(&hello.node)
            .is_some_and(|(name, known)| known.bytes() == key && *name == hello.name)
    }

    pub(super) fn private(&self) -> &[u8] {
        &self.own.private
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keys({})", self.public())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_key_round_trips_and_the_private_key_is_redacted() {
        let keys = Keys::random().unwrap();
        let key = keys.public();
        assert_eq!(key.to_string().parse(), Ok(key));
        assert_eq!(format!("{keys:?}"), format!("Keys({key})"));
        assert_ne!(Keys::random().unwrap().public(), key);
        for text in ["", "swordfish", "AAAA", &"A".repeat(100_000)] {
            let error = text.parse::<PublicKey>().unwrap_err().to_string();
            assert!(error.contains("invalid public key") && error.len() < 200, "{error}");
        }
    }

    #[test]
    fn one_key_under_two_names_is_two_hosts() {
        let key = Keys::random().unwrap().public();
        assert_ne!(key.number("n1"), key.number("n2"));
    }
}
