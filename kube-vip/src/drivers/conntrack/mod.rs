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
use crate::linux::netfilter::{self, Connection};
use crate::plan::{DataPlane, Desired, HeldAddress};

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
    sweeps_of_proxied_ports: Schedule,
    /// The UDP ports that have recently entered a Service's status.
    sweeps_of_published_ports: Schedule,
    /// When each new UDP port of a Service appeared, until its entries are compared with its endpoints.
    udp_ports_awaiting_endpoints: BTreeMap<SocketAddr, Instant>,
    /// When each TCP port has left the proxy.
    formerly_proxied_ports: BTreeMap<SocketAddr, Instant>,
    sweep: Option<JoinHandle<()>>,
    /// When this host gave up each address.
    released_addresses: BTreeMap<IpAddr, Instant>,
}

impl Driver for Conntrack {
    /// Deletes the conntrack entries that a new plan makes stale, at the moment when it takes effect. Those are the
    /// entries of new VIPs with `flush-conntrack`, and of ports that move to the service proxy (kube-proxy).
    ///
    /// Also records the ports whose entries `tick` deletes later: new UDP ports, and ports that move to or from the
    /// proxy. Finally records the VIPs that this host gives up.
    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        self.flush_new_addresses(transition, outcome);
        self.record_new_udp_ports(transition);
        self.record_formerly_proxied_ports(transition);
        self.delete_entries_of_ports_handed_to_proxy(transition);

        for released in transition.from.addresses.difference(&transition.to.addresses) {
            self.released_addresses.insert(released.address, Instant::now());
        }
    }

    /// The last step of applying a plan. Some new VIPs are assigned only in this step, so their conntrack entries are
    /// flushed here.
    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        self.flush_new_addresses(transition, outcome);
        done()
    }

    /// Runs once a second. Unless a sweep of the conntrack table is still running, it starts at most one in the
    /// background, which deletes stale entries.
    ///
    /// Ports that the service proxy (kube-proxy) has begun to serve are swept first. Ports that it has stopped serving
    /// wait for a tick without such a sweep. Outdated records of VIPs and ports are dropped too.
    fn tick(&mut self, desired: &Desired) -> Step<'_> {
        // Forget the VIPs that this host gave up a while ago. If it regains one, it counts as a new owner.
        self.released_addresses.retain(|_, released_at| released_at.elapsed() < RETURN_TIME);
        if self.sweep.as_ref().is_some_and(|sweep| !sweep.is_finished()) {
            return done();
        }

        if let Some(sweep) = self.start_sweep_of_new_ports(&desired.dataplane) {
            self.sweep = Some(sweep);
        } else if let Some(sweep) = self.start_sweep_of_formerly_proxied_ports() {
            self.sweep = Some(sweep);
        }

        // A new UDP port is swept once its endpoints are known. Give up if it gets none for long, since the proxy
        // cleans up by itself when they appear.
        self.udp_ports_awaiting_endpoints
            .retain(|_, appeared_at| appeared_at.elapsed() < ENDPOINTS_TIMEOUT);
        done()
    }
}

impl Conntrack {
    /// Takes note of a change of endpoints that was applied without a new plan.
    pub(crate) fn update_endpoints(&mut self, ports: &ServicePorts) {
        self.ports = Some(ports.clone());
    }

    /// Stores the current Services, and schedules conntrack sweeps for the UDP ports that are new in their statuses.
    ///
    /// The service proxy (kube-proxy) starts to serve an address when it appears in a status, but deletes no conntrack
    /// entries at that point. A client that was already sending would stay untranslated, or stay with a Pod that is
    /// gone.
    pub(crate) fn update_services(&mut self, services: Services) {
        let is_first_list = self.services.is_none();
        let before = self.services.take().unwrap_or_default();

        for port in newly_published_udp_ports(&before, &services) {
            self.sweeps_of_published_ports.add(port);
            // Also queue the port for a later sweep, which deletes its entries that lead to no current endpoint. In the
            // first list, ports only seem new because the agent has just started.
            if !is_first_list {
                self.udp_ports_awaiting_endpoints.insert(port, Instant::now());
            }
        }
        self.services = Some(services);
    }

    /// For each port that the new plan hands to the service proxy (kube-proxy), deletes the untranslated conntrack
    /// entries. Such an entry would keep the proxy's NAT rules from applying to its client.
    fn delete_entries_of_ports_handed_to_proxy(&mut self, transition: &Transition<'_>) {
        let ports = ports_handed_to_proxy(transition);
        if !ports.is_empty() {
            block_in_place(|| sweeps::delete_untranslated(&ports));
        }

        // Schedule further sweeps, since the proxy may still be writing its rules.
        for port in ports {
            self.sweeps_of_proxied_ports.add(port);
        }
    }

