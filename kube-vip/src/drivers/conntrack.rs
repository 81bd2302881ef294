//! Deletes the conntrack entries that would keep clients from the service proxy, and applies `flush-conntrack`.
//!
//! NAT is decided on a flow's first packet. If that arrives before the proxy's rules, the flow stays untranslated for
//! as long as its client keeps sending.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::task::{JoinHandle, block_in_place, spawn_blocking};
use tokio::time::Instant;
use tracing::warn;

use super::{Driver, Outcome, Step, Transition, done};
use crate::config::{Protocol, ServicePorts, TransportAddr};
use crate::linux::netfilter::{self, Filter};
use crate::plan::Desired;

/// The proxy's rules follow the Service's status, so a new port is swept this many seconds later.
const SWEEP_SECONDS: [u32; 6] = [1, 2, 3, 4, 6, 10];

/// This long after a port has left the proxy, no handshake is under way through it.
const HANDSHAKE_TIME: Duration = Duration::from_secs(2);

/// A host that regains an address within this time is no new owner, and still has its connections.
const RETURN_TIME: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(crate) struct Conntrack {
    ports: ServicePorts,
    /// The ports that have recently come to this host's proxy, each with its age in seconds.
    new_ports: BTreeMap<SocketAddr, u32>,
    /// When each TCP port has left the proxy.
    returned_ports: BTreeMap<SocketAddr, Instant>,
    sweep: Option<JoinHandle<()>>,
    /// When this host gave up each address.
    released: BTreeMap<IpAddr, Instant>,
}

impl Driver for Conntrack {
    /// Deletes the entries that the new plan makes stale, and notes the ports that need later sweeps.
    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        self.flush(transition, outcome);
        self.record_new_udp_ports(transition);
        self.record_returned_ports(transition);

        let delegated = newly_delegated_ports(transition);
        if !delegated.is_empty() {
            block_in_place(|| delete_untranslated(&delegated));
            self.new_ports.extend(delegated.into_iter().map(|port| (port, 0)));
        }

        for held in transition.from.addresses.difference(&transition.to.addresses) {
            self.released.insert(held.address, Instant::now());
        }
    }

    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        self.flush(transition, outcome);
        done()
    }

    /// Starts at most one sweep in the background: for the new ports if one is due, otherwise for the returned ports.
    fn tick(&mut self, _: &Desired) -> Step<'_> {
        self.released.retain(|_, time| time.elapsed() < RETURN_TIME);
        if self.sweep.as_ref().is_some_and(|sweep| !sweep.is_finished()) {
            return done();
        }

        for age in self.new_ports.values_mut() {
            *age += 1;
        }
        if self.new_ports.values().any(|age| SWEEP_SECONDS.contains(age)) {
            let ports = self.new_ports.keys().copied().collect();
            self.sweep = Some(spawn_blocking(move || delete_untranslated(&ports)));
        } else {
            let due =
                self.returned_ports.extract_if(.., |_, time| time.elapsed() >= HANDSHAKE_TIME);
            let ports: BTreeSet<_> = due.map(|(port, _)| port).collect();
            if !ports.is_empty() {
                self.sweep = Some(spawn_blocking(move || delete_unanswered(&ports)));
            }
        }

        // Forget the ports that have had their last sweep.
        self.new_ports.retain(|_, age| SWEEP_SECONDS.iter().any(|second| second > age));
        done()
    }
}

impl Conntrack {
    /// Applies `flush-conntrack`: deletes the entries of the addresses that are new to this host.
    fn flush(&self, transition: &Transition<'_>, outcome: &mut Outcome) {
        let mut flushed = Vec::new();
        for held in std::mem::take(&mut outcome.added) {
            let is_requested =
                transition.config.vips.get(&held.address).is_some_and(|vip| vip.flushed);
            if !is_requested || self.released.contains_key(&held.address) {
                continue;
            }

            // The list includes addresses whose lifetime was only extended, as after a restart.
            let link = transition.view.links.get(held.interface.as_str());
            let was_present = link
                .is_some_and(|link| link.addresses.iter().any(|net| net.addr() == held.address));
            if !was_present {
                flushed.push(held.address);
            }
        }

        // For a VIP with egress, its Service decides which entries are deleted.
        netfilter::delete_connections(&flushed, |flow| {
            let [client, ..] = flow.addresses;
            for egress in transition.config.egress.services.values() {
                if egress.vips.iter().any(|vip| flow.addresses.contains(vip)) {
                    return egress.flushes(flow.protocol, client, flow.target);
                }
            }
            true
        });
    }

