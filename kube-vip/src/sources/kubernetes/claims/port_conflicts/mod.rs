//! Resolves port conflicts between Services. The current holder keeps a port, regardless of age.
//!
//! The holder is read from the Service status, which is the same on all nodes, survives restarts and is not writable
//! by tenants. If no status lists the port, [`services`](crate::sources::kubernetes::services) gives it to the oldest
//! Service. A Service that waits for endpoints has a status too, but holds its ports only for a limited time.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::Change;
use kube_vip_kubernetes::services::{IngressPort, Name, Port, Service};
use tokio::time::Instant;

use super::earliest;
use crate::config::{self, ServiceCondition, ServicesByName};

/// How long a Service keeps its ports without endpoints, so that another namespace cannot take them while its Pods
/// start.
const RESERVATION_TIME: Duration = Duration::from_secs(600);

/// A Service and its admitted addresses.
pub(super) struct ServiceRequest<'a> {
    pub(super) name: &'a Name,
    pub(super) service: Arc<Service>,
    pub(super) vips: Vec<IpAddr>,
    pub(super) has_pods: bool,
    /// The Service gets no new connections until it has endpoints.
    pub(super) waits: bool,
}

impl ServiceRequest<'_> {
    /// Orders the oldest Service first, and those of the same age by name.
    pub(super) fn cmp_by_age(&self, other: &Self) -> Ordering {
        (&self.service.created, self.name).cmp(&(&other.service.created, other.name))
    }
}

/// Since when a Service has waited for endpoints, and the addresses and ports that it served until then.
pub(super) struct Reservation {
    uid: Arc<str>,
    since: Instant,
    vips: Vec<IpAddr>,
    ports: Vec<IngressPort>,
}

impl Reservation {
    fn covers(&self, vip: IpAddr, port: &IngressPort) -> bool {
        self.vips.contains(&vip) && self.ports.contains(port)
    }

    fn expires_at(&self) -> Instant {
        self.since + RESERVATION_TIME
    }
}

/// A port that a Service does not get.
struct Loss<'a> {
    /// The index of the losing Service.
    index: usize,
    port: IngressPort,
    vip: IpAddr,
    holder: &'a Name,
}

