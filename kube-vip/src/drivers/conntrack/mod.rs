//! Deletes the conntrack entries that would keep clients from the service proxy, and applies `flush-conntrack`.
//!
//! NAT is decided on a flow's first packet. If that arrives before the proxy's rules, the flow stays untranslated for
//! as long as its client keeps sending. Likewise, a UDP flow from an earlier time with the same address stays with a
//! Pod that may be long gone.

mod published;
mod schedule;
mod sweeps;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kube_vip_kubernetes::services::Services;
use tokio::task::{JoinHandle, block_in_place, spawn_blocking};
use tokio::time::Instant;

use self::published::newly_published_udp_ports;
use self::schedule::Schedule;
use super::{Driver, Outcome, Step, Transition, done};
use crate::config::{NatSource, Protocol, ServicePorts};
use crate::linux::netfilter;
use crate::plan::{DataPlane, Desired};

/// A new UDP port that has no endpoints within this time is left to the proxy, which cleans up when it gets some.
const ENDPOINTS_TIMEOUT: Duration = Duration::from_secs(10);

/// This long after a port has left the proxy, no handshake is under way through it.
const HANDSHAKE_TIME: Duration = Duration::from_secs(2);

/// A host that regains an address within this time is no new owner, and still has its connections.
const RETURN_TIME: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(crate) struct Conntrack {
    /// The current Service ports; `None` before the first plan.
    ports: Option<ServicePorts>,
    /// The Services as last seen, for their statuses; `None` until they are listed.
    services: Option<Services>,
    /// The ports that have recently come to this host's proxy.
    newly_proxied_ports: Schedule,
    /// The UDP ports that have recently entered a Service's status.
    newly_published_ports: Schedule,
    /// When each new UDP port of a Service appeared, until its entries are compared with its endpoints.
    unchecked_udp_ports: BTreeMap<SocketAddr, Instant>,
    /// When each TCP port has left the proxy.
    formerly_proxied_ports: BTreeMap<SocketAddr, Instant>,
    sweep: Option<JoinHandle<()>>,
    /// When this host gave up each address.
    released_addresses: BTreeMap<IpAddr, Instant>,
}

impl Driver for Conntrack {
    /// Deletes the conntrack entries that a new plan makes stale, at the moment when it takes effect.
    ///
    /// Also notes the ports that move to or from the service proxy (kube-proxy), and the VIPs that this host gives up.
    /// `tick` deletes the entries of those ports later.
    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        self.flush_new_addresses(transition, outcome);
        self.record_new_udp_ports(transition);
        self.record_formerly_proxied_ports(transition);

        // An entry without NAT would keep its client from being translated by the proxy's rules.
        let handed_over = ports_handed_to_proxy(transition);
        if !handed_over.is_empty() {
            block_in_place(|| sweeps::delete_untranslated(&handed_over));
        }
        for port in handed_over {
            self.newly_proxied_ports.add(port);
        }

        for held in transition.from.addresses.difference(&transition.to.addresses) {
            self.released_addresses.insert(held.address, Instant::now());
        }
    }

    /// Flushes the conntrack entries of the VIPs that were added only after the switch to the new plan.
    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        self.flush_new_addresses(transition, outcome);
        done()
    }

    /// Runs once a second, and starts at most one sweep of the conntrack table in the background.
    ///
    /// Ports that have recently come to the service proxy are swept several times. New UDP ports are compared with their
    /// endpoints once. The ports that have left the proxy are swept once, when no other sweep is due.
    fn tick(&mut self, desired: &Desired) -> Step<'_> {
        // A host that regains an address after this time counts as a new owner.
        self.released_addresses.retain(|_, time| time.elapsed() < RETURN_TIME);
        if self.sweep.as_ref().is_some_and(|sweep| !sweep.is_finished()) {
            return done();
        }

        let proxied_ports = self.newly_proxied_ports.advance();
        let mut published_ports = self.newly_published_ports.advance();
        published_ports.retain(|port| self.loses_untranslated_flows(*port, &desired.dataplane));
        let endpoints = self.take_endpoints_of_unchecked_ports();
        if !proxied_ports.is_empty() || !published_ports.is_empty() || !endpoints.is_empty() {
            self.sweep = Some(spawn_blocking(move || {
                sweeps::delete_flows_to_former_pods(&endpoints);
                sweeps::delete_untranslated(&proxied_ports);
                sweeps::delete_unanswered_datagrams(&published_ports);
            }));
        } else {
            let due = self
                .formerly_proxied_ports
                .extract_if(.., |_, time| time.elapsed() >= HANDSHAKE_TIME);
            let ports: BTreeSet<_> = due.map(|(port, _)| port).collect();
            if !ports.is_empty() {
                self.sweep = Some(spawn_blocking(move || sweeps::delete_unanswered_syns(&ports)));
            }
        }

        self.unchecked_udp_ports.retain(|_, time| time.elapsed() < ENDPOINTS_TIMEOUT);
        done()
    }
}

