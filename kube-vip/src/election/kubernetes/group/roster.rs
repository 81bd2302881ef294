//! Keeps this agent's card on the control plane's Lease.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::{self, LeaseName};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::directory::{Card, Cards};
use super::{Shared, now};

const ANNOTATION: &str = "kube-vip.io/agents";

/// Every renewal carries the cards to every agent.
const MAX_CARDS: usize = 32;

/// The holder removes the card of an agent that has been silent this long. A running agent adds it again.
const FORGET_AFTER: Duration = Duration::from_secs(600);

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn cards(annotations: &BTreeMap<String, String>) -> Cards {
    let cards =
        annotations.get(ANNOTATION).and_then(|text| serde_json::from_str::<Cards>(text).ok());
    cards.into_iter().flatten().take(MAX_CARDS).collect()
}

/// Writes the Lease whenever a version of it lacks the current card, or lists an agent that is gone.
pub(super) async fn maintain(
    shared: Arc<Shared>,
    server: Access,
    lease: LeaseName,
    mut card: Card,
) {
    let (mut listed, node) = (shared.cards.subscribe(), &shared.node);
    let mut heard = BTreeMap::<String, Instant>::new();
    listed.mark_changed();
    while listed.changed().await.is_ok() {
        let Some(known) = listed.borrow_and_update().clone() else { continue };
        card.addresses.clone_from(&shared.config.borrow().local_peer.addresses);
        heard.retain(|name, _| known.contains_key(name));
        let is_holder = shared.group.with(|group| {
            for name in known.keys() {
                if group.hears(now(), name) || !heard.contains_key(name) {
                    heard.insert(name.clone(), Instant::now());
                }
            }
            group.holds_any()
        });
        let is_gone = |name: &String| {
            is_holder
                && name != node
                && heard.get(name).is_some_and(|at| at.elapsed() > FORGET_AFTER)
        };
        let change = |cards: &mut Cards| {
            cards.retain(|name, _| !is_gone(name));
            if cards.len() < MAX_CARDS || cards.contains_key(node) {
                cards.insert(node.clone(), card.clone());
            }
        };
        let mut wanted = known.clone();
        change(&mut wanted);
        if wanted == known {
            continue;
        }
        let write = lease::annotate(&server, &lease, |annotations| {
            let mut cards = cards(annotations);
            change(&mut cards);
            annotations.extend(serde_json::to_string(&cards).map(|it| (ANNOTATION.to_owned(), it)));
        });
        if let Ok(Err(error)) = timeout(REQUEST_TIMEOUT, write).await {
            debug!(%lease, %error, "failed to list this agent on the Lease");
        }
        // Jitter separates agents that start together, and bounds the writes of two that share a name.
        let jitter = (RandomState::new().hash_one(()) % 100) as u32;
        sleep(RETRY_INTERVAL + RETRY_INTERVAL * jitter / 100).await;
    }
}
