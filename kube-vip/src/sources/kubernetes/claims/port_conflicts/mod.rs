//! Resolves port conflicts between Services. The current holder keeps a port, regardless of age.
//!
//! The holder is read from the Service status, which is the same on all nodes, survives restarts and is not writable
//! by tenants. If no status lists the port, [`services`](crate::sources::kubernetes::services) gives it to the oldest
//! Service. A Service that waits for endpoints has a status too, but holds its ports only for a limited time.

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
    pub(super) awaits_endpoints: bool,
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
struct LostPort<'a> {
    /// The index of the losing Service.
    index: usize,
    port: IngressPort,
    vip: IpAddr,
    lost_to: &'a Name,
}

/// Resolves the conflicts between Services that request the same port of the same address, by removing the port from
/// the losers in `requests`, which must be sorted oldest first.
///
/// Returns the error conditions of the losers, and when to decide again. That is when the first of the port
/// reservations that were applied here expires.
pub(super) fn decide(
    requests: &mut [ServiceRequest<'_>],
    reservations: &BTreeMap<Name, Reservation>,
    now: Instant,
) -> (BTreeMap<Name, Vec<ServiceCondition>>, Option<Instant>) {
    let mut lost_ports = Vec::new();
    let mut first_expiry = None;
    for (vip, request_indices) in shared_addresses(requests) {
        for (port, contenders) in contested_ports(&request_indices, requests) {
            let conflict = PortConflict { vip, port, contenders, requests, reservations };

            // The port's holder is the Service that serves it now, or else one that has reserved it while it has no
            // endpoints.
            let mut holder = conflict.serving_holder();
            if holder.is_none()
                && let Some((index, until)) = conflict.reservation_holder(now)
            {
                holder = Some(index);
                first_expiry = earliest(first_expiry, Some(until));
            }
            lost_ports.extend(conflict.lost_ports(holder));
        }
    }

    (remove_lost_ports(requests, lost_ports), first_expiry)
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

/// Removes from each Service the ports that it has lost in a conflict with another Service. Returns an error condition
/// for each such port, by Service.
fn remove_lost_ports(
    requests: &mut [ServiceRequest<'_>],
    lost_ports: Vec<LostPort<'_>>,
) -> BTreeMap<Name, Vec<ServiceCondition>> {
    let mut conditions: BTreeMap<Name, Vec<ServiceCondition>> = BTreeMap::new();
    for LostPort { index, port, vip, lost_to } in lost_ports {
        let request = &mut requests[index];
        let service = Arc::make_mut(&mut request.service);
        service.ports.retain(|other| ingress_port(other) != port);

        let why = format!(
            "{} port {} of {vip} is used by {lost_to}; give one of the two another port or address",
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

/// Returns the ports that more than one of the Services at `indices` in `requests` asks for, each with the indices of
/// the Services that do.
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

    by_port.retain(|_, contenders| contenders.len() > 1);
    by_port
}

/// A conflict over one port of one address.
struct PortConflict<'a, 'r> {
    vip: IpAddr,
    port: IngressPort,
    /// Indices into `requests`, oldest first.
    contenders: Vec<usize>,
    requests: &'r [ServiceRequest<'a>],
    reservations: &'r BTreeMap<Name, Reservation>,
}

impl<'a> PortConflict<'a, '_> {
    /// Returns the oldest competing Service that `matches`, as an index into `requests`. `contenders` is sorted oldest
    /// first.
    fn oldest_contender(&self, matches: impl Fn(usize) -> bool) -> Option<usize> {
        self.contenders.iter().copied().find(|index| matches(*index))
    }

    fn has_port_in_status(&self, index: usize) -> bool {
        has_port_in_status(&self.requests[index].service, self.vip, &self.port)
    }

    /// Returns the index of the oldest Service that serves the port: it has the port in its status, and gets new
    /// connections.
    fn serving_holder(&self) -> Option<usize> {
        self.oldest_contender(|index| {
            !self.requests[index].awaits_endpoints && self.has_port_in_status(index)
        })
    }

    /// Among the Services that compete for this port, finds the oldest that has lost its endpoints but may keep the
    /// port for a while. It must have served the port before, or have it in its status.
    ///
    /// Returns the Service's index, and when its reservation expires.
    fn reservation_holder(&self, now: Instant) -> Option<(usize, Instant)> {
        // The contenders are sorted oldest first. The caller has found none that serves the port, so any that has the
        // port in its status lacks endpoints.
        for &index in &self.contenders {
            let reservation = self.reservation(index);
            let was_served =
                reservation.is_some_and(|reservation| reservation.covers(self.vip, &self.port));
            if !was_served && !self.has_port_in_status(index) {
                continue;
            }

            // A Service that has only just lost its endpoints has no reservation yet. Count its time from now.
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

    /// Returns the Services that must give up the contested port, each with the Service that it loses to. `holder` is
    /// the index of the Service that serves the port or has reserved it.
    ///
    /// The result may leave several Services with endpoints in the race. A later step, which builds the load balancers,
    /// gives the port to the oldest of them.
    fn lost_ports(&self, holder: Option<usize>) -> Vec<LostPort<'a>> {
        let winner = self.winner(holder);

        let mut lost_ports = Vec::new();
        for &index in &self.contenders {
            if let Some(lost_to) = self.lost_to(index, winner, holder) {
                let lost_to = self.requests[lost_to].name;
                lost_ports.push(LostPort { index, port: self.port, vip: self.vip, lost_to });
            }
        }
        lost_ports
    }

    /// Returns the index of the Service to which the one at `index` loses the contested port, if any. `holder` is the
    /// Service that serves the port now or has reserved it, and `winner` the one that will get it.
    fn lost_to(&self, index: usize, winner: usize, holder: Option<usize>) -> Option<usize> {
        // A later step resolves the conflicts among Services with endpoints. It skips the Services without any, so
        // those must lose here. Otherwise several statuses would list the port.
        if self.requests[index].awaits_endpoints && index != winner {
            return Some(winner);
        }

        // A Service with endpoints loses here only if the present holder is protected against it.
        let holder = holder?;
        self.must_yield_to(index, holder).then_some(holder)
    }

    /// Returns the index of the Service that gets the contested port. `holder` is the one that serves it or has
    /// reserved it.
    ///
    /// The winner is the oldest Service that neither waits for endpoints nor must yield to the holder. Failing that, it
    /// is the holder, then the oldest with the port in its status, and then simply the oldest.
    fn winner(&self, holder: Option<usize>) -> usize {
        for &index in &self.contenders {
            let must_yield = holder.is_some_and(|holder| self.must_yield_to(index, holder));
            if !self.requests[index].awaits_endpoints && !must_yield {
                return index;
            }
        }

        if let Some(holder) = holder {
            return holder;
        }
        let oldest = self.contenders[0];
        self.oldest_contender(|index| self.has_port_in_status(index)).unwrap_or(oldest)
    }

    /// Whether the Service at `index` must be denied the contested port in favour of its current `holder`. Both are
    /// indices into `requests`, which is sorted oldest first.
    fn must_yield_to(&self, index: usize, holder: usize) -> bool {
        if self.requests[holder].has_pods {
            // A holder with Pods keeps its port. A later step gives the port to the oldest remaining Service, so
            // younger ones lose anyway. Only the older ones must be denied here.
            index < holder
        } else {
            // A holder without endpoints keeps the port from other namespaces, but not from its own.
            self.requests[index].name.namespace != self.requests[holder].name.namespace
        }
    }
}

/// Whether the Service's load balancer status lists `port` for the address `vip`.
fn has_port_in_status(service: &Service, vip: IpAddr, port: &IngressPort) -> bool {
    let mut entries = service.ingress.iter().filter(|entry| entry.address() == Some(vip));
    entries.any(|entry| {
        // Other controllers list no ports, which means all ports. For an egress Service it may really mean none.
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
    let now = Instant::now();
    let mut changed_addresses = Vec::new();

    for Change { key: name, old, new } in served.changes(current) {
        let Some(new) = new.filter(|service| lacks_endpoints(service)) else {
            // The Service has endpoints, or is gone.
            if let Some(obsolete) = reservations.remove(name) {
                changed_addresses.extend(obsolete.vips);
            }
            continue;
        };

        // A Service that was recreated under the same name inherits nothing.
        let old = old.filter(|old| old.uid == new.uid);
        let already_lacked_endpoints = old.is_some_and(|service| lacks_endpoints(service));
        if already_lacked_endpoints {
            continue;
        }

        if let Some(obsolete) = reservations.remove(name) {
            changed_addresses.extend(obsolete.vips);
        }
        // A new Service reserves no ports, but its entry still records since when it has been waiting.
        let reservation = Reservation {
            uid: Arc::clone(&new.uid),
            since: now,
            vips: old.map(|service| service.vips.clone()).unwrap_or_default(),
            ports: old.map(|service| service.ports.clone()).unwrap_or_default(),
        };
        changed_addresses.extend(&reservation.vips);
        reservations.insert(name.clone(), reservation);
    }
    changed_addresses
}

fn lacks_endpoints(service: &config::Service) -> bool {
    service.troubles.iter().any(|condition| condition.reason == "NoEndpoints")
}

#[cfg(test)]
mod tests;
