//! The last known MAC addresses of members.
//!
//! Neighbour entries fail while a link is down, and a peer's announcement can arrive before they are resolved again.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::view::{Hop, Mac};

/// One MAC address and host id for each IP address of a peer.
#[derive(Debug, Default)]
pub(crate) struct PeerMacs {
    by_address: BTreeMap<IpAddr, (Mac, String)>,
}

impl PeerMacs {
    /// Remembers the MAC address and id of the peer at each IP address in `hops`, which says how each address is
    /// reached. An address that is not a resolved neighbour at the moment keeps its last known entry.
    pub(crate) fn update(
        &mut self,
        hops: &BTreeMap<IpAddr, Hop>,
        peer_ids: &BTreeMap<Mac, String>,
    ) {
        let mut last_known = std::mem::take(&mut self.by_address);
        for (address, hop) in hops {
            let peer = match hop {
                Hop::Neighbour { mac, .. } => peer_ids.get(mac).map(|id| (*mac, id.clone())),
                _ => last_known.remove(address),
            };
            if let Some(peer) = peer {
                self.by_address.insert(*address, peer);
            }
        }
    }

    pub(crate) fn host(&self, mac: Mac) -> Option<&str> {
        self.by_address.values().find(|(known, _)| *known == mac).map(|(_, id)| id.as_str())
    }
}
