//! Receives replicated records from peers, authorizes them and writes them to the eBPF maps.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kube_vip_quorum::messaging::Receiver;
use kube_vip_quorum::transport::ResponseFuture;
use tokio::task::spawn_blocking;

use super::Shared;
use super::authority::Role;
use super::message::{FlowLocation, Message, NatRecord, Outcome, Response, UNKNOWN_AGE};
use super::quarantine::{Quarantine, Record};
use crate::config::TransportAddr;
use crate::drivers::dataplane::{
    Link, MapSnapshot, Put, Recorded, Records, SysError, Translation, Uplink,
};
use crate::view::Mac;

/// Handler for replication messages.
pub(super) struct Inbox(pub(super) Arc<Shared>);

impl Receiver for Inbox {
    fn receive(&self, from: &str, body: Vec<u8>) -> ResponseFuture {
        let shared = Arc::clone(&self.0);
        let from = from.to_owned();
        Box::pin(async move {
            // Write the maps on a blocking thread, so that quorum RPCs are not delayed.
            let response = spawn_blocking(move || shared.respond(&from, &body)).await;
            Some(response.ok()?.encode())
        })
    }
}

/// Rechecks the held-back (quarantined) records after each change of the data plane.
///
/// A peer may send a record only if it owns the VIP or runs the backend in question. So a change of owners or backends
/// can make its earlier records acceptable.
pub(super) async fn recheck_quarantines(shared: Arc<Shared>) {
    let mut snapshot = shared.snapshot.subscribe();
    loop {
        let shared = Arc::clone(&shared);
        let _ = spawn_blocking(move || shared.recheck_quarantines()).await;
        if snapshot.changed().await.is_err() {
            return;
        }
    }
}

impl Shared {
    /// Handles one encoded message from the peer `from`, and returns the response.
    ///
    /// Records that the peer is not yet authorized to send wait in a quarantine. If some were lost there, the response
    /// asks the peer to send everything again (a resync).
    fn respond(&self, from: &str, body: &[u8]) -> Response {
        let mut quarantines = self.quarantines.lock();
        let quarantine = quarantines.entry(from.to_owned()).or_default();
        quarantine.expire();

        // `caught_up` tracks the peers whose flows this host has in full. A peer that must resend is not among them.
        let needs_resync = quarantine.take_resync_request();
        if needs_resync {
            self.caught_up.restart_sync(from);
        }

        let outcome = match Message::decode(body) {
            Ok(message) => self
                .handle_message(from, message, quarantine)
                .unwrap_or_else(|error| log_and_retry_later(from, &error)),
            Err(error) => {
                tracing::warn!(from, %error, "failed to decode a replication message");
                Outcome::Unsupported
            }
        };
        // This outcome also makes the peer start over.
        if outcome == Outcome::RetryLater {
            self.caught_up.restart_sync(from);
        }

        // The incarnation identifies this run of the agent. When it changes, a peer of any version assumes a restart
        // and resends everything. So adding the number of resyncs requests one: `take_resync_request` has counted it
        // above.
        let incarnation = self.incarnation.wrapping_add(quarantine.resyncs());
        Response { outcome, incarnation }
    }

    /// Stores the replicated records that were held back (quarantined) as unauthorized, if their sender is authorized
    /// by now. If storing fails, the sender is asked to send all its records again.
    fn recheck_quarantines(&self) {
        for (from, quarantine) in self.quarantines.lock().iter_mut() {
            let records = quarantine
                .release_authorized(|role| self.authority.lock().grants(from.into(), role));
            let outcome = self
                .write_records(from, records)
                .unwrap_or_else(|error| log_and_retry_later(from, &error));
            if outcome == Outcome::RetryLater {
                quarantine.request_resync();
            }
        }
    }

