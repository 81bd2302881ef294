//! Learns the MAC address of each listed Pod once. With it, the kernel can tell the Pod from a later user of its
//! IP address, even while the agent or the API server is down.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::features::interface::send_if_changed;
use crate::sources::neighbours::{self, Hops};
use crate::view::{EgressPod, Hop, Mac};

/// The neighbour entry of an earlier Pod fails its probes within 5 s.
const CONFIRMATION: Duration = Duration::from_secs(7);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Macs {
    /// The addresses that are looked up in the neighbour table.
    unconfirmed: watch::Sender<BTreeSet<IpAddr>>,
    next_hops: Option<watch::Receiver<Hops>>,
    /// By sandbox and address.
    entries: BTreeMap<((String, i64), IpAddr), Entry>,
}

#[derive(Clone, Copy)]
enum Entry {
    Seen {
        mac_and_interface: (Mac, u32),
        since: Instant,
    },
    /// `None` for a Pod behind a gateway.
    Confirmed(Option<(Mac, u32)>),
}

impl Macs {
    /// Starts to follow the kernel's neighbour table, in which the Pods' MAC addresses are looked up. If that fails, it
    /// logs a warning, and no MAC address is ever learned.
    pub(super) async fn start() -> Self {
        let unconfirmed = watch::Sender::default();
        let next_hops = neighbours::follow(unconfirmed.subscribe())
            .await
            .inspect_err(|error| warn!("failed to look up the MAC addresses of Pods: {error}"));
        Self { unconfirmed, next_hops: next_hops.ok(), entries: BTreeMap::new() }
    }

    /// Gives each Pod address its MAC address and interface, once the neighbour table has shown the same ones for long
    /// enough. The addresses that are not yet confirmed are looked up further.
    pub(super) fn update(&mut self, pods: &mut [EgressPod]) {
        let Some(next_hops) = &self.next_hops else { return };
        let next_hops = next_hops.borrow().clone();
        let old_entries = std::mem::take(&mut self.entries);

        let mut unconfirmed = BTreeSet::new();
        for EgressPod { sandbox, addresses, .. } in pods {
            for (address, pod_mac) in addresses {
                // A Pod with a new sandbox has a new network namespace, so its MAC address is learned again.
                let key = (sandbox.clone(), *address);
                let entry = next_entry(old_entries.get(&key).copied(), next_hops.get(address));

                if let Some(Entry::Confirmed(confirmed_mac)) = entry {
                    *pod_mac = confirmed_mac;
                } else {
                    unconfirmed.insert(*address);
                }
                if let Some(entry) = entry {
                    self.entries.insert(key, entry);
                }
            }
        }
        send_if_changed(&self.unconfirmed, unconfirmed);
    }

    /// Waits until it is worth calling [`update`](Self::update) again. That is never while all MAC addresses are
    /// confirmed.
    pub(super) async fn wait_for_next_lookup(&self) {
        if self.unconfirmed.borrow().is_empty() {
            std::future::pending::<()>().await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Advances what is known about a Pod's MAC address, given the kernel's current next `hop` to the Pod.
///
/// The address is confirmed once it and its interface have stayed the same for [`CONFIRMATION`]. A Pod behind a gateway
/// is confirmed to have none. Returns `None` while the next hop is unresolved.
fn next_entry(entry: Option<Entry>, hop: Option<&Hop>) -> Option<Entry> {
    if let Some(Entry::Confirmed(_)) = entry {
        return entry;
    }

    let current = match hop {
        Some(&Hop::Neighbour { mac, interface }) => (mac, interface),
        Some(Hop::Routed { .. }) => return Some(Entry::Confirmed(None)),
        _ => return None,
    };

    match entry {
        Some(Entry::Seen { mac_and_interface, since }) if mac_and_interface == current => {
            let is_confirmed = since.elapsed() >= CONFIRMATION;
            if is_confirmed { Some(Entry::Confirmed(Some(current))) } else { entry }
        }
        _ => Some(Entry::Seen { mac_and_interface: current, since: Instant::now() }),
    }
}
