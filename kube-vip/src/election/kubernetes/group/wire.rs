//! The signed wire format of claims. No I/O.
//!
//! ```text
//! message  "kvlc" | version (1) | flags (1) | number of entries (2) | public key (32) | sequence number (8)
//!          | entries | Ed25519 signature of all that (64)
//! entry    Lease (8) | epoch (4) | kind of claim (1)
//!      or  one of the sender's MAC addresses (6) | zero (6) | 128 (1)
//! ```
//!
//! Integers are in network byte order. One signature serves all receivers, so a message can be broadcast.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BufMut as _};
use kube_vip_kubernetes::lease::{Claim, ClaimKind, LeaseId, Message};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

use crate::linux::boot_time;
use crate::view::Mac;

/// Local Experimental EtherType 1 (RFC 9542 §3).
pub(super) const ETHERTYPE: u16 = 0x88b5;

const PREFIX: [u8; 5] = *b"kvlc\x01";
const FLAG_HAS_API: u8 = 1;
/// Always set. Without it, version 0.3 ignores the list.
const FLAG_LISTS_MACS: u8 = 2;
const MAC_KIND: u8 = 128;
const HEADER_LEN: usize = 48;
const ENTRY_LEN: usize = 13;
const MAC_PADDING_LEN: usize = 6;
const SIGNATURE_LEN: usize = 64;

/// Keeps a datagram within IPv6's minimum MTU.
const MAX_ENTRIES: usize = 80;

/// A public key or a private key's seed.
pub(super) type Key = [u8; 32];

pub(super) fn format_key(key: &Key) -> String {
    STANDARD.encode(key)
}

pub(super) fn parse_key(text: &str) -> Option<Key> {
    STANDARD.decode(text).ok()?.try_into().ok()
}

pub(super) struct Signer {
    key_pair: Ed25519KeyPair,
    sequence: u64,
}

impl Signer {
    pub(super) fn new(seed: &Key) -> Option<Self> {
        let key_pair = Ed25519KeyPair::from_seed_unchecked(seed).ok()?;
        Some(Self { key_pair, sequence: 0 })
    }

    pub(super) fn public_key(&self) -> String {
        STANDARD.encode(self.key_pair.public_key())
    }

    /// Encodes the claims in `message` and this host's `macs` as signed datagrams of at most [`MAX_ENTRIES`] entries
    /// each. A message without entries still gives one, as a heartbeat.
    pub(super) fn encode(&mut self, message: &Message, macs: &BTreeSet<Mac>) -> Vec<Vec<u8>> {
        let mut entries = Vec::new();
        for (LeaseId(lease), Claim { kind, epoch }) in &message.claims {
            entries.put_u64(*lease);
            entries.put_u32(*epoch);
            entries.put_u8(*kind as u8);
        }
        // A MAC address is padded to the size of a claim, and has a marker in place of the claim's kind.
        for Mac(octets) in macs {
            entries.put_slice(octets);
            entries.put_bytes(0, MAC_PADDING_LEN);
            entries.put_u8(MAC_KIND);
        }

        if entries.is_empty() {
            return vec![self.sign(message.has_api, &[])];
        }
        entries
            .chunks(MAX_ENTRIES * ENTRY_LEN)
            .map(|part| self.sign(message.has_api, part))
            .collect()
    }

    /// Builds one datagram from a header, the encoded `entries` and a signature, and advances the sequence number.
    /// `has_api` tells the receivers whether this agent reaches the API server.
    fn sign(&mut self, has_api: bool, entries: &[u8]) -> Vec<u8> {
        // A restarted agent keeps its key until the next reboot, so the time since boot keeps the numbers rising.
        self.sequence = boot_time().max(self.sequence + 1);

        let mut flags = FLAG_LISTS_MACS;
        if has_api {
            flags |= FLAG_HAS_API;
        }
        let entry_count = entries.len() / ENTRY_LEN;

        let mut bytes = PREFIX.to_vec();
        bytes.put_u8(flags);
        bytes.put_u16(entry_count as u16);
        bytes.put_slice(self.key_pair.public_key().as_ref());
        bytes.put_u64(self.sequence);
        bytes.put_slice(entries);

        let signature = self.key_pair.sign(&bytes);
        bytes.put_slice(signature.as_ref());
        bytes
    }
}

