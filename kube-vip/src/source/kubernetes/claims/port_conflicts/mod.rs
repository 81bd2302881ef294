//! Ports that several Services ask for: who serves one keeps it, whatever was made first.
//!
//! The word for that is the Services' status. All nodes read the same there, it outlives agents and owners, and who may
//! edit Services may not write it. Only where nobody's status says anything the older Service comes first, which is up to
//! [`services`](crate::source::kubernetes::services).

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::Change;
use kube_vip_kubernetes::services::{IngressPort, Name, Port, Service};
use tokio::time::Instant;

use crate::config::{self, ServicesByName, Trouble};

/// For so long a Service's ports stay its own after its last Pod has gone: it may have others soon, and somebody in
/// another namespace may wait for just that.
const KEPT: Duration = Duration::from_secs(600);

/// A Service, and the addresses that it may have.
pub(super) struct Wish<'a> {
    pub(super) name: &'a Name,
    pub(super) service: Arc<Service>,
    pub(super) vips: Vec<IpAddr>,
    /// Somebody serves it.
    pub(super) has_pods: bool,
}

/// What a Service had when its last Pod went.
pub(super) struct Missed {
    uid: Arc<str>,
    since: Instant,
    vips: Vec<IpAddr>,
    ports: Vec<IngressPort>,
}

impl Missed {
    /// When others may have it.
    pub(super) fn end(&self) -> Instant {
        self.since + KEPT
    }
}

/// A port that a Service does not get.
struct Loss<'a> {
    /// The Service's place among all.
    number: usize,
    port: IngressPort,
    vip: IpAddr,
    /// Who has it.
    holder: &'a Name,
}

/// Takes the ports out of Services that others have, and says why. They are in the order in which they would get them.
pub(super) fn decide(
    wishes: &mut [Wish<'_>],
    missed: &BTreeMap<Name, Missed>,
) -> BTreeMap<Name, Vec<Trouble>> {
    let (mut first, mut shared) = (HashMap::new(), BTreeMap::<IpAddr, Vec<usize>>::new());
    for (number, wish) in wishes.iter().enumerate() {
        for vip in &wish.vips {
            // Mostly an address is one Service's.
            if let Some(other) = first.insert(*vip, number) {
                shared.entry(*vip).or_insert_with(|| vec![other]).push(number);
            }
        }
    }
    let lost: Vec<Loss<'_>> =
        shared.iter().flat_map(|(vip, numbers)| contest(*vip, numbers, &*wishes, missed)).collect();
    let mut troubles: BTreeMap<Name, Vec<Trouble>> = BTreeMap::new();
    for Loss { number, port, vip, holder } in lost {
        let wish = &mut wishes[number];
        let is_it = |it: &Port| (it.port, it.protocol) == (port.port, port.protocol);
        Arc::make_mut(&mut wish.service).ports.retain(|it| !is_it(it));
        let why = format!(
            "{} port {} of {vip} is {holder}'s; give one of the two another port or address",
            &*port.protocol, port.port
        );
        troubles.entry(wish.name.clone()).or_default().push(Trouble::new("PortTaken", why));
    }
    troubles
}

/// Who does not get which ports of an address that these Services share.
fn contest<'a>(
    vip: IpAddr,
    numbers: &[usize],
    wishes: &[Wish<'a>],
    missed: &BTreeMap<Name, Missed>,
) -> Vec<Loss<'a>> {
    let mut asked: BTreeMap<IngressPort, Vec<usize>> = BTreeMap::new();
    for number in numbers {
        for port in &wishes[*number].service.ports {
            let port = IngressPort { port: port.port, protocol: port.protocol };
            asked.entry(port).or_default().push(*number);
        }
    }
    let mut lost = Vec::new();
    for (port, all) in asked.into_iter().filter(|(_, all)| all.len() > 1) {
        let misses = |number: &usize| {
            let Wish { name, service, .. } = &wishes[*number];
            let had = missed.get(*name).filter(|had| had.uid == service.uid);
            had.is_some_and(|had| had.vips.contains(&vip) && had.ports.contains(&port))
        };
        let served = all.iter().position(|number| serves(&wishes[*number].service, vip, &port));
        let Some(place) = served.or_else(|| all.iter().position(misses)) else { continue };
        let Wish { name: holder, has_pods, .. } = wishes[all[place]];
        for (rank, number) in all.iter().copied().enumerate().filter(|(rank, _)| *rank != place) {
            let is_near = wishes[number].name.namespace == holder.namespace;
            // Those that come later lose it anyway, unless it is nobody's for the moment.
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
    // Others write no ports there, and mean all.
    { there }.any(|it| it.ports.is_empty() || it.ports.contains(port))
}

/// Notes which Services nobody serves any more that were `served`, and forgets those that are. Returns the addresses
/// that this concerns.
pub(super) fn note(
    missed: &mut BTreeMap<Name, Missed>,
    served: &ServicesByName,
    now: &ServicesByName,
) -> Vec<IpAddr> {
    let waits = |it: &Arc<config::Service>| {
        it.vips.is_empty() && it.troubles.iter().any(|it| it.reason == "NoEndpoints")
    };
    let (since, mut addresses) = (Instant::now(), Vec::new());
    for Change { key: name, old, new } in served.changes(now) {
        if !new.is_some_and(waits) {
            addresses.extend(missed.remove(name).into_iter().flat_map(|it| it.vips));
        } else if let Some(old) = old.filter(|it| !it.vips.is_empty()) {
            let (uid, vips, ports) = (Arc::clone(&old.uid), old.vips.clone(), old.ports.clone());
            addresses.extend(&vips);
            missed.insert(name.clone(), Missed { uid, since, vips, ports });
        }
    }
    addresses
}

#[cfg(test)]
mod tests;