impl Conntrack {
    /// Takes note of a change of endpoints that was applied without a new plan.
    pub(crate) fn update_endpoints(&mut self, ports: &ServicePorts) {
        self.ports = Some(ports.clone());
    }

    /// Takes note of the Services' statuses. The service proxy starts to serve an address when it appears there, but
    /// deletes no conntrack entries at that point.
    pub(crate) fn update_services(&mut self, services: Services) {
        let is_first_list = self.services.is_none();
        let before = self.services.take().unwrap_or_default();

        for port in newly_published_udp_ports(&before, &services) {
            self.newly_published_ports.add(port);
            // The ports of the first list are new only to this process.
            if !is_first_list {
                self.unchecked_udp_ports.insert(port, Instant::now());
            }
        }
        self.services = Some(services);
    }

    /// Whether the datagrams to a UDP port end on this host unless the service proxy translates them. Other hosts pass
    /// them on to the address's owner.
    fn loses_untranslated_flows(&self, port: SocketAddr, dataplane: &DataPlane) -> bool {
        let Some(ports) = &self.ports else { return false };
        let Some(balancer) = ports.get(&(port.ip(), port.port(), Protocol::Udp)) else {
            return false;
        };
        if dataplane.vips.get(&port.ip()).is_some_and(|vip| vip.held) {
            return true;
        }

        // With policy Local, kube-proxy drops them on a node without an endpoint.
        let is_policy_local = balancer.nat_source == NatSource::Nobody;
        let this_node = dataplane.local().map(|(name, _)| name.as_str());
        let has_local_endpoint =
            balancer.serving_endpoints().any(|backend| backend.node.as_deref() == this_node);
        is_policy_local && !has_local_endpoint
    }

    /// Returns the endpoints of each new UDP port that has any, and counts those ports as checked. The others wait,
    /// because their EndpointSlices may not have been read yet.
    fn take_endpoints_of_unchecked_ports(&mut self) -> BTreeMap<SocketAddr, BTreeSet<SocketAddr>> {
        let mut by_port = BTreeMap::new();
        let Some(ports) = &self.ports else { return by_port };

        for port in self.unchecked_udp_ports.keys() {
            let Some(balancer) = ports.get(&(port.ip(), port.port(), Protocol::Udp)) else {
                continue;
            };
            let endpoints: BTreeSet<SocketAddr> = balancer
                .serving_endpoints()
                .filter(|backend| backend.address.is_ipv4() == port.is_ipv4())
                .map(|backend| SocketAddr::new(backend.address, backend.port))
                .collect();
            if !endpoints.is_empty() {
                by_port.insert(*port, endpoints);
            }
        }

        self.unchecked_udp_ports.retain(|port, _| !by_port.contains_key(port));
        by_port
    }

    /// Applies the option `flush-conntrack`: deletes the conntrack entries of the VIPs that are new to this host.
    fn flush_new_addresses(&self, transition: &Transition<'_>, outcome: &mut Outcome) {
        let mut addresses_to_flush = Vec::new();
        for held in std::mem::take(&mut outcome.added) {
            let has_flush_option =
                transition.config.vips.get(&held.address).is_some_and(|vip| vip.flushed);
            // A host that had the address a moment ago still has its connections, which must survive.
            let was_held_recently = self.released_addresses.contains_key(&held.address);
            if !has_flush_option || was_held_recently {
                continue;
            }

            // `outcome.added` also has addresses whose lifetime was only extended, as after a restart.
            let link = transition.view.links.get(held.interface.as_str());
            let was_present = link
                .is_some_and(|link| link.addresses.iter().any(|net| net.addr() == held.address));
            if !was_present {
                addresses_to_flush.push(held.address);
            }
        }

        netfilter::delete_connections(&addresses_to_flush, |flow| {
            let [original_source, ..] = flow.addresses;
            let original_destination = flow.target;

            // The service proxy translates its own node's clients wherever the address is, so these are not stale.
            let is_translated = flow.server != original_destination;
            if is_translated
                && addresses_to_flush.contains(&original_destination.ip())
                && transition.to.dataplane.is_local_client(original_source)
            {
                return false;
            }

            // For a VIP with egress, its Service decides which entries are deleted.
            for egress in transition.config.egress.services.values() {
                if egress.vips.iter().any(|vip| flow.addresses.contains(vip)) {
                    return egress.flushes(flow.protocol, original_source, original_destination);
                }
            }
            true
        });
    }

