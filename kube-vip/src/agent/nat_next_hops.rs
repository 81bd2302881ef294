//! Updates the next hop of NAT replies when a client's packets arrive from a new MAC address.
//!
//! The client or its router may have a new NIC, or an attacker may be spoofing it to receive the replies. The
//! kernel's neighbour table decides.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::drivers::dataplane::{Link, Records};
use crate::sources::links::Links;
use crate::sources::neighbours::{self, Hops};
use crate::view::Hop;

/// How long a client is tracked after its last report. Replacing a cached neighbour takes about 6 s: 2 s until the
/// first probe, three unanswered probes, and a new resolution.
const VERIFY_PERIOD: Duration = Duration::from_secs(10);
/// Limits the rate of updates, because each scans all NAT flows and remote hosts can trigger it.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Each client's return path, and whether it goes through a router.
type ReturnPaths = BTreeMap<IpAddr, (Link, bool)>;

/// Verifies the next hop of each reported client, until the channel closes.
pub(super) async fn verify_moved_clients(
    records: Records,
    links: watch::Receiver<Links>,
    mut moved: mpsc::Receiver<IpAddr>,
) {
    let records = Arc::new(records);
    while let Some(first) = moved.recv().await {
        let wanted = watch::Sender::new(BTreeSet::from([first]));
        let hops = match neighbours::follow(wanted.subscribe()).await {
            Ok(hops) => hops,
            Err(error) => {
                warn!(%error, client = %first, "failed to resolve the next hop of NAT replies");
                continue;
            }
        };
        // The data plane sends at most ten reports a second, which bounds this map.
        let mut reported = BTreeMap::from([(first, Instant::now())]);
        let mut written = ReturnPaths::new();
        while !reported.is_empty() {
            while let Ok(client) = moved.try_recv() {
                reported.insert(client, Instant::now());
                written.remove(&client);
            }
            reported.retain(|_, at| at.elapsed() < VERIFY_PERIOD);
            if !wanted.borrow().iter().eq(reported.keys()) {
                wanted.send_replace(reported.keys().copied().collect());
            }
            let now = paths(&hops.borrow(), &links.borrow());
            if now != written {
                let (records, paths) = (Arc::clone(&records), now.clone());
                match spawn_blocking(move || records.lead_back(&paths)).await {
                    Ok(Ok(0)) | Err(_) => {}
                    Ok(Ok(flows)) => info!(flows, "updated the next hop of NAT replies"),
                    Ok(Err(error)) => {
                        debug!(%error, "failed to update the next hop of NAT replies");
                    }
                }
                written = now;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn paths(hops: &Hops, links: &Links) -> ReturnPaths {
    let path = |(client, hop): (&IpAddr, &Hop)| {
        let (interface, there, routed) = match hop {
            Hop::Neighbour { mac, interface } => (*interface, *mac, false),
            Hop::Routed { mac: Some(mac), interface, .. } => (*interface, *mac, true),
            _ => return None,
        };
        let own = links.values().find(|link| link.index == interface)?.mac;
        Some((*client, (Link { interface, there, own }, routed)))
    };
    hops.iter().filter_map(path).collect()
}
