//! Handshake and encryption of one connection. No I/O.

use snow::{Builder, HandshakeState, Keypair, TransportState};

use super::frame::MAX_CHUNK;
use super::{Hello, HelloError, Keys, Protection, Secret, Secrets};
use crate::cluster::NodeId;

const SHARED_SECRET_PATTERN: &str = "Noise_NNpsk0_25519_ChaChaPoly_BLAKE2s";
const PUBLIC_KEY_PATTERN: &str = "Noise_IK_25519_ChaChaPoly_BLAKE2s";
const PROLOGUE: &[u8] = b"kube-vip quorum";
/// Room for the keys and authentication tags that Noise adds to a handshake message.
const HANDSHAKE_OVERHEAD: usize = 128;
/// Size of the authentication tag of an encrypted chunk.
const TAG_LENGTH: usize = 16;

/// Failure of a handshake or of an encrypted session.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The peer has a different secret, or does not speak this protocol.
    #[error(
        "authentication failed: the peer does not know the secret (`secret` must be the same on \
     all hosts)"
    )]
    Secret,
    /// One of the two hosts does not trust the other's key.
    #[error(
        "authentication failed: unknown or outdated public key; a restarted agent is known once its Node has the new one"
    )]
    Key,
    /// A chunk was corrupt, forged or out of order.
    #[error("message authentication failed")]
    Chunk,
    /// The peer is authenticated but incompatible.
    #[error(transparent)]
    Hello(#[from] HelloError),
}

/// This host's role in a handshake.
#[derive(Clone, Copy, Debug)]
pub(super) enum Side {
    /// The connecting side. `node` is the expected peer, and `secret_index` the index of the secret to try.
    Initiator {
        node: Option<NodeId>,
        secret_index: usize,
    },
    Responder,
}

/// A handshake in progress.
#[derive(Debug)]
pub(super) struct Handshake {
    /// One Noise state per secret that the peer may use; empty in insecure mode.
    candidates: Vec<Candidate>,
    /// Set if peers authenticate by public key.
    keys: Option<Keys>,
    own_hello: Hello,
}

#[derive(Debug)]
struct Candidate {
    state: Box<HandshakeState>,
    secret: Option<Secret>,
}

/// An established session. Each chunk must be encrypted and decrypted exactly once, in order.
#[derive(Debug)]
pub(super) struct Session {
    noise: Option<Box<TransportState>>,
    /// The peer's `Hello`, which could be a replay until the first chunk is decrypted.
    pub(super) peer: Hello,
    /// The secret that authenticated this session, if any.
    pub(super) secret: Option<Secret>,
}

pub(super) fn key_pair() -> Result<Keypair, snow::Error> {
    Builder::new(PUBLIC_KEY_PATTERN.parse()?).generate_keypair()
}

fn noise_builder<'a>(pattern: &str) -> Result<Builder<'a>, snow::Error> {
    Builder::new(pattern.parse().expect("a pattern that snow knows")).prologue(PROLOGUE)
}

/// Builds the Noise handshake state for one side. Panics if the builder lacks a key, which would be a bug.
fn build(builder: Result<Builder<'_>, snow::Error>, side: Side) -> Box<HandshakeState> {
    let built = builder.and_then(|builder| match side {
        Side::Initiator { .. } => builder.build_initiator(),
        Side::Responder => builder.build_responder(),
    });
    Box::new(built.expect("a complete set of keys"))
}

impl Candidate {
    /// Prepares one handshake for each shared secret that the peer may use. An initiator tries only the secret at its
    /// index, while a responder must be ready for all.
    fn for_secrets(secrets: &Secrets, side: Side) -> Vec<Self> {
        match side {
            Side::Initiator { secret_index, .. } => {
                // Pick the secret at the index, or else the last one: a secret may have been removed since the previous
                // attempt.
                let secret = secrets.iter().take(secret_index + 1).last();
                Vec::from_iter(secret.map(|secret| Self::for_secret(secret, side)))
            }
            Side::Responder => {
                secrets.iter().map(|secret| Self::for_secret(secret, side)).collect()
            }
        }
    }

    fn for_secret(secret: &Secret, side: Side) -> Self {
        let builder =
            noise_builder(SHARED_SECRET_PATTERN).and_then(|builder| builder.psk(0, secret.bytes()));
        Self { state: build(builder, side), secret: Some(secret.clone()) }
    }

    /// Prepares a Noise handshake that authenticates with public keys. An initiator must know its peer's key in
    /// advance, and fails otherwise.
    fn for_keys(keys: &Keys, side: Side) -> Result<Self, HandshakeError> {
        // A builder error would be a bug, so it is passed on to `build`, which panics.
        let with_own_key = noise_builder(PUBLIC_KEY_PATTERN)
            .and_then(|builder| builder.local_private_key(keys.private()));
        let state = match side {
            Side::Initiator { node, .. } => {
                let peer_key = node.and_then(|node| keys.of(node)).ok_or(HandshakeError::Key)?;
                let with_both_keys =
                    with_own_key.and_then(|builder| builder.remote_public_key(peer_key.bytes()));
                build(with_both_keys, side)
            }
            Side::Responder => build(with_own_key, side),
        };
        Ok(Self { state, secret: None })
    }
}

