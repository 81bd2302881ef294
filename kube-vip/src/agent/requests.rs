//! Handles requests from the control socket, the HTTP endpoints and SIGUSR1.

use std::io::Write as _;

use kube_vip_quorum::node::{AdminClient, AdminCommand};
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{debug, info};

use super::host_requests;
use super::status::{self, HostConditions, Reader, Snapshot};
use crate::agent::state::State;
use crate::status::{Answer, HttpQuery, MAX_QUICK_SERVICES, Overview, Reply, Request, offload};

/// Handles a control socket request. `heartbeat` is the time of the main loop's last iteration. `admin_client` passes
/// commands to the Raft quorum, and is `None` with any other election.
pub(super) async fn reply(
    reader: &Reader,
    heartbeat: &watch::Receiver<Instant>,
    admin_client: Option<&watch::Receiver<Option<AdminClient>>>,
    request: Request,
) -> Reply {
    match request {
        Request::Status => full_status(reader).await,
        Request::Service(name) => Reply::Now(service_status(reader, &name).await),
        // The liveness probe asks for how long the main loop has been silent.
        Request::Silence => Reply::Now(Answer::Silence(heartbeat.borrow().elapsed())),
        Request::Order(command) => match admin_client {
            Some(admin_client) => submit_to_quorum(admin_client, command),
            None => Reply::Now(run_without_quorum(reader, &command).await),
        },
    }
}

/// Answers a status request. A long status is streamed in chunks.
async fn full_status(reader: &Reader) -> Reply {
    let no_service_filter = None;
    let snapshot = reader.read(no_service_filter).await;
    match status::as_chunks_if_long(&snapshot) {
        Some(chunks) => Reply::Long(Box::new(chunks)),
        None => Reply::Now(Answer::Status(Box::new(status::of(&snapshot)))),
    }
}

async fn service_status(reader: &Reader, name: &str) -> Answer {
    let snapshot = reader.read(Some(name)).await;
    match status::of_service(&snapshot, name) {
        Ok(status) => Answer::Status(Box::new(status)),
        Err(error) => Answer::Refused(error.to_string()),
    }
}

/// Carries out an admin command on this host alone. VRRP supports `move` and `drain`. A host that announces routes
/// supports `drain`, which withdraws them.
async fn run_without_quorum(reader: &Reader, command: &AdminCommand) -> Answer {
    let state = &mut *reader.state.lock().await;
    if state.config.election.vrrp().is_some() {
        return match host_requests::run_vrrp_command(state, command) {
            // The command has succeeded.
            Ok(()) => Answer::Ordered(Ok(())),
            Err(error) => Answer::Refused(error.to_string()),
        };
    }

    // `drain` returns `None` if this host announces no routes.
    if let AdminCommand::Drain { host, drained } = command
        && let Some(answer) = drain(state, host, *drained)
    {
        return answer;
    }

    let reason =
        "this command requires a quorum; this agent uses `election: file`, a Lease or etcd";
    Answer::Refused(reason.to_owned())
}

/// Passes an admin command to the Raft quorum, and replies with its result. `admin_client` holds `None` while this host
/// is not a member.
pub(super) fn submit_to_quorum(
    admin_client: &watch::Receiver<Option<AdminClient>>,
    order: AdminCommand,
) -> Reply {
    let Some(client) = admin_client.borrow().clone() else {
        let reason = "this host is not a quorum member; see `kube-vip status` for the reason";
        return Reply::Now(Answer::Refused(reason.to_owned()));
    };

    info!(command = %serde_json::to_string(&order).unwrap_or_default(), "received admin command");
    Reply::Later(Box::pin(async move { Answer::Ordered(client.give(order).await) }))
}

/// Carries out `kube-vip drain` by withdrawing or restoring this host's routes. It refuses to act for another host, or
/// to undo a drain that a Node annotation asks for. Returns `None` without BGP or a routing table.
fn drain(state: &mut State, host: &str, drained: bool) -> Option<Answer> {
    let routing = state.config.routing.as_ref()?;

    if host != state.config.local_peer.id {
        let reason = format!(
            "run this on {host}, or: kubectl annotate node {host} kube-vip.io/drain={drained} --overwrite"
        );
        return Some(Answer::Refused(reason));
    }

    if routing.drained && !drained {
        let reason = format!(
            "drained by a Node annotation; to undo: kubectl annotate node {host} \
             kube-vip.io/drain-"
        );
        return Some(Answer::Refused(reason));
    }

    info!(drained, "received drain command");
    state.is_drained = drained;
    state.plan_requested.notify_one();
    Some(Answer::Ordered(Ok(())))
}

/// Handles queries from the HTTP endpoints in order, skipping those that have timed out.
pub(super) async fn serve_queries(reader: &Reader, mut queries: mpsc::Receiver<HttpQuery>) {
    while let Some(query) = queries.recv().await {
        match query {
            // Metrics need the current state. An older snapshot could make a counter go back, which Prometheus takes
            // for a restart.
            HttpQuery::Status(answer) if !answer.is_closed() => {
                let snapshot = Snapshot::of(&*reader.state.lock().await, None);
                let is_large = snapshot.config.services.len() > MAX_QUICK_SERVICES;
                offload(is_large, move || drop(answer.send(status::of(&snapshot)))).await;
            }
            // A health probe. Stop waiting for the lock if its client gives up.
            HttpQuery::Verdict(mut answer) => tokio::select! {
                biased;
                () = answer.closed() => {}
                state = reader.state.lock() => drop(answer.send(HostConditions::of(&state).health())),
            },
            HttpQuery::Overview(search, answer) if !answer.is_closed() => {
                drop(answer.send(status_page(reader, &search).await));
            }
            // The client has already given up.
            HttpQuery::Status(_) | HttpQuery::Overview(..) => {}
        }
    }
}

/// Builds the data of the web status page for a `search`. On a plain host, it includes the backend servers.
async fn status_page(reader: &Reader, search: &str) -> Overview {
    let snapshot = reader.read(None).await;
    let mut overview = status::overview(&snapshot, search);

    let is_plain_host = snapshot.manager.is_none();
    if is_plain_host {
        overview.servers = status::server_report(reader).await;
    }
    overview
}

/// Prints the state dump to standard output on each `signal`.
pub(super) async fn dump(reader: &Reader, mut signal: Signal) {
    while signal.recv().await.is_some() {
        let snapshot = reader.read(None).await;
        let text = crate::status::dump(&status::of(&snapshot), snapshot.manager.as_ref());
        if let Err(error) = std::io::stdout().lock().write_all(text.as_bytes()) {
            debug!(%error, "failed to write the state dump");
        }
    }
}
