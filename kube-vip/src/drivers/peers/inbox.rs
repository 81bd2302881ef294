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
use super::message::{Message, NatRecord, Outcome, Response, Stray, UNKNOWN_AGE};
use super::quarantine::{Quarantine, Record};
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
            let answer = spawn_blocking(move || shared.answer(&from, &body)).await;
            Some(answer.ok()?.encode())
        })
    }
}

/// Re-evaluates quarantined records after each change of owners or backends.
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
    fn answer(&self, from: &str, body: &[u8]) -> Response {
        let mut quarantines = self.quarantines();
        let quarantine = quarantines.entry(from.to_owned()).or_default();
        quarantine.expire();
        // A resync starts the peer's initial sync over, so its earlier greetings no longer count.
        if quarantine.begin_resync() {
            self.caught_up.refused(from);
        }

        let outcome = match Message::decode(body) {
            Ok(message) => self
                .handle_message(from, message, quarantine)
                .unwrap_or_else(|error| log_write_error(from, &error)),
            Err(error) => {
                tracing::warn!(from, %error, "failed to decode a replication message");
                Outcome::Unsupported
            }
        };
        if outcome == Outcome::RetryLater {
            self.caught_up.refused(from);
        }

        // A changed incarnation ID makes agents of all versions resend everything.
        Response { outcome, life: self.life.wrapping_add(quarantine.resyncs()) }
    }

    /// Writes the quarantined records whose senders have gained their roles. If that fails, the sender must resend
    /// everything.
    fn recheck_quarantines(&self) {
        for (from, quarantine) in self.quarantines().iter_mut() {
            let records =
                quarantine.release_authorized(|role| self.authority().grants(from.into(), role));
            let outcome =
                self.write(from, records).unwrap_or_else(|error| log_write_error(from, &error));
            if outcome == Outcome::RetryLater {
                quarantine.request_resync();
            }
        }
    }

    /// Acts on a decoded message. Records are written if their sender is authorized, and quarantined otherwise.
    fn handle_message(
        &self,
        from: &str,
        message: Message,
        quarantine: &mut Quarantine,
    ) -> Result<Outcome, SysError> {
        let snapshot = self.snapshot();
        let records = match message {
            Message::Greeting => {
                self.caught_up.record_greeting(from);
                if let Some((_, outbox)) = self.outboxes().values().find(|(name, _)| name == from) {
                    outbox.greeted.notify_waiters();
                }
                return Ok(Outcome::Accepted);
            }
            Message::Bulletin(body) => {
                // Nothing listens while the agent starts, and the peer repeats it.
                let _ = self.bulletins.send((from.to_owned(), body));
                return Ok(Outcome::Accepted);
            }
            // Without eBPF there are no maps to write to.
            _ if self.records.is_none() => return Ok(Outcome::Accepted),
            Message::Unready(questions) => vec![Record::Unready(questions)],
            // The local data plane is not ready yet.
            _ if snapshot.uplink.is_none() => return Ok(Outcome::RetryLater),
            // Until the IPv6 programs are loaded, these records would be rejected as having no frontend.
            Message::Translations(records)
                if snapshot.awaits_ipv6
                    && records.iter().any(|record| record.flow.vip.is_ipv6()) =>
            {
                return Ok(Outcome::RetryLater);
            }
            // The data plane has no path to the sender yet.
            Message::Strays(_) if !snapshot.nodes.contains_key(from) => {
                return Ok(Outcome::RetryLater);
            }
            Message::Audit(flows) => return self.answer_audit(from, &flows),
            Message::Ended(flows) => return self.remove_ended(from, &flows),
            Message::Relayed { host, sessions } => {
                return self.write_relayed(&snapshot, &host, &sessions);
            }
            Message::Translations(records) => records.into_iter().map(Record::Translated).collect(),
            Message::Strays(records) => records.into_iter().map(Record::Stray).collect(),
            Message::Sessions(records) => records.into_iter().map(Record::Session).collect(),
        };

        let accepted = self.authorize(&snapshot, from, records, quarantine)?;
        self.write(from, accepted)
    }

    /// Returns the records that their sender has the role for, and quarantines the others.
    fn authorize(
        &self,
        snapshot: &MapSnapshot,
        from: &str,
        records: Vec<Record>,
        quarantine: &mut Quarantine,
    ) -> Result<Vec<Record>, SysError> {
        let mut accepted = Vec::new();
        let mut verdicts = HashMap::new();
        for record in records {
            let Some(role) = record.role() else {
                count(&self.counters.refused, 1);
                continue;
            };

            let is_granted =
                *verdicts.entry(role).or_insert_with(|| self.authority().grants(from.into(), role));
            if is_granted {
                // Records that waited for this role are older, so they come first.
                accepted.extend(quarantine.release(role));
                accepted.push(record);
            } else if let Record::Stray(stray) = &record
                && !stray.flow.is_udp()
                && self.offer_old_stray(snapshot, from, stray)?
            {
                count(&self.counters.strays, 1);
            } else {
                count(&self.counters.refused, 1);
                quarantine.hold(role, record);
            }
        }
        Ok(accepted)
    }

    /// Writes a stray flow whose backend may have been removed before this agent started. Returns true if it was
    /// written.
    fn offer_old_stray(
        &self,
        snapshot: &MapSnapshot,
        from: &str,
        received: &Stray,
    ) -> Result<bool, SysError> {
        let age = Duration::from_secs(received.age.into());
        let is_old = received.flow.port().is_some_and(|port| self.authority().predates(&port, age));
        if !is_old {
            return Ok(false);
        }

        let Some(node) = snapshot.path_to(from, received.flow.vip.ip()) else { return Ok(false) };
        let Some(records) = &self.records else { return Ok(false) };
        let (put, newer) = records.offer_stray(&recorded(received, Records::now()), node)?;
        self.send_corrections(from, newer.into_iter().collect());
        Ok(put == Put::Written)
    }

    /// Stores the UDP sessions of a third host. They displace nothing, so any peer may relay them.
    fn write_relayed(
        &self,
        snapshot: &MapSnapshot,
        host: &str,
        sessions: &[Stray],
    ) -> Result<Outcome, SysError> {
        let Some(records) = &self.records else { return Ok(Outcome::Accepted) };

        for Stray { flow, .. } in sessions {
            let Some(node) = snapshot.path_to(host, flow.vip.ip()) else { continue };
            let Some(port) = flow.port() else { continue };

            if flow.is_udp()
                && self.authority().grants(host.into(), Role::FrontendHost(port))
                && records.offer_udp_stray(flow, node)? == Put::Written
            {
                count(&self.counters.strays, 1);
            }
        }
        Ok(Outcome::Accepted)
    }

    /// Applies authorized records.
    fn write(&self, from: &str, records: Vec<Record>) -> Result<Outcome, SysError> {
        let now = Records::now();
        let mut strays = Vec::new();
        let mut sessions = Vec::new();
        for record in records {
            match record {
                Record::Translated(translated) => self.write_translation(&translated)?,
                Record::Stray(stray) => strays.push(recorded(&stray, now)),
                Record::Session(affinity) => {
                    if let Some(port) = affinity.flow.port() {
                        sessions.push(affinity.session(port, now));
                    }
                }
                Record::Unready(questions) => self.receive_unready(from, questions),
            }
        }

        if !sessions.is_empty() {
            let are_backends_here = false;
            self.sessions.note(sessions, are_backends_here);
        }
        self.write_strays(from, strays, now)
    }

    /// Records that these flows live on the peer `from`. Returns `RetryLater` if there is no path to that peer yet.
    fn write_strays(
        &self,
        from: &str,
        strays: Vec<Recorded>,
        now: u32,
    ) -> Result<Outcome, SysError> {
        let Some(records) = &self.records else { return Ok(Outcome::Accepted) };
        let snapshot = self.snapshot();

        let mut connections = HashMap::<u32, Vec<Recorded>>::new();
        for stray in strays {
            let Some(node) = snapshot.path_to(from, stray.flow.vip.ip()) else {
                return Ok(Outcome::RetryLater);
            };
            if !stray.flow.is_udp() {
                connections.entry(node).or_default().push(stray);
                continue;
            }

            let displaces_local_flow = self.udp_sessions().receive(&stray, now);
            match records.put_udp_stray(&stray.flow, node, displaces_local_flow)? {
                Put::Written => count(&self.counters.strays, 1),
                Put::Kept => count(&self.counters.refused, 1),
            }
        }

        for (node, batch) in connections {
            self.send_corrections(from, records.put_strays(&batch, node)?);
            count(&self.counters.strays, batch.len());
        }
        Ok(Outcome::Accepted)
    }

    /// Writes a replicated NAT flow, and counts it as received or refused. The VIP's owner keeps its own entry.
    fn write_translation(&self, record: &NatRecord) -> Result<(), SysError> {
        let snapshot = self.snapshot();
        let mut is_written = false;
        if let Some(records) = &self.records
            && let Some(translation) = translation(&snapshot, record)
        {
            let keeps_local_entry = snapshot.owns(&record.flow.vip.ip());
            is_written = records.put_translation(&translation, keeps_local_entry)? == Put::Written;
        }

        let counter = if is_written { &self.counters.translations } else { &self.counters.refused };
        count(counter, 1);
        Ok(())
    }

    /// Sends a peer the newer local flows that reuse the 5-tuples of its stray flows.
    fn send_corrections(&self, host: &str, newer: Vec<Recorded>) {
        if !newer.is_empty()
            && let Some((_, outbox)) = self.outboxes().values().find(|(name, _)| name == host)
        {
            outbox.queue_corrections(newer);
        }
    }
}

