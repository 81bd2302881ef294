//! A candidate at work: a task with its clocks, its fence, and the API server.

use std::collections::BTreeMap;
use std::future::Future;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::{Stream, StreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::runtime::watcher;
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use super::api::{self, LeaseApi};
use super::{Action, Answer, Candidate, Event, LeaseName, Many, Now, Request, Timing};
use crate::client::Access;
use crate::elector::{Elector, Fence, Office, Wish, withdraw};
use crate::objects::Lease;
use crate::trouble::{self, LastError};
use crate::watching::{self, Restarts};

/// What a candidate has to know.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The way to the API server, which is looked for anew where credentials are refused.
    pub server: Access,
    /// The Lease.
    pub lease: LeaseName,
    /// Written into it as the holder; no other host may have the same.
    pub name: String,
    /// Written on it as well.
    pub annotations: BTreeMap<String, String>,
    /// How long things take.
    pub timing: Timing,
    /// Whether the fence ends ownership by itself. Where it does not, the holder gives up at the renew
    /// deadline and uses the time to the lease's end to clear away what it holds.
    pub fenced: bool,
    /// Where this is one Lease of many: what they share.
    pub many: Option<Many>,
    /// Where it is the first of [several](super::Several): how many there are.
    pub number: Option<u32>,
    /// Name and `uid` of the Service in its namespace that it is for alone: it is deleted with that.
    pub service: Option<(Arc<str>, Arc<str>)>,
}

/// Rights that are missing for so long are missing.
const SOON: Duration = Duration::from_secs(5);

type Pending = Pin<Box<dyn Future<Output = (bool, kube::Result<Option<Lease>>)> + Send>>;

struct Task {
    candidate: Candidate,
    settings: Settings,
    api: LeaseApi,
    fence: Arc<dyn Fence>,
    office: Office,
    pending: Option<Pending>,
    /// The end of the last term.
    until: Duration,
    last_error: LastError,
    /// Since when it says that this host has no right to the Lease.
    forbidden: Option<Duration>,
    /// The API server has refused the credentials.
    refused: bool,
    /// Why there are no newer ones, as the log has it already.
    unrenewed: Option<String>,
    namesake: bool,
}

/// Stands for a Lease from now on.
pub fn stand(client: Client, settings: Settings, fence: Arc<dyn Fence>) -> Elector {
    Elector::start(|wishes, office| {
        let Settings { lease, name, annotations, timing, fenced, number, service, .. } =
            settings.clone();
        let owner = service.map(|(name, uid)| OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Service".to_owned(),
            name: name.to_string(),
            uid: uid.to_string(),
            ..OwnerReference::default()
        });
        let seed = RandomState::new().build_hasher().finish();
        let task = Task {
            candidate: Candidate::new(name, timing, fenced, seed),
            settings,
            api: LeaseApi::new(client, lease, annotations, number, owner),
            fence,
            office,
            pending: None,
            until: Duration::ZERO,
            last_error: LastError::default(),
            forbidden: None,
            refused: false,
            unrenewed: None,
            namesake: false,
        };
        task.run(wishes)
    })
}

