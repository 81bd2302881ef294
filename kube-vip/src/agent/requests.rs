//! Handles requests from the control socket, the HTTP endpoints and SIGUSR1.

use std::io::Write as _;

use kube_vip_quorum::node::{AdminClient, AdminCommand};
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{debug, info};

use super::diagnose;
use super::status::{self, HostConditions, Reader, Snapshot};
use crate::agent::state::State;
use crate::status::{Answer, HttpQuery, MAX_QUICK_SERVICES, Reply, Request, offload};

/// Handles a control socket request. `beat` is the time of the main loop's last iteration.
pub(super) async fn reply(
    reader: &Reader,
    beat: &watch::Receiver<Instant>,
    orders: Option<&watch::Receiver<Option<AdminClient>>>,
    request: Request,
) -> Reply {
    let order = match request {
        Request::Status => {
            let snapshot = reader.read(None).await;
            return match status::in_parts(&snapshot) {
                Some(status) => Reply::Long(Box::new(status)),
                None => Reply::Now(Answer::Status(Box::new(status::of(&snapshot)))),
            };
        }
        Request::Service(name) => {
            let status = status::of_service(&*reader.read(Some(&name)).await, &name);
            return Reply::Now(status.map_or_else(Answer::Refused, |it| Answer::Status(it.into())));
        }
        Request::Silence => return Reply::Now(Answer::Silence(beat.borrow().elapsed())),
        Request::Diagnose => {
            let reader = reader.clone();
            return Reply::Later(Box::pin(async move {
                let conditions = diagnose::diagnose_agent(&reader).await;
                Answer::Findings(conditions.into_iter().map(Into::into).collect())
            }));
        }
        Request::Order(order) => order,
    };
    let Some(orders) = orders else {
        if let AdminCommand::Drain { host, drained } = &order
            && let Some(answer) = drain(&mut *reader.state.lock().await, host, *drained)
        {
            return Reply::Now(answer);
        }
        let why = "this command requires a quorum; this agent uses `election: file`, VRRP, a Lease or etcd";
        return Reply::Now(Answer::Refused(why.to_owned()));
    };
    submit(orders, order)
}

/// Passes an admin command to the quorum.
pub(super) fn submit(orders: &watch::Receiver<Option<AdminClient>>, order: AdminCommand) -> Reply {
    let Some(orders) = orders.borrow().clone() else {
        let why = "this host is not a quorum member; see `kube-vip status` for the reason";
        return Reply::Now(Answer::Refused(why.to_owned()));
    };
    info!(command = %serde_json::to_string(&order).unwrap_or_default(), "received admin command");
    Reply::Later(Box::pin(async move { Answer::Ordered(orders.give(order).await) }))
}

/// Withdraws or restores this host's routes. Returns `None` without BGP or a routing table.
fn drain(state: &mut State, host: &str, drained: bool) -> Option<Answer> {
    let routing = state.config.routing.as_ref()?;
    if host != state.config.local_peer.id {
        let why = format!(
            "run this on {host}, or: kubectl annotate node {host} kube-vip.io/drain={drained} --overwrite"
        );
        return Some(Answer::Refused(why));
    }
    if routing.drained && !drained {
        let why = format!(
            "drained by a Node annotation; to undo: kubectl annotate node {host} \
             kube-vip.io/drain-"
        );
        return Some(Answer::Refused(why));
    }
    info!(drained, "received drain command");
    state.drain_ordered = drained;
    state.ordered.notify_one();
    Some(Answer::Ordered(Ok(())))
}

/// Handles queries from the HTTP endpoints in order, skipping those that have timed out.
pub(super) async fn serve_queries(reader: &Reader, mut queries: mpsc::Receiver<HttpQuery>) {
    while let Some(query) = queries.recv().await {
        match query {
            // A saved snapshot would not do: Prometheus takes a counter that goes back for a restart.
            HttpQuery::Status(answer) if !answer.is_closed() => {
                let snapshot = Snapshot::of(&*reader.state.lock().await, None);
                let is_large = snapshot.config.services.len() > MAX_QUICK_SERVICES;
                offload(is_large, move || drop(answer.send(status::of(&snapshot)))).await;
            }
            HttpQuery::Verdict(mut answer) => tokio::select! {
                biased;
                () = answer.closed() => {}
                state = reader.state.lock() => drop(answer.send(HostConditions::of(&state).health())),
            },
            HttpQuery::Overview(search, answer) if !answer.is_closed() => {
                drop(answer.send(status::overview(&*reader.read(None).await, &search)));
            }
            HttpQuery::Status(_) | HttpQuery::Overview(..) => {}
        }
    }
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