    /// Acts on a replication message from the peer `from`.
    ///
    /// The flow records in it are stored if the peer is authorized to send them, and otherwise held back in
    /// `quarantine`. Returns `RetryLater` if this host is not ready for them yet.
    fn handle_message(
        &self,
        from: &str,
        message: Message,
        quarantine: &mut Quarantine,
    ) -> Result<Outcome, SysError> {
        let snapshot = self.snapshot();
        let flow_maps = &self.records;
        let has_ebpf_maps = flow_maps.is_some();
        let is_data_plane_ready = snapshot.uplink.is_some();

        // The arms are ordered by what a message needs: nothing, the eBPF maps, or a data plane that is ready.
        let records = match message {
            Message::Greeting => {
                // A greeting is a keepalive, and also marks the end of a full sync.
                self.caught_up.record_greeting(from);
                // The peer may have restarted, which the task that sends to it should find out soon.
                self.with_outbox(from, |outbox| outbox.greeted.notify_waiters());
                return Ok(Outcome::Accepted);
            }
            Message::Bulletin(body) => {
                // A bulletin is a broadcast of probe results. Nothing listens to broadcasts while the agent starts, but
                // the peer repeats them.
                let _ = self.received_broadcasts.send((from.to_owned(), body));
                return Ok(Outcome::Accepted);
            }

            // The other messages all feed the eBPF data plane, so they are ignored without it.
            _ if !has_ebpf_maps => return Ok(Outcome::Accepted),
            // The VIP's owner lists the backends that it excludes, by the keys of their health checks.
            Message::ExcludedBackends(check_keys) => vec![Record::ExcludedBackends(check_keys)],

            _ if !is_data_plane_ready => return Ok(Outcome::RetryLater),
            // The peer asks which of the connections that this host has reported are over, or it answers such a
            // question.
            Message::AskWhichEnded(flows) => return self.answer_which_ended(from, &flows),
            Message::Ended(flows) => return self.remove_ended(from, &flows),
            // The sender reports the UDP sessions of a third `host`, which has stopped answering.
            Message::RelayedLocations { host, sessions } => {
                return self.write_relayed(&snapshot, &host, &sessions);
            }
            Message::Translations(nat_flows) => {
                // Until the IPv6 programs are loaded, IPv6 flows would be rejected as having no frontend.
                if snapshot.awaits_ipv6 && nat_flows.iter().any(|nat| nat.flow.vip.is_ipv6()) {
                    return Ok(Outcome::RetryLater);
                }
                nat_flows.into_iter().map(Record::Translated).collect()
            }
            Message::FlowLocations(locations) => {
                let has_path_to_sender = snapshot.nodes.contains_key(from);
                if !has_path_to_sender {
                    return Ok(Outcome::RetryLater);
                }
                locations.into_iter().map(Record::FlowLocation).collect()
            }
            // These are session affinity entries, which bind a client to a backend.
            Message::Sessions(affinities) => affinities.into_iter().map(Record::Session).collect(),
        };

        let accepted = self.authorize(&snapshot, from, records, quarantine)?;
        self.write_records(from, accepted)
    }

    /// Returns the replicated records that the peer `from` is authorized to send, including earlier ones that waited in
    /// `quarantine`. Each record needs a role, such as owning the VIP or running the backend.
    ///
    /// The other records go to [`Self::handle_unauthorized`], which holds them back until the peer has their role.
    fn authorize(
        &self,
        snapshot: &MapSnapshot,
        from: &str,
        records: Vec<Record>,
        quarantine: &mut Quarantine,
    ) -> Result<Vec<Record>, SysError> {
        let mut accepted = Vec::new();
        // Many records need the same role, so each role is checked only once.
        let mut checked_roles = HashMap::new();
        for record in records {
            let Some(role) = record.role() else {
                count(&self.counters.refused, 1);
                continue;
            };

            let has_role = *checked_roles
                .entry(role)
                .or_insert_with(|| self.authority.lock().grants(from.into(), role));
            if has_role {
                // Records that waited for this role are older, so they come first.
                accepted.extend(quarantine.release(role));
                accepted.push(record);
            } else {
                self.handle_unauthorized(snapshot, from, role, record, quarantine)?;
            }
        }
        Ok(accepted)
    }