/// A message whose signature has not been checked.
pub(super) struct Envelope<'a> {
    pub(super) key: &'a Key,
    pub(super) sequence: u64,
    pub(super) signature: &'a [u8; SIGNATURE_LEN],
    flags: u8,
    signed: &'a [u8],
}

impl<'a> Envelope<'a> {
    /// Splits a datagram into its header fields, signed part and signature, without verifying it. Returns `None` if it
    /// is malformed.
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let rest = bytes.strip_prefix(&PREFIX)?;
        let (&flags, rest) = rest.split_first()?;
        let (&entry_count, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_first_chunk()?;
        let sequence = u64::from_be_bytes(*rest.first_chunk()?);

        let signed_length = HEADER_LEN + ENTRY_LEN * usize::from(u16::from_be_bytes(entry_count));
        let (signed, rest) = bytes.split_at_checked(signed_length)?;
        let signature = rest.first_chunk()?;
        Some(Self { key, sequence, signature, flags, signed })
    }

    /// Verifies the signature with the key in the header, and decodes the message. Returns `None` if it is forged.
    /// Claims of unknown kinds are skipped.
    pub(super) fn verify(&self) -> Option<Message> {
        UnparsedPublicKey::new(&ED25519, self.key).verify(self.signed, self.signature).ok()?;

        let mut claims = Vec::new();
        for entry in self.entries() {
            let mut entry = entry.as_slice();
            let lease = LeaseId(entry.get_u64());
            let epoch = entry.get_u32();
            if let Some(kind) = ClaimKind::of(entry.get_u8()) {
                claims.push((lease, Claim { kind, epoch }));
            }
        }

        let has_api = self.flags & FLAG_HAS_API != 0;
        Some(Message::new(has_api, claims))
    }

    /// The MAC addresses that the sender lists. Trust them only after [`Self::verify`] has succeeded.
    pub(super) fn macs(&self) -> Vec<Mac> {
        let mut macs = Vec::new();
        for entry in self.entries() {
            // An entry's last byte is its kind. One for a MAC address starts with that address.
            if entry.last() == Some(&MAC_KIND) {
                macs.extend(entry.first_chunk().copied().map(Mac));
            }
        }
        macs
    }

    fn entries(&self) -> &[[u8; ENTRY_LEN]] {
        let (entries, _remainder) = self.signed[HEADER_LEN..].as_chunks();
        entries
    }
}

/// Fuzzing entry: a claim from the network.
#[cfg(feature = "testing")]
pub fn claim(bytes: &[u8]) {
    if let Some(envelope) = Envelope::parse(bytes)
        && let Some(message) = envelope.verify()
    {
        assert!(message.claims.len() * ENTRY_LEN < bytes.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(claims: u32) -> Message {
        let claim =
            |epoch| (LeaseId(u64::from(epoch) << 32), Claim { kind: ClaimKind::Kept, epoch });
        Message::new(true, (0..claims).map(claim).collect())
    }

    #[test]
    fn long_messages_are_split_and_numbered() {
        let mut signer = Signer::new(&[7; 32]).unwrap();
        for (claims, parts) in [(0, 1), (80, 1), (300, 4)] {
            let datagrams = signer.encode(&message(claims), &BTreeSet::new());
            assert_eq!(datagrams.len(), parts);
            assert!(datagrams.iter().all(|it| it.len() <= 1280 - 48));
            let envelopes: Vec<_> =
                datagrams.iter().map(|it| Envelope::parse(it).unwrap()).collect();
            assert!(envelopes.is_sorted_by(|one, next| one.sequence < next.sequence));
            assert_eq!(format_key(envelopes[0].key), signer.public_key());
            let read = envelopes.iter().flat_map(|it| it.verify().unwrap().claims).collect();
            assert_eq!(Message::new(true, read), message(claims));
        }
    }

    #[test]
    fn any_changed_or_missing_byte_is_rejected() {
        let bytes =
            Signer::new(&[7; 32]).unwrap().encode(&message(2), &[Mac([2; 6])].into()).remove(0);
        let verify = |bytes: &[u8]| Envelope::parse(bytes)?.verify();
        assert_eq!(verify(&bytes), Some(message(2)));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!((verify(&changed), verify(&bytes[..at])), (None, None), "byte {at}");
        }
    }
}
