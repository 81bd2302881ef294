//! What the agent answers at its socket, and for its pages.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_quorum::node::{Order, Orders};
use tokio::signal::unix::Signal;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::Instant;
use tracing::{debug, info};

use super::status;
use crate::agent::state::State;
use crate::publish::{self, Answer, Question, Reply, Request};

/// Answers a request at the agent's socket; `beat` is when the main loop came round last.
pub(super) async fn reply(
    state: &Arc<Mutex<State>>,
    beat: &watch::Receiver<Instant>,
    orders: Option<&watch::Receiver<Option<Orders>>>,
    request: Request,
) -> Reply {
    let order = match request {
        Request::Status => {
            let now = state.lock().await;
            return match status::in_parts(state, &now) {
                Some(status) => Reply::Long(Box::new(status)),
                None => Reply::Now(Answer::Status(Box::new(status::of(&now)))),
            };
        }
        Request::Service(name) => {
            let status = status::of_service(&*state.lock().await, &name);
            return Reply::Now(status.map_or_else(Answer::Refused, |it| Answer::Status(it.into())));
        }
        Request::Silence => return Reply::Now(Answer::Silence(beat.borrow().elapsed())),
        Request::Order(order) => order,
    };
    let Some(orders) = orders else {
        if let Order::Drain { host, drained } = &order
            && let Some(answer) = drain(&mut *state.lock().await, host, *drained)
        {
            return Reply::Now(answer);
        }
        let why = "the hosts do not elect among themselves here (`election: file`): the files say \
                   who owns the virtual addresses and who takes part";
        return Reply::Now(Answer::Refused(why.to_owned()));
    };
    let Some(orders) = orders.borrow().clone() else {
        let why = "this host takes no part now; `kube-vip status` says why";
        return Reply::Now(Answer::Refused(why.to_owned()));
    };
    info!(?order, "asked for at the socket");
    Reply::Later(Box::pin(async move { Answer::Ordered(orders.give(order).await) }))
}

/// Takes this host out of the routers' paths, or back in; nothing where no router is told of VIPs.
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
            "its Node drains it; undo that: kubectl annotate node {host} kube-vip.io/drain-"
        );
        return Some(Answer::Refused(why));
    }
    info!(drained, "asked for at the socket");
    state.drain_ordered = drained;
    state.ordered.notify_one();
    Some(Answer::Ordered(Ok(())))
}

/// Answers for an agent that has yet to begin.
pub(super) async fn reply_early(request: Request) -> Reply {
    Reply::Now(match request {
        Request::Silence => Answer::Silence(Duration::ZERO),
        Request::Status | Request::Service(_) | Request::Order(_) => Answer::Refused(
            "the agent is about to begin, and waits for the API server: its log says for what"
                .to_owned(),
        ),
    })
}

/// Answers what the agent's pages ask, one after the other. Who has stopped waiting gets nothing.
pub(super) async fn tell(state: &Mutex<State>, mut questions: mpsc::Receiver<Question>) {
    while let Some(question) = questions.recv().await {
        let state = state.lock().await;
        match question {
            Question::Status(answer) if !answer.is_closed() => {
                drop(answer.send(status::of(&state)));
            }
            Question::Verdict(answer) if !answer.is_closed() => {
                drop(answer.send(status::verdict(&state)));
            }
            Question::Status(_) | Question::Verdict(_) => {}
        }
    }
}

/// Prints all there is to know to standard output whenever that signal comes.
pub(super) async fn dump(state: &Mutex<State>, mut signal: Signal) {
    while signal.recv().await.is_some() {
        let text = {
            let state = state.lock().await;
            let manager = state.cluster.as_ref().map(|cluster| &cluster.manager);
            publish::dump(&status::of(&state), manager)
        };
        if let Err(error) = std::io::stdout().lock().write_all(text.as_bytes()) {
            debug!("nothing is printed: {error}");
        }
    }
}
