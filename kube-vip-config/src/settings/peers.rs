//! `vip_peers`: the hosts of a quorum.

use anyhow::{Error, Result, anyhow, bail};

use crate::config::Peer;
use crate::text::hosts::{PeerSpec, peer_list_error};
use crate::text::{quote, words};

/// Parses a comma-separated list of `id:address[:port]`. Entries with the same id become one peer with several
/// addresses. Fails at the first invalid entry.
pub(super) fn parse_peers(text: &str, default_port: u16) -> Result<Vec<Peer>> {
    let must_name_one_host = false;
    if let Some(message) = peer_list_error(text, must_name_one_host) {
        bail!(message);
    }

    let mut peers: Vec<Peer> = Vec::new();
    for PeerSpec { id, address, port } in words::list(text).filter_map(PeerSpec::parse) {
        let address = address.parse().map_err(|_| invalid(address, "an IP address"))?;
        let port = match port {
            Some(port) => port.parse().map_err(|_| invalid(port, "a port"))?,
            None => default_port,
        };

        if let Some(peer) = peers.iter_mut().find(|peer| peer.id == id) {
            peer.addresses.push(address);
        } else {
            peers.push(Peer {
                id: id.to_owned(),
                addresses: vec![address],
                port,
                pods: Vec::new(),
            });
        }
    }
    Ok(peers)
}

fn invalid(word: &str, expected: &str) -> Error {
    anyhow!("{} is invalid: expected {expected}", quote(word))
}
