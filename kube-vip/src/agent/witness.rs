//! A quorum member that only votes: no data plane, no interface and no capability.

use std::time::Duration;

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
use crate::status::diagnosis::diagnose;
use crate::status::{
    AgentHealth, AgentSocket, Answer, Condition, ConfigStatus, HttpQuery, HttpServer, InstanceLock,
    Overview, Reply, Request,
};

pub(super) async fn run(
    source: Source,
    quorum: &Quorum,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    let Source { name, mut config, ports, mut changes } = source;
    let _lock = InstanceLock::acquire(&run_dir(), &config.instance)?;
    let socket = AgentSocket::bind(&run_dir(), &config.instance).await?;
    // Without a handler, asking for a state dump would end the process.
    let _dump = signal(SignalKind::user_defined1())?;
    config.warnings().iter().for_each(|warning| warn!("{warning}"));
    let heartbeat = watch::Sender::new(Instant::now());
    let mut member = Member::start(
        &config,
        quorum,
        Fence::none(),
        LinkDownPolicy::default(),
        heartbeat.subscribe(),
    )
    .await?;
    let (query_sender, mut queries) = mpsc::channel(1);
    let mut http = HttpServer::new(query_sender, heartbeat.subscribe(), STALL_TIMEOUT);
    let mut file = ConfigStatus { path: name, refused: None };
    let current = watch::Sender::new(status::of_witness(&config, &file, &member, Vec::new()));
    let orders = member.orders();
    let findings = || Condition::rank(diagnose(&current.borrow()));
    let serve = socket.serve(|request| {
        std::future::ready(match request {
            Request::Status => Reply::Now(Answer::Status(Box::new(current.borrow().clone()))),
            Request::Service(_) => {
                Reply::Now(Answer::Refused("a witness has no Services".to_owned()))
            }
            Request::Silence => Reply::Now(Answer::Silence(heartbeat.borrow().elapsed())),
            Request::Diagnose => {
                Reply::Now(Answer::Findings(findings().into_iter().map(Into::into).collect()))
            }
            Request::Order(order) => requests::submit(&orders, order),
        })
    });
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
            () = member.changed(LoopIteration::since(Instant::now())) => {}
            Some(change) = changes.recv() => {
                file.refused = reload(change, &mut config, &mut member).err().map(|error| format!("{error:#}"));
                file.refused.iter().for_each(|why| error!("configuration refused; keeping the previous one: {why}"));
            }
            Some(query) = queries.recv() => match query {
                HttpQuery::Status(reply) => drop(reply.send(current.borrow().clone())),
                HttpQuery::Overview(_, reply) => {
                    let status = current.borrow().clone();
                    drop(reply.send(Overview { status, findings: findings(), conditions: findings(), total_vips: 0, total_frontends: 0 }));
                }
                HttpQuery::Verdict(reply) => {
                    let unready = (!current.borrow().ready).then(|| "the witness is not part of a majority".to_owned());
                    drop(reply.send(AgentHealth { broken: None, unready }));
                }
            },
        }
        heartbeat.send_replace(Instant::now());
        current.send_replace(status::of_witness(&config, &file, &member, http.apply(&config)));
    }
    Box::new(member).stop().await;
    Ok(())
}

fn reload(
    change: Result<Change, ConfigError>,
    config: &mut Config,
    member: &mut Member,
) -> anyhow::Result<()> {
    if let Change::All(new, _) = change? {
        let new = Config { limits: config.limits.clone(), ..*new };
        check_change(&new, config)?;
        member.configure(config, &new);
        *config = new;
        info!("reloaded configuration");
    }
    Ok(())
}
