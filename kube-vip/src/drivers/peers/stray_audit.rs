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
        let Ok((result, cost)) = spawn_blocking(move || timed(|| ask(&shared))).await else {
            return;
        };
        if let Err(error) = result {
            tracing::warn!("failed to read the connections that peers have reported: {error:#}");
        }
        pause = INTERVAL.max(cost * PAUSE_FACTOR);
    }
}

/// Queues a question about each reported connection.
fn ask(shared: &Shared) -> Result<(), SysError> {
    let Some(records) = &shared.records else { return Ok(()) };

    let mut by_node = HashMap::<u32, Vec<Flow>>::new();
    records.strays(|flow, node| {
        if !flow.is_udp() {
            by_node.entry(node).or_default().push(flow);
        }
    })?;
    if by_node.is_empty() {
        return Ok(());
    }

    let mut by_host = HashMap::<Symbol, Vec<Flow>>::new();
    for (node, host) in shared.snapshot().all_names() {
        let flows = by_node.remove(&node.into()).unwrap_or_default();
        by_host.entry(host).or_default().extend(flows);
    }
    for (name, outbox) in shared.outboxes().values() {
        outbox.ask_about(by_host.remove(&Symbol::from(name)).unwrap_or_default());
    }
    Ok(())
}

impl Shared {
    /// Tells `peer` which of these connections have ended.
    pub(super) fn answer_audit(&self, peer: &str, flows: &[Flow]) -> Result<Outcome, SysError> {
        let Some(records) = &self.records else { return Ok(Outcome::Accepted) };
        if records.is_migrating()? {
            return Ok(Outcome::Accepted);
        }

        let nodes_of_peer = nodes_of(&self.snapshot(), peer);
        let mut ended = Vec::new();
        for flow in flows {
            // This host may have answered for a third one, in a correction.
            let is_elsewhere =
                records.stray_node(flow)?.is_some_and(|node| !nodes_of_peer.contains(&node));
            if !is_elsewhere && !records.may_be_open(flow)? {
                ended.push(*flow);
            }
        }

        if let Some((_, outbox)) = self.outboxes().values().find(|(name, _)| name == peer) {
            outbox.report_ended(ended);
        }
        Ok(Outcome::Accepted)
    }

    /// Removes only the reports that `peer` has made itself.
    pub(super) fn remove_ended(&self, peer: &str, flows: &[Flow]) -> Result<Outcome, SysError> {
        let Some(records) = &self.records else { return Ok(Outcome::Accepted) };

        let nodes_of_peer = nodes_of(&self.snapshot(), peer);
        for flow in flows {
            if records.stray_node(flow)?.is_some_and(|node| nodes_of_peer.contains(&node)) {
                records.remove_stray(flow)?;
            }
        }
        Ok(Outcome::Accepted)
    }
}

/// A peer has an index into `NODES` for each path.
fn nodes_of(snapshot: &MapSnapshot, peer: &str) -> Vec<u32> {
    let names = snapshot.all_names().into_iter();
    names.filter(|(_, name)| name.as_str() == peer).map(|(node, _)| node.into()).collect()
}