impl Handshake {
    /// Starts a handshake. It prepares one candidate Noise state for each way in which the peer may authenticate: one
    /// per shared secret, one for public keys, or none in insecure mode.
    ///
    /// # Errors
    ///
    /// The expected peer's public key is unknown.
    pub(super) fn new(
        protection: &Protection,
        side: Side,
        own_hello: Hello,
    ) -> Result<Self, HandshakeError> {
        let (candidates, keys) = match protection {
            Protection::Insecure => (Vec::new(), None),
            Protection::Secret(keyring) => (Candidate::for_secrets(&keyring.secrets(), side), None),
            Protection::Keys(keys) => (vec![Candidate::for_keys(keys, side)?], Some(keys.clone())),
        };
        Ok(Self { candidates, keys, own_hello })
    }

    /// The error to report when decryption fails or the peer closes the connection: an untrusted public key if peers
    /// authenticate by key, and otherwise a wrong shared secret.
    pub(super) fn authentication_error(&self) -> HandshakeError {
        if self.keys.is_some() { HandshakeError::Key } else { HandshakeError::Secret }
    }

    /// Builds this side's handshake message, which carries its `Hello`: encrypted, or plain in insecure mode.
    pub(super) fn write(&mut self) -> Result<Vec<u8>, HandshakeError> {
        let hello = self.own_hello.encode();
        let error_on_failure = self.authentication_error();
        // `candidates` has the Noise states, and at most one by now: an initiator starts with one, and a responder has
        // kept the one that decrypted the peer's message. Insecure mode has none.
        let Some(Candidate { state, .. }) = self.candidates.first_mut() else { return Ok(hello) };

        let mut message = vec![0; hello.len() + HANDSHAKE_OVERHEAD];
        let length = state.write_message(&hello, &mut message).map_err(|_| error_on_failure)?;
        message.truncate(length);
        Ok(message)
    }

    /// Decrypts the peer's handshake message, and returns the `Hello` in it. With public keys, the peer's key must also
    /// be the trusted one for the identity that it claims there.
    pub(super) fn read(&mut self, message: &[u8]) -> Result<Hello, HandshakeError> {
        // There is one candidate Noise state for each secret or key that the peer may use, and none in insecure mode.
        let is_insecure = self.candidates.is_empty();
        if is_insecure {
            return Ok(Hello::decode(message)?);
        }

        let plaintext = self.decrypt_and_select_candidate(message)?;
        let hello = Hello::decode(&plaintext)?;

        if let Some(keys) = &self.keys {
            // Decrypting has dropped all candidates but the one that succeeded.
            let selected = &self.candidates[0];
            let peer_key = selected.state.get_remote_static();
            if !peer_key.is_some_and(|key| keys.is_trusted(key, &hello)) {
                return Err(self.authentication_error());
            }
        }
        Ok(hello)
    }

    /// Decrypts the peer's handshake message. There is one candidate Noise state for each secret that the peer may use;
    /// the first that succeeds is kept, and the others are dropped.
    fn decrypt_and_select_candidate(&mut self, message: &[u8]) -> Result<Vec<u8>, HandshakeError> {
        let mut plaintext = vec![0; message.len()];
        for (index, candidate) in self.candidates.iter_mut().enumerate() {
            if let Ok(length) = candidate.state.read_message(message, &mut plaintext) {
                self.candidates.swap(0, index);
                self.candidates.truncate(1);
                plaintext.truncate(length);
                return Ok(plaintext);
            }
        }
        Err(self.authentication_error())
    }

    /// Completes the handshake and checks that the peer is compatible.
    pub(super) fn finish(mut self, peer: Hello) -> Result<Session, HandshakeError> {
        // Check compatibility. This fails if the hosts conflict in identity, cluster, protocol version or lease
        // duration.
        self.own_hello.meet(&peer)?;

        // Of the Noise states for the possible secrets, only the one that decrypted the peer's message is left. In
        // insecure mode there is none, and no encryption.
        let Some(Candidate { state, secret }) = self.candidates.pop() else {
            return Ok(Session { noise: None, peer, secret: None });
        };
        let noise = state.into_transport_mode().map_err(|_| self.authentication_error())?;
        Ok(Session { noise: Some(Box::new(noise)), peer, secret })
    }
}

impl Session {
    /// Encrypts a chunk. In insecure mode there is no Noise state, and the chunk is returned unchanged.
    pub(super) fn seal(&mut self, chunk: &[u8]) -> Result<Vec<u8>, HandshakeError> {
        let Some(noise) = &mut self.noise else { return Ok(chunk.to_vec()) };
        let mut sealed = vec![0; MAX_CHUNK.min(chunk.len() + TAG_LENGTH)];
        let length = noise.write_message(chunk, &mut sealed).map_err(|_| HandshakeError::Chunk)?;
        sealed.truncate(length);
        Ok(sealed)
    }

    /// Decrypts a chunk. Rejects forged, replayed and reordered chunks.
    pub(super) fn open(&mut self, sealed: &[u8]) -> Result<Vec<u8>, HandshakeError> {
        let Some(noise) = &mut self.noise else { return Ok(sealed.to_vec()) };
        let mut chunk = vec![0; sealed.len()];
        let length = noise.read_message(sealed, &mut chunk).map_err(|_| HandshakeError::Chunk)?;
        chunk.truncate(length);
        Ok(chunk)
    }
}
