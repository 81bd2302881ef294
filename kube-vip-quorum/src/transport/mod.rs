//! RPC over TCP, encrypted and authenticated with a shared secret or per-host keys.
//!
//! The handshake is `Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s` with a secret, and `Noise_IK_25519_ChaChaPoly_BLAKE2s`
//! with keys. A client without valid credentials cannot produce the first message, and gets no response. A client
//! that replays it cannot produce the next one.

mod client;
mod connection;
mod frame;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod handshake_limit;
mod hello;
mod keyring;
mod keys;
mod server;
mod session;
#[cfg(test)]
mod tests;

pub use client::{CallError, Client, Lane};
pub use frame::{FrameError, MAX_APP_MESSAGE, MAX_MESSAGE};
pub use handshake_limit::Limits;
pub use hello::{ClusterId, Hello, HelloError, VERSIONS, Versions};
pub use keyring::Keyring;
pub use keys::{Keys, PublicKey, PublicKeyError, TrustedKeys};
pub use kube_vip_types::quorum::{Secret, SecretError, Secrets};
pub use server::{Handler, ResponseFuture, Server};
pub use session::HandshakeError;

/// Authentication and encryption of peer traffic.
#[derive(Clone, Debug)]
pub enum Protection {
    /// The secret that all hosts share.
    Secret(Keyring),
    /// Each host has its own key pair and knows the peers' public keys.
    Keys(Keys),
    /// No authentication or encryption: any client that reaches the port can join.
    Insecure,
}

impl Protection {
    /// The shared secrets; `None` in the other modes.
    pub fn keyring(&self) -> Option<&Keyring> {
        match self {
            Self::Secret(keyring) => Some(keyring),
            Self::Keys(_) | Self::Insecure => None,
        }
    }

    /// Number of handshake attempts: one per secret, since a peer may know only the older one.
    fn handshake_attempts(&self) -> usize {
        self.keyring().map_or(1, |keyring| keyring.secrets().iter().count())
    }

    /// Returns a handle that tells a connection when the `secret` that authenticated it is removed from the keyring.
    /// Without a shared secret, returns the default handle, which never reports that.
    fn credential(&self, secret: Option<Secret>) -> keyring::Credential {
        match (self.keyring(), secret) {
            (Some(keyring), Some(secret)) => keyring.credential(secret),
            _ => keyring::Credential::default(),
        }
    }
}
