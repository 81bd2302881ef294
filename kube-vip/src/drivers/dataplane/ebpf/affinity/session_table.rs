//! Stores the affinity sessions of all frontends, and limits their number and age.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;

use kube_vip_common::affinity::CLIENTS;

use super::Session;
use super::frontend::{Change, FrontendSessions};
use crate::config::{Protocol, TransportAddr};

/// The limit on sessions across all frontends. The least recently seen are evicted.
const MAX_SESSIONS: usize = 1 << 16;

/// A single datagram, whose source may be forged, starts a session only while there are fewer. A flood thus leaves half
/// of `AFFINITIES` to other clients.
const MAX_SESSIONS_FOR_DATAGRAMS: usize = CLIENTS / 2;

#[derive(Default)]
pub(super) struct SessionTable {
    pub(super) frontends: BTreeMap<TransportAddr, FrontendSessions>,
    /// The frontends whose `AFFINITIES` entries may be out of date.
    pub(super) outdated_frontends: BTreeSet<TransportAddr>,
    /// Local sessions that have yet to be replicated.
    pub(super) unreplicated: Vec<Session>,
}

impl SessionTable {
    /// Returns the `originals`, which are affinity sessions, followed by copies of them for the other ports of the same
    /// VIP.
    ///
    /// Copies are made only among frontends that [share sessions](crate::plan::shares_sessions), where a client must
    /// reach the same Pod at every port.
    pub(super) fn copy_to_sibling_ports(
        &self,
        originals: impl IntoIterator<Item = Session>,
    ) -> Vec<Session> {
        let mut sessions = Vec::new();
        let mut last_seen_by_pod = BTreeMap::new();
        for session in originals {
            if self.shares_sessions(&session.port) {
                let (vip, _port_number, _protocol) = session.port;
                let pod = session.server.ip();
                let seen = last_seen_by_pod.entry((vip, session.client, pod)).or_default();
                *seen = session.seen.max(*seen);
            }
            sessions.push(session);
        }

        // The original's own frontend gets a copy too, so that all ports have the latest time.
        for ((vip, client, pod), seen) in last_seen_by_pod {
            for (port, sibling_frontend) in self.ports_of(vip) {
                if let Some(server) = sibling_frontend.shared_backend_of_pod(pod) {
                    sessions.push(Session { port: *port, client, server, seen });
                }
            }
        }
        sessions
    }

    /// Whether this frontend shares its affinity sessions with the other ports of its VIP.
    fn shares_sessions(&self, port: &TransportAddr) -> bool {
        let Some(clients) = self.frontends.get(port) else { return false };
        clients.table_if_sessions_are_shared().is_some()
    }

    /// The frontends with session affinity at one VIP, each with its clients.
    fn ports_of(&self, vip: IpAddr) -> impl Iterator<Item = (&TransportAddr, &FrontendSessions)> {
        // The map is sorted by address, so the VIP's ports follow its lowest possible key.
        let ports = self.frontends.range((vip, 0, Protocol::Tcp)..);
        ports.take_while(move |((address, ..), _)| *address == vip)
    }

    /// Filters the `candidates`, which are affinity sessions that were read from flow records. A new client's session
    /// is always kept. A known client's session is kept only if its backend accepts connections ("serves"), and if it
    /// does not move the client away from another backend that serves.
    ///
    /// The timestamps cannot decide this: a NAT or UDP flow has the time of its last packet, and a closed connection
    /// that of its end. An old flow would thus seem newer than the client's latest one.
    pub(super) fn remove_superseded(&self, candidates: &mut Vec<Session>) {
        let mut serving_by_port = BTreeMap::new();
        candidates.retain(|session| {
            let Some(frontend) = self.frontends.get(&session.port) else { return true };
            let Some(last) = frontend.last_connections.get(&session.client) else { return true };

            let serving =
                serving_by_port.entry(session.port).or_insert_with(|| frontend.serving_backends());
            let may_replace_last = session.server == last.server || !serving.contains(&last.server);
            may_replace_last && serving.contains(&session.server)
        });
    }

