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
    watch: Option<watch::Receiver<Option<Option<Entries>>>>,
    /// `None` until the first list.
    all: Option<BTreeMap<String, Record>>,
    pending: watch::Sender<Changes>,
    error: watch::Receiver<Option<String>>,
    freshness: Freshness,
    /// When a watch of Leases was last seen interrupted.
    stale_at: Option<Instant>,
    _writer: JoinSet<()>,
}

impl Records {
    pub(super) fn open(store: Option<Store>) -> Self {
        let watch = store.as_ref().map(Store::follow);
        let all = store.is_none().then(BTreeMap::new);
        let freshness = store.as_ref().map(|store| store.freshness().clone()).unwrap_or_default();

        let pending = watch::Sender::default();
        let (errors, error) = watch::channel(None);
        let mut writer = JoinSet::new();
        if let Some(store) = store {
            writer.spawn(write(store, pending.subscribe(), errors));
        }
        Self { watch, all, pending, error, freshness, stale_at: None, _writer: writer }
    }

    /// Whether renewals may be missing, because the API server is or has just been unreachable.
    pub(super) fn may_be_outdated(&mut self) -> bool {
        let is_interrupted = self.freshness.resources().get("leases").is_some_and(Option::is_some);
        if is_interrupted {
            self.stale_at = Some(Instant::now());
        }
        self.stale_at.is_some_and(|at| at.elapsed() < CATCH_UP)
    }

    pub(super) fn all(&self) -> Option<&BTreeMap<String, Record>> {
        self.all.as_ref()
    }

    pub(super) fn get(&self, key: &str) -> Option<&Record> {
        self.all.as_ref()?.get(key)
    }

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

    /// Without a store, drops the outdated records of clients that no longer run on this host.
    pub(super) fn forget_unshared(&mut self, is_running: impl Fn(&str) -> bool) {
        if self.watch.is_none()
            && let Some(all) = &mut self.all
        {
            all.retain(|key, record| {
                is_running(key) || (record.age() < DNS_DELAY && record.ended().is_none())
            });
        }
    }

    /// Waits for the store to change, and reads it. Cancel safe. Returns `None` if there is no store, or its watch has
    /// ended.
    pub(super) async fn changed(&mut self) -> Option<()> {
        let watch = self.watch.as_mut()?;
        watch.changed().await.ok()?;
        let Some(entries) = &*watch.borrow_and_update() else { return Some(()) };

        let all = self.all.insert(entries.as_ref().map(parse_records).unwrap_or_default());
        // Drop the changes that the store has caught up with, and lay the others over what was read.
        self.pending.send_modify(|pending| {
            pending.retain(|key, change| replaces(change.as_ref(), all.get(key)));
            for (key, change) in pending {
                insert_or_remove(all, key.clone(), change.clone());
            }
        });
        Some(())
    }
}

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

fn replaces(change: Option<&Record>, stored: Option<&Record>) -> bool {
    match (change, stored) {
        (Some(new), Some(old)) => new.serial > old.serial,
        _ => change != stored,
    }
}

/// Writes the pending changes to the store, and retries after a failure.
async fn write(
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
        let before = errors.send_replace(error.clone());
        if let Some(error) = &error {
            // This makes the next iteration retry.
            pending.mark_changed();
            if before.as_ref() != Some(error) {
                warn!(%error, "failed to share this node's DHCP leases with other nodes");
            }
        }

        sleep(if error.is_some() { RETRY } else { WRITE_INTERVAL }).await;
    }
}

/// Applies `changes` to the stored annotations, except over newer records, and drops the records that ended long ago.
fn merge(entries: &mut BTreeMap<String, String>, changes: &Changes) {
    entries.retain(|_, text| {
        let ended = Record::parse(text).and_then(|record| record.ended());
        ended.is_none_or(|ago| ago < KEEP_ENDED)
    });

    for (key, change) in changes {
        let key = format!("{PREFIX}{key}");
        let stored = entries.get(&key).and_then(|text| Record::parse(text));
        if replaces(change.as_ref(), stored.as_ref()) {
            let text = change.as_ref().and_then(|record| serde_json::to_string(record).ok());
            insert_or_remove(entries, key, text);
        }
    }
}
