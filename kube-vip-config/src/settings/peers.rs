//! `vip_peers`: the hosts of a quorum.

use crate::config::Peer;
use crate::text::hosts::{PeerSpec, peer_list_error};
use crate::text::{quote, words};

/// Parses a list of `id:address[:port]`, with `usual` as the default port. Fails at the first invalid entry.
pub(super) fn named_peers(text: &str, usual: u16) -> Result<Vec<Peer>, String> {
    if let Some(message) = peer_list_error(text, false) {
        return Err(message);
    }
    let mut found: Vec<Peer> = Vec::new();
    for PeerSpec { id, address, port } in words::list(text).filter_map(PeerSpec::parse) {
        let unfit = |what, word| format!("{} is invalid: expected {what}", quote(word));
        let address = address.parse().map_err(|_| unfit("an IP address", address))?;
        let port =
            port.map_or(Ok(usual), |port| port.parse().map_err(|_| unfit("a port", port)))?;
        match found.iter_mut().find(|peer| peer.id == id) {
            Some(peer) => peer.addresses.push(address),
            None => {
                let (id, addresses) = (id.to_owned(), vec![address]);
                found.push(Peer { id, addresses, port, pods: Vec::new() });
            }
        }
    }
    Ok(found)
}
