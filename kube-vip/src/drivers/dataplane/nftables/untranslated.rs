//! Deletes the conntrack entries of connections that began before their VIP's NAT rules existed.
//!
//! NAT is decided on a connection's first packet, so all their retransmissions would be dropped in the chain
//! `missed`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::linux::netfilter::{Filter, NetfilterError};
use crate::plan::DataPlane;

/// The VIPs that were balanced at the last reconciliation.
#[derive(Default)]
pub(crate) struct Untranslated(BTreeSet<IpAddr>);

impl Untranslated {
    /// Deletes unreplied conntrack entries without NAT for newly balanced VIPs.
    pub(crate) fn delete_entries(&mut self, desired: &DataPlane) -> Result<(), NetfilterError> {
        let is_here =
            |vip: &IpAddr| desired.vips.get(vip).is_some_and(|it| it.held || it.grant.is_some());
        let here: BTreeSet<IpAddr> =
            desired.frontends.keys().map(|port| port.0).filter(is_here).collect();
        let ports =
            desired.frontends.keys().filter(|it| here.contains(&it.0) && !self.0.contains(&it.0));
        let ports: BTreeSet<(SocketAddr, u8)> =
            ports.map(|&(vip, port, protocol)| ((vip, port).into(), protocol as u8)).collect();
        if !ports.is_empty() {
            Filter::open()?.delete_connections(|it| {
                !it.is_replied
                    && it.server == it.target
                    && ports.contains(&(it.target, it.protocol))
            })?;
        }
        self.0 = here;
        Ok(())
    }
}
