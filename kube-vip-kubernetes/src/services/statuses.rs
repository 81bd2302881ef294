//! Writes into Services where clients find them, and which host answers there.
//!
//! Whoever owns a Service's address does it, and takes back what is not true any more. What is there already is
//! not written again, so that a cluster at rest hears nothing of this.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kube::api::PostParams;
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::{Ingress, IngressPort, Name, Service, Services};
use crate::client::{Access, Occasional};
use crate::error::{self, LastError};
use crate::objects::Whole;
use crate::rate_limit::{Allowances, Rate};
use crate::write_conflict::Contests;
use crate::{CowMap, Symbol};

/// Services that were written too often, and the `uid` of each.
type Contested = BTreeMap<Name, Arc<str>>;

/// The annotation that names the owner.
const HOST: &str = "vipHost";

/// After a try that has failed, and before what was written is written again.
const RETRY: Duration = Duration::from_secs(5);

/// How often one Service may be written, whoever changes it or what it is to say.
const RATE: Rate = Rate { at_once: 10, one_more: Duration::from_secs(10) };

/// So many are written at once.
const AT_ONCE: usize = 16;

/// Where more than these are due, ownership moves, and the Leases for it come first for so long.
const SETTLES: Duration = Duration::from_secs(2);

/// What a Service should say. There may be thousands, so it is put into words when it is asked for.
pub trait Wanted: Clone + Eq + Send + Sync + 'static {
    /// Which Service.
    fn name(&self) -> &Name;

    /// The node that answers for its addresses; where none does, the last one stays named.
    fn host(&self) -> Option<Symbol>;

    /// Where clients find it.
    fn ingress(&self) -> Vec<Ingress>;
    /// Further annotations, without their prefix. `None` removes one.
    fn annotations(&self) -> Vec<(&'static str, Option<String>)> {
        Vec::new()
    }
}

/// The statuses of Services, kept as they should be.
#[derive(Debug)]
pub struct Statuses<W> {
    wanted: watch::Sender<CowMap<Name, W>>,
    task: JoinHandle<()>,
}

impl<W: Wanted> Statuses<W> {
    /// `services` is what they say now; this node tells of those that others change back.
    pub fn start(server: Access, node: &str, services: watch::Receiver<Option<Services>>) -> Self {
        let (wanted, asked) = watch::channel(CowMap::default());
        let contests = Contests::start(server.clone(), node, "its status");
        let server = Occasional::new(server);
        let (tried, allowances) = (BTreeMap::new(), Allowances::new(RATE));
        let writer = Writer {
            server,
            services,
            compared: Compared::default(),
            tried,
            allowances,
            contests,
            last_error: LastError::default(),
        };
        Self { wanted, task: tokio::spawn(writer.run(asked)) }
    }

    /// What the Services that this host answers for, or did, should say; others are not touched.
    pub fn set(&self, wanted: &CowMap<Name, W>) {
        self.wanted.send_if_modified(|old| {
            let changed = old != wanted;
            *old = wanted.clone();
            changed
        });
    }
}

impl<W> Drop for Statuses<W> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Writer<W> {
    server: Occasional,
    services: watch::Receiver<Option<Services>>,
    compared: Compared<W>,
    /// What was tried last for a Service that does not say it yet, and when.
    tried: BTreeMap<Name, (W, Instant)>,
    allowances: Allowances<Name>,
    contests: Contests,
    last_error: LastError,
}

/// The last comparison of what Services should say with what they say.
struct Compared<W> {
    wanted: CowMap<Name, W>,
    services: Services,
    wrong: BTreeSet<Name>,
}

impl<W> Default for Compared<W> {
    fn default() -> Self {
        Self { wanted: CowMap::new(), services: Services::new(), wrong: BTreeSet::new() }
    }
}

impl<W: Wanted> Compared<W> {
    /// Compares what has changed on either side.
    fn update(&mut self, wanted: &CowMap<Name, W>, services: Services) {
        let changed = self.wanted.changes(wanted).map(|it| it.key);
        for name in changed.chain(self.services.changes(&services).map(|it| it.key)) {
            match wanted.get(name).zip(services.get(name)) {
                Some((wanted, service)) if !says(service, wanted) => {
                    self.wrong.insert(name.clone())
                }
                _ => self.wrong.remove(name),
            };
        }
        (self.wanted, self.services) = (wanted.clone(), services);
    }
}

impl<W: Wanted> Writer<W> {
    async fn run(mut self, mut asked: watch::Receiver<CowMap<Name, W>>) {
        let mut many_since = None;
        loop {
            let (due, later, contested) = self.due(&asked.borrow_and_update());
            self.tell(contested).await;
            if due.len() <= AT_ONCE {
                many_since = None;
            } else {
                // It would keep the old version of each Service that is written now.
                self.compared = Compared::default();
                let settled = *many_since.get_or_insert_with(Instant::now) + SETTLES;
                if Instant::now() < settled {
                    sleep_until(settled).await;
                    continue;
                }
            }
            for some in due.chunks(AT_ONCE) {
                self.write(some).await;
                if asked.has_changed().unwrap_or(true) {
                    // Somebody else may answer there now.
                    break;
                }
            }
            if due.len() > 1 {
                // Each was written over a connection of its own, which none of the next ones needs.
                self.server.renew();
            }
            let now = Instant::now();
            let tried = self.tried.iter();
            let again =
                tried.map(|(name, (_, at))| self.allowances.next(name, now).max(*at + RETRY));
            let again = again.chain(later).min();
            tokio::select! {
                changed = asked.changed() => if changed.is_err() { return },
                Ok(()) = self.services.changed() => {}
                () = sleep_until(again.unwrap_or_else(Instant::now)), if again.is_some() => {}
            }
        }
    }

