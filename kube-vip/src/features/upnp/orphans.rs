//! Handles recorded ports whose address is no longer a VIP.
//!
//! A gateway in secure mode deletes a mapping only at the request of its target. So once the gateway answers and still
//! has the mapping, the address becomes a VIP again for a moment, and its owner's mapper deletes it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_upnp::{Error, Interface};
use tokio::time::{Instant, sleep};

use super::records::Record;
use super::{Shared, find_gateway_only_at};
use crate::config::is_network;
use crate::plan::features::upnp::PortForwards;
use crate::view::View;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Also the delay of the first check, since a record may arrive before its Service.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The address may be given to another host at any time, so it is held briefly and seldom.
const RETENTION: Duration = Duration::from_secs(20);
const RETENTION_INTERVAL: Duration = Duration::from_secs(120);

/// The addresses that no Service uses, each with this node's own address on its link.
pub(super) type Orphans = BTreeMap<IpAddr, Option<Interface>>;

/// Finds the orphans: former VIPs that may still have open ports on a UPnP gateway. Each comes with the local interface
/// on its subnet, if any.
///
/// An orphan is briefly made a VIP again to close its ports. It still counts as an orphan then.
pub(super) fn find(view: &View, records: &[Record]) -> Orphans {
    let config = &view.config;
    let mut orphans = Orphans::new();
    for Record { address, .. } in records {
        let is_vip = config.vips.contains(address);
        let is_vip_only_to_close_ports = PortForwards::of(config).retained.contains_key(address);
        if !is_vip || is_vip_only_to_close_ports {
            orphans.insert(*address, interface_towards(view, *address));
        }
    }
    orphans
}

/// The interface whose subnet contains `address`, with this host's own address in that subnet.
fn interface_towards(view: &View, address: IpAddr) -> Option<Interface> {
    for link in view.links.values() {
        let own = link.addresses.iter().find(|own| is_network(own) && own.contains(&address));
        if let Some(own) = own {
            return Some(Interface { index: link.index, address: own.addr() });
        }
    }
    None
}

struct Schedule {
    check_at: Instant,
    /// When the address was last made a VIP again.
    made_vip_at: Option<Instant>,
}

impl Schedule {
    /// Schedules the next check of a former VIP that may have open ports. If they can be closed only from that address
    /// (`needs_address`), this also makes it a VIP again for a short time.
    ///
    /// Another host may use the address by now, and would have a conflict. So that happens at most once per
    /// [`RETENTION_INTERVAL`].
    fn note_check(&mut self, needs_address: bool) {
        self.check_at = Instant::now() + CHECK_INTERVAL;
        if needs_address && self.made_vip_at.is_none_or(|at| at.elapsed() > RETENTION_INTERVAL) {
            self.made_vip_at = Some(Instant::now());
        }
    }

    /// Whether the former VIP is a VIP again at the moment, so that its ports can be closed from that address.
    fn is_temporary_vip(&self) -> bool {
        self.made_vip_at.is_some_and(|at| at.elapsed() < RETENTION)
    }
}

/// Gets the ports of orphaned addresses closed: former VIPs that no Service uses, but that a gateway may still forward
/// to.
///
/// It asks the gateway about one address at a time. A gateway may delete a mapping only at the request of its target,
/// so this task asks the planner to make an address with open ports a VIP again for a moment.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut schedules = BTreeMap::<IpAddr, Schedule>::new();
    loop {
        sleep(POLL_INTERVAL).await;

        let mut orphans = shared.orphans.borrow().clone();
        // An address is no orphan if the latest configuration asks for ports on it again.
        orphans.retain(|address, _| !shared.requests.borrow().contains_key(address));
        forget_obsolete_failures(&shared, &orphans);
        sync_schedules(&mut schedules, &orphans);

        let earliest = schedules.iter_mut().min_by_key(|(_, schedule)| schedule.check_at);
        if let Some((address, schedule)) = earliest
            && schedule.check_at <= Instant::now()
        {
            let local_interface = orphans[address];
            let needs_address =
                check_if_address_is_needed(&shared, *address, local_interface).await;
            schedule.note_check(needs_address);
        }

        publish(&shared, &schedules);
    }
}

