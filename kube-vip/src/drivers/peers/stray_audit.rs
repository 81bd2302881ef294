//! Removes the reports of connections that have ended.
//!
//! A report has no timeout, because its host may be unable to renew it: the agent there may be away, or an older
//! release. Instead, that host is asked, and only its answer removes a report.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::Symbol;
use tokio::task::spawn_blocking;

use super::Shared;
use super::message::Outcome;
use crate::drivers::dataplane::{Flow, MapSnapshot, SysError};
use crate::linux::beat;
use crate::linux::cpu_time::timed;

const INTERVAL: Duration = Duration::from_secs(30);

/// Many reports are audited less often: the pause is at least this multiple of the scan's CPU time.
const PAUSE_FACTOR: u32 = 1000;

/// Periodically asks each peer which of the connections that it has reported have ended.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut pause = INTERVAL;
    loop {
        beat::sleep(pause).await;

        let shared = Arc::clone(&shared);
        let scan = spawn_blocking(move || timed(|| ask_which_ended(&shared)));
        let Ok((result, cpu_time)) = scan.await else { return };
        if let Err(error) = result {
            tracing::warn!("failed to read the connections that peers have reported: {error:#}");
        }

        // An expensive scan runs less often.
        pause = INTERVAL.max(cpu_time * PAUSE_FACTOR);
    }
}

/// Asks each peer which of the TCP connections that it has reported as its own have ended.
fn ask_which_ended(shared: &Shared) -> Result<(), SysError> {
    let Some(records) = &shared.records else { return Ok(()) };

    // `strays` visits the flows that peers have reported. Each comes with the index of the network path to its host.
    let mut flows_by_path = HashMap::<u32, Vec<Flow>>::new();
    records.strays(|flow, path| {
        if !flow.is_udp() {
            flows_by_path.entry(path).or_default().push(flow);
        }
    })?;
    if flows_by_path.is_empty() {
        return Ok(());
    }

    // Several paths can lead to the same peer.
    let mut flows_by_peer = HashMap::<Symbol, Vec<Flow>>::new();
    let peers_by_path = shared.snapshot().all_names();
    for (path, peer) in peers_by_path {
        let flows = flows_by_path.remove(&path.into()).unwrap_or_default();
        flows_by_peer.entry(peer).or_default().extend(flows);
    }

    for (peer, outbox) in shared.outboxes.lock().values() {
        let flows = flows_by_peer.remove(&Symbol::from(peer)).unwrap_or_default();
        outbox.ask_which_ended(flows);
    }
    Ok(())
}

impl Shared {
    /// Tells `peer` which of these `flows` have ended, so that it can stop forwarding their packets here. This host had
    /// reported them to the peer earlier.
    ///
    /// The answer is queued as a message of its own. The outcome `Accepted` only acknowledges the question.
    pub(super) fn answer_which_ended(
        &self,
        peer: &str,
        flows: &[Flow],
    ) -> Result<Outcome, SysError> {
        let Some(records) = &self.records else { return Ok(Outcome::Accepted) };
        // While some flows are still only in the previous agent's maps, an open connection could seem to have ended. So
        // give no answer. The peer repeats its question periodically.
        if records.is_migrating()? {
            return Ok(Outcome::Accepted);
        }

        // A host can be reached by several network paths, each with an index.
        let paths_to_peer = path_indexes(&self.snapshot(), peer);
        let mut ended = Vec::new();
        for flow in flows {
            // This host may have reported a third host's connection, to correct an outdated record of the peer. It
            // cannot tell whether such a connection has ended. `stray_node` returns the path on which this host
            // forwards the flow, if it does.
            let forwarding_path = records.stray_node(flow)?;
            let is_on_third_host =
                forwarding_path.is_some_and(|path| !paths_to_peer.contains(&path));
            if !is_on_third_host && !records.may_be_open(flow)? {
                ended.push(*flow);
            }
        }

        self.with_outbox(peer, |outbox| outbox.report_ended(ended));
        Ok(Outcome::Accepted)
    }

    /// Forgets that these connections live on `peer`, which says that they have ended.
    ///
    /// An entry that points to another host stays, since a peer can speak only for its own connections.
    ///
    /// Unless a map access fails, the outcome is `Accepted`, since the peer has no reason to send the message again.
    pub(super) fn remove_ended(&self, peer: &str, flows: &[Flow]) -> Result<Outcome, SysError> {
        let Some(records) = &self.records else { return Ok(Outcome::Accepted) };

        // A host can be reached by several network paths, each with an index.
        let paths_to_peer = path_indexes(&self.snapshot(), peer);
        for flow in flows {
            // This looks up the entry (a "stray") that forwards the flow's packets to another host.
            let forwarding_path = records.stray_node(flow)?;
            let points_to_peer = forwarding_path.is_some_and(|path| paths_to_peer.contains(&path));
            if points_to_peer {
                records.remove_stray(flow)?;
            }
        }
        Ok(Outcome::Accepted)
    }
}

/// The indexes into `NODES` that stand for `peer`. It has one for each path to it.
fn path_indexes(snapshot: &MapSnapshot, peer: &str) -> Vec<u32> {
    let names = snapshot.all_names().into_iter();
    names.filter(|(_, name)| name.as_str() == peer).map(|(node, _)| node.into()).collect()
}