    /// What does not say what it should, and was not told so a moment ago or too often; and when the first of those
    /// may be told, and which those are.
    fn due(&mut self, wanted: &CowMap<Name, W>) -> (Vec<W>, Option<Instant>, Contested) {
        let services = self.services.borrow_and_update().clone();
        self.compared.update(wanted, services.unwrap_or_default());
        let Compared { services, wrong, .. } = &self.compared;
        self.tried
            .retain(|name, (tried, _)| wanted.get(name) == Some(tried) && wrong.contains(name));
        let (mut due, mut later, now) = (Vec::new(), None, Instant::now());
        let mut contested = Contested::new();
        for wanted in wrong.iter().filter_map(|name| wanted.get(name)) {
            let name = wanted.name();
            let next = self.allowances.next(name, now);
            if next > now {
                later = later.into_iter().chain([next]).min();
                let service = services.get(name);
                contested.extend(service.map(|it| (name.clone(), Arc::clone(&it.uid))));
            } else if self.tried.get(name).is_none_or(|(_, at)| at.elapsed() >= RETRY) {
                due.push(wanted.clone());
            }
        }
        (due, later, contested)
    }

    async fn tell(&mut self, contested: Contested) {
        if contested.is_empty() {
            return;
        }
        // Whoever is asked for it is asked for the Service itself a moment later.
        if let Ok(client) = self.server.client().await {
            self.contests.tell(&client, &contested).await;
        }
    }

    async fn write(&mut self, due: &[W]) {
        // What fails before a question is asked is tried again as well.
        let now = Instant::now();
        self.tried.extend(due.iter().map(|it| (it.name().clone(), (it.clone(), now))));
        let client = match self.server.client().await {
            Ok(client) => client,
            Err(error) => return self.log(due[0].name(), Err(error)),
        };
        let writes = due.iter().map(|wanted| write(client.clone(), wanted));
        for (wanted, result) in due.iter().zip(join_all(writes).await) {
            let result = match result {
                // It has changed or gone meanwhile: the watch shows what there is to do.
                Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
                result => result,
            };
            match &result {
                Ok(()) => drop(self.allowances.take(wanted.name(), now)),
                Err(_) => self.server.renew(),
            }
            self.log(wanted.name(), result);
        }
    }

    fn log(&mut self, name: &Name, result: kube::Result<()>) {
        let trouble = result.err().map(|error| error::of_request(&error));
        self.last_error.note(
            trouble,
            |trouble| warn!("the status of Service {name} is not written: {trouble}"),
            || info!("the statuses of Services are written again"),
        );
    }
}

/// Whether a Service says what it should.
fn says(service: &Service, wanted: &impl Wanted) -> bool {
    annotations(wanted).all(|(name, value)| service.annotations.get(name) == value.as_deref())
        && service.ingress == wanted.ingress()
}

fn annotations(wanted: &impl Wanted) -> impl Iterator<Item = (&'static str, Option<String>)> {
    wanted.annotations().into_iter().chain(wanted.host().map(|host| (HOST, Some(host.to_string()))))
}

/// Returns whether an annotation has changed.
fn annotate(object: &mut Whole, wanted: &impl Wanted) -> bool {
    let all = object.metadata.annotations.get_or_insert_default();
    annotations(wanted).fold(false, |is_changed, (name, value)| {
        let key = format!("kube-vip.io/{name}");
        let old = all.remove(&key);
        all.extend(value.clone().map(|value| (key, value)));
        is_changed || old != value
    })
}

/// Replaces the object, as the rights allow that the Go program has: they have no `patch`. It keeps all that
/// is in it, known here or not.
async fn write(client: Client, wanted: &impl Wanted) -> kube::Result<()> {
    let name = wanted.name();
    let api: Api<Whole> = Api::namespaced(client, &name.namespace);
    let mut object = api.get(&name.name).await?;
    annotate(&mut object, wanted);
    let ingress: Vec<Value> = wanted.ingress().iter().map(entry).collect();
    let status = object.data.entry("status").or_insert_with(|| json!({}));
    status["loadBalancer"] = json!({ "ingress": ingress });
    // Who writes a Service's status writes its annotations too (k8s.io/kubernetes,
    // pkg/registry/core/service/strategy.go, `serviceStatusStrategy`); a server may think otherwise.
    let mut object = api.replace_status(&name.name, &PostParams::default(), &object).await?;
    if annotate(&mut object, wanted) {
        api.replace(&name.name, &PostParams::default(), &object).await?;
    }
    Ok(())
}

fn entry(ingress: &Ingress) -> Value {
    let port = |it: &IngressPort| json!({ "port": it.port, "protocol": &*it.protocol });
    let ports: Vec<Value> = ingress.ports.iter().map(port).collect();
    let kind = if ingress.address().is_some() { "ip" } else { "hostname" };
    json!({ kind: ingress.place, "ports": ports })
}
