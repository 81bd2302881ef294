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

use super::sources::send_if_changed;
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

/// Handles the data plane's reports that a client's packets arrive from a new MAC address. That address may be spoofed,
/// so NAT replies are sent to the next hop that the kernel's neighbour table gives. Runs until `moved` closes.
pub(super) async fn verify_moved_clients(
    records: Records,
    links: watch::Receiver<Links>,
    mut moved: mpsc::Receiver<IpAddr>,
) {
    let records = Arc::new(records);
    while let Some(client) = moved.recv().await {
        if let Err(error) = track_clients(client, &mut moved, &records, &links).await {
            warn!(%error, %client, "failed to resolve the next hop of NAT replies");
        }
    }
}

/// Keeps the next hop of NAT replies in step with the kernel's neighbour table, for the client `first` and for those
/// that `moved` reports meanwhile. Returns once no client has been reported for [`VERIFY_PERIOD`].
async fn track_clients(
    first: IpAddr,
    moved: &mut mpsc::Receiver<IpAddr>,
    records: &Arc<Records>,
    links: &watch::Receiver<Links>,
) -> anyhow::Result<()> {
    let destinations = watch::Sender::new(BTreeSet::from([first]));
    let hops = neighbours::follow(destinations.subscribe()).await?;

    // The data plane sends at most ten reports a second, which bounds this map.
    let mut last_reported_at = BTreeMap::from([(first, Instant::now())]);
    let mut written_paths = ReturnPaths::new();

    while !last_reported_at.is_empty() {
        // Update the set of clients whose next hops are resolved.
        while let Ok(client) = moved.try_recv() {
            last_reported_at.insert(client, Instant::now());
            // A new report means that the client's flows must be written again, even with the same path.
            written_paths.remove(&client);
        }
        last_reported_at.retain(|_, time| time.elapsed() < VERIFY_PERIOD);
        send_if_changed(&destinations, last_reported_at.keys().copied().collect());

        let paths = return_paths(&hops.borrow(), &links.borrow());
        if paths != written_paths {
            update_nat_flows(Arc::clone(records), paths.clone()).await;
            written_paths = paths;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Rewrites the clients' NAT flows in the eBPF maps, so that their replies leave by the given `paths`. Logs the result.
async fn update_nat_flows(flow_tables: Arc<Records>, paths: ReturnPaths) {
    let rewrite_next_hops = move || flow_tables.lead_back(&paths);
    match spawn_blocking(rewrite_next_hops).await {
        // No flow has changed, or the task has not run to its end.
        Ok(Ok(0)) | Err(_) => {}
        Ok(Ok(flows)) => info!(flows, "updated the next hop of NAT replies"),
        Ok(Err(error)) => debug!(%error, "failed to update the next hop of NAT replies"),
    }
}

/// For each client whose next hop is resolved, the interface and MAC addresses by which replies reach it, and whether
/// that next hop is a router.
fn return_paths(hops: &Hops, links: &Links) -> ReturnPaths {
    let mut paths = ReturnPaths::new();
    for (client, hop) in hops {
        let (interface, mac, is_routed) = match *hop {
            Hop::Neighbour { mac, interface } => (interface, mac, false),
            Hop::Routed { mac: Some(mac), interface, .. } => (interface, mac, true),
            _ => continue,
        };

        if let Some(device) = links.values().find(|link| link.index == interface) {
            // This `Link` is the data plane's record of a next hop, not an interface.
            let destination_mac = mac;
            let source_mac = device.mac;
            let next_hop = Link { interface, there: destination_mac, own: source_mac };
            paths.insert(*client, (next_hop, is_routed));
        }
    }
    paths
}
