//! Deletes the conntrack entries of draining and failed backends.
//!
//! TCP connections close on their own, or are ended after `drainTimeout` or with their host. UDP flows never close, so
//! a client with a fixed source port would stay on a failed backend. That includes the flows that kube-proxy leaves
//! behind when a Service is deleted, because the next Service may get the same address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use kube_vip_common::frontend::Protocol;

use crate::config::TransportAddr;
use crate::linux::netfilter::{Filter, NetfilterError};
use crate::plan::{Backend, DataPlane, ForwardingPath};

/// A frontend and one of its backends.
type Member = (TransportAddr, SocketAddr);

/// Tracks draining backends between reconciliations.
#[derive(Default)]
pub(crate) struct DrainingBackends {
    /// The usable UDP backends; `None` before the first call.
    usable_udp: Option<BTreeSet<Member>>,
    known: BTreeSet<Member>,
    /// The backends that are routed to only for their open connections, as those of a silent host are.
    suspended: BTreeSet<Member>,
    vips: BTreeSet<IpAddr>,
    /// When each backend began to drain; `None` once its connections have been ended.
    since: BTreeMap<Member, Option<Instant>>,
}

impl DrainingBackends {
    /// Deletes the conntrack entries of timed-out drains, unusable UDP backends, and UDP flows to removed VIPs.
    pub(crate) fn delete_stale_flows(&mut self, desired: &DataPlane) -> Result<(), NetfilterError> {
        let usable_udp = members(desired, |protocol, backend| {
            protocol == Protocol::Udp
                && !backend.excluded
                && !matches!(backend.way, ForwardingPath::None(_))
        });
        let mut ended = self.track_drains(desired);

        // A silent host loses its path when it counts as dead. Another backend then resets its clients.
        let unreachable = members(desired, |_, backend| {
            backend.weight > 0 && matches!(backend.way, ForwardingPath::None(_))
        });
        ended.extend(self.suspended.intersection(&unreachable));
        self.suspended = members(desired, |_, backend| {
            backend.weight == 0 && matches!(backend.way, ForwardingPath::Kernel(_))
        });

        self.vips.extend(desired.vips.keys());
        let removed: BTreeSet<IpAddr> =
            self.vips.iter().copied().filter(|vip| !desired.vips.contains_key(vip)).collect();

        let has_udp_changed = match &self.usable_udp {
            Some(previous) => *previous != usable_udp,
            // The first call also scans for a previous agent's UDP flows.
            None => !usable_udp.is_empty(),
        };
        if !ended.is_empty() || !removed.is_empty() || has_udp_changed {
            delete_flows(desired, &ended, &removed, &usable_udp)?;
            self.vips.retain(|vip| !removed.contains(vip));
            self.since.extend(ended.into_iter().map(|member| (member, None)));
        }

        self.usable_udp = Some(usable_udp);
        Ok(())
    }

    /// Records when each backend began to drain, and returns those whose drain has timed out.
    fn track_drains(&mut self, desired: &DataPlane) -> BTreeSet<Member> {
        let serving = members(desired, |_, backend| backend.weight > 0);
        self.known.extend(members(desired, |_, _| true));
        self.since.retain(|member, _| !serving.contains(member));

        let now = Instant::now();
        for member in self.known.difference(&serving) {
            self.since.entry(*member).or_insert(Some(now));
        }

        let Some(timeout) = desired.drain_timeout else { return BTreeSet::new() };
        self.since
            .iter()
            .filter(|(_, since)| since.is_some_and(|since| now - since >= timeout))
            .map(|(member, _)| *member)
            .collect()
    }
}

fn members(desired: &DataPlane, is_wanted: fn(Protocol, &Backend) -> bool) -> BTreeSet<Member> {
    let mut members = BTreeSet::new();
    for (port, frontend) in desired.frontends.iter() {
        let (_, _, protocol) = *port;
        for (address, backend) in &frontend.backends {
            if is_wanted(protocol, backend) {
                members.insert((*port, *address));
            }
        }
    }
    members
}

/// Deletes all flows to the `ended` backends, and the UDP flows to backends that are not usable.
fn delete_flows(
    desired: &DataPlane,
    ended: &BTreeSet<Member>,
    removed_vips: &BTreeSet<IpAddr>,
    usable_udp: &BTreeSet<Member>,
) -> Result<(), NetfilterError> {
    Filter::open()?.delete_connections(|connection| {
        let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
        let protocol = protocols.into_iter().find(|known| *known as u8 == connection.protocol);
        let Some(protocol) = protocol else { return false };

        let vip = connection.target.ip();
        let port = (vip, connection.target.port(), protocol);
        let member = (port, connection.server);

        // A flow without DNAT goes to another host that owns the VIP.
        let is_ours = (desired.frontends.contains_key(&port) || removed_vips.contains(&vip))
            && connection.server != connection.target;
        let is_lost = protocol == Protocol::Udp && is_ours && !usable_udp.contains(&member);
        ended.contains(&member) || is_lost
    })?;
    Ok(())
}
