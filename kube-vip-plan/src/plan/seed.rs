//! Derives the Maglev hash seed, which must be equal on all hosts.

use kube_vip_common::hash::FlowHash;

use crate::view::View;

/// "kube-vip" as a number, so that an empty list is not a weak key.
const START: u64 = u64::from_be_bytes(*b"kube-vip");

/// Derives the seed from the shared secret, so that it survives membership changes, or else from the sorted host
/// list.
pub(super) fn of(view: &View) -> u64 {
    if let Some(secret) = view.secret {
        return secret;
    }
    let mut peers: Vec<_> = view.config.peers().map(|peer| (&peer.id, &peer.addresses)).collect();
    peers.sort();
    let text: Vec<u8> = peers
        .iter()
        .flat_map(|(id, addresses)| {
            let addresses = addresses.iter().flat_map(|ip| ip.to_string().into_bytes());
            // NUL is a safe separator: no name or address contains it.
            id.bytes().chain([0]).chain(addresses).chain([0])
        })
        .collect();
    from(&text)
}

/// Hashes bytes to a seed.
pub fn from(text: &[u8]) -> u64 {
    let word = |chunk: &[u8]| {
        let mut bytes = [0; 8];
        bytes[..chunk.len()].copy_from_slice(chunk);
        u64::from_be_bytes(bytes)
    };
    text.chunks(8).fold(FlowHash::new(START), |hash, chunk| hash.mix(word(chunk))).value()
}
