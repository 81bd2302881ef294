//! Tracks the last connection of each of a frontend's clients.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::Session;
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::tables::TableSpec;

/// An active session is replicated again this many times per affinity timeout.
pub(super) const REFRESHES_PER_TIMEOUT: u32 = 8;

#[derive(Default)]
pub(super) struct FrontendSessions {
    /// How long a session lasts, in seconds.
    pub(super) timeout: u32,
    /// `None` while only a previous agent's entries are known.
    pub(super) table_spec: Option<Arc<TableSpec>>,
    pub(super) last_connections: HashMap<IpAddr, LastConnection>,
    /// The clients that have an entry in `AFFINITIES`.
    pub(super) clients_in_map: HashSet<IpAddr>,
}

/// A client's last connection.
#[derive(Clone, Copy)]
pub(super) struct LastConnection {
    pub(super) server: SocketAddr,
    pub(super) seen: u32,
    /// The value of `seen` when the session was last replicated.
    pub(super) replicated_at: u32,
    /// The backend is on this host.
    pub(super) is_local: bool,
}

/// What a client's latest connection does to its session.
pub(super) enum Change {
    /// The backend is the same, and the session was replicated recently.
    Unchanged,
    /// The backend is the same, but the session is due to be replicated again.
    NeedsReplication,
    /// The client is new, or has another backend.
    NewBackend,
}

impl LastConnection {
    pub(super) fn to_session(self, port: TransportAddr, client: IpAddr) -> Session {
        Session { port, client, server: self.server, seen: self.seen }
    }
}

impl FrontendSessions {
    /// The inputs of the frontend's Maglev table, if it shares sessions with the other ports of its VIP. Only such
    /// tables ignore the backends' ports, so that each of them selects the same Pod for a client.
    pub(super) fn table_if_sessions_are_shared(&self) -> Option<&TableSpec> {
        self.table_spec.as_deref().filter(|table| table.ignores_ports)
    }

    /// The address and port at which `pod` is a backend of this frontend. Returns `None` if it is not one, or if the
    /// frontend does not share its sessions with the other ports of its VIP.
    pub(super) fn shared_backend_of_pod(&self, pod: IpAddr) -> Option<SocketAddr> {
        let table_spec = self.table_if_sessions_are_shared()?;
        let backend = table_spec.entries().find(|entry| entry.address == pod)?;
        Some(SocketAddr::new(pod, backend.port))
    }

    /// The backends that accept new connections: those that have a weight and are not down.
    pub(super) fn serving_backends(&self) -> HashSet<SocketAddr> {
        let entries = self.table_spec.iter().flat_map(|table_spec| table_spec.entries());
        let serving = entries.filter(|entry| entry.weight > 0 && !entry.is_down);
        serving.map(|entry| SocketAddr::new(entry.address, entry.port)).collect()
    }

    /// Stores a session as its client's last connection, and returns how that changes the client's affinity. `is_local`
    /// is true if the session's backend is on this host.
    ///
    /// Returns `None`, and stores nothing, if the session is no more recent than the stored one, or if it would move
    /// the client to a local backend that the frontend no longer has.
    pub(super) fn record(&mut self, session: &Session, is_local: bool) -> Option<Change> {
        let Session { client, server, seen, .. } = *session;
        let previous = self.last_connections.get(&client).copied();
        if previous.is_some_and(|previous| !self.is_later(session, is_local, &previous)) {
            return None;
        }

        let mut connection = LastConnection { server, seen, replicated_at: seen, is_local };
        let change = match previous {
            Some(previous) if previous.server == server => {
                // Peers expire a session unless it is sent to them again from time to time.
                let refresh_interval = (self.timeout / REFRESHES_PER_TIMEOUT).max(1);
                if seen >= previous.replicated_at + refresh_interval {
                    Change::NeedsReplication
                } else {
                    connection.replicated_at = previous.replicated_at;
                    Change::Unchanged
                }
            }
            // A flow record can outlive its backend. Such a record must not replace the client's session.
            _ if is_local && !self.has_backend(server) => return None,
            _ => Change::NewBackend,
        };

        self.last_connections.insert(client, connection);
        Some(change)
    }

    /// Whether `session` is more recent than the client's `last` connection. `is_local` is true if the session's
    /// backend is on this host.
    fn is_later(&self, session: &Session, is_local: bool, last: &LastConnection) -> bool {
        if session.seen != last.seen {
            return session.seen > last.seen;
        }
        if session.server == last.server {
            // Both are the same connection. The only possible news is that its backend is on this host.
            return is_local && !last.is_local;
        }

        // Timestamps are whole seconds, so two backends can tie. The client has presumably moved to the one that still
        // serves. If both or neither do, the higher address wins, so that all hosts agree.
        let serving = self.serving_backends();
        let rank = |server| (serving.contains(&server), server);
        rank(session.server) > rank(last.server)
    }

    /// Whether `server` is one of the frontend's backends. True for any server while those are not known yet.
    fn has_backend(&self, server: SocketAddr) -> bool {
        let Some(table_spec) = &self.table_spec else { return true };
        table_spec.entries().any(|entry| SocketAddr::new(entry.address, entry.port) == server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drivers::dataplane::ebpf::affinity::fixtures::{
        DAY, PORT, selected_backend, server, table_spec, visited,
    };

    #[test]
    fn latest_connection_wins_and_only_changes_are_replicated() {
        let (sessions, came) = visited(&[1, 2, 3]);
        let first = came[0];
        let others = [1, 2, 3].map(server).into_iter().find(|it| *it != first.server).unwrap();
        sessions.note([first], true);
        let earlier = Session { server: others, seen: 99, ..first };
        sessions.note([earlier], true);
        assert!(sessions.take_outdated_entries().is_empty() && sessions.news().is_empty());
        let later = Session { seen: 101, ..earlier };
        sessions.note([later], false);
        assert_eq!(sessions.news(), [], "remote sessions are not replicated again");
        let entries = sessions.take_outdated_entries().remove(0);
        assert_eq!(entries.by_client.keys().copied().collect::<Vec<_>>(), [first.client]);
        assert_eq!(sessions.delivered().len(), 99);
        let again = Session { seen: 200_000, ..first };
        sessions.note([again], true);
        assert_eq!(sessions.news(), [again]);
    }

    #[test]
    fn a_client_that_moves_within_a_second_keeps_its_new_backend() {
        let (sessions, came) = visited(&[1, 2]);
        let first = *came.iter().find(|session| session.server == server(2)).unwrap();

        sessions.configure_frontend(PORT, DAY, &table_spec(&[1]));
        sessions.note([Session { server: server(1), ..first }], true);

        let both = table_spec(&[1, 2]);
        sessions.configure_frontend(PORT, DAY, &both);
        let entries = sessions.take_outdated_entries().remove(0);
        assert_eq!(selected_backend(&both, &entries, first.client), 1);
    }

    #[test]
    fn a_flow_to_a_deleted_pod_displaces_no_session() {
        let (sessions, came) = visited(&[1, 2, 3]);
        sessions.note([Session { server: server(9), seen: 200, ..came[0] }], true);
        assert!(sessions.delivered().contains(&came[0]));
        assert_eq!(sessions.news(), []);
    }
}
