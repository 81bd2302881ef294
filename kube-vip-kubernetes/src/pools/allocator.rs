//! The one host that gives addresses out: the holder of the Lease that the Go program's cloud provider stands
//! for too.
//!
//! Whoever comes to hold it lists everything anew, and so knows what others have written. What it writes
//! itself counts from then on, though the watch shows it later.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::Config;
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::allocation::{Allocation, allocate};
use super::config_map::Pools;
use super::fence::Gate;
use super::problem::Told;
use super::service::{Says, Service};
use crate::client::Occasional;
use crate::error::{self, LastError};
use crate::events::Events;
use crate::lease::{self, Standing};
use crate::nodes::Nodes;
use crate::rate_limit::{Allowances, Rate};
use crate::services::Name;
use crate::write_conflict::Contests;
use crate::{cache, objects};

/// After a try that has come to nothing.
const RETRY: Duration = Duration::from_secs(5);

/// How often one Service may be written, however often others undo it.
const RATE: Rate = Rate { at_once: 10, one_more: Duration::from_secs(10) };

/// So many Services are written at once.
const AT_ONCE: usize = 16;

/// What has changed is put together in at most one part in this many of the time.
const SHARE: u32 = 10;

/// Says whether Services of a class, or of none, get addresses.
pub type Serves = dyn Fn(Option<&str>) -> bool + Send + Sync;

/// What an allocator has to know.
pub struct Settings {
    /// How this host stands for the Lease.
    pub election: lease::Settings,
    /// Its Node, which tells of what goes wrong.
    pub node: String,
    /// The ConfigMap with the pools.
    pub config_map: Name,
    /// Whose addresses no Service gets.
    pub nodes: watch::Receiver<Option<Nodes>>,
    /// Says which further ones none gets.
    pub reserved: Box<dyn Fn() -> Vec<IpAddr> + Send + Sync>,
    /// Who gets any.
    pub serves: Box<Serves>,
    /// Time since the host's boot.
    pub clock: fn() -> Duration,
}

/// This host as one that gives addresses out, or would.
#[derive(Debug)]
pub struct Allocator {
    end: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl Allocator {
    /// Stands from now on.
    pub fn start(client: Client, settings: Settings) -> Self {
        let (end, ended) = watch::channel(());
        Self { end, task: tokio::spawn(run(client, settings, ended)) }
    }

    /// Gives the Lease back once all that was begun is written, and ends; after `patience` in any case.
    pub async fn stop(self, patience: Duration) {
        let Self { end, mut task } = self;
        drop(end);
        if timeout(patience, &mut task).await.is_err() {
            task.abort();
        }
    }
}

async fn run(client: Client, settings: Settings, mut ended: watch::Receiver<()>) {
    let gate = Arc::new(Gate::new(settings.clock));
    let fence = Arc::clone(&gate);
    let elector = lease::stand(client, settings.election.clone(), fence);
    let events = Events::start(settings.election.server.clone(), &settings.node);
    let mut standing = elector.standing();
    loop {
        let now = standing.borrow_and_update().clone();
        if let Standing::Owner { epoch } = now {
            let tenure = Tenure::begin(epoch, &gate, &events, &settings);
            tenure.run(standing.clone(), ended.clone()).await;
        }
        tokio::select! {
            _ = ended.changed() => break,
            Ok(()) = standing.changed() => {}
        }
    }
    elector.stop().await;
}

/// The time from when this host got the Lease until it is another's, or nobody's.
struct Tenure<'a> {
    epoch: u64,
    gate: &'a Gate,
    settings: &'a Settings,
    server: Occasional,
    services: watch::Receiver<Option<BTreeMap<Name, Service>>>,
    pools: watch::Receiver<Option<BTreeMap<String, Pools>>>,
    nodes: watch::Receiver<Option<Nodes>>,
    /// What was written, or may have been, until the watch shows it.
    tried: BTreeMap<Name, Tried>,
    allowances: Allowances<Name>,
    contests: Contests,
    told: Told<'a>,
    last_error: LastError,
}

struct Tried {
    /// The version that it was written over: while the watch shows this one, it shows nothing newer.
    over: Option<String>,
    says: Says,
    at: Instant,
}

/// What a Service is to say.
struct Due {
    name: Name,
    /// If it is still the one that was looked at.
    version: Option<String>,
    says: Says,
}

impl<'a> Tenure<'a> {
    fn begin(epoch: u64, gate: &'a Gate, events: &'a Events, settings: &'a Settings) -> Self {
        let server = &settings.election.server;
        let Name { namespace, name } = settings.config_map.clone();
        let config_map = move |client| Api::namespaced(client, &namespace);
        // The right to list may be for this one alone.
        let named = Config::default().fields(&format!("metadata.name={name}"));
        let services = "Services that need addresses";
        Self {
            epoch,
            gate,
            settings,
            server: Occasional::new(server.clone()),
            services: cache::follow::<Service, _>(
                server.clone(),
                services,
                Api::all,
                Config::default(),
            ),
            pools: cache::follow::<Pools, _>(server.clone(), "address pools", config_map, named),
            nodes: settings.nodes.clone(),
            tried: BTreeMap::new(),
            allowances: Allowances::new(RATE),
            contests: Contests::start(server.clone(), &settings.node, "the address a pool gave it"),
            told: Told::new(events, &settings.config_map),
            last_error: LastError::default(),
        }
    }

