//! Session affinity: tracks each client's last backend, and keeps the client there when its Maglev slot changes.
//!
//! Sessions are read from the flow tables and replicated, so all hosts agree on them. Clients that a new table would
//! move get an entry in `AFFINITIES` before the table is installed.

#[cfg(test)]
mod fixtures;
mod frontend;
mod overrides;
mod scan;
mod session_table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use self::frontend::LastConnection;
pub(crate) use self::overrides::Entries;
use self::session_table::SessionTable;
use super::clock;
use super::records::Records;
use super::tables::TableSpec;
use crate::config::TransportAddr;

/// A client's most recent connection to a frontend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// The frontend.
    pub port: TransportAddr,
    pub client: IpAddr,
    pub server: SocketAddr,
    /// The `CLOCK` second in which the connection began.
    pub seen: u32,
}

/// A shared handle to all affinity sessions.
#[derive(Clone, Default)]
pub struct Sessions(Arc<Shared>);

#[derive(Default)]
struct Shared {
    session_table: Mutex<SessionTable>,
    /// The flow maps from which sessions are read, once set.
    flow_maps: OnceLock<Records>,
    /// Notified when `AFFINITIES` needs an update.
    update_needed: Notify,
}

impl Sessions {
    /// Enables session affinity for a frontend, or updates its settings. `table_spec` has the inputs of its Maglev
    /// table. If those have changed, the frontend's entries in the eBPF map `AFFINITIES` are marked as outdated.
    pub(crate) fn configure_frontend(
        &self,
        frontend: TransportAddr,
        timeout: Duration,
        table_spec: &Arc<TableSpec>,
    ) {
        let mut state = self.0.session_table.lock();
        let frontend_sessions = state.frontends.entry(frontend).or_default();
        frontend_sessions.timeout = timeout.as_secs() as u32;

        let previous = frontend_sessions.table_spec.replace(Arc::clone(table_spec));
        if previous.is_none_or(|previous| previous != *table_spec) {
            state.outdated_frontends.insert(frontend);
        }
    }

    /// Disables session affinity for a frontend, and marks its entries in the eBPF map `AFFINITIES` for removal.
    pub(crate) fn remove_frontend(&self, port: &TransportAddr) {
        let mut session_table = self.0.session_table.lock();
        if session_table.frontends.remove(port).is_some() {
            session_table.outdated_frontends.insert(*port);
        }
    }

    /// Restores a session from a previous agent's map entry.
    pub(crate) fn adopt(&self, Session { port, client, server, seen }: Session) {
        let last = LastConnection { server, seen, replicated_at: seen, is_local: false };
        self.0
            .session_table
            .lock()
            .frontends
            .entry(port)
            .or_default()
            .last_connections
            .insert(client, last);
    }

    /// Whether any frontend's entries need an update.
    pub(crate) fn has_outdated_entries(&self) -> bool {
        !self.0.session_table.lock().outdated_frontends.is_empty()
    }

    /// Returns the desired entries of the eBPF map `AFFINITIES` for each frontend that needs an update, and marks those
    /// frontends as up to date. A frontend that no longer has session affinity gets an empty set of entries.
    pub(crate) fn take_outdated_entries(&self) -> Vec<Entries> {
        let mut session_table = self.0.session_table.lock();
        let outdated_frontends = std::mem::take(&mut session_table.outdated_frontends);

        let mut all_entries = Vec::with_capacity(outdated_frontends.len());
        for port in outdated_frontends {
            let entries = match session_table.frontends.get_mut(&port) {
                Some(clients) => clients.rebuild_map_entries(port),
                None => Entries { port, size: None, by_client: BTreeMap::new() },
            };
            all_entries.push(entries);
        }
        all_entries
    }

    /// Marks frontends as needing an update again, after a failed write.
    pub(crate) fn mark_outdated(&self, ports: impl Iterator<Item = TransportAddr>) {
        self.0.session_table.lock().outdated_frontends.extend(ports);
    }

    /// The ports that have session affinity.
    pub fn ports(&self) -> BTreeSet<TransportAddr> {
        self.0.session_table.lock().frontends.keys().copied().collect()
    }

    /// Whether session affinity is unused, because no frontend has it.
    pub fn are_unused(&self) -> bool {
        self.0.session_table.lock().frontends.is_empty()
    }

    /// Sets the flow maps from which sessions are read.
    pub(crate) fn set_flow_maps(&self, flow_maps: Records) {
        let _ = self.0.flow_maps.set(flow_maps);
    }

    /// Stores `sessions`, each a client's latest backend. Wakes the waiting task if the eBPF map `AFFINITIES` then
    /// needs an update. `is_local` is true if the backends are on this host.
    pub fn note(&self, sessions: impl IntoIterator<Item = Session>, is_local: bool) {
        let mut session_table = self.0.session_table.lock();
        // Some Services must give a client the same Pod at every port, so their sessions are copied to those ports.
        let with_copies = session_table.copy_to_sibling_ports(sessions);
        let needs_map_update = session_table.record_sessions(with_copies, is_local);
        if needs_map_update {
            self.0.update_needed.notify_one();
        }
    }

    /// Drains the queue of sessions that have yet to be sent to the peers.
    pub fn news(&self) -> Vec<Session> {
        std::mem::take(&mut self.0.session_table.lock().unreplicated)
    }

    /// Lists the affinity sessions whose backend is on this host.
    pub fn delivered(&self) -> Vec<Session> {
        let session_table = self.0.session_table.lock();
        let mut local_sessions = Vec::new();
        for (port, clients) in &session_table.frontends {
            for (client, last) in &clients.last_connections {
                if last.is_local {
                    local_sessions.push(last.to_session(*port, *client));
                }
            }
        }
        local_sessions
    }

    /// Removes timed-out sessions, and wakes the waiting task if their entries must leave the eBPF map `AFFINITIES`.
    fn expire(&self) {
        let needs_map_update = self.0.session_table.lock().expire(clock::seconds());
        if needs_map_update {
            self.0.update_needed.notify_one();
        }
    }

    /// Waits until the eBPF map `AFFINITIES` needs an update.
    pub async fn strayed(&self) {
        self.0.update_needed.notified().await;
    }
}
