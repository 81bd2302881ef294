//! Computes the `AFFINITIES` entries of the clients that a Maglev table would move to another backend.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};

use kube_vip_common::affinity::Affinity;
use kube_vip_common::hash;
use kube_vip_common::table::{Slot, TableSize};

use super::Session;
use super::frontend::FrontendSessions;
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::tables::TableSpec;

/// The desired `AFFINITIES` entries of a frontend.
pub(crate) struct Entries {
    pub(crate) port: TransportAddr,
    /// `None` if the frontend no longer has session affinity.
    pub(crate) size: Option<TableSize>,
    pub(crate) by_client: BTreeMap<IpAddr, Affinity>,
}

impl FrontendSessions {
    /// Computes this frontend's entries for the eBPF map `AFFINITIES`: one for each client whose last backend is not
    /// the one that the Maglev table selects. Remembers those clients in `clients_in_map`.
    pub(super) fn rebuild_map_entries(&mut self, port: TransportAddr) -> Entries {
        let by_client = self.table_overrides(port);
        self.clients_in_map = by_client.keys().copied().collect();

        let size = self.table_spec.as_ref().map(|table_spec| table_spec.size);
        Entries { port, size, by_client }
    }

    /// Returns a map entry for each client of the frontend `port` that must bypass the Maglev table, because the table
    /// would move it away from its last backend.
    fn table_overrides(&self, port: TransportAddr) -> BTreeMap<IpAddr, Affinity> {
        let mut overrides = BTreeMap::new();
        let Some(table_spec) = &self.table_spec else { return overrides };
        if self.last_connections.is_empty() {
            return overrides;
        }

        let sessions =
            self.last_connections.iter().map(|(client, last)| last.to_session(port, *client));
        for (Session { client, .. }, slot) in remapped_sessions(table_spec, sessions) {
            // The entry holds the time at which the session was last replicated. That changes less often than the time
            // of the last connection, so the entry needs fewer writes.
            let seen = self.last_connections.get(&client).map_or(0, |last| last.replicated_at);
            overrides.insert(client, Affinity { slot, seen });
        }
        overrides
    }

    /// Whether the table maps any of these clients to a different backend.
    pub(super) fn would_remap(&self, sessions: &[Session]) -> bool {
        let Some(table_spec) = &self.table_spec else { return false };
        remapped_sessions(table_spec, sessions.iter().copied()).next().is_some()
    }
}

/// Selects the sessions whose backend still accepts connections, but is not the one that the Maglev table selects for
/// the client. Each comes with a [`Slot`], a table entry that points to the session's backend.
fn remapped_sessions(
    table_spec: &TableSpec,
    sessions: impl Iterator<Item = Session>,
) -> impl Iterator<Item = (Session, Slot)> {
    let entry_by_backend = slots_of_serving_backends(table_spec);
    let table_entries = table_spec.table().slots;

    sessions.filter_map(move |session| {
        let session_entry = *entry_by_backend.get(&session.server)?;
        let table_length = table_spec.size.slots();
        let index = hash::of_client(table_spec.seed, session.client).slot(table_length);
        let table_entry = table_entries.get(index as usize)?;
        if table_entry.backend() == session_entry.backend() {
            return None;
        }

        // The client may still have connections on the host that the table selects. A slot with a history makes the
        // programs search other hosts for an unknown connection.
        let may_have_local_connections = false;
        Some((session, session_entry.with_history(may_have_local_connections)))
    })
}

/// For each backend that accepts new connections, the value of a Maglev table slot that selects it.
fn slots_of_serving_backends(table_spec: &TableSpec) -> HashMap<SocketAddr, Slot> {
    let mut slot_by_backend = HashMap::new();
    for entry in table_spec.entries().filter(|entry| entry.weight > 0 && !entry.is_down) {
        let server = SocketAddr::new(entry.address, entry.port);
        // "Any node" means that the node index may have any size.
        slot_by_backend.insert(server, Slot::on_any_node(entry.backend, entry.node));
    }
    slot_by_backend
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drivers::dataplane::ebpf::affinity::fixtures::{
        DAY, PORT, selected_backend, server, table_spec, visited,
    };
    use crate::drivers::dataplane::ebpf::affinity::frontend::REFRESHES_PER_TIMEOUT;

    #[test]
    fn a_client_keeps_its_backend_while_others_change() {
        let (sessions, came) = visited(&[1, 2, 3, 4]);
        for servers in [&[1, 2, 3, 4, 5][..], &[1, 3, 4, 5], &[1, 3, 4, 6, 7, 8], &[1, 2, 3, 4]] {
            let table_spec = table_spec(servers);
            sessions.configure_frontend(PORT, DAY, &table_spec);
            let entries = sessions.take_outdated_entries().remove(0);
            let is_there =
                |it: &&Session| servers.iter().any(|number| server(*number) == it.server);
            for session in came.iter().filter(is_there) {
                let there = server(selected_backend(&table_spec, &entries, session.client) as u8);
                assert_eq!(there, session.server, "{servers:?}");
            }
            assert!(entries.by_client.len() < 100, "most slots stay");
            assert!(entries.by_client.values().all(|entry| entry.slot.has_history()));
        }
        let same = table_spec(&[1, 2, 3, 4]);
        sessions.configure_frontend(PORT, DAY, &same);
        assert!(sessions.take_outdated_entries().is_empty(), "nothing has changed");
    }

    #[test]
    fn entries_carry_their_last_use_for_the_next_agent() {
        let (sessions, _) = visited(&[1, 2, 3]);
        sessions.configure_frontend(PORT, DAY, &table_spec(&[1, 2, 3, 4]));
        let (client, entry) =
            sessions.take_outdated_entries().remove(0).by_client.pop_first().unwrap();
        assert_eq!(entry.seen, 100);
        let came = sessions.delivered().into_iter().find(|it| it.client == client).unwrap();
        sessions.note([Session { seen: 101, ..came }], true);
        assert!(
            sessions.take_outdated_entries().is_empty(),
            "one second is below the refresh interval"
        );
        let eighth = 100 + 86400 / REFRESHES_PER_TIMEOUT;
        sessions.note([Session { seen: eighth, ..came }], true);
        assert_eq!(sessions.take_outdated_entries().remove(0).by_client[&client].seen, eighth);
    }
}