    /// Records the time at which a TCP port moves from the service proxy (kube-proxy) back to the eBPF programs, so
    /// that its unanswered conntrack entries can be deleted later. Forgets a port that is delegated to the proxy again.
    fn record_formerly_proxied_ports(&mut self, transition: &Transition<'_>) {
        let old_frontends = &transition.from.dataplane.frontends;
        let new_frontends = &transition.to.dataplane.frontends;
        for change in old_frontends.changes(new_frontends) {
            let (vip, port, Protocol::Tcp) = *change.key else { continue };
            let port = SocketAddr::new(vip, port);
            let Some(new) = change.new else { continue };

            let was_delegated = change.old.is_some_and(|old| old.delegated.is_some());
            if new.delegated.is_some() {
                self.formerly_proxied_ports.remove(&port);
            } else if was_delegated && transition.has_programs {
                self.formerly_proxied_ports.insert(port, Instant::now());
            }
        }
    }

    /// Notes the UDP ports that are new, or whose address is new to this host, if the service proxy serves any client.
    ///
    /// Their conntrack entries are deleted over the next seconds. A datagram that arrives before the proxy's rules
    /// would otherwise leave its flow untranslated for as long as the client keeps sending.
    fn record_new_udp_ports(&mut self, transition: &Transition<'_>) {
        let ports = &transition.view.ports;
        let is_first_plan = self.ports.is_none();
        let before = self.ports.replace(ports.clone()).unwrap_or_default();

        // Even at a balanced port, the proxy serves this node's own UDP clients. The ports of the first plan are new
        // only to this process, and its endpoints may come from an outdated file.
        let may_have_proxy = transition.view.has_service_proxy || !transition.has_programs;
        let may_have_local_flows = may_have_proxy && !is_first_plan;

        for change in before.changes(ports) {
            let (address, number, protocol) = *change.key;
            if change.old.is_some() || protocol != Protocol::Udp {
                continue;
            }

            let port = SocketAddr::new(address, number);
            if may_have_local_flows {
                self.unchecked_udp_ports.insert(port, Instant::now());
            }
            if is_proxied(transition, port) {
                self.newly_proxied_ports.add(port);
            }
        }

        // An untranslated flow of this node's Pods has worked through the former owner, and would now be refused.
        for port in udp_ports_taken_over(transition) {
            if may_have_local_flows || is_proxied(transition, port) {
                self.newly_proxied_ports.add(port);
            }
        }
    }
}

/// Whether the service proxy serves all clients of a UDP port: it is delegated, or eBPF is not in use.
fn is_proxied(transition: &Transition<'_>, port: SocketAddr) -> bool {
    let key = (port.ip(), port.port(), Protocol::Udp);
    let frontend = transition.to.dataplane.frontends.get(&key);
    let is_delegated = frontend.is_some_and(|frontend| frontend.delegated.is_some());
    is_delegated || !transition.has_programs
}

/// Returns the UDP ports at the addresses that are newly assigned to this host.
fn udp_ports_taken_over(transition: &Transition<'_>) -> Vec<SocketAddr> {
    let mut taken_over = Vec::new();
    for held in transition.to.addresses.difference(&transition.from.addresses) {
        // Ports are sorted by address first, and this is the lowest possible key with that address.
        let lowest_key = (held.address, 0, Protocol::Tcp);
        for (&(address, number, protocol), _) in transition.view.ports.starting_at(&lowest_key) {
            if address != held.address {
                break;
            }
            if protocol == Protocol::Udp {
                taken_over.push(SocketAddr::new(address, number));
            }
        }
    }
    taken_over
}

/// Returns the ports that kube-vip has balanced so far and now leaves to the service proxy (kube-proxy). Only VIPs that
/// are assigned to this host count.
fn ports_handed_to_proxy(transition: &Transition<'_>) -> BTreeSet<SocketAddr> {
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