    /// Removes the expired `candidates`, and limits the number of new clients among the rest.
    ///
    /// All candidates are affinity sessions of half-open UDP flows. Such a flow may be a single datagram with a forged
    /// source. New clients are therefore admitted only until there are [`MAX_SESSIONS_FOR_DATAGRAMS`] sessions.
    pub(super) fn limit_half_open_sessions(&self, candidates: &mut Vec<Session>, now: u32) {
        let room = MAX_SESSIONS_FOR_DATAGRAMS.saturating_sub(self.count());
        let mut admitted_clients = HashSet::new();

        candidates.retain(|session| {
            let Some(frontend) = self.frontends.get(&session.port) else { return false };
            if now.saturating_sub(session.seen) > frontend.timeout {
                return false;
            }
            let is_known_client = frontend.last_connections.contains_key(&session.client);
            if is_known_client {
                return true;
            }

            let new_client = (session.port, session.client);
            if admitted_clients.len() < room {
                admitted_clients.insert(new_client);
                return true;
            }
            // There is no room left, but a client that was admitted earlier may appear again.
            admitted_clients.contains(&new_client)
        });
    }

    fn count(&self) -> usize {
        self.frontends.values().map(|clients| clients.last_connections.len()).sum()
    }

    /// Stores `sessions`, each a client's latest backend, and evicts the oldest if there are too many. If `is_local`,
    /// the backends are on this host, and new or refreshed sessions are queued for the peers.
    ///
    /// Returns whether the eBPF map `AFFINITIES`, which overrides the Maglev table for single clients, needs an update.
    pub(super) fn record_sessions(
        &mut self,
        sessions: impl IntoIterator<Item = Session>,
        is_local: bool,
    ) -> bool {
        let mut with_new_backend = BTreeMap::<TransportAddr, Vec<Session>>::new();
        let mut needs_map_update = false;

        for session in sessions {
            let Some(clients) = self.frontends.get_mut(&session.port) else { continue };
            match clients.record(&session, is_local) {
                // The session is outdated, or the peers know it already.
                None | Some(Change::Unchanged) => continue,
                // The backend is the same, but the peers need the new timestamp.
                Some(Change::NeedsReplication) => {}
                Some(Change::NewBackend) => {
                    with_new_backend.entry(session.port).or_default().push(session);
                }
            }

            if is_local {
                self.unreplicated.push(session);
            }
            // An existing map entry needs the new timestamp, from which a restarted agent restores the session.
            if clients.clients_in_map.contains(&session.client) {
                self.outdated_frontends.insert(session.port);
                needs_map_update = true;
            }
        }
        // A client with a new backend needs a map entry if the Maglev table selects another one.
        needs_map_update |= self.mark_outdated_if_remapped(with_new_backend);

        // Without peers, the replication queue is never drained.
        self.unreplicated.truncate(MAX_SESSIONS);
        self.evict_oldest();
        needs_map_update
    }

    /// Schedules a rewrite of the `AFFINITIES` entries of each frontend that needs a new one. A client needs an entry
    /// if the Maglev table selects another backend than the one in its session. Returns whether any rewrite was
    /// scheduled.
    fn mark_outdated_if_remapped(
        &mut self,
        sessions_by_port: BTreeMap<TransportAddr, Vec<Session>>,
    ) -> bool {
        let mut has_marked = false;
        for (port, sessions) in sessions_by_port {
            if self.frontends.get(&port).is_some_and(|clients| clients.would_remap(&sessions)) {
                self.outdated_frontends.insert(port);
                has_marked = true;
            }
        }
        has_marked
    }

    /// Once there are more than [`MAX_SESSIONS`], evicts the oldest until about three quarters of that number remain.
    fn evict_oldest(&mut self) {
        let count = self.count();
        if count <= MAX_SESSIONS {
            return;
        }

        // Sessions are ranked by time. The frontend and the client break ties, so that all hosts evict the same ones.
        let mut ranks = Vec::new();
        for (port, clients) in &self.frontends {
            for (client, last) in &clients.last_connections {
                ranks.push((last.seen, *port, *client));
            }
        }
        let excess = count - MAX_SESSIONS * 3 / 4;
        let (_older, youngest_evicted, _younger) = ranks.select_nth_unstable(excess);

        for (port, clients) in &mut self.frontends {
            clients
                .last_connections
                .retain(|client, last| (last.seen, *port, *client) > *youngest_evicted);
        }
    }