fn count(counter: &AtomicU64, records: usize) {
    counter.fetch_add(records as u64, Ordering::Relaxed);
}

fn log_write_error(from: &str, error: &SysError) -> Outcome {
    tracing::warn!(from, "failed to write replicated flows to the eBPF maps: {error:#}");
    Outcome::RetryLater
}

/// Converts a stray flow's age to a local timestamp. Flows older than the boot get second 1.
fn recorded(stray: &Stray, now: u32) -> Recorded {
    let since = if stray.age == UNKNOWN_AGE { 0 } else { now.saturating_sub(stray.age).max(1) };
    Recorded { flow: stray.flow, since }
}

/// Converts a replicated NAT flow to a local entry; `None` if this host cannot take it over.
fn translation(snapshot: &MapSnapshot, record: &NatRecord) -> Option<Translation> {
    let port = record.flow.port()?;
    let (vip, _, protocol) = port;

    // The NAT source port must not be a frontend's port, or replies would not be recognized.
    let source = (vip, record.port, protocol);
    let frontend = snapshot.frontends.get(&port)?;
    if frontend.from_node || snapshot.frontends.contains_key(&source) {
        return None;
    }

    // A local backend sees the VIP as its client, and would reply to itself once this host owns the VIP. Skip the
    // flow, so that the client gets a reset instead of a timeout.
    if snapshot.uplink.is_some_and(|(_, own)| own == record.to_server) {
        return None;
    }

    // A removed backend may still have connections.
    let (backend, backend_link) = snapshot.backend(&port, record.server).unwrap_or_default();
    let to_server = backend_link.or_else(|| link_to(record.to_server, snapshot.uplink));
    Some(Translation {
        flow: record.flow,
        port: record.port,
        server: record.server,
        backend,
        state: record.state,
        // Backdate by one second, so that the first packet from either side counts as an update.
        seen: Records::now().wrapping_sub(record.idle.saturating_add(1)),
        to_client: link_to(record.to_client, snapshot.uplink_of(vip)),
        to_server,
    })
}

/// The link to a replicated next hop, which is all zeros if unknown.
fn link_to(there: Mac, uplink: Option<Uplink>) -> Option<Link> {
    let (interface, own) = uplink?;
    (there != Mac::default()).then_some(Link { interface, there, own })
}
