//! Where replies of translated connections go when packets of their client come from another place on the link.
//!
//! The client, or the router before it, may have another network card now. Or somebody else speaks in its name, and
//! would get the replies. The kernel's neighbour table knows which.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use crate::dataplane::{Link, Records};
use crate::source::links::Links;
use crate::source::neighbours::{self, Hops};
use crate::view::Hop;

/// A neighbour that was known is asked anew within this time.
const ROUND: Duration = Duration::from_secs(5);
/// Between two looks at its answer. All records are read then, whoever makes this host do it.
const PACE: Duration = Duration::from_millis(300);
/// Clients at once. Those behind one router take one place.
const MOST: usize = 64;

/// The way back to clients, and whether it leads through a router.
type Ways = BTreeMap<IpAddr, (Link, bool)>;

/// Looks for clients that come from elsewhere, until nobody tells of them any more.
pub(super) async fn follow(
    records: Records,
    links: watch::Receiver<Links>,
    mut elsewhere: mpsc::Receiver<IpAddr>,
) {
    let records = Arc::new(records);
    while let Some(first) = elsewhere.recv().await {
        let wanted = watch::Sender::new(BTreeSet::from([first]));
        let hops = match neighbours::follow(wanted.subscribe()).await {
            Ok(hops) => hops,
            Err(error) => {
                warn!("replies to {first} go where they went: {error}");
                continue;
            }
        };
        let (end, mut written) = (Instant::now() + ROUND, Ways::new());
        while Instant::now() < end {
            while let Ok(client) = elsewhere.try_recv() {
                wanted.send_if_modified(|all| all.len() < MOST && all.insert(client));
            }
            let now = ways(&hops.borrow(), &links.borrow());
            if now != written {
                let (records, ways) = (Arc::clone(&records), now.clone());
                match spawn_blocking(move || records.lead_back(&ways)).await {
                    Ok(Ok(0)) | Err(_) => {}
                    Ok(Ok(count)) => info!("replies of {count} connections go another way now"),
                    Ok(Err(error)) => debug!("replies go where they went: {error}"),
                }
                written = now;
            }
            sleep(PACE).await;
        }
    }
}

fn ways(hops: &Hops, links: &Links) -> Ways {
    let way = |(client, hop): (&IpAddr, &Hop)| {
        let (interface, there, routed) = match hop {
            Hop::Neighbour { mac, interface } => (*interface, *mac, false),
            Hop::Routed { mac: Some(mac), interface, .. } => (*interface, *mac, true),
            _ => return None,
        };
        let own = links.values().find(|link| link.index == interface)?.mac;
        Some((*client, (Link { interface, there, own }, routed)))
    };
    hops.iter().filter_map(way).collect()
}
