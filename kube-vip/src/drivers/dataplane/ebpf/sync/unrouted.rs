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
    /// Ends the UDP sessions that get no reply, so that their next datagram returns to the owner.
    ///
    /// A TCP connection could only be reset, so it waits for the route.
    pub(super) fn end_sessions(
        &mut self,
        tables: &FlowTables,
        desired: &DataPlane,
    ) -> Result<(), SysError> {
        let is_due = self.deadline.take_if(|deadline| *deadline <= Instant::now()).is_some();
        if is_due && self.reaches_peer(desired) {
            self.end_sessions_in::<V4>(tables)?;
            self.end_sessions_in::<V6>(tables)?;
        }
        Ok(())
    }

    /// Otherwise the uplink is down, and the sessions continue when it returns.
    fn reaches_peer(&self, desired: &DataPlane) -> bool {
        let peers = desired.nodes.values().filter(|node| !node.local);
        let mut addresses = peers.filter_map(|node| node.addresses.first());
        addresses.any(|address| !self.contains((*address).into()))
    }

    fn end_sessions_in<V: Version>(&self, tables: &FlowTables) -> Result<(), SysError> {
        tables.established::<V>().remove_if(|key: &V::Tuple, _: &V::Endpoint| {
            let (client, _, protocol) = V::parts(key);
            protocol == Protocol::Udp as u8 && self.contains(client.ip().into())
        })
    }

    /// The networks are sorted, and do not overlap.
    fn contains(&self, other: IpNet) -> bool {
        let after = self.networks.partition_point(|network| network.addr() <= other.addr());
        self.networks[..after].last().is_some_and(|network| network.contains(&other))
    }
}

impl MapSync {
    /// Takes effect with the next [`apply`](Self::apply).
    pub(crate) fn set_unrouted_networks(&mut self, networks: &[IpNet]) {
        let unrouted = &mut self.unrouted;
        if unrouted.networks == networks {
            return;
        }

        if networks.iter().any(|network| !unrouted.contains(*network)) {
            unrouted.deadline = Some(Instant::now() + GRACE);
        }
        unrouted.networks = networks.to_vec();
        unrouted.has_changed = true;
    }
}
