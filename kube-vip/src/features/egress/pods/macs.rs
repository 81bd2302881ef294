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
    wanted: watch::Sender<BTreeSet<IpAddr>>,
    hops: Option<watch::Receiver<Hops>>,
    /// By sandbox and address.
    entries: BTreeMap<((String, i64), IpAddr), Entry>,
}

#[derive(Clone, Copy)]
enum Entry {
    Seen((Mac, u32), Instant),
    /// `None` for a Pod behind a gateway.
    Final(Option<(Mac, u32)>),
}

impl Macs {
    pub(super) async fn start() -> Self {
        let wanted = watch::Sender::default();
        let hops = neighbours::follow(wanted.subscribe())
            .await
            .inspect_err(|error| warn!("failed to look up the MAC addresses of Pods: {error}"));
        Self { wanted, hops: hops.ok(), entries: BTreeMap::new() }
    }

    /// Fills in the confirmed MAC addresses.
    pub(super) fn update(&mut self, pods: &mut [EgressPod]) {
        let Some(hops) = &self.hops else { return };
        let hops = hops.borrow().clone();
        let old = std::mem::take(&mut self.entries);

        let mut unconfirmed = BTreeSet::new();
        for EgressPod { sandbox, addresses, .. } in pods {
            for (address, link) in addresses {
                let key = (sandbox.clone(), *address);
                let entry = advance(old.get(&key).copied(), hops.get(address));
                if let Some(Entry::Final(found)) = entry {
                    *link = found;
                } else {
                    unconfirmed.insert(*address);
                }
                if let Some(entry) = entry {
                    self.entries.insert(key, entry);
                }
            }
        }
        send_if_changed(&self.wanted, unconfirmed);
    }

    /// Waits until [`update`](Self::update) may learn more.
    pub(super) async fn due(&self) {
        if self.wanted.borrow().is_empty() {
            std::future::pending::<()>().await;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The next state of a Pod's entry, given its current next hop. A MAC address is final once it has stayed the same for
/// [`CONFIRMATION`].
fn advance(entry: Option<Entry>, hop: Option<&Hop>) -> Option<Entry> {
    if let Some(Entry::Final(_)) = entry {
        return entry;
    }

    let link = match hop {
        Some(&Hop::Neighbour { mac, interface }) => (mac, interface),
        Some(Hop::Routed { .. }) => return Some(Entry::Final(None)),
        _ => return None,
    };

    match entry {
        Some(Entry::Seen(seen, since)) if seen == link => {
            let is_confirmed = since.elapsed() >= CONFIRMATION;
            if is_confirmed { Some(Entry::Final(Some(link))) } else { entry }
        }
        _ => Some(Entry::Seen(link, Instant::now())),
    }
}
