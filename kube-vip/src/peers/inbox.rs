//! Takes what other agents say.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kube_vip_quorum::messaging::Receiver;
use kube_vip_quorum::transport::Answering;
use tokio::task::spawn_blocking;

use super::Shared;
use super::message::{Answer, Message, Outcome, Stray, Translated, UNKNOWN};
use super::quarantine::{Quarantine, Record};
use crate::dataplane::{Link, Put, Recorded, Records, SysError, Translation, Uplink, World};
use crate::view::Mac;

/// Takes what other agents say.
pub(super) struct Inbox(pub(super) Arc<Shared>);

impl Receiver for Inbox {
    fn receive(&self, from: &str, body: Vec<u8>) -> Answering {
        let (shared, from) = (Arc::clone(&self.0), from.to_owned());
        Box::pin(async move {
            // Maps are written beside what answers hosts in time.
            let answer = spawn_blocking(move || shared.answer(&from, &body)).await;
            Some(answer.ok()?.encode())
        })
    }
}

/// Judges the records in quarantine again after each change of owners or backends, for ever.
pub(super) async fn review(shared: Arc<Shared>) {
    let mut world = shared.world.subscribe();
    loop {
        let shared = Arc::clone(&shared);
        let _ = spawn_blocking(move || shared.review()).await;
        if world.changed().await.is_err() {
            return;
        }
    }
}

impl Shared {
    fn answer(&self, from: &str, body: &[u8]) -> Answer {
        let mut quarantines = self.quarantines();
        let quarantine = quarantines.entry(from.to_owned()).or_default();
        quarantine.expire();
        if quarantine.begin_resync() {
            self.caught_up.refused(from);
        }
        let outcome = match Message::decode(body) {
            Ok(message) => {
                self.take(from, message, quarantine).unwrap_or_else(|error| unwritten(from, &error))
            }
            Err(error) => {
                tracing::warn!(from, "a message of another agent is not understood: {error}");
                Outcome::Strange
            }
        };
        if outcome == Outcome::Later {
            self.caught_up.refused(from);
        }
        // Agents of all versions repeat everything to a host whose life has changed.
        Answer { outcome, life: self.life.wrapping_add(quarantine.resyncs()) }
    }

    fn review(&self) {
        for (from, quarantine) in self.quarantines().iter_mut() {
            let records = quarantine.review(|role| self.authority().grants(from.into(), role));
            let outcome = self.write(from, records).unwrap_or_else(|error| unwritten(from, &error));
            if outcome == Outcome::Later {
                quarantine.request_resync();
            }
        }
    }

    fn take(
        &self,
        from: &str,
        message: Message,
        quarantine: &mut Quarantine,
    ) -> Result<Outcome, SysError> {
        let world = self.world();
        let records = match message {
            Message::Greeting => {
                self.caught_up.greeted(from);
                return Ok(Outcome::Taken);
            }
            _ if self.records.is_none() => return Ok(Outcome::Taken),
            Message::Unready(questions) => vec![Record::Unready(questions)],
            // Its own data plane is not there yet.
            _ if world.uplink.is_none() => return Ok(Outcome::Later),
            // It would be taken for what this host does not serve.
            Message::Translations(records)
                if world.awaits_ipv6 && records.iter().any(|it| it.flow.vip.is_ipv6()) =>
            {
                return Ok(Outcome::Later);
            }
            Message::Strays(_) if !world.nodes.contains_key(from) => return Ok(Outcome::Later),
            Message::Translations(records) => records.into_iter().map(Record::Translated).collect(),
            Message::Strays(records) => records.into_iter().map(Record::Stray).collect(),
            Message::Sessions(records) => records.into_iter().map(Record::Session).collect(),
        };
        let (mut accepted, mut verdicts) = (Vec::new(), HashMap::new());
        for record in records {
            let Some(role) = record.role() else {
                count(&self.tally.refused, 1);
                continue;
            };
            if *verdicts.entry(role).or_insert_with(|| self.authority().grants(from.into(), role)) {
                accepted.extend(quarantine.release(role));
                accepted.push(record);
                continue;
            }
            match &record {
                Record::Stray(it) if self.offer_old_stray(&world, from, it)? => {
                    count(&self.tally.strays, 1);
                }
                _ => {
                    count(&self.tally.refused, 1);
                    quarantine.hold(role, record);
                }
            }
        }
        self.write(from, accepted)
    }

