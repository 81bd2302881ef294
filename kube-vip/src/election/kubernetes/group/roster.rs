//! Keeps this agent's contact info on the control plane's Lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::{self, LeaseName};
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::directory::{ContactInfo, Contacts};
use super::{Shared, now};

const ANNOTATION: &str = "kube-vip.io/agents";

/// Every renewal carries the contacts to every agent.
const MAX_CONTACTS: usize = 32;

/// The holder removes the contact info of an agent that has been silent this long. A running agent adds it again.
const FORGET_AFTER: Duration = Duration::from_secs(600);

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Parses the agents' contacts, which have their keys and addresses, from the annotations of the main Lease. Invalid
/// text gives none.
pub(super) fn contacts(annotations: &BTreeMap<String, String>) -> Contacts {
    let Some(text) = annotations.get(ANNOTATION) else { return Contacts::new() };
    let contacts: Contacts = serde_json::from_str(text).unwrap_or_default();
    contacts.into_iter().take(MAX_CONTACTS).collect()
}

/// What this agent knows about the contacts that belong on the Lease.
struct Roster<'a> {
    shared: &'a Shared,
    own_contact: ContactInfo,
    /// When each listed agent was last heard, or else first listed.
    last_heard: BTreeMap<String, Instant>,
    is_holder: bool,
}

impl Roster<'_> {
    /// Brings three things up to date: this agent's own addresses, the time at which each agent was last heard, and
    /// whether this host holds a Lease.
    ///
    /// `listed` has the agents on the main Lease. A newly listed one counts as just heard.
    fn refresh(&mut self, listed: &Contacts) {
        self.own_contact.addresses.clone_from(&self.shared.config.borrow().local_peer.addresses);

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

    /// Returns the `contacts` that the main Lease should list: with this agent's own key and addresses, and, if this
    /// host holds the Lease, without the agents that have long been silent.
    fn updated_list(&self, mut contacts: Contacts) -> Contacts {
        let node = &self.shared.node;
        if self.is_holder {
            contacts.retain(|name, _| name == node || !self.is_long_silent(name));
        }
        if contacts.len() < MAX_CONTACTS || contacts.contains_key(node) {
            contacts.insert(node.clone(), self.own_contact.clone());
        }
        contacts
    }

    fn is_long_silent(&self, node: &str) -> bool {
        self.last_heard.get(node).is_some_and(|time| time.elapsed() > FORGET_AFTER)
    }
}

/// Keeps this agent's key and addresses in an annotation of the main Lease, and writes them whenever they are missing
/// or outdated. If this agent holds the Lease, it also removes the agents that have long been silent.
pub(super) async fn keep_listed(
    shared: Arc<Shared>,
    server: Access,
    lease: LeaseName,
    own_contact: ContactInfo,
) {
    let mut roster =
        Roster { shared: &shared, own_contact, last_heard: BTreeMap::new(), is_holder: false };
    let mut listed_contacts = shared.contacts.subscribe();
    listed_contacts.mark_changed();

    while listed_contacts.changed().await.is_ok() {
        let Some(listed) = listed_contacts.borrow_and_update().clone() else { continue };
        // Update this agent's addresses, who was heard when, and whether this host is the holder.
        roster.refresh(&listed);
        let is_up_to_date = roster.updated_list(listed.clone()) == listed;
        if is_up_to_date {
            continue;
        }

        // The Lease may have changed since `listed` was read, so amend the contacts that it has when it is written.
        let write = lease::annotate(&server, &lease, |annotations| {
            let amended = roster.updated_list(contacts(annotations));
            if let Ok(text) = serde_json::to_string(&amended) {
                annotations.insert(ANNOTATION.to_owned(), text);
            }
        });
        if let Ok(Err(error)) = timeout(REQUEST_TIMEOUT, write).await {
            debug!(%lease, %error, "failed to list this agent on the Lease");
        }

        // The pause limits the writes if two agents share a node name and overwrite each other. Its jitter separates
        // agents that start together.
        sleep(RETRY_INTERVAL.mul_f64(1.0 + fastrand::f64())).await;
    }
}
