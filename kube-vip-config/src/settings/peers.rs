//! `vip_peers`: the hosts of a quorum.

use crate::config::Peer;
use crate::text::hosts::{Named, unlike_peers};
use crate::text::{quote, words};

/// The hosts of a list of `id:address:port`; `usual` is the port where none is written.
///
/// # Errors
/// The first word that names no host.
pub(super) fn named_peers(text: &str, usual: u16) -> Result<Vec<Peer>, String> {
    if let Some(message) = unlike_peers(text, false) {
        return Err(message);
    }
    let mut found: Vec<Peer> = Vec::new();
    for Named { id, address, port } in words::list(text).filter_map(Named::parse) {
        let unfit = |what, word| format!("{} is not {what}", quote(word));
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