    /// Holds back a record in `quarantine`, in case its sender `from` gains the `role` that the record needs.
    ///
    /// The exception is a report that an old TCP connection lives on the sender, whose role at that time cannot be
    /// checked. [`Self::store_unverifiable_location`] tests the age, and stores such a report at once.
    fn handle_unauthorized(
        &self,
        snapshot: &MapSnapshot,
        from: &str,
        role: Role,
        record: Record,
        quarantine: &mut Quarantine,
    ) -> Result<(), SysError> {
        if let Record::FlowLocation(location) = &record
            && !location.flow.is_udp()
        {
            let is_stored = self.store_unverifiable_location(snapshot, from, location)?;
            if is_stored {
                count(&self.counters.flow_locations, 1);
                return Ok(());
            }
        }

        // The record counts as refused, even if it is accepted later.
        count(&self.counters.refused, 1);
        quarantine.hold(role, record);
        Ok(())
    }

    /// Stores that a connection lives on the peer `from`, although that peer is not known to serve its frontend.
    /// Returns whether it was stored.
    ///
    /// This applies only if the connection began before this agent first saw the frontend. The peer may have had a
    /// backend back then, which this agent cannot know. A flow that is already known is never replaced.
    fn store_unverifiable_location(
        &self,
        snapshot: &MapSnapshot,
        from: &str,
        received: &FlowLocation,
    ) -> Result<bool, SysError> {
        let age = Duration::from_secs(received.age.into());
        // `port` returns the flow's VIP, port and protocol, which identify its frontend.
        let Some(frontend) = received.flow.port() else { return Ok(false) };
        let is_unverifiable = self.authority.lock().predates_first_sighting(&frontend, age);
        if !is_unverifiable {
            return Ok(false);
        }

        let Some(path_to_peer) = snapshot.path_to(from, received.flow.vip.ip()) else {
            return Ok(false);
        };
        let Some(flow_maps) = &self.records else { return Ok(false) };
        let connection = with_start_time(received, Records::now());

        // A stray is an entry that forwards a connection's packets to the host on which it lives.
        let (result, newer_flow) = flow_maps.offer_stray(&connection, path_to_peer)?;
        // If a newer flow has the same addresses and ports, tell the peer that its own is outdated.
        self.send_corrections(from, newer_flow.into_iter().collect());
        Ok(result == Put::Written)
    }

    /// Stores that these UDP `sessions` live on `host`, so that their packets are forwarded there. `host` has stopped
    /// answering, and another peer has reported them in its place.
    ///
    /// Any peer may send such a report, because it never replaces a session that is already known.
    fn write_relayed(
        &self,
        snapshot: &MapSnapshot,
        host: &str,
        sessions: &[FlowLocation],
    ) -> Result<Outcome, SysError> {
        // Without eBPF there is nothing to store, and no reason for the peer to retry.
        let Some(flow_maps) = &self.records else { return Ok(Outcome::Accepted) };

        for FlowLocation { flow, .. } in sessions {
            let Some(path_to_host) = snapshot.path_to(host, flow.vip.ip()) else { continue };
            // A flow has no frontend if kube-vip does not balance its protocol.
            let Some(frontend) = flow.port() else { continue };

            // Check that `host` serves the frontend, or has done so.
            let is_valid = flow.is_udp()
                && self.authority.lock().grants(host.into(), Role::ServesFrontend(frontend));
            if !is_valid {
                continue;
            }

            // A stray is an entry that forwards a flow's packets to the host on which it lives.
            let result = flow_maps.offer_udp_stray(flow, path_to_host)?;
            if result == Put::Written {
                count(&self.counters.flow_locations, 1);
            }
        }
        Ok(Outcome::Accepted)
    }

