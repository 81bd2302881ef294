//! `vip_peers`: the hosts of a quorum.

use anyhow::{Error, Result, anyhow, bail};

use crate::config::Peer;
use crate::text::hosts::{PeerSpec, peer_list_error};
use crate::text::{quote, words};

/// Parses a list of `id:address[:port]`. Fails at the first invalid entry.
pub(super) fn named_peers(text: &str, default_port: u16) -> Result<Vec<Peer>> {
    let is_local = false;
    if let Some(message) = peer_list_error(text, is_local) {
        bail!(message);
    }

    let mut found: Vec<Peer> = Vec::new();
    for PeerSpec { id, address, port } in words::list(text).filter_map(PeerSpec::parse) {
        let address = address.parse().map_err(|_| invalid(address, "an IP address"))?;
        let port = match port {
            Some(port) => port.parse().map_err(|_| invalid(port, "a port"))?,
            None => default_port,
        };

        match found.iter_mut().find(|peer| peer.id == id) {
            Some(peer) => peer.addresses.push(address),
            None => {
                found.push(Peer {
                    id: id.to_owned(),
                    addresses: vec![address],
                    port,
                    pods: Vec::new(),
                });
            }
        }
    }
    Ok(found)
}

fn invalid(word: &str, expected: &str) -> Error {
    anyhow!("{} is invalid: expected {expected}", quote(word))
}