    /// Removes timed-out sessions, and returns whether entries must be removed from the eBPF map `AFFINITIES`.
    pub(super) fn expire(&mut self, now: u32) -> bool {
        let mut needs_update = false;
        for (port, clients) in &mut self.frontends {
            // A frontend that is known only from a previous agent's entries has no timeout yet.
            let is_configured = clients.table_spec.is_some();
            if !is_configured {
                continue;
            }

            let FrontendSessions { last_connections, clients_in_map, timeout, .. } = clients;
            last_connections
                .retain(|_, connection| now.saturating_sub(connection.seen) <= *timeout);

            let has_stale_entry =
                clients_in_map.iter().any(|client| !last_connections.contains_key(client));
            if has_stale_entry {
                self.outdated_frontends.insert(*port);
                needs_update = true;
            }
        }
        needs_update
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::drivers::dataplane::ebpf::affinity::fixtures::{
        DAY, PORT, server, table_spec, visited,
    };

    #[test]
    fn a_nat_flow_moves_a_client_only_off_a_backend_that_does_not_serve() {
        let (sessions, came) = visited(&[1]);
        let [stayed, moved] =
            [1, 2].map(|number| Session { server: server(number), seen: 200, ..came[0] });

        for (servers, expected) in [(&[1, 2][..], stayed), (&[2], moved)] {
            sessions.configure_frontend(PORT, DAY, &table_spec(servers));
            let mut found = vec![stayed, moved];
            sessions.0.session_table.lock().remove_superseded(&mut found);
            assert_eq!(found, [expected]);
        }
    }

    #[test]
    fn sessions_expire_and_removed_ports_are_cleared() {
        let (sessions, _) = visited(&[1, 2, 3]);
        sessions.configure_frontend(PORT, Duration::from_secs(50), &table_spec(&[1, 2, 3, 4]));
        assert!(!sessions.take_outdated_entries().remove(0).by_client.is_empty());
        assert!(!sessions.0.session_table.lock().expire(150));
        assert!(sessions.0.session_table.lock().expire(151), "some had entries");
        assert!(sessions.take_outdated_entries().remove(0).by_client.is_empty());
        sessions.remove_frontend(&PORT);
        assert!(sessions.take_outdated_entries().remove(0).size.is_none() && sessions.are_unused());
    }

    #[test]
    fn a_flood_of_datagrams_starts_few_sessions_and_crowds_out_no_known_client() {
        let (sessions, came) = visited(&[1, 2, 3]);
        let mut found = Vec::new();
        for number in 0..MAX_SESSIONS as u32 {
            let client = std::net::Ipv4Addr::from_bits(0x0b00_0000 | number).into();
            found.push(Session { client, seen: 200, ..came[0] });
        }
        found.extend(&came);

        sessions.0.session_table.lock().limit_half_open_sessions(&mut found, 200);
        assert_eq!(found.len(), MAX_SESSIONS_FOR_DATAGRAMS);
        assert!(found.ends_with(&came));
    }

    #[test]
    fn the_oldest_sessions_are_evicted_at_the_limit() {
        for a_second in [1, MAX_SESSIONS as u32 * 2] {
            let (sessions, _) = visited(&[1, 2, 3]);
            let many = (0..MAX_SESSIONS as u32).map(|number| Session {
                port: PORT,
                client: std::net::Ipv4Addr::from_bits(0x0b00_0000 | number).into(),
                server: server(1),
                seen: 1000 + number / a_second,
            });
            sessions.note(many, true);
            let left = sessions.delivered();
            assert!(
                (MAX_SESSIONS / 2..=MAX_SESSIONS).contains(&left.len()),
                "{a_second}: {}",
                left.len()
            );
            assert!(left.iter().all(|it| it.seen >= 1000));
        }
    }
}
