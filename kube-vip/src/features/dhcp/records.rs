//! The records of all DHCP leases: those in the store, and this host's changes until the store shows them.

use std::collections::BTreeMap;
use std::time::Duration;

use kube_vip_kubernetes::freshness::Freshness;
use kube_vip_kubernetes::store::{Entries, Store};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::record::Record;
use crate::features::interface::insert_or_remove;

const PREFIX: &str = "dhcp.kube-vip.io/";

/// Changes within this time are written together.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);
const RETRY: Duration = Duration::from_secs(2);

/// An ended lease stays on record, so that its address is not taken from a stale Service status.
const KEEP_ENDED: Duration = Duration::from_hours(1);

/// Without a store, a former owner trusts its own record until DNS must have caught up.
const DNS_DELAY: Duration = Duration::from_secs(30);

/// After an outage, the time for other nodes to record the renewals that they could not write.
const CATCH_UP: Duration = Duration::from_secs(30);

/// `None` deletes a record.
type Changes = BTreeMap<String, Option<Record>>;

pub(super) struct Records {
    /// `None` if there is no store.
    store_updates: Option<watch::Receiver<Option<Option<Entries>>>>,
    /// `None` until the first list.
    all: Option<BTreeMap<String, Record>>,
    pending: watch::Sender<Changes>,
    error: watch::Receiver<Option<String>>,
    freshness: Freshness,
    /// When a watch of Leases was last seen interrupted.
    last_outage_at: Option<Instant>,
    _writer: JoinSet<()>,
}

impl Records {
    /// Starts to follow the records in `store`, and to write this host's changes there. Without a store, the records
    /// exist only in memory.
    pub(super) fn open(store: Option<Store>) -> Self {
        let store_updates = store.as_ref().map(Store::follow);
        // A store's records are unknown until it has been read. Without a store, there are known to be none.
        let all = if store.is_some() { None } else { Some(BTreeMap::new()) };
        let freshness = store.as_ref().map(|store| store.freshness().clone()).unwrap_or_default();

        let pending = watch::Sender::default();
        let (error_sender, error_receiver) = watch::channel(None);
        let mut writer = JoinSet::new();
        if let Some(store) = store {
            writer.spawn(write_pending_changes(store, pending.subscribe(), error_sender));
        }
        Self {
            store_updates,
            all,
            pending,
            error: error_receiver,
            freshness,
            last_outage_at: None,
            _writer: writer,
        }
    }

    /// Notes the time if the watch of the store is interrupted now. Returns whether it has been interrupted recently,
    /// so that the records may lack renewals.
    pub(super) fn check_for_recent_api_outage(&mut self) -> bool {
        // Each watched kind of resource maps to its current interruption, if it has one. The store is a Lease object.
        let interruptions = self.freshness.resources();
        let is_interrupted = matches!(interruptions.get("leases"), Some(Some(_)));
        if is_interrupted {
            self.last_outage_at = Some(Instant::now());
        }
        self.last_outage_at.is_some_and(|at| at.elapsed() < CATCH_UP)
    }

    pub(super) fn all(&self) -> Option<&BTreeMap<String, Record>> {
        self.all.as_ref()
    }

    pub(super) fn get(&self, key: &str) -> Option<&Record> {
        self.all.as_ref()?.get(key)
    }

    /// Stores the lease record of the client `key`, or deletes it if `record` is `None`. The change is visible here at
    /// once, and is written to the shared store in the background.
    pub(super) fn set(&mut self, key: &str, record: Option<Record>) {
        insert_or_remove(self.all.get_or_insert_default(), key.to_owned(), record.clone());
        self.pending.send_modify(|pending| {
            pending.insert(key.to_owned(), record);
        });
    }

    /// The write error, if the record for `key` has not been stored yet.
    pub(super) fn error(&self, key: &str) -> Option<String> {
        let error = self.error.borrow().clone()?;
        self.pending.borrow().contains_key(key).then_some(error)
    }

