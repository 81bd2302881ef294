//! A quorum member that only votes: no data plane, no interface and no capability.

use std::future::ready;
use std::time::Duration;

use kube_vip_quorum::node::AdminClient;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tracing::{error, info, warn};

use super::signals::Signals;
use super::{requests, status};
use crate::config::{Config, ConfigError, Quorum};
use crate::drivers::dataplane::Fence;
use crate::election::quorum::Member;
use crate::election::{Election as _, LoopIteration, STALL_TIMEOUT};
use crate::linux::{memory, run_dir};
use crate::settings::LinkDownPolicy;
use crate::sources::preflight::check_change;
use crate::sources::{Change, Source};
use crate::status::condition::ConditionsResponse;
use crate::status::diagnosis::diagnose;
use crate::status::host::ServerReport;
use crate::status::steps::StepsResponse;
use crate::status::{
    AgentHealth, AgentSocket, Answer, Condition, ConfigStatus, HttpQuery, HttpServer, InstanceLock,
    Overview, Reply, Request, Status,
};

/// Runs the agent as a witness: it votes in the Raft quorum and answers status requests, but never owns a VIP. Returns
/// when a signal ends it.
pub(super) async fn run(
    source: Source,
    quorum: &Quorum,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    let Source { name: config_path, mut config, ports, mut changes } = source;
    let _lock = InstanceLock::acquire(&run_dir(), &config.instance)?;
    let socket = AgentSocket::bind(&run_dir(), &config.instance).await?;
    // Without a handler, asking for a state dump would end the process.
    let _dump_signal_handler = signal(SignalKind::user_defined1())?;
    for warning in config.warnings() {
        warn!("{warning}");
    }

    let heartbeat = watch::Sender::new(Instant::now());
    let on_link_down = LinkDownPolicy::default();
    let mut member =
        Member::start(&config, quorum, Fence::none(), on_link_down, heartbeat.subscribe()).await?;

    let (query_sender, mut queries) = mpsc::channel(1);
    let mut http = HttpServer::new(query_sender, heartbeat.subscribe(), STALL_TIMEOUT);
    let mut config_status = ConfigStatus { path: config_path, refused: None };
    let no_bind_errors = Vec::new();
    let current_status =
        watch::Sender::new(status::of_witness(&config, &config_status, &member, no_bind_errors));

    // This client submits admin commands to the quorum.
    let admin_client = member.orders();
    let serve = serve_socket(&socket, &current_status, &heartbeat, &admin_client);
    tokio::pin!(serve);

    tokio::spawn(memory::release_startup_pages());
    info!(instance = config.instance, "started as a witness");

    let mut tick = interval(Duration::from_secs(1));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = signals.end() => break,
            () = &mut serve => break,
            _ = tick.tick() => member.tick(&config, &ports).await,
            // The Raft node has a new status. The argument is needed only by other kinds of election.
            () = member.changed(LoopIteration::since(Instant::now())) => {}
            Some(change) = changes.recv() => {
                let result = reload(change, &mut config, &mut member);
                record_reload(result, &mut config_status);
            }
            Some(query) = queries.recv() => answer_query(query, &current_status.borrow()),
        }

        // After each event, bring the HTTP endpoints and the status up to date.
        heartbeat.send_replace(Instant::now());
        let bind_errors = http.apply(&config);
        current_status.send_replace(status::of_witness(
            &config,
            &config_status,
            &member,
            bind_errors,
        ));
    }

    // `Election::stop` takes `self` in a `Box`.
    Box::new(member).stop().await;
    Ok(())
}

/// Serves the control socket of a witness, a host that only votes in the quorum, from its current `status`. Commands
/// about load balancing are refused.
async fn serve_socket(
    socket: &AgentSocket,
    status: &watch::Sender<Status>,
    heartbeat: &watch::Sender<Instant>,
    admin_client: &watch::Receiver<Option<AdminClient>>,
) {
    let server = socket.serve_with_handlers(
        // Ordinary requests, such as the status.
        |request| ready(reply(request, &status.borrow(), *heartbeat.borrow(), admin_client)),
        // `kube-vip doctor NAME`.
        |_| ready(StepsResponse::Refused("this agent balances nothing".to_owned())),
        // Requests for the agent's conditions.
        |_| ready(ConditionsResponse::Conditions(conditions(&status.borrow()))),
        // Commands for this host.
        |_, responder| responder.refuse("this agent is a witness"),
    );
    server.await;
}

/// Stores for the status whether a reload was refused, and logs the reason if so.
fn record_reload(result: anyhow::Result<()>, config_status: &mut ConfigStatus) {
    config_status.refused = None;
    if let Err(error) = result {
        error!("configuration refused; keeping the previous one: {error:#}");
        config_status.refused = Some(format!("{error:#}"));
    }
}

fn conditions(status: &Status) -> Vec<Condition> {
    Condition::rank(diagnose(status))
}

/// Answers a control socket request on a witness. Admin commands are passed to the quorum through `admin_client`.
fn reply(
    request: Request,
    status: &Status,
    heartbeat: Instant,
    admin_client: &watch::Receiver<Option<AdminClient>>,
) -> Reply {
    let answer = match request {
        Request::Status => Answer::Status(Box::new(status.clone())),
        Request::Service(_) => Answer::Refused("a witness has no Services".to_owned()),
        // The liveness probe asks for how long the main loop has been silent.
        Request::Silence => Answer::Silence(heartbeat.elapsed()),
        Request::Order(command) => return requests::submit_to_quorum(admin_client, command),
    };
    Reply::Now(answer)
}

/// Answers a query from the HTTP endpoints (metrics, status page or health) from the witness's `status`.
fn answer_query(query: HttpQuery, status: &Status) {
    match query {
        HttpQuery::Status(reply) => drop(reply.send(status.clone())),
        HttpQuery::Overview(_, reply) => {
            let conditions = conditions(status);
            let overview = Overview {
                servers: ServerReport::default(),
                status: status.clone(),
                findings: conditions.clone(),
                conditions,
                total_vips: 0,
                total_frontends: 0,
            };
            drop(reply.send(overview));
        }
        HttpQuery::Verdict(reply) => {
            let unready =
                (!status.ready).then(|| "the witness is not part of a majority".to_owned());
            drop(reply.send(AgentHealth { broken: None, unready }));
        }
    }
}

/// Applies a changed configuration file to the witness, or fails if the change is not allowed at run time. The map size
/// limits keep their old values, as they do in any agent until it restarts.
fn reload(
    change: Result<Change, ConfigError>,
    config: &mut Config,
    member: &mut Member,
) -> anyhow::Result<()> {
    // The only other kind of change is that of Service endpoints, which a witness does not have.
    if let Change::All(new, _) = change? {
        let new = Config { limits: config.limits.clone(), ..*new };
        check_change(&new, config)?;
        member.configure(config, &new);
        *config = new;
        info!("reloaded configuration");
    }
    Ok(())
}