    /// Spawns a task that deletes the stale conntrack entries of ports that are new to the service proxy (kube-proxy).
    /// Returns `None` if no port is due. Call it once a second, because it advances the schedules.
    ///
    /// * A port that this host has begun to leave to the proxy loses its entries without NAT.
    /// * A UDP port that has appeared in a Service's status loses those of them that have seen no reply, if its
    ///   datagrams need the proxy's NAT on this host.
    /// * A new UDP port loses its entries that lead to former Pods, once its endpoints are known.
    ///
    /// The first two are repeated several times, because the proxy may still be writing its rules.
    fn start_sweep_of_new_ports(&mut self, dataplane: &DataPlane) -> Option<JoinHandle<()>> {
        let due_proxied_ports = self.sweeps_of_proxied_ports.advance();
        let mut due_published_ports = self.sweeps_of_published_ports.advance();
        due_published_ports.retain(|port| self.needs_proxy_nat(*port, dataplane));
        let endpoints_by_port = self.take_endpoints_of_new_udp_ports();
        if due_proxied_ports.is_empty()
            && due_published_ports.is_empty()
            && endpoints_by_port.is_empty()
        {
            return None;
        }

        Some(spawn_blocking(move || {
            sweeps::delete_flows_to_former_pods(&endpoints_by_port);
            sweeps::delete_untranslated(&due_proxied_ports);
            sweeps::delete_unanswered_datagrams(&due_published_ports);
        }))
    }

    /// Spawns a task that deletes the conntrack entries of unanswered SYNs to the TCP ports that left the service proxy
    /// at least [`HANDSHAKE_TIME`] ago, and forgets those ports. Returns `None` if there is no such port.
    fn start_sweep_of_formerly_proxied_ports(&mut self) -> Option<JoinHandle<()>> {
        let ports: BTreeSet<SocketAddr> = self
            .formerly_proxied_ports
            .extract_if(.., |_, left_at| left_at.elapsed() >= HANDSHAKE_TIME)
            .map(|(port, _)| port)
            .collect();
        if ports.is_empty() {
            return None;
        }

        Some(spawn_blocking(move || sweeps::delete_unanswered_syns(&ports)))
    }

    /// Whether the datagrams to a Service's UDP `port` are lost on this host unless the service proxy (kube-proxy)
    /// translates them to a Pod's address.
    ///
    /// They are lost if the address is assigned to this host, which then does not forward them, or if kube-proxy drops
    /// them. Otherwise this host passes them on to the address's owner.
    fn needs_proxy_nat(&self, port: SocketAddr, dataplane: &DataPlane) -> bool {
        let Some(ports) = &self.ports else { return false };
        let Some(balancer) = ports.get(&(port.ip(), port.port(), Protocol::Udp)) else {
            return false;
        };

        let is_assigned_here = dataplane.vips.get(&port.ip()).is_some_and(|vip| vip.held);
        if is_assigned_here {
            return true;
        }

        // With traffic policy Local, kube-proxy drops them on a node without an endpoint. That policy shows here as a
        // balancer without source NAT.
        let is_policy_local = balancer.nat_source == NatSource::Nobody;
        let this_node = dataplane.local().map(|(name, _)| name.as_str());
        let has_local_endpoint =
            balancer.serving_endpoints().any(|backend| backend.node.as_deref() == this_node);
        is_policy_local && !has_local_endpoint
    }