/// Forgets the errors about closing a port, except for the `orphans` (former VIPs that may still have open ports) and
/// for the VIPs whose mappings this host maintains.
fn forget_obsolete_failures(shared: &Shared, orphans: &Orphans) {
    shared.records.retain_failures(|record| {
        // `reports` has an entry for each VIP whose mappings this host maintains.
        orphans.contains_key(&record.address)
            || shared.reports.borrow().contains_key(&record.address)
    });
}

/// Makes `schedules` have exactly one entry for each of `orphans`. A new one is first checked after [`CHECK_INTERVAL`].
fn sync_schedules(schedules: &mut BTreeMap<IpAddr, Schedule>, orphans: &Orphans) {
    schedules.retain(|address, _| orphans.contains_key(address));
    for address in orphans.keys() {
        let check_at = Instant::now() + CHECK_INTERVAL;
        schedules.entry(*address).or_insert(Schedule { check_at, made_vip_at: None });
    }
}

/// Tells the planner which addresses may have open ports on a gateway (`recorded`), and which of them it must make VIPs
/// again for the moment, so that their ports can be closed (`retained`).
fn publish(shared: &Shared, schedules: &BTreeMap<IpAddr, Schedule>) {
    let mut recorded = BTreeSet::new();
    let mut retained = BTreeMap::new();
    for Record { address, interface, .. } in shared.records.all() {
        recorded.insert(address);
        if schedules.get(&address).is_some_and(Schedule::is_temporary_vip) {
            retained.insert(address, interface);
        }
    }

    shared.update_forwards(|forwards| {
        forwards.recorded = recorded;
        forwards.retained = retained;
    });
}

/// Asks the UPnP gateways about the recorded ports of an `address` that no Service uses any more, and forgets those
/// that are closed. The others are reported as failures to close.
///
/// Returns whether this cluster should take the address again. That is so if a port may still be open, because a
/// gateway may accept the deletion only from that address.
async fn check_if_address_is_needed(
    shared: &Shared,
    address: IpAddr,
    interface: Option<Interface>,
) -> bool {
    /// The error for an open port although its gateway answers: deleting the mapping needs the former VIP.
    const NEEDS_ADDRESS: &str =
        "it needs that address; if another host has it, delete the mapping on the router";

    // Without an interface in the address's subnet, this node cannot find out whether the gateway answers. Assume that
    // it does, and that the ports are open.
    let Some(interface) = interface else { return true };

    let records = shared.records.for_address(address);
    let mut needs_address = false;
    for same_gateway in records.chunk_by(|one, next| one.gateway == next.gateway) {
        let result = forget_closed(shared, same_gateway, interface).await;
        let has_gateway_answered = result.is_ok();

        // `forget_closed` has removed the records of the closed ports. The loop below visits the others.
        let why_still_open = match &result {
            Ok(()) => NEEDS_ADDRESS.to_owned(),
            Err(error) => error.to_string(),
        };
        for record in same_gateway.iter().filter(|record| shared.records.contains(record)) {
            shared.records.note_close_failure(record, &why_still_open);
            // This port may still be open. Taking the address helps only if the gateway answers.
            needs_address |= has_gateway_answered;
        }
    }
    needs_address
}

/// Asks a UPnP gateway about the ports in `records`, which all name that gateway, and removes the records of those that
/// it confirms as closed. Stops at the first port that may be open.
async fn forget_closed(
    shared: &Shared,
    records: &[Record],
    interface: Interface,
) -> Result<(), Error> {
    let gateway_address = records[0].gateway;
    let gateway = find_gateway_only_at(interface.address, interface, &[gateway_address]).await?;

    for record in records {
        match gateway.is_closed(record.port(), record.address).await {
            Ok(true) => shared.records.remove(record),
            Ok(false) | Err(Error::Fault(_)) => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