    /// Gives out addresses until this host's standing changes, or it is to end.
    async fn run(
        mut self,
        mut standing: watch::Receiver<Standing>,
        mut ended: watch::Receiver<()>,
    ) {
        loop {
            let begun = Instant::now();
            let (mut due, all_told) = self.look();
            let (all, now) = (due.len(), Instant::now());
            let is_contested = |due: &Due| self.allowances.next(&due.name, now) > now;
            let contested = due.extract_if(.., |due| is_contested(due)).map(|due| due.name);
            let contested: Vec<_> = contested.collect();
            self.tell(&contested).await;
            let pause = begun.elapsed() * SHARE;
            for some in due.chunks(AT_ONCE) {
                if standing.has_changed().unwrap_or(true) || ended.has_changed().is_err() {
                    return;
                }
                self.write(some).await;
            }
            let is_done = all == 0 && self.tried.is_empty() && all_told;
            tokio::select! {
                _ = standing.changed() => return,
                _ = ended.changed() => return,
                Ok(()) = self.services.changed() => {}
                Ok(()) = self.pools.changed() => {}
                Ok(()) = self.nodes.changed() => {}
                () = sleep(RETRY), if !is_done => {}
            }
            // The first of many changes is taken up at once, the others together.
            sleep(pause).await;
        }
    }

    /// What there is to write, and whether all problems are told.
    fn look(&mut self) -> (Vec<Due>, bool) {
        let (services, pools) = (self.services.borrow_and_update(), self.pools.borrow_and_update());
        let nodes = self.nodes.borrow_and_update();
        let (Some(services), Some(pools), Some(nodes)) = (&*services, &*pools, &*nodes) else {
            return (Vec::new(), true);
        };
        let version = |name: &Name| Some(&services.get(name)?.version);
        self.tried.retain(|name, tried| version(name) == Some(&tried.over));
        let written = self.tried.iter().filter_map(|(name, tried)| {
            let service = services.get(name)?.clone();
            Some((name, Service { says: tried.says.clone(), ..service }))
        });
        let written: BTreeMap<&Name, Service> = written.collect();
        let now = services.iter().map(|(name, it)| (name, written.get(name).unwrap_or(it)));
        let none = Pools::default();
        let Settings { serves, reserved, .. } = self.settings;
        let of_nodes = nodes.values().flat_map(|node| &node.addresses).copied();
        let reserved = of_nodes.chain(reserved());
        let is_ours = |it: &Service| !it.ignored && serves(it.class.as_deref());
        let pools = pools.values().next().unwrap_or(&none);
        let Allocation { wanted, problems } = allocate(now, pools, is_ours, reserved);

        let again = self.tried.iter().filter(|(_, tried)| tried.at.elapsed() >= RETRY);
        let again = again.map(|(name, tried)| (name.clone(), tried.says.clone()));
        let due = wanted
            .into_iter()
            .chain(again)
            .filter_map(|(name, says)| Some(Due { version: version(&name)?.clone(), name, says }));
        let due = due.collect();
        let problems = problems.into_iter().filter_map(|(name, problem)| {
            let uid = Arc::clone(&services.get(&name)?.uid);
            Some((name, (uid, problem)))
        });
        (due, self.told.tell(problems.collect()))
    }

    /// Tells of those that others change back each time.
    async fn tell(&mut self, contested: &[Name]) {
        if contested.is_empty() {
            return;
        }
        let uid = |name: &Name| Some(Arc::clone(&self.services.borrow().as_ref()?.get(name)?.uid));
        let contested = contested.iter().filter_map(|name| Some((name.clone(), uid(name)?)));
        let contested = contested.collect();
        if let Ok(client) = self.server.client().await {
            self.contests.tell(&client, &contested).await;
        }
    }

    async fn write(&mut self, due: &[Due]) {
        let client = match self.server.client().await {
            Ok(client) => client,
            Err(error) => return self.log(&due[0].name, Err(error)),
        };
        let length = self.settings.election.timing.request();
        if !self.gate.has_time(self.epoch, length) {
            return;
        }
        let at = Instant::now();
        self.tried.extend(due.iter().map(|Due { name, version, says }| {
            (name.clone(), Tried { over: version.clone(), says: says.clone(), at })
        }));
        let writes = due.iter().map(|due| timeout(length, write(client.clone(), due)));
        for (Due { name, says, .. }, result) in due.iter().zip(join_all(writes).await) {
            let late = |_| kube::Error::Service(format!("no answer within {length:?}").into());
            let result = match result.map_err(late).and_then(|result| result) {
                // It has changed or gone meanwhile: the watch shows what there is to do.
                Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
                result => result.map(|()| {
                    self.allowances.take(name, at);
                    let has = says.addresses.as_deref().unwrap_or("no address");
                    info!("Service {name} has {has}");
                }),
            };
            if result.is_err() {
                self.server.renew();
            }
            self.log(name, result);
        }
    }

    fn log(&mut self, name: &Name, result: kube::Result<()>) {
        let trouble = result.err().map(|error| error::of_request(&error));
        self.last_error.note(
            trouble,
            |trouble| warn!("the address of Service {name} is not written: {trouble}"),
            || info!("addresses of Services are written again"),
        );
    }
}

/// Changes the object if it is still what was looked at.
async fn write(client: Client, due: &Due) -> kube::Result<()> {
    let api: Api<objects::Service> = Api::namespaced(client, &due.name.namespace);
    let patch = Patch::Merge(due.says.patch(due.version.as_deref()));
    api.patch(&due.name.name, &PatchParams::default(), &patch).await.map(drop)
}
