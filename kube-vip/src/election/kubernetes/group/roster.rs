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

/// Parses the agents' cards, which have their keys and addresses, from the annotations of the main Lease. Invalid text
/// gives none.
pub(super) fn cards(annotations: &BTreeMap<String, String>) -> Cards {
    let Some(text) = annotations.get(ANNOTATION) else { return Cards::new() };
    let cards: Cards = serde_json::from_str(text).unwrap_or_default();
    cards.into_iter().take(MAX_CARDS).collect()
}

/// What this agent knows about the cards that belong on the Lease.
struct Roster<'a> {
    shared: &'a Shared,
    own_card: Card,
    /// When each listed agent was last heard, or else first listed.
    last_heard: BTreeMap<String, Instant>,
    is_holder: bool,
}

impl Roster<'_> {
    /// Updates the addresses in this agent's card, when each of the agents that are `listed` on the main Lease was last
    /// heard, and whether this host holds a Lease. A newly listed agent counts as just heard.
    fn refresh(&mut self, listed: &Cards) {
        self.own_card.addresses.clone_from(&self.shared.config.borrow().local_peer.addresses);

        self.last_heard.retain(|name, _| listed.contains_key(name));
        self.shared.group.with(|group| {
            for name in listed.keys() {
                let is_newly_listed = !self.last_heard.contains_key(name);
                if group.hears(now(), name) || is_newly_listed {
                    self.last_heard.insert(name.clone(), Instant::now());
                }
            }
            self.is_holder = group.holds_any();
        });
    }

    /// Returns the `cards` that the main Lease should list: with this agent's own key and addresses, and, if this host
    /// holds the Lease, without the agents that have long been silent.
    fn amend(&self, mut cards: Cards) -> Cards {
        let node = &self.shared.node;
        if self.is_holder {
            cards.retain(|name, _| name == node || !self.is_long_silent(name));
        }
        if cards.len() < MAX_CARDS || cards.contains_key(node) {
            cards.insert(node.clone(), self.own_card.clone());
        }
        cards
    }

    fn is_long_silent(&self, node: &str) -> bool {
        self.last_heard.get(node).is_some_and(|time| time.elapsed() > FORGET_AFTER)
    }
}

/// Keeps this agent's card, with its key and addresses, in an annotation of the main Lease. It writes whenever the
/// Lease lacks the current card, and the holder also removes the cards of agents that have long been silent.
pub(super) async fn maintain(
    shared: Arc<Shared>,
    server: Access,
    lease: LeaseName,
    own_card: Card,
) {
    let mut roster =
        Roster { shared: &shared, own_card, last_heard: BTreeMap::new(), is_holder: false };
    let mut listed_cards = shared.cards.subscribe();
    listed_cards.mark_changed();

    while listed_cards.changed().await.is_ok() {
        let Some(listed) = listed_cards.borrow_and_update().clone() else { continue };
        roster.refresh(&listed);
        let is_up_to_date = roster.amend(listed.clone()) == listed;
        if is_up_to_date {
            continue;
        }

        // The Lease may have changed since `listed` was read, so amend the cards that it has when it is written.
        let write = lease::annotate(&server, &lease, |annotations| {
            let amended = roster.amend(cards(annotations));
            if let Ok(text) = serde_json::to_string(&amended) {
                annotations.insert(ANNOTATION.to_owned(), text);
            }
        });
        if let Ok(Err(error)) = timeout(REQUEST_TIMEOUT, write).await {
            debug!(%lease, %error, "failed to list this agent on the Lease");
        }

        // The pause limits the writes if two agents share a node name and overwrite each other. Its jitter separates
        // agents that start together.
        let jitter_percent = (RandomState::new().hash_one(()) % 100) as u32;
        sleep(RETRY_INTERVAL + RETRY_INTERVAL * jitter_percent / 100).await;
    }
}