    /// Drops the outdated records of clients that no longer run on this host. Does nothing if the nodes share their
    /// records through the API server (the "store").
    ///
    /// Without that, other hosts learn a leased address from DNS. A record is then dropped after [`DNS_DELAY`] or when
    /// its lease ends, whichever comes first.
    pub(super) fn prune_local_records(&mut self, is_running: impl Fn(&str) -> bool) {
        let has_store = self.store_updates.is_some();
        if !has_store && let Some(all) = &mut self.all {
            all.retain(|key, record| {
                is_running(key)
                    || (record.age() < DNS_DELAY && record.time_since_expiry().is_none())
            });
        }
    }

    /// Waits for the shared store to change, and reloads the records from it. This host's changes that have not reached
    /// the store yet stay in effect.
    ///
    /// Returns `None` if there is no store, or its watch has ended. Cancel safe.
    pub(super) async fn reload_on_change(&mut self) -> Option<()> {
        let watch = self.store_updates.as_mut()?;
        watch.changed().await.ok()?;
        // Nothing is reloaded until the store has been read for the first time.
        let Some(entries) = &*watch.borrow_and_update() else { return Some(()) };

        // `entries` is `None` if the store's Kubernetes object does not exist.
        let stored = entries.as_ref().map(parse_records).unwrap_or_default();
        let records = Option::insert(&mut self.all, stored);

        // Forget the pending changes that the store already has, and apply the others to the records just read.
        self.pending.send_modify(|pending| {
            pending.retain(|key, change| supersedes(change.as_ref(), records.get(key)));
            for (key, change) in pending {
                insert_or_remove(records, key.clone(), change.clone());
            }
        });
        Some(())
    }
}

/// Extracts the DHCP lease records from the store's annotations, by client. Other and invalid annotations are skipped.
fn parse_records(entries: &Entries) -> BTreeMap<String, Record> {
    let mut records = BTreeMap::new();
    for (key, text) in &entries.0 {
        if let Some(key) = key.strip_prefix(PREFIX)
            && let Some(record) = Record::parse(text)
        {
            records.insert(key.to_owned(), record);
        }
    }
    records
}

/// Whether a pending `change` must still be applied to the `stored` record. Of two records, the one with the higher
/// serial wins. `None` is a deletion, or a record that does not exist.
fn supersedes(change: Option<&Record>, stored: Option<&Record>) -> bool {
    match (change, stored) {
        (Some(new), Some(old)) => new.serial > old.serial,
        _ => change != stored,
    }
}

/// The task that writes this host's `pending` changes of DHCP lease records to the shared store, and retries after a
/// failure. It publishes each write's error, or `None`, to `errors`, and logs an error that is new.
async fn write_pending_changes(
    mut store: Store,
    mut pending: watch::Receiver<Changes>,
    errors: watch::Sender<Option<String>>,
) {
    while pending.changed().await.is_ok() {
        let changes = pending.borrow_and_update().clone();
        if changes.is_empty() {
            continue;
        }

        let error = store.update(|entries| merge(entries, &changes)).await.err();
        let previous_error = errors.send_replace(error.clone());
        if let Some(error) = &error {
            // This makes the next iteration retry.
            pending.mark_changed();
            if previous_error.as_ref() != Some(error) {
                warn!(%error, "failed to share this node's DHCP leases with other nodes");
            }
        }

        let pause = if error.is_some() { RETRY } else { WRITE_INTERVAL };
        sleep(pause).await;
    }
}

/// Applies `changes` to the store's `entries`, which are DHCP lease records as JSON, except where the stored record is
/// newer. It first drops the records of leases that expired long ago.
fn merge(entries: &mut BTreeMap<String, String>, changes: &Changes) {
    entries.retain(|_, text| {
        let expired_for = Record::parse(text).and_then(|record| record.time_since_expiry());
        expired_for.is_none_or(|duration| duration < KEEP_ENDED)
    });

    for (key, change) in changes {
        let key = format!("{PREFIX}{key}");
        let stored = entries.get(&key).and_then(|text| Record::parse(text));
        if supersedes(change.as_ref(), stored.as_ref()) {
            let text = change.as_ref().and_then(|record| serde_json::to_string(record).ok());
            insert_or_remove(entries, key, text);
        }
    }
}
