//! How hosts talk: requests and answers over TCP, encrypted and authenticated by one secret, or by a
//! key of each host's own.
//!
//! A connection begins with a handshake (`Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s`, and with keys
//! `Noise_IK_25519_ChaChaPoly_BLAKE2s`): who does not know the secret, or has no key that is listed,
//! cannot make the first message, so it gets no answer at all; who replays one cannot make the
//! second. `frame` and `hello` are free of I/O.

mod client;
mod connection;
mod frame;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod handshake_limit;
mod hello;
mod keyring;
mod keys;
mod secret;
mod server;
mod session;
#[cfg(test)]
mod tests;

pub use client::{CallError, Client, Lane};
pub use frame::{FrameError, MAX_ASIDE, MAX_MESSAGE};
pub use handshake_limit::Limits;
pub use hello::{ClusterId, Hello, HelloError, VERSIONS, Versions};
pub use keyring::{Keyring, Secrets};
pub use keys::{Keys, Listed, PublicKey, PublicKeyError};
pub use secret::{Secret, SecretError};
pub use server::{Answering, Handler, Server};
pub use session::HandshakeError;

/// What protects what the hosts say to each other.
#[derive(Clone, Debug)]
pub enum Protection {
    /// The secret that all hosts share.
    Secret(Keyring),
    /// Keys: each host has one of its own and knows the others'.
    Keys(Keys),
    /// Nothing: whoever reaches the port can take part.
    Insecure,
}

impl Protection {
    /// The secrets, where hosts share some.
    pub fn keyring(&self) -> Option<&Keyring> {
        match self {
            Self::Secret(keyring) => Some(keyring),
            Self::Keys(_) | Self::Insecure => None,
        }
    }

    /// How often a host that does not understand this one is to be tried: it may know only the second of
    /// two secrets yet.
    fn turns(&self) -> usize {
        self.keyring().map_or(1, |keyring| keyring.secrets().iter().count())
    }

    /// What a connection hangs on that was made by that secret.
    fn credential(&self, secret: Option<Secret>) -> keyring::Credential {
        let credential = self.keyring().zip(secret);
        credential.map(|(keyring, secret)| keyring.credential(secret)).unwrap_or_default()
    }
}