    /// Stores the authorized records of the peer `from`: its NAT flows, the flows that live on it, its session affinity
    /// entries, and the backends that it excludes.
    fn write_records(&self, from: &str, records: Vec<Record>) -> Result<Outcome, SysError> {
        let now = Records::now();
        let mut flows_on_peer = Vec::new();
        let mut affinities = Vec::new();
        for record in records {
            match record {
                Record::Translated(nat_flow) => self.write_translation(&nat_flow)?,
                Record::FlowLocation(location) => {
                    flows_on_peer.push(with_start_time(&location, now));
                }
                Record::Session(affinity) => {
                    if let Some(port) = affinity.flow.port() {
                        affinities.push(affinity.to_session(port, now));
                    }
                }
                Record::ExcludedBackends(check_keys) => self.receive_excluded(from, check_keys),
            }
        }

        if !affinities.is_empty() {
            let are_backends_on_this_host = false;
            self.sessions.note(affinities, are_backends_on_this_host);
        }
        self.write_locations(from, flows_on_peer, now)
    }

    /// Stores that these flows live on the peer `from`, so that this host forwards their packets there. The data plane
    /// calls such entries strays. Returns `RetryLater` if there is no path to that peer yet.
    fn write_locations(
        &self,
        from: &str,
        flows: Vec<Recorded>,
        now: u32,
    ) -> Result<Outcome, SysError> {
        let Some(records) = &self.records else { return Ok(Outcome::Accepted) };
        let snapshot = self.snapshot();

        // UDP sessions are written one by one, and TCP connections in batches afterwards.
        let mut connections_by_path = HashMap::<u32, Vec<Recorded>>::new();
        for reported in flows {
            let Some(path) = snapshot.path_to(from, reported.flow.vip.ip()) else {
                return Ok(Outcome::RetryLater);
            };
            if reported.flow.is_udp() {
                self.write_udp_location(records, &reported, path, now)?;
            } else {
                connections_by_path.entry(path).or_default().push(reported);
            }
        }

        for (path, connections) in connections_by_path {
            // Where a newer flow has the same addresses and ports, tell the peer that its own is outdated.
            let newer_flows = records.put_strays(&connections, path)?;
            self.send_corrections(from, newer_flows);
            count(&self.counters.flow_locations, connections.len());
        }
        Ok(Outcome::Accepted)
    }

    /// Stores that a UDP session lives on the peer at `node_index` of the eBPF map `NODES`, so that this host forwards
    /// its packets there. A local flow with the same addresses and ports is removed if the peer's takes precedence.
    fn write_udp_location(
        &self,
        flow_maps: &Records,
        session: &Recorded,
        node_index: u32,
        now: u32,
    ) -> Result<(), SysError> {
        let replaces_local_flow = self.udp_sessions.lock().resolve_conflict(session, now);
        // A stray is an entry that forwards a flow's packets to the host on which it lives.
        match flow_maps.put_udp_stray(&session.flow, node_index, replaces_local_flow)? {
            Put::Written => count(&self.counters.flow_locations, 1),
            // Nothing was written, because the map has no room for the session.
            Put::Kept => count(&self.counters.refused, 1),
        }
        Ok(())
    }

    /// Writes a NAT flow that a peer has replicated to the local NAT table, and counts it as received or refused. If
    /// this host owns the VIP, it keeps any entry of its own for that flow.
    fn write_translation(&self, record: &NatRecord) -> Result<(), SysError> {
        let snapshot = self.snapshot();
        let mut is_written = false;
        if let Some(records) = &self.records
            && let Some(translation) = to_translation(&snapshot, record)
        {
            let keeps_local_entry = snapshot.owns(&record.flow.vip.ip());
            is_written = records.put_translation(&translation, keeps_local_entry)? == Put::Written;
        }

        let counter = if is_written { &self.counters.translations } else { &self.counters.refused };
        count(counter, 1);
        Ok(())
    }

    /// Sends a peer the newer flows that reuse the 5-tuples of flows that it has reported.
    fn send_corrections(&self, host: &str, newer: Vec<Recorded>) {
        if !newer.is_empty() {
            self.with_outbox(host, |outbox| outbox.queue_newer_connections(newer));
        }
    }
}

