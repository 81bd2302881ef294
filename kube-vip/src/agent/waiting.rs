//! Answers `kube-vip status` and the kubelet's probes while startup waits for the API server.

use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::settings::Manager;
use crate::status::{AgentHealth, AgentSocket, Answer, HttpQuery, HttpServer, Reply, Request};

const REASON: &str =
    "the agent is starting and waiting for the API server; see its log for details";

/// An ordinary start is over by then, and opens its HTTP ports only once.
const HTTP_DELAY: Duration = Duration::from_secs(2);

/// Answers the control socket and the HTTP health endpoints while startup waits for the API server. Runs until it is
/// cancelled.
pub(super) async fn serve(socket: Option<&AgentSocket>, manager: &Manager) {
    let serve_socket = OptionFuture::from(socket.map(|socket| socket.serve(reply)));
    tokio::join!(serve_socket, serve_http(manager));
}

/// Answers a control socket request while the agent still waits for the API server: it counts as alive, but refuses
/// everything else.
async fn reply(request: Request) -> Reply {
    Reply::Now(match request {
        // The liveness probe asks for the time since the last heartbeat.
        Request::Silence => Answer::Silence(Duration::ZERO),
        Request::Status | Request::Service(_) | Request::Order(_) => {
            Answer::Refused(REASON.to_owned())
        }
    })
}

/// Serves the HTTP health endpoints while the agent waits for the API server. It reports itself as not ready, but
/// alive, since a restart would not help.
async fn serve_http(manager: &Manager) {
    sleep(HTTP_DELAY).await;

    let (sender, mut queries) = mpsc::channel(1);

    // There is no main loop yet, so its heartbeat must never count as stalled.
    let (_, heartbeat) = watch::channel(Instant::now());
    let stall_timeout = Duration::MAX;
    let mut server = HttpServer::new(sender, heartbeat, stall_timeout);
    server.listen(manager.health_check_port, manager.prometheus_server, manager.prometheus_details);

    while let Some(query) = queries.recv().await {
        if let HttpQuery::Verdict(answer) = query {
            let _ = answer.send(AgentHealth { broken: None, unready: Some(REASON.to_owned()) });
        }
    }
}
