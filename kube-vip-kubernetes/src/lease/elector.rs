//! A candidate with the API server as its server.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::{Stream, StreamExt as _};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::runtime::watcher;
use kube::{Api, Client};
use tokio::time::timeout;
use tracing::{error, info, warn};

use super::api::{self, LeaseApi};
use super::{Action, Candidate, Event, LeaseName, Many, Now, Observer, Request, Standing, Timing};
use crate::campaign::{Campaign, Pending, Protocol};
use crate::client::Access;
use crate::elector::{Elector, Fence, Wish};
use crate::error::{self, LastError};
use crate::objects::Lease;
use crate::relist::{self, Restarts};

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

type Changes = Pin<Box<dyn Stream<Item = Result<Option<Lease>, String>> + Send>>;

struct LeaseProtocol {
    candidate: Candidate,
    settings: Settings,
    api: LeaseApi,
    changes: Changes,
    restarts: Restarts,
    /// The candidate lets others come first.
    waits: bool,
    last_error: LastError,
    /// Since when the API server says that this host has no right to the Lease.
    forbidden: Option<Duration>,
    /// Why there are no newer credentials, as the log has it already.
    unrenewed: Option<String>,
}

/// Stands for a Lease from now on.
pub fn stand(client: Client, settings: Settings, fence: Arc<dyn Fence>) -> Elector {
    stand_observed(client, settings, fence, None)
}

/// Like [`stand`], and shows each version of the Lease to `observer`.
pub fn stand_observed(
    client: Client,
    settings: Settings,
    fence: Arc<dyn Fence>,
    observer: Option<Arc<dyn Observer>>,
) -> Elector {
    Elector::start(|wishes, office| async move {
        let (lease, grace) = (settings.lease.to_string(), settings.timing.renew);
        let mut protocol = LeaseProtocol::new(client, settings, fence.now());
        protocol.api.observer = observer;
        Campaign::new(protocol, lease, fence, office).run(wishes, grace).await;
    })
}

impl Protocol for LeaseProtocol {
    type Event = Event;
    type Request = Request;
    /// With whether the request was a look.
    type Response = (bool, kube::Result<Option<Lease>>);

    const WAKE: Event = Event::Wake;

    fn step(&mut self, boot: Duration, event: Event) -> Vec<Action> {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let wall = i64::try_from(wall.as_micros()).unwrap_or(i64::MAX);
        let had_namesake = self.candidate.has_namesake();
        let actions = self.candidate.step(Now { boot, wall }, event);
        if !had_namesake && self.candidate.has_namesake() {
            let Settings { lease, name, .. } = &self.settings;
            error!(%lease, "held by another host that is called {name} too; names must differ");
        }
        actions
    }

    fn wake(&self) -> Duration {
        self.candidate.wake()
    }

    fn is_out(&self) -> bool {
        self.candidate.is_out()
    }

    fn standing(&self, now: Duration) -> Standing {
        self.candidate.standing(now)
    }

    fn ask(&self, request: Request) -> Option<Pending<Self::Response>> {
        let looks = request == Request::Look;
        let (answer, length) = (self.api.ask(request), self.settings.timing.request());
        let many = self.settings.many.clone();
        Some(Box::pin(async move {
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
        }))
    }

    async fn answered(&mut self, now: Duration, (looked, result): Self::Response) -> Event {
        let (answer, error) = self.api.ended(looked, result);
        if !self.may_be_allowed_soon(now, error.as_ref()) {
            let lease = &self.settings.lease;
            self.last_error.note(
                error.as_ref().map(error::of_request),
                |trouble| warn!(%lease, "the API server: {trouble}"),
                || info!(%lease, "the API server answers again"),
            );
        }
        if error.as_ref().is_some_and(error::is_stranger) {
            self.renew_credentials().await;
        }
        Event::Answered(answer)
    }

    fn wished(&mut self, wish: Wish) -> Vec<Event> {
        let has_changed = std::mem::replace(&mut self.waits, wish.waits()) != self.waits;
        let waits = has_changed.then_some(Event::Waits(self.waits));
        waits.into_iter().chain([Event::Fit(wish.stands())]).collect()
    }

    async fn watched(&mut self) -> Event {
        while let Some(change) = self.changes.next().await {
            match change {
                Ok(lease) => return Event::Heard(self.api.see(lease)),
                Err(error) => {
                    self.restarts.note(format_args!("Lease {}", self.settings.lease), &error);
                }
            }
        }
        std::future::pending().await
    }
}

impl LeaseProtocol {
    fn new(client: Client, settings: Settings, now: Duration) -> Self {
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
        let changes = changes(&settings);
        let mut candidate = Candidate::new(name, timing, fenced, seed);
        if settings.many.as_ref().is_some_and(|many| many.tells(&lease)) {
            candidate = candidate.told_by(now + timing.retry);
        }
        Self {
            candidate,
            settings,
            api: LeaseApi::new(client, lease, annotations, number, owner),
            changes,
            restarts: Restarts::default(),
            waits: false,
            last_error: LastError::default(),
            forbidden: None,
            unrenewed: None,
        }
    }

    /// A token or a certificate may have been replaced before anybody would have read it again.
    async fn renew_credentials(&mut self) {
        let timing = &self.settings.timing;
        let renewed = timeout(timing.request(), async {
            let server = &self.settings.server;
            let config = server.look().await.map_err(|error| error.to_string())?;
            api::client(server, config, timing).map_err(|error| error::of_request(&error))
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

    /// An API server that has just started knows of nobody's rights, and kubeadm's administrator gets his a moment
    /// later: neither is worth a word.
    fn may_be_allowed_soon(&mut self, now: Duration, error: Option<&kube::Error>) -> bool {
        if !error.is_some_and(error::is_forbidden) {
            self.forbidden = None;
            return false;
        }
        now.saturating_sub(*self.forbidden.get_or_insert(now)) < SOON
    }
}

/// What the Lease says, whenever that changes.
fn changes(settings: &Settings) -> Changes {
    if let Some(many) = &settings.many {
        return Box::pin(many.follow(&settings.server, &settings.lease).map(Ok));
    }
    let LeaseName { namespace, name } = settings.lease.clone();
    Box::pin(relist::watch(settings.server.clone(), move |client| {
        watcher::watch_object(Api::<Lease>::namespaced(client, &namespace), &name)
    }))
}