impl Task {
    async fn run(mut self, mut wish: watch::Receiver<Wish>) {
        let (mut changes, mut restarts) = (self.changes(), Restarts::default());
        if self.settings.many.as_ref().is_some_and(|many| many.tells(&self.settings.lease)) {
            let latest = self.fence.now() + self.settings.timing.retry;
            self.candidate = self.candidate.told_by(latest);
        }
        let (mut leave_by, mut waits) = (None, false);
        self.step(Event::Wake).await;
        loop {
            let now = self.fence.now();
            if leave_by.is_some_and(|end| end <= now || self.candidate.is_out()) {
                return;
            }
            let wake = self.candidate.wake().min(leave_by.unwrap_or(Duration::MAX));
            let event = tokio::select! {
                (looked, result) = ended(&mut self.pending) => {
                    self.pending = None;
                    let answer = self.ended(looked, result);
                    if std::mem::take(&mut self.refused) {
                        self.renew_credentials().await;
                    }
                    Event::Answered(answer)
                }
                Some(change) = changes.next() => match change {
                    Ok(lease) => Event::Heard(self.api.see(lease)),
                    Err(error) => {
                        restarts.note(format_args!("Lease {}", self.settings.lease), &error);
                        continue;
                    }
                },
                changed = wish.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let wish = *wish.borrow_and_update();
                    if wish.ends && leave_by.is_none() {
                        leave_by = Some(self.fence.now() + self.settings.timing.renew);
                    }
                    if std::mem::replace(&mut waits, wish.waits()) != waits {
                        self.step(Event::Waits(waits)).await;
                    }
                    Event::Fit(wish.stands())
                }
                () = sleep(wake.saturating_sub(now)) => Event::Wake,
            };
            self.step(event).await;
        }
    }

    /// What the Lease says, whenever that changes.
    fn changes(&self) -> Pin<Box<dyn Stream<Item = Result<Option<Lease>, String>> + Send>> {
        if let Some(many) = &self.settings.many {
            return Box::pin(many.follow(&self.settings.server, &self.settings.lease).map(Ok));
        }
        let LeaseName { namespace, name } = self.settings.lease.clone();
        Box::pin(watching::watch(self.settings.server.clone(), move |client| {
            watcher::watch_object(Api::<Lease>::namespaced(client, &namespace), &name)
        }))
    }

    /// A token or a certificate may have been replaced before anybody would have read it again.
    async fn renew_credentials(&mut self) {
        let timing = &self.settings.timing;
        let renewed = timeout(timing.request(), async {
            let server = &self.settings.server;
            let config = server.look().await.map_err(|error| error.to_string())?;
            api::client(server, config, timing).map_err(|error| trouble::of_request(&error))
        });
        let why = match renewed.await {
            Ok(Ok(client)) => {
                self.api.ask_by(client);
                None
            }
            Ok(Err(error)) => Some(error),
            Err(_) => Some(format!("nothing within {:?}", timing.request())),
        };
        if let Some(text) = &why
            && why != self.unrenewed
            && !self.last_error.is(text)
        {
            warn!("no new credentials for the API server: {text}");
        }
        self.unrenewed = why;
    }

    /// One turn. Nothing that follows an end may be done before the kernel knows of it.
    async fn step(&mut self, event: Event) {
        for action in self.candidate.step(self.now(), event) {
            match action {
                Action::Offer(term) => {
                    self.until = term.until;
                    if let Err(error) = self.fence.offer(term) {
                        error!(lease = %self.settings.lease, "not extended: {error}");
                    }
                }
                Action::Withdraw => withdraw(&*self.fence, self.until).await,
                Action::Ask(request) => self.pending = Some(self.ask(request)),
            }
        }
        self.publish();
    }

    fn ask(&self, request: Request) -> Pending {
        let looks = request == Request::Look;
        let (answer, length) = (self.api.ask(request), self.settings.timing.request());
        let many = self.settings.many.clone();
        Box::pin(async move {
            let result = timeout(length, async {
                let _turn = match &many {
                    Some(many) => many.turn().await,
                    None => None,
                };
                answer.await
            });
            let result = result.await;
            let late = |_| kube::Error::Service(format!("no answer within {length:?}").into());
            (looks, result.map_err(late).and_then(|result| result))
        })
    }

    fn ended(&mut self, looked: bool, result: kube::Result<Option<Lease>>) -> Answer {
        let (answer, error) = self.api.ended(looked, result);
        self.refused = error.as_ref().is_some_and(trouble::is_stranger);
        if self.may_be_allowed_soon(error.as_ref()) {
            return answer;
        }
        let trouble = error.as_ref().map(trouble::of_request);
        let lease = &self.settings.lease;
        self.last_error.note(
            trouble,
            |trouble| warn!(%lease, "the API server: {trouble}"),
            || info!(%lease, "the API server answers again"),
        );
        answer
    }

    /// An API server that has just started knows of nobody's rights, and kubeadm's administrator gets his a moment
    /// later: neither is worth a word.
    fn may_be_allowed_soon(&mut self, error: Option<&kube::Error>) -> bool {
        if !error.is_some_and(trouble::is_forbidden) {
            self.forbidden = None;
            return false;
        }
        let now = self.fence.now();
        now.saturating_sub(*self.forbidden.get_or_insert(now)) < SOON
    }

    fn publish(&mut self) {
        let standing = self.candidate.standing(self.fence.now());
        let lease = &self.settings.lease;
        let namesake = self.candidate.has_namesake();
        if std::mem::replace(&mut self.namesake, namesake) != namesake && namesake {
            let name = &self.settings.name;
            error!(%lease, "held by another host that is called {name} too; names must differ");
        }
        self.office.tell(standing, lease);
    }

    fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let wall = i64::try_from(wall.as_micros()).unwrap_or(i64::MAX);
        Now { boot: self.fence.now(), wall }
    }
}

/// Waits for the request under way, where there is one.
async fn ended(pending: &mut Option<Pending>) -> (bool, kube::Result<Option<Lease>>) {
    match pending {
        Some(pending) => pending.await,
        None => std::future::pending().await,
    }
}