fn count(counter: &AtomicU64, records: usize) {
    counter.fetch_add(records as u64, Ordering::Relaxed);
}

fn log_and_retry_later(from: &str, error: &SysError) -> Outcome {
    tracing::warn!(from, "failed to write replicated flows to the eBPF maps: {error:#}");
    Outcome::RetryLater
}

/// Converts the age of a flow that a peer has reported to its start time on the local clock. All times are in seconds.
fn with_start_time(reported: &FlowLocation, now: u32) -> Recorded {
    const UNKNOWN_START: u32 = 0;
    /// For a flow that began before this host's clock did. It must not be mistaken for `UNKNOWN_START`.
    const EARLIEST_START: u32 = 1;

    let start_time = if reported.age == UNKNOWN_AGE {
        UNKNOWN_START
    } else {
        now.saturating_sub(reported.age).max(EARLIEST_START)
    };
    Recorded { flow: reported.flow, since: start_time }
}

/// Converts a NAT flow that the VIP's owner has replicated into an entry for the local NAT table. Returns `None` if
/// this host could not continue the flow after a failover.
fn to_translation(snapshot: &MapSnapshot, record: &NatRecord) -> Option<Translation> {
    let frontend = record.flow.port()?;
    if !can_continue_flow(snapshot, frontend, record) {
        return None;
    }

    // A removed backend may still have connections. It gets the backend id 0, and the next hop that the peer has sent.
    let (backend_id, backend_link) = snapshot.backend(&frontend, record.server).unwrap_or_default();
    let to_server = backend_link.or_else(|| link_to(record.to_server, snapshot.uplink));

    let (vip, ..) = frontend;
    let nat_source_port = record.port;
    // Go back by the idle time, and one more second. The eBPF programs refresh an entry and its next hops only if its
    // timestamp is out of date, and the flow's first packet on this host must trigger that.
    let last_used = Records::now().wrapping_sub(record.idle.saturating_add(1));
    Some(Translation {
        flow: record.flow,
        port: nat_source_port,
        server: record.server,
        backend: backend_id,
        state: record.state,
        seen: last_used,
        to_client: link_to(record.to_client, snapshot.uplink_of(vip)),
        to_server,
    })
}

/// Whether this host could continue a peer's NAT flow of `frontend` after taking over the VIP.
fn can_continue_flow(snapshot: &MapSnapshot, frontend: TransportAddr, record: &NatRecord) -> bool {
    let Some(entry) = snapshot.frontends.get(&frontend) else { return false };
    // The peer's own address does not move with the VIP.
    let is_nat_source_peers_address = entry.from_node;
    if is_nat_source_peers_address {
        return false;
    }

    // The NAT source port must not be a frontend's port, or the backend's replies would not be recognized.
    let (vip, _, protocol) = frontend;
    let nat_source_port = record.port;
    let nat_source = (vip, nat_source_port, protocol);
    if snapshot.frontends.contains_key(&nat_source) {
        return false;
    }

    // A backend on this host addresses its replies to the VIP. Once this host owns the VIP, they would stay in its
    // kernel, and never be translated. It is better to drop the flow, so that the client gets a reset instead of a
    // timeout.
    let backend_mac = record.to_server;
    let is_backend_on_this_host =
        snapshot.uplink.is_some_and(|(_, own_mac)| own_mac == backend_mac);
    !is_backend_on_this_host
}

/// Builds the link from `uplink` to a next hop whose MAC address a peer has sent.
///
/// Returns `None` without an uplink, or if the address is all zeros, which means that the peer does not know it.
fn link_to(next_hop_mac: Mac, uplink: Option<Uplink>) -> Option<Link> {
    let (interface, own_mac) = uplink?;
    let is_known = next_hop_mac != Mac::default();
    is_known.then_some(Link { interface, there: next_hop_mac, own: own_mac })
}
