//! Handles recorded ports whose address is no longer a VIP.
//!
//! A gateway in secure mode deletes a mapping only at the request of its target. So once the gateway answers and still
//! has the mapping, the address becomes a VIP again for a moment, and its owner's mapper deletes it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_upnp::{Error, Interface};
use tokio::time::{Instant, sleep};

use super::records::Record;
use super::{Shared, find_gateway};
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

pub(super) fn find(view: &View, records: &[Record]) -> Orphans {
    let config = &view.config;
    let is_orphan = |record: &&Record| {
        !config.vips.contains(&record.address)
            || PortForwards::of(config).retained.contains_key(&record.address)
    };
    let interface = |record: &Record| {
        view.links.values().find_map(|link| {
            let own = link
                .addresses
                .iter()
                .find(|network| is_network(network) && network.contains(&record.address))?;
            Some(Interface { index: link.index, address: own.addr() })
        })
    };
    records.iter().filter(is_orphan).map(|record| (record.address, interface(record))).collect()
}

struct Schedule {
    check_at: Instant,
    retained_at: Option<Instant>,
}

pub(super) async fn run(shared: Arc<Shared>) {
    let mut schedules = BTreeMap::<IpAddr, Schedule>::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let mut orphans = shared.orphans.borrow().clone();
        orphans.retain(|address, _| !shared.requests.borrow().contains_key(address));
        schedules.retain(|address, _| orphans.contains_key(address));
        shared.records.retain_failures(|record| {
            orphans.contains_key(&record.address)
                || shared.reports.borrow().contains_key(&record.address)
        });
        for address in orphans.keys() {
            schedules.entry(*address).or_insert(Schedule {
                check_at: Instant::now() + CHECK_INTERVAL,
                retained_at: None,
            });
        }
        let next = schedules.iter_mut().min_by_key(|(_, schedule)| schedule.check_at);
        if let Some((address, schedule)) =
            next.filter(|(_, schedule)| schedule.check_at <= Instant::now())
        {
            let is_open = check(&shared, *address, orphans[address]).await;
            schedule.check_at = Instant::now() + CHECK_INTERVAL;
            if is_open && schedule.retained_at.is_none_or(|at| at.elapsed() > RETENTION_INTERVAL) {
                schedule.retained_at = Some(Instant::now());
            }
        }
        let records = shared.records.all();
        let is_retained = |record: &&Record| {
            schedules
                .get(&record.address)
                .and_then(|schedule| schedule.retained_at)
                .is_some_and(|at| at.elapsed() < RETENTION)
        };
        shared.publish(|forwards| {
            forwards.recorded = records.iter().map(|record| record.address).collect();
            forwards.retained = records
                .iter()
                .filter(is_retained)
                .map(|record| (record.address, record.interface.clone()))
                .collect();
        });
    }
}

/// Forgets the ports that are closed. Returns whether holding the address could close another.
async fn check(shared: &Shared, address: IpAddr, interface: Option<Interface>) -> bool {
    let Some(interface) = interface else { return true };
    let mut is_open = false;
    for records in shared.records.of(address).chunk_by(|one, next| one.gateway == next.gateway) {
        let ask = async {
            let gateway = find_gateway(interface.address, interface, &[records[0].gateway]).await?;
            for record in records {
                match gateway.is_closed(record.port(), address).await {
                    Ok(true) => shared.records.remove(record),
                    Ok(false) | Err(Error::Fault(_)) => break,
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        };
        let result = ask.await;
        let cause = result.as_ref().map_or_else(ToString::to_string, |()| {
            "it needs that address; if another host has it, delete the mapping on the router"
                .to_owned()
        });
        for record in records.iter().filter(|record| shared.records.has(record)) {
            shared.records.fail(record, &cause);
            is_open |= result.is_ok();
        }
    }
    is_open
}
