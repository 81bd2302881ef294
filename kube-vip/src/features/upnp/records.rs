//! The ports that may be open on a gateway, as annotations of the Lease object `kube-vip-forwards`. Format 1:
//!
//! ```text
//! upnp.kube-vip.io/SCOPE-KEY: {"address":"192.0.2.7","gateway":"192.0.2.1","port":443,"protocol":"TCP",
//!                               "service":"default/web","interface":null,"lease":3600}
//! ```
//!
//! A record is written before its port is opened, and deleted once the gateway has confirmed that it is closed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::store::{Entries, Store};
use kube_vip_upnp::Port;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::features::interface::insert_or_remove;
use crate::instance::tag;

/// All records must fit in the 256 KiB of one object's annotations.
pub(super) const MAX_RECORDS: usize = 600;
pub(super) const MAX_PER_NAMESPACE: usize = 256;

/// Without the API server, a port is opened after this time and recorded later.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Record {
    pub(super) address: IpAddr,
    pub(super) gateway: IpAddr,
    pub(super) port: u16,
    pub(super) protocol: String,
    pub(super) service: String,
    /// `None` for the default one.
    pub(super) interface: Option<String>,
    /// The mapping's lifetime in seconds; zero if it may be permanent.
    pub(super) lease: u64,
}

#[derive(Clone, Default)]
pub(super) struct Records {
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    /// Includes the pending changes.
    all: BTreeMap<String, Record>,
    /// `None` deletes a record.
    pending: BTreeMap<String, Option<Record>>,
    write_error: Option<String>,
    /// Since when and why a port could not be closed.
    failures: BTreeMap<String, (Instant, String)>,
}

impl Record {
    /// The record's port number and protocol.
    pub(super) fn port(&self) -> Port {
        // `Port` needs a `&'static str`. Records are written only for these three protocols.
        let protocol = match self.protocol.as_str() {
            "TCP" => "TCP",
            "UDP" => "UDP",
            _ => "SCTP",
        };
        Port { number: self.port, protocol }
    }

    /// The record's key in the store: hashes of its address and gateway, followed by the port and protocol.
    fn key(&self) -> String {
        let address_hash = tag(&self.address.to_string());
        let gateway_hash = tag(&self.gateway.to_string());
        let Port { number, protocol } = self.port();
        format!("{address_hash:08x}{gateway_hash:08x}-{number}-{protocol}")
    }

    fn namespace(&self) -> Option<&str> {
        self.service.split('/').next()
    }
}

impl Records {
    pub(super) fn all(&self) -> Vec<Record> {
        self.state.borrow().all.values().cloned().collect()
    }

    pub(super) fn for_address(&self, address: IpAddr) -> Vec<Record> {
        let state = self.state.borrow();
        state.all.values().filter(|record| record.address == address).cloned().collect()
    }

    pub(super) fn contains(&self, record: &Record) -> bool {
        self.state.borrow().all.contains_key(&record.key())
    }

    /// Adds or updates the record of a port that may be open. Returns false, changing nothing, if a new record would
    /// exceed the limit in all or per namespace.
    pub(super) fn insert(&self, record: &Record) -> bool {
        let fits = self.contains(record) || self.has_room_for(record);
        if fits {
            self.set(&record.key(), Some(record));
        }
        fits
    }

    fn has_room_for(&self, record: &Record) -> bool {
        let all = &self.state.borrow().all;
        let in_namespace = all.values().filter(|other| other.namespace() == record.namespace());
        all.len() < MAX_RECORDS && in_namespace.count() < MAX_PER_NAMESPACE
    }

    pub(super) fn remove(&self, record: &Record) {
        self.set(&record.key(), None);
    }

    /// Stores a record, or deletes it if `record` is `None`, and queues that change for the shared store. Any earlier
    /// failure to close the port is forgotten.
    fn set(&self, key: &str, record: Option<&Record>) {
        self.state.send_modify(|state| {
            state.failures.remove(key);
            if state.all.get(key) != record {
                insert_or_remove(&mut state.all, key.to_owned(), record.cloned());
                state.pending.insert(key.to_owned(), record.cloned());
            }
        });
    }

    /// Notes that a recorded port could not be closed, and logs that the first time. If the failures have lasted longer
    /// than the mapping's lease, the gateway has closed the port by itself, so the record is removed.
    pub(super) fn note_close_failure(&self, record: &Record, cause: impl std::fmt::Display) {
        let Record { address, gateway, port, protocol, service, .. } = record;
        let error = format!(
            "{protocol} port {port} may still be forwarded to {address} by {gateway}, so its deletion is retried: {cause}"
        );

        let failing_since =
            self.state.borrow().failures.get(&record.key()).map(|(since, _)| *since);
        if let Some(since) = failing_since {
            let is_permanent = record.lease == 0;
            if !is_permanent && since.elapsed().as_secs() > record.lease {
                self.remove(record);
                return;
            }
        } else {
            warn!(service, "{error}");
        }

        let since = failing_since.unwrap_or_else(Instant::now);
        self.state.send_modify(|state| {
            state.failures.insert(record.key(), (since, error));
        });
    }