/// Resolves the conflicts between Services that request the same port of the same address, by removing the port from
/// the losers in `requests`, which must be sorted oldest first.
///
/// Returns the error conditions of the losers, and the time at which the first reservation that has decided a conflict
/// expires.
pub(super) fn decide(
    requests: &mut [ServiceRequest<'_>],
    reservations: &BTreeMap<Name, Reservation>,
    now: Instant,
) -> (BTreeMap<Name, Vec<ServiceCondition>>, Option<Instant>) {
    let mut losses = Vec::new();
    let mut expiry = None;
    for (vip, indices) in shared_addresses(requests) {
        for (port, rivals) in contested_ports(&indices, requests) {
            let contest = Contest { vip, port, rivals, requests, reservations };

            // The port's holder is the Service that serves it now, or else one that has reserved it while it has no
            // endpoints.
            let mut holder = contest.serving_holder();
            if holder.is_none()
                && let Some((index, until)) = contest.reservation_holder(now)
            {
                holder = Some(index);
                expiry = earliest(expiry, Some(until));
            }
            losses.extend(contest.losses(holder));
        }
    }

    (remove_lost_ports(requests, losses), expiry)
}

/// The addresses that several Services use, each with the indices of those Services.
fn shared_addresses(requests: &[ServiceRequest<'_>]) -> BTreeMap<IpAddr, Vec<usize>> {
    let mut last_user = HashMap::new();
    let mut shared = BTreeMap::new();

    for (index, request) in requests.iter().enumerate() {
        for vip in &request.vips {
            // Most addresses are not shared, so allocate only for those that are.
            if let Some(other) = last_user.insert(*vip, index) {
                shared.entry(*vip).or_insert_with(|| vec![other]).push(index);
            }
        }
    }
    shared
}

/// Removes each lost port from its Service, and returns an error for it.
fn remove_lost_ports(
    requests: &mut [ServiceRequest<'_>],
    losses: Vec<Loss<'_>>,
) -> BTreeMap<Name, Vec<ServiceCondition>> {
    let mut conditions: BTreeMap<Name, Vec<ServiceCondition>> = BTreeMap::new();
    for Loss { index, port, vip, holder } in losses {
        let request = &mut requests[index];
        let service = Arc::make_mut(&mut request.service);
        service.ports.retain(|other| ingress_port(other) != port);

        let why = format!(
            "{} port {} of {vip} is used by {holder}; give one of the two another port or address",
            &*port.protocol, port.port
        );
        let condition = ServiceCondition::new("PortTaken", why);
        conditions.entry(request.name.clone()).or_default().push(condition);
    }
    conditions
}

fn ingress_port(port: &Port) -> IngressPort {
    IngressPort { port: port.port, protocol: port.protocol }
}

/// The ports that several of these Services ask for, each with the indices of those Services.
fn contested_ports(
    indices: &[usize],
    requests: &[ServiceRequest<'_>],
) -> BTreeMap<IngressPort, Vec<usize>> {
    let mut by_port: BTreeMap<IngressPort, Vec<usize>> = BTreeMap::new();
    for index in indices {
        for port in &requests[*index].service.ports {
            by_port.entry(ingress_port(port)).or_default().push(*index);
        }
    }

    by_port.retain(|_, rivals| rivals.len() > 1);
    by_port
}

/// A conflict over one port of one address.
struct Contest<'a, 'r> {
    vip: IpAddr,
    port: IngressPort,
    /// Indices into `requests`, oldest first.
    rivals: Vec<usize>,
    requests: &'r [ServiceRequest<'a>],
    reservations: &'r BTreeMap<Name, Reservation>,
}

impl<'a> Contest<'a, '_> {
    fn oldest(&self, matches: impl Fn(usize) -> bool) -> Option<usize> {
        self.rivals.iter().copied().find(|index| matches(*index))
    }

    fn is_listed(&self, index: usize) -> bool {
        has_port_in_status(&self.requests[index].service, self.vip, &self.port)
    }

    /// The Service that has the port in its status and does not wait for endpoints.
    fn serving_holder(&self) -> Option<usize> {
        self.oldest(|index| !self.requests[index].waits && self.is_listed(index))
    }

    /// Among the Services that compete for this port, finds the oldest that has lost its endpoints but may keep the
    /// port for a while. It must have served the port before, or have it in its status.
    ///
    /// Returns the Service's index, and when its reservation expires.
    fn reservation_holder(&self, now: Instant) -> Option<(usize, Instant)> {
        for &index in &self.rivals {
            let reservation = self.reservation(index);
            let was_served =
                reservation.is_some_and(|reservation| reservation.covers(self.vip, &self.port));
            if !was_served && !self.is_listed(index) {
                continue;
            }

            // A reservation is recorded only after the first evaluation without endpoints. Until then, it starts now.
            let expiry = reservation.map_or(now + RESERVATION_TIME, Reservation::expires_at);
            if now < expiry {
                return Some((index, expiry));
            }
        }
        None
    }

    /// Returns the port reservation of the Service at `index`, ignoring one from a deleted Service of the same name.
    fn reservation(&self, index: usize) -> Option<&Reservation> {
        let request = &self.requests[index];
        self.reservations
            .get(request.name)
            .filter(|reservation| reservation.uid == request.service.uid)
    }

    /// Returns the competing Services that must give up this port now, each with the Service that it loses to. `holder`
    /// is the index of the Service that serves the port or has reserved it.
    ///
    /// A conflict that remains among Services with endpoints is decided later, in favour of the oldest.
    fn losses(&self, holder: Option<usize>) -> Vec<Loss<'a>> {
        let winner = self.winner(holder);

        let mut losses = Vec::new();
        for &index in &self.rivals {
            // A Service that waits for endpoints takes no part in that later decision. It must lose the port here,
            // because only one Service's status may list it.
            let lost_to = if self.requests[index].waits && index != winner {
                winner
            } else if let Some(holder) = holder
                && self.loses_to(index, holder)
            {
                holder
            } else {
                continue;
            };

            let holder = self.requests[lost_to].name;
            losses.push(Loss { index, port: self.port, vip: self.vip, holder });
        }
        losses
    }

    /// Returns the index of the Service that gets the contested port. `holder` is the one that serves it or has
    /// reserved it.
    ///
    /// The winner is the oldest Service that neither waits for endpoints nor must yield to the holder. Failing that, it
    /// is the holder, then the oldest with the port in its status, and then simply the oldest.
    fn winner(&self, holder: Option<usize>) -> usize {
        for &index in &self.rivals {
            let loses = holder.is_some_and(|holder| self.loses_to(index, holder));
            if !self.requests[index].waits && !loses {
                return index;
            }
        }

        if let Some(holder) = holder {
            return holder;
        }
        self.oldest(|index| self.is_listed(index)).unwrap_or(self.rivals[0])
    }

    /// Whether the Service at `index` must be denied the contested port in favour of its current `holder`. Both are
    /// indices into `requests`, which is sorted oldest first.
    fn loses_to(&self, index: usize, holder: usize) -> bool {
        if self.requests[holder].has_pods {
            // A later step gives the port to the oldest Service, so only those older than the holder must be removed.
            index < holder
        } else {
            // A holder without endpoints yields only to its own namespace.
            self.requests[index].name.namespace != self.requests[holder].name.namespace
        }
    }
}

/// Whether the Service's load balancer status lists `port` for the address `vip`.
fn has_port_in_status(service: &Service, vip: IpAddr, port: &IngressPort) -> bool {
    let mut entries = service.ingress.iter().filter(|entry| entry.address() == Some(vip));
    entries.any(|entry| {
        // Other controllers list no ports, which means all ports. But a Service can have its address for egress alone.
        let has_all_ports = entry.ports.is_empty() && !service.annotations.is_on("egress");
        has_all_ports || entry.ports.contains(port)
    })
}

/// Updates the port reservations, given the Services that were `served` before and the `current` ones. A Service that
/// has just lost its endpoints reserves the ports that it had. One that has endpoints again, or is gone, loses its
/// reservation.
///
/// Returns the addresses whose reservations have changed.
pub(super) fn update_reservations(
    reservations: &mut BTreeMap<Name, Reservation>,
    served: &ServicesByName,
    current: &ServicesByName,
) -> Vec<IpAddr> {
    let since = Instant::now();
    let mut addresses = Vec::new();

    for Change { key: name, old, new } in served.changes(current) {
        let waiting = new.filter(|service| lacks_endpoints(service));
        let Some(waiting) = waiting else {
            if let Some(obsolete) = reservations.remove(name) {
                addresses.extend(obsolete.vips);
            }
            continue;
        };

        let previous = old.filter(|old| old.uid == waiting.uid);
        let was_waiting = previous.is_some_and(|service| lacks_endpoints(service));
        if was_waiting {
            continue;
        }

        if let Some(obsolete) = reservations.remove(name) {
            addresses.extend(obsolete.vips);
        }
        let reservation = Reservation {
            uid: Arc::clone(&waiting.uid),
            since,
            vips: previous.map(|service| service.vips.clone()).unwrap_or_default(),
            ports: previous.map(|service| service.ports.clone()).unwrap_or_default(),
        };
        addresses.extend(&reservation.vips);
        reservations.insert(name.clone(), reservation);
    }
    addresses
}

fn lacks_endpoints(service: &config::Service) -> bool {
    service.troubles.iter().any(|condition| condition.reason == "NoEndpoints")
}

#[cfg(test)]
mod tests;