    /// Takes the ports that have endpoints out of `udp_ports_awaiting_endpoints`, and returns each with its endpoints.
    /// The caller then deletes the conntrack entries that lead anywhere else.
    ///
    /// A port without endpoints stays there, because its EndpointSlices may not have been read yet.
    fn take_endpoints_of_new_udp_ports(&mut self) -> BTreeMap<SocketAddr, BTreeSet<SocketAddr>> {
        let mut by_port = BTreeMap::new();
        let Some(ports) = &self.ports else { return by_port };

        for port in self.udp_ports_awaiting_endpoints.keys() {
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

        self.udp_ports_awaiting_endpoints.retain(|port, _| !by_port.contains_key(port));
        by_port
    }

    /// Applies the option `flush-conntrack`: deletes the conntrack entries of the VIPs that are new to this host. It
    /// takes the addresses out of `outcome.added`, so that each is flushed only once.
    fn flush_new_addresses(&self, transition: &Transition<'_>, outcome: &mut Outcome) {
        let mut addresses_to_flush = Vec::new();
        for added in std::mem::take(&mut outcome.added) {
            if self.needs_flush(&added, transition) {
                addresses_to_flush.push(added.address);
            }
        }

        netfilter::delete_connections(&addresses_to_flush, |flow| {
            should_flush_flow(flow, &addresses_to_flush, transition)
        });
    }

    /// Whether the conntrack entries of a VIP that was just assigned or renewed (`added`) must be deleted: it has the
    /// option `flush-conntrack`, and is really new to this host.
    fn needs_flush(&self, added: &HeldAddress, transition: &Transition<'_>) -> bool {
        let address = added.address;
        let has_flush_option = transition.config.vips.get(&address).is_some_and(|vip| vip.flushed);
        // A host that had the address a moment ago still has its connections, which must survive.
        let was_held_recently = self.released_addresses.contains_key(&address);
        if !has_flush_option || was_held_recently {
            return false;
        }

        // If the interface had the address already, as after a restart, only its lifetime was extended.
        let link = transition.view.links.get(added.interface.as_str());
        let was_present =
            link.is_some_and(|link| link.addresses.iter().any(|net| net.addr() == address));
        !was_present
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

    /// Stores the plan's Service ports, and schedules conntrack sweeps for the UDP ports that are new, or whose address
    /// is new to this host.
    ///
    /// A datagram that arrives before the rules of the service proxy (kube-proxy) would otherwise leave its flow
    /// without NAT for as long as the client keeps sending.
    fn record_new_udp_ports(&mut self, transition: &Transition<'_>) {
        let new_ports = &transition.view.ports;
        let is_first_plan = self.ports.is_none();
        let old_ports = self.ports.replace(new_ports.clone()).unwrap_or_default();

        // The proxy serves this node's own UDP clients even at a port that the eBPF programs balance. Without the
        // programs, it serves all clients. The first plan is exempt: its ports only seem new because the agent has just
        // started, and its endpoints may come from an outdated file.
        let may_have_proxy = transition.view.has_service_proxy || !transition.has_programs;
        let may_proxy_local_clients = may_have_proxy && !is_first_plan;

        for change in old_ports.changes(new_ports) {
            let (address, number, protocol) = *change.key;
            let is_new_udp_port = change.old.is_none() && protocol == Protocol::Udp;
            if !is_new_udp_port {
                continue;
            }

            let port = SocketAddr::new(address, number);
            // Once the endpoints are known, delete the entries that lead to former Pods.
            if may_proxy_local_clients {
                self.udp_ports_awaiting_endpoints.insert(port, Instant::now());
            }
            // Delete the entries without NAT too.
            if is_proxied(transition, port) {
                self.sweeps_of_proxied_ports.add(port);
            }
        }

        // A local Pod may have a flow without NAT to an address that this host has just taken over. Its datagrams used
        // to go to the previous owner, but this host would refuse them. So those entries are deleted too.
        for port in udp_ports_taken_over(transition) {
            if may_proxy_local_clients || is_proxied(transition, port) {
                self.sweeps_of_proxied_ports.add(port);
            }
        }
    }
}

/// Whether the option `flush-conntrack` deletes `flow`, a conntrack entry that involves one of the `flushed_vips`.
fn should_flush_flow(
    flow: &Connection,
    flushed_vips: &[IpAddr],
    transition: &Transition<'_>,
) -> bool {
    // `addresses` has the source and destination before NAT, and then those of the reply.
    let [original_source, ..] = flow.addresses;
    let original_destination = flow.target;
    let destination_after_nat = flow.server;

    // For a client on this node, the local service proxy (kube-proxy) translates the VIP to a Pod. That does not depend
    // on which host has the VIP, so the entry stays valid when the VIP moves.
    let is_translated = destination_after_nat != original_destination;
    if is_translated
        && flushed_vips.contains(&original_destination.ip())
        && transition.to.dataplane.is_local_client(original_source)
    {
        return false;
    }

    // If a Service also uses the VIP for its outgoing traffic (egress), its settings decide.
    for egress in transition.config.egress.services.values() {
        if egress.vips.iter().any(|vip| flow.addresses.contains(vip)) {
            return egress.flushes(flow.protocol, original_source, original_destination);
        }
    }
    true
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
    let before = &transition.from.dataplane;
    let after = &transition.to.dataplane;

    let mut ports = BTreeSet::new();
    for change in before.frontends.changes(&after.frontends) {
        let (address, port, _protocol) = *change.key;
        let was_balanced = change.old.is_some_and(|old| old.delegated.is_none());
        let is_left_to_proxy = change.new.is_some_and(|new| new.delegated.is_some());
        if was_balanced && is_left_to_proxy && after.vips.get(&address).is_some_and(|vip| vip.held)
        {
            ports.insert(SocketAddr::new(address, port));
        }
    }
    ports
}