    /// Writes a stray whose backend may have been removed before this agent started; whether it did.
    fn offer_old_stray(&self, world: &World, from: &str, told: &Stray) -> Result<bool, SysError> {
        let age = Duration::from_secs(told.age.into());
        let is_old = told.flow.port().is_some_and(|port| self.authority().predates(&port, age));
        let Some(node) = world.nodes.get(from).filter(|_| is_old) else { return Ok(false) };
        let Some(records) = &self.records else { return Ok(false) };
        let (put, newer) = records.offer_stray(&recorded(told, Records::now()), *node)?;
        self.correct(from, newer.into_iter().collect());
        Ok(put == Put::Written)
    }

    /// Acts on accepted records.
    fn write(&self, from: &str, records: Vec<Record>) -> Result<Outcome, SysError> {
        let now = Records::now();
        let (mut strays, mut sessions) = (Vec::new(), Vec::new());
        for record in records {
            match record {
                Record::Translated(it) => self.write_translation(&it)?,
                Record::Stray(it) => strays.push(recorded(&it, now)),
                Record::Session(it) => {
                    sessions.extend(it.flow.port().map(|port| it.session(port, now)));
                }
                Record::Unready(questions) => self.hear(from, questions),
            }
        }
        if !sessions.is_empty() {
            self.sessions.note(sessions, false);
        }
        if let Some(records) = self.records.as_ref().filter(|_| !strays.is_empty()) {
            let Some(node) = self.world().nodes.get(from).copied() else {
                return Ok(Outcome::Later);
            };
            self.correct(from, records.put_strays(&strays, node)?);
            count(&self.tally.strays, strays.len());
        }
        Ok(Outcome::Taken)
    }

    fn write_translation(&self, record: &Translated) -> Result<(), SysError> {
        let world = self.world();
        let written = match self.records.as_ref().zip(translation(&world, record)) {
            Some((records, translation)) => {
                let keeps = world.owns(&record.flow.vip.ip());
                records.put_translation(&translation, keeps)? == Put::Written
            }
            None => false,
        };
        count(if written { &self.tally.translations } else { &self.tally.refused }, 1);
        Ok(())
    }

    /// Tells a host of newer connections with the ports of its strays.
    fn correct(&self, host: &str, newer: Vec<Recorded>) {
        if !newer.is_empty()
            && let Some((_, outbox)) = self.outboxes().values().find(|(name, _)| name == host)
        {
            outbox.correct(newer);
        }
    }
}

fn count(counter: &AtomicU64, records: usize) {
    counter.fetch_add(records as u64, Ordering::Relaxed);
}

fn unwritten(from: &str, error: &SysError) -> Outcome {
    tracing::warn!(from, "what another host tells cannot be written: {error:#}");
    Outcome::Later
}

/// A stray by this host's clock. A connection from before the boot began in the first second.
fn recorded(stray: &Stray, now: u32) -> Recorded {
    let since = if stray.age == UNKNOWN { 0 } else { now.saturating_sub(stray.age).max(1) };
    Recorded { flow: stray.flow, since }
}

/// A translated flow as this host can use it; nothing where this host would not translate it.
fn translation(world: &World, record: &Translated) -> Option<Translation> {
    let port = record.flow.port()?;
    // The port must be one that replies are looked for at.
    let source = (port.0, record.port, port.2);
    let frontend = world.frontends.get(&port)?;
    if frontend.from_node || world.frontends.contains_key(&source) {
        return None;
    }
    // A server here knows its client by the VIP, and would answer itself while that is this host's. Clients
    // are to hear that, not to wait.
    if world.uplink.is_some_and(|(_, own)| own == record.to_server) {
        return None;
    }
    // Where it has been taken away, it still has connections.
    let (backend, way) = world.backend(&port, record.server).unwrap_or_default();
    let told = |there: Mac, uplink: Option<Uplink>| {
        let (interface, own) = uplink.filter(|_| there != Mac::default())?;
        Some(Link { interface, there, own })
    };
    let to_server = way.or_else(|| told(record.to_server, world.uplink));
    Some(Translation {
        flow: record.flow,
        port: record.port,
        server: record.server,
        backend,
        state: record.state,
        // A second more, so that the first packet of either end counts as news.
        seen: Records::now().wrapping_sub(record.idle.saturating_add(1)),
        to_client: told(record.to_client, world.uplink_of(port.0)),
        to_server,
    })
}
