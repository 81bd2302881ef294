//! Derives the Maglev hash seed, which must be equal on all hosts.

use kube_vip_common::hash::FlowHash;

use crate::view::View;

/// "kube-vip" as a number, so that an empty list is not a weak key.
const START: u64 = u64::from_be_bytes(*b"kube-vip");

/// Derives the seed of the flow hash, which must be equal on all hosts so that they choose the same backends.
///
/// It is the shared secret, if there is one, and then survives membership changes. Otherwise it is a hash of the sorted
/// list of hosts, or a constant for VRRP hosts without such a list.
pub(super) fn from_view(view: &View) -> u64 {
    if let Some(secret) = view.secret {
        return secret;
    }

    // With VRRP, hosts need not list their peers. Each host would then hash only its own name, and get a different
    // seed. The VRRP groups and VIPs may also differ between hosts, so a constant is hashed instead. In Kubernetes the
    // peers are `discovered` from the Nodes, so all hosts get the same list.
    let config = &view.config;
    if config.remote_peers.is_empty() && config.election.vrrp().is_some_and(|vrrp| !vrrp.discovered)
    {
        return hash_to_seed(b"vrrp");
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
    hash_to_seed(&text)
}

/// Hashes bytes to a seed.
pub fn hash_to_seed(text: &[u8]) -> u64 {
    let mut hash = FlowHash::new(START);
    for chunk in text.chunks(8) {
        let mut bytes = [0; 8];
        bytes[..chunk.len()].copy_from_slice(chunk);
        hash = hash.mix(u64::from_be_bytes(bytes));
    }
    hash.value()
}
