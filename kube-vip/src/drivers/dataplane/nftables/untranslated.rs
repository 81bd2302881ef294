//! Deletes the conntrack entries of connections that began before their VIP's NAT rules existed.
//!
//! NAT is decided on a connection's first packet, so all their retransmissions would be dropped in the chain
//! `missed`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::linux::netfilter::{Filter, NetfilterError};
use crate::plan::DataPlane;

#[derive(Default)]
pub(crate) struct Untranslated {
    /// The VIPs that were balanced at the last reconciliation.
    balanced_vips: BTreeSet<IpAddr>,
}

impl Untranslated {
    /// Deletes the conntrack entries of connections that began just before this host started to balance their VIP. NAT
    /// is decided on a connection's first packet, so their retransmissions would otherwise never reach a backend.
    pub(crate) fn delete_entries(&mut self, desired: &DataPlane) -> Result<(), NetfilterError> {
        let mut balanced_vips = BTreeSet::new();
        let mut new_frontends = BTreeSet::new();
        for &(address, port, protocol) in desired.frontends.keys() {
            // This host balances a VIP that is assigned to one of its interfaces, or for which it was elected.
            let is_balanced =
                desired.vips.get(&address).is_some_and(|vip| vip.held || vip.grant.is_some());
            if !is_balanced {
                continue;
            }

            balanced_vips.insert(address);
            let was_balanced = self.balanced_vips.contains(&address);
            if !was_balanced {
                new_frontends.insert((SocketAddr::new(address, port), protocol as u8));
            }
        }

        if !new_frontends.is_empty() {
            Filter::open()?.delete_connections(|connection| {
                let original_destination = connection.target;
                let destination_after_nat = connection.server;
                let is_untranslated = destination_after_nat == original_destination;
                !connection.is_replied
                    && is_untranslated
                    && new_frontends.contains(&(original_destination, connection.protocol))
            })?;
        }

        self.balanced_vips = balanced_vips;
        Ok(())
    }
}
