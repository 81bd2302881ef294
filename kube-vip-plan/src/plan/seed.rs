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

    // VRRP needs no list, and each host's would name only itself. Groups and VIPs may differ, and change.
    let config = &view.config;
    if config.remote_peers.is_empty() && config.election.vrrp().is_some_and(|vrrp| !vrrp.discovered)
    {
        return from(b"vrrp");
    }

    let mut peers: Vec<_> = config.peers().map(|peer| (&peer.id, &peer.addresses)).collect();
    peers.sort();

    // NUL is a safe separator: no name or address contains it.
    let mut text = Vec::new();
    for (id, addresses) in peers {
        text.extend(id.bytes());
        text.push(0);
        for address in addresses {
            text.extend(address.to_string().bytes());
        }
        text.push(0);
    }
    from(&text)
}

/// Hashes bytes to a seed.
pub fn from(text: &[u8]) -> u64 {
    let mut hash = FlowHash::new(START);
    for chunk in text.chunks(8) {
        let mut bytes = [0; 8];
        bytes[..chunk.len()].copy_from_slice(chunk);
        hash = hash.mix(u64::from_be_bytes(bytes));
    }
    hash.value()
}
