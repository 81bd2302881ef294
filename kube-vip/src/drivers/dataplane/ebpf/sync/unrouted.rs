//! Follows the networks to which this host has no route. They share `SOURCE_RANGES` with the frontends' ranges.

use std::time::{Duration, Instant};

use ipnet::IpNet;

use super::MapSync;
use crate::config::Protocol;
use crate::drivers::dataplane::ebpf::flow_tables::FlowTables;
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6, Version};
use crate::drivers::dataplane::ebpf::sys::SysError;
use crate::plan::DataPlane;

/// Routes vanish for a moment when a network manager restarts.
const GRACE: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Unrouted {
    pub(super) networks: Vec<IpNet>,
    pub(super) has_changed: bool,
    /// When the sessions from networks that have lost their route end.
    pub(super) deadline: Option<Instant>,
}

impl Unrouted {
    /// Once the grace period is over, removes the UDP sessions of the clients to which this host has lost its route,
    /// and so cannot reply. Their next datagram is sent back to the VIP's owner, which serves them itself.
    ///
    /// TCP connections are kept: removing one could only reset it, whereas it continues if the route returns.
    pub(super) fn end_sessions(
        &mut self,
        tables: &FlowTables,
        desired: &DataPlane,
    ) -> Result<(), SysError> {
        let is_due = self.deadline.is_some_and(|deadline| deadline <= Instant::now());
        if !is_due {
            return Ok(());
        }
        self.deadline = None;

        // Without a route to any peer, the whole uplink is down, and the sessions can continue when it returns.
        if self.has_route_to_any_peer(desired) {
            self.end_sessions_in::<V4>(tables)?;
            self.end_sessions_in::<V6>(tables)?;
        }
        Ok(())
    }

    /// Whether this host has a route to at least one of its peers.
    fn has_route_to_any_peer(&self, desired: &DataPlane) -> bool {
        let peers = desired.nodes.values().filter(|node| !node.local);
        let mut addresses = peers.filter_map(|node| node.addresses.first());
        addresses.any(|address| !self.is_unrouted(IpNet::from(*address)))
    }

    /// Removes the established UDP flows of IP version `V` whose client is in a network to which this host has no
    /// route.
    fn end_sessions_in<V: Version>(&self, tables: &FlowTables) -> Result<(), SysError> {
        tables.established::<V>().remove_if(|key: &V::Tuple, _: &V::Endpoint| {
            let (client, _, protocol) = V::parts(key);
            protocol == Protocol::Udp as u8 && self.is_unrouted(client.ip().into())
        })
    }

    /// Whether `other` lies within a network to which this host has no route. Those networks are sorted, and do not
    /// overlap.
    fn is_unrouted(&self, other: IpNet) -> bool {
        let after = self.networks.partition_point(|network| network.addr() <= other.addr());
        self.networks[..after].last().is_some_and(|network| network.contains(&other))
    }
}

impl MapSync {
    /// Sets the networks to which this host has no route, for the next [`apply`](Self::apply). If one is new, its UDP
    /// sessions end after a grace period.
    pub(crate) fn set_unrouted_networks(&mut self, networks: &[IpNet]) {
        let unrouted = &mut self.unrouted;
        if unrouted.networks == networks {
            return;
        }

        if networks.iter().any(|network| !unrouted.is_unrouted(*network)) {
            unrouted.deadline = Some(Instant::now() + GRACE);
        }
        unrouted.networks = networks.to_vec();
        unrouted.has_changed = true;
    }
}
