//! Resolves port conflicts between Services. The current holder keeps a port, regardless of age.
//!
//! The holder is read from the Service status, which is the same on all nodes, survives restarts and is not writable
//! by tenants. If no status lists the port, [`services`](crate::source::kubernetes::services) gives it to the oldest
//! Service.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::Change;
use kube_vip_kubernetes::services::{IngressPort, Name, Port, Service};
use tokio::time::Instant;

use crate::config::{self, ServiceCondition, ServicesByName};

/// How long a Service keeps its ports after losing its last endpoint, so that another namespace cannot take them
/// while its Pods restart.
const RESERVATION_TIME: Duration = Duration::from_secs(600);

/// A Service and its admitted addresses.
pub(super) struct ServiceRequest<'a> {
    pub(super) name: &'a Name,
    pub(super) service: Arc<Service>,
    pub(super) vips: Vec<IpAddr>,
    pub(super) has_pods: bool,
}

/// The addresses and ports reserved for a Service that has lost its last endpoint.
pub(super) struct Reservation {
    uid: Arc<str>,
    since: Instant,
    vips: Vec<IpAddr>,
    ports: Vec<IngressPort>,
}

impl Reservation {
    /// When the reservation expires.
    pub(super) fn end(&self) -> Instant {
        self.since + RESERVATION_TIME
    }
}

/// A port that a Service does not get.
struct Loss<'a> {
    /// The index of the losing Service.
    number: usize,
    port: IngressPort,
    vip: IpAddr,
    holder: &'a Name,
}

/// Removes ports that another Service holds, and returns the errors. The Services must be sorted oldest first.
pub(super) fn decide(
    requests: &mut [ServiceRequest<'_>],
    reservations: &BTreeMap<Name, Reservation>,
) -> BTreeMap<Name, Vec<ServiceCondition>> {
    let (mut first, mut shared) = (HashMap::new(), BTreeMap::<IpAddr, Vec<usize>>::new());
    for (number, request) in requests.iter().enumerate() {
        for vip in &request.vips {
            // Most addresses are not shared, so allocate only for those that are.
            if let Some(other) = first.insert(*vip, number) {
                shared.entry(*vip).or_insert_with(|| vec![other]).push(number);
            }
        }
    }
    let lost: Vec<Loss<'_>> = shared
        .iter()
        .flat_map(|(vip, numbers)| contest(*vip, numbers, &*requests, reservations))
        .collect();
    let mut troubles: BTreeMap<Name, Vec<ServiceCondition>> = BTreeMap::new();
    for Loss { number, port, vip, holder } in lost {
        let request = &mut requests[number];
        let is_it = |it: &Port| (it.port, it.protocol) == (port.port, port.protocol);
        Arc::make_mut(&mut request.service).ports.retain(|it| !is_it(it));
        let why = format!(
            "{} port {} of {vip} is used by {holder}; give one of the two another port or address",
            &*port.protocol, port.port
        );
        troubles
            .entry(request.name.clone())
            .or_default()
            .push(ServiceCondition::new("PortTaken", why));
    }
    troubles
}

/// Finds the losers of port conflicts on one shared address.
fn contest<'a>(
    vip: IpAddr,
    numbers: &[usize],
    requests: &[ServiceRequest<'a>],
    reservations: &BTreeMap<Name, Reservation>,
) -> Vec<Loss<'a>> {
    let mut asked: BTreeMap<IngressPort, Vec<usize>> = BTreeMap::new();
    for number in numbers {
        for port in &requests[*number].service.ports {
            let port = IngressPort { port: port.port, protocol: port.protocol };
            asked.entry(port).or_default().push(*number);
        }
    }
    let mut lost = Vec::new();
    for (port, all) in asked.into_iter().filter(|(_, all)| all.len() > 1) {
        let misses = |number: &usize| {
            let ServiceRequest { name, service, .. } = &requests[*number];
            let had = reservations.get(*name).filter(|had| had.uid == service.uid);
            had.is_some_and(|had| had.vips.contains(&vip) && had.ports.contains(&port))
        };
        let served = all.iter().position(|number| serves(&requests[*number].service, vip, &port));
        let Some(place) = served.or_else(|| all.iter().position(misses)) else { continue };
        let ServiceRequest { name: holder, has_pods, .. } = requests[all[place]];
        for (rank, number) in all.iter().copied().enumerate().filter(|(rank, _)| *rank != place) {
            let is_near = requests[number].name.namespace == holder.namespace;
            // Younger Services lose later anyway. A holder without endpoints yields only to its own namespace.
            let loses = if has_pods { rank < place } else { !is_near };
            if loses {
                lost.push(Loss { number, port, vip, holder });
            }
        }
    }
    lost
}

/// Whether a Service's status has a port.
fn serves(service: &Service, vip: IpAddr, port: &IngressPort) -> bool {
    let there = service.ingress.iter().filter(|it| it.address() == Some(vip));
    // Other controllers list no ports, which means all ports.
    { there }.any(|it| it.ports.is_empty() || it.ports.contains(port))
}

/// Reserves the ports of Services that have lost their last endpoint, and releases obsolete reservations. Returns the
/// affected addresses.
pub(super) fn note(
    reservations: &mut BTreeMap<Name, Reservation>,
    served: &ServicesByName,
    now: &ServicesByName,
) -> Vec<IpAddr> {
    let waits = |it: &Arc<config::Service>| {
        it.vips.is_empty() && it.troubles.iter().any(|it| it.reason == "NoEndpoints")
    };
    let (since, mut addresses) = (Instant::now(), Vec::new());
    for Change { key: name, old, new } in served.changes(now) {
        if !new.is_some_and(waits) {
            addresses.extend(reservations.remove(name).into_iter().flat_map(|it| it.vips));
        } else if let Some(old) = old.filter(|it| !it.vips.is_empty()) {
            let (uid, vips, ports) = (Arc::clone(&old.uid), old.vips.clone(), old.ports.clone());
            addresses.extend(&vips);
            reservations.insert(name.clone(), Reservation { uid, since, vips, ports });
        }
    }
    addresses
}

#[cfg(test)]
mod tests;