    /// The ports that this host has failed to close, with the errors.
    pub(super) fn failures(&self) -> Vec<(Record, String)> {
        let State { all, failures, .. } = &*self.state.borrow();

        let mut failed = Vec::new();
        for (key, (_since, error)) in failures {
            if let Some(record) = all.get(key) {
                failed.push((record.clone(), error.clone()));
            }
        }
        failed
    }

    /// Forgets the failures to close a port, except for the existing records for which `is_kept` returns true.
    pub(super) fn retain_failures(&self, is_kept: impl Fn(&Record) -> bool) {
        self.state.send_modify(|State { all, failures, .. }| {
            failures.retain(|key, _| all.get(key).is_some_and(&is_kept));
        });
    }

    pub(super) fn write_error(&self) -> Option<String> {
        self.state.borrow().write_error.clone()
    }

    /// Waits briefly until the changes are stored.
    pub(super) async fn flush(&self) {
        let is_done = |state: &State| state.pending.is_empty() || state.write_error.is_some();
        let _ = timeout(WRITE_TIMEOUT, self.state.subscribe().wait_for(is_done)).await;
    }

    /// Synchronises the records with the `store` that all nodes share, for ever: reads it when it changes, and writes
    /// this host's pending changes. `scope` sets this installation's keys apart from another's.
    pub(super) async fn share(self, mut store: Store, scope: String) {
        let prefix = format!("upnp.kube-vip.io/{:08x}-", tag(&scope));
        let mut store_updates = store.follow();
        let mut local_updates = self.state.subscribe();

        loop {
            tokio::select! {
                Ok(()) = store_updates.changed() => {
                    // The store counts as empty while it is unread, or its object does not exist.
                    let object = store_updates.borrow_and_update().clone().flatten();
                    let entries = object.map(|Entries(annotations)| annotations);
                    self.load(entries.unwrap_or_default(), &prefix);
                }
                Some(()) = wait_for_pending_changes(&mut local_updates) => {
                    self.write_pending_changes(&mut store, &prefix).await;
                }
            }
        }
    }

    /// Replaces the records with those among the store's `entries` whose key starts with `prefix`. This host's changes
    /// that have not been written yet stay in effect.
    fn load(&self, entries: BTreeMap<String, String>, prefix: &str) {
        let mut records = BTreeMap::new();
        for (key, text) in entries {
            if key.starts_with(prefix)
                && let Ok(record) = serde_json::from_str::<Record>(&text)
            {
                records.insert(record.key(), record);
            }
        }

        self.state.send_modify(|State { all, pending, .. }| {
            *all = records;
            for (key, change) in pending {
                insert_or_remove(all, key.clone(), change.clone());
            }
        });
    }

    /// Writes the pending changes of the records to the shared `store`, under keys that start with `prefix`. After a
    /// failure they stay pending, and this pauses before it returns.
    async fn write_pending_changes(&self, store: &mut Store, prefix: &str) {
        let changes = self.state.borrow().pending.clone();
        let update = store.update(|entries| {
            for (key, change) in &changes {
                let text = change.as_ref().and_then(|record| serde_json::to_string(record).ok());
                insert_or_remove(entries, format!("{prefix}{key}"), text);
            }
        });

        if let Err(cause) = update.await {
            self.note_write_error(&cause);
            sleep(RETRY).await;
            return;
        }

        self.state.send_modify(|state| {
            // A change that was made during the write stays pending.
            state.pending.retain(|key, change| changes.get(key) != Some(change));
            state.write_error = None;
        });
    }

    /// Keeps the error of a write to the shared store for the status, and logs it unless the last write has failed too.
    fn note_write_error(&self, cause: &str) {
        let error =
            format!("UPnP mappings are not recorded, so another agent cannot delete them: {cause}");
        if self.write_error().is_none() {
            warn!("{error}");
        }
        self.state.send_modify(|state| state.write_error = Some(error));
    }
}

/// Waits until there are changes to write to the shared store. Returns `None` if the channel closes first.
async fn wait_for_pending_changes(updates: &mut watch::Receiver<State>) -> Option<()> {
    updates.wait_for(|state| !state.pending.is_empty()).await.ok().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: &str = r#"{"address":"192.0.2.7","gateway":"192.0.2.1","port":443,"protocol":"TCP","service":"a/web","interface":null,"lease":3600}"#;

    fn record() -> Record {
        serde_json::from_str(FORMAT_1).unwrap()
    }

    #[test]
    fn format_1_is_stable() {
        assert_eq!(serde_json::to_string(&record()).unwrap(), FORMAT_1);
    }

    #[test]
    fn one_namespace_cannot_use_up_the_records() {
        let records = Records::default();
        assert_eq!(
            (1..1000).filter(|&port| records.insert(&Record { port, ..record() })).count(),
            MAX_PER_NAMESPACE
        );
        assert!(records.insert(&Record { service: "b/web".to_owned(), ..record() }));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_permanent_mapping_outlasts_its_lease() {
        let records = Records::default();
        let both = [record(), Record { port: 80, lease: 0, ..record() }];
        assert!(both.iter().all(|record| records.insert(record)));
        for expected in [2, 2, 1, 1] {
            for record in &both {
                records.note_close_failure(record, "timeout");
            }
            assert_eq!(records.failures().len(), expected);
            sleep(Duration::from_mins(31)).await;
        }
    }
}