    /// Notes when a TCP port returns from the service proxy to the eBPF programs, and forgets one that is delegated
    /// again.
    fn record_returned_ports(&mut self, transition: &Transition<'_>) {
        for change in
            transition.from.dataplane.frontends.changes(&transition.to.dataplane.frontends)
        {
            let (vip, port, Protocol::Tcp) = *change.key else { continue };
            let port = SocketAddr::new(vip, port);
            let Some(new) = change.new else { continue };

            let was_delegated = change.old.is_some_and(|old| old.delegated.is_some());
            if new.delegated.is_some() {
                self.returned_ports.remove(&port);
            } else if was_delegated && transition.has_programs {
                self.returned_ports.insert(port, Instant::now());
            }
        }
    }

    /// Notes the UDP ports that are new, or whose address is new to this host, if the service proxy serves them.
    fn record_new_udp_ports(&mut self, transition: &Transition<'_>) {
        let ports = &transition.view.ports;
        let before = std::mem::replace(&mut self.ports, ports.clone());

        let created = before.changes(ports).filter(|change| change.old.is_none());
        let mut candidates: Vec<TransportAddr> = created.map(|change| *change.key).collect();
        for held in transition.to.addresses.difference(&transition.from.addresses) {
            // Ports are sorted by their address first.
            for (port, _) in ports.starting_at(&(held.address, 0, Protocol::Tcp)) {
                let (address, ..) = *port;
                if address != held.address {
                    break;
                }
                candidates.push(*port);
            }
        }

        for port @ (address, number, protocol) in candidates {
            let frontend = transition.to.dataplane.frontends.get(&port);
            let is_proxied = !transition.has_programs
                || frontend.is_some_and(|frontend| frontend.delegated.is_some());
            if protocol == Protocol::Udp && is_proxied {
                self.new_ports.insert(SocketAddr::new(address, number), 0);
            }
        }
    }
}

/// The existing ports of held VIPs that this transition hands to the service proxy.
fn newly_delegated_ports(transition: &Transition<'_>) -> BTreeSet<SocketAddr> {
    let after = &transition.to.dataplane;
    let mut ports = BTreeSet::new();
    for change in transition.from.dataplane.frontends.changes(&after.frontends) {
        let (vip, port, _) = *change.key;
        if change.old.is_some_and(|old| old.delegated.is_none())
            && change.new.is_some_and(|new| new.delegated.is_some())
            && after.vips.get(&vip).is_some_and(|vip| vip.held)
        {
            ports.insert(SocketAddr::new(vip, port));
        }
    }
    ports
}

/// Deletes the entries to `ports` that have no NAT, except those of open connections.
fn delete_untranslated(ports: &BTreeSet<SocketAddr>) {
    let result = Filter::open().and_then(|filter| {
        filter.delete_connections(|flow| {
            // A UDP entry has replies if this host has routed its datagrams to an earlier owner.
            let is_open = flow.is_replied && flow.protocol != Protocol::Udp as u8;
            !is_open && flow.server == flow.target && ports.contains(&flow.target)
        })
    });
    if let Err(error) = result {
        warn!(%error, "failed to delete stale conntrack entries; a client that keeps its source port may be refused");
    }
}

/// Deletes the entries of TCP connections to `ports` that have seen no reply. The proxy may have sent a SYN to a silent
/// node. Its entry lasts two minutes, and would lead that client's port to the same Pod whenever the kernel gets its
/// packets again.
fn delete_unanswered(ports: &BTreeSet<SocketAddr>) {
    let result = Filter::open().and_then(|filter| {
        filter.delete_connections(|flow| {
            flow.protocol == Protocol::Tcp as u8 && !flow.is_replied && ports.contains(&flow.target)
        })
    });
    if let Err(error) = result {
        warn!(%error, "failed to delete the conntrack entries of unanswered connections");
    }
}
