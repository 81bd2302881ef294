//! Runs the Lease election state machine against the API server.

use std::collections::BTreeMap;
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
use super::shared_group::Membership;
use super::{
    Action, Answer, Candidate, Event, LeaseId, LeaseName, Now, ObservedLease, Observer, Request,
    SharedGroup, SharedWatch, Standing, Succession, Timing,
};
use crate::campaign::{Campaign, Pending, Protocol};
use crate::client::Access;
use crate::elector::{Control, Elector, Fence};
use crate::error::{self, LastError};
use crate::objects::Lease;
use crate::relist::{self, Restarts};

/// The settings of a Lease election.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Used for the watch, and to reload rejected credentials.
    pub server: Access,
    pub lease: LeaseName,
    /// The `holderIdentity`, which must be unique among hosts.
    pub name: String,
    /// Annotations to write on the Lease.
    pub annotations: BTreeMap<String, String>,
    pub timing: Timing,
    /// Whether the kernel enforces the deadline. If not, the holder steps down at the renew deadline, and removes its
    /// VIPs before the Lease expires.
    pub fenced: bool,
    /// The shared watch and request limit, if this host competes for many Leases.
    pub many: Option<SharedWatch>,
    /// The number of [shards](super::Shards), if this Lease is the first shard.
    pub number: Option<u32>,
    /// Name and UID of the Service that owns this Lease, for garbage collection.
    pub service: Option<(Arc<str>, Arc<str>)>,
}

/// RBAC denials are logged only after lasting this long.
const FORBIDDEN_GRACE: Duration = Duration::from_secs(5);

type Changes = Pin<Box<dyn Stream<Item = Result<Option<Lease>, String>> + Send>>;

enum Machine {
    /// Ownership ends with the recorded term.
    LeaseOnly(Box<Candidate>),
    InGroup(Box<Succession>, Membership),
}

impl Machine {
    fn candidate(&self) -> &Candidate {
        match self {
            Self::LeaseOnly(candidate) => candidate,
            Self::InGroup(succession, _) => succession.candidate(),
        }
    }

    /// Waits until messages or probes of other agents require another step of this election. Never
    /// completes for an election outside a group of agents. Cancel safe.
    async fn changed(&self) {
        match self {
            Self::LeaseOnly(_) => std::future::pending().await,
            Self::InGroup(_, group) => group.changed().await,
        }
    }
}

struct LeaseProtocol {
    machine: Machine,
    settings: Settings,
    api: LeaseApi,
    changes: Changes,
    restarts: Restarts,
    /// The candidate gives others a head start.
    gives_others_head_start: bool,
    last_error: LastError,
    /// When the current run of RBAC denials began.
    forbidden_since: Option<Duration>,
    obstacle: Option<String>,
    /// The last logged error from reloading credentials.
    last_reload_error: Option<String>,
}

/// Stands for election: spawns the task that campaigns for a Lease.
pub fn stand(client: Client, settings: Settings, fence: Arc<dyn Fence>) -> Elector {
    stand_observed(client, settings, fence, /* observer */ None)
}

/// Stands for election: spawns the task that campaigns for a Lease, and shows each version of the Lease to `observer`.
pub fn stand_observed(
    client: Client,
    settings: Settings,
    fence: Arc<dyn Fence>,
    observer: Option<Arc<dyn Observer>>,
) -> Elector {
    stand_in_group(client, settings, fence, observer, /* group */ None)
}

/// Stands for election: spawns the task that campaigns for a Lease. `observer` is shown each version of the Lease.
///
/// With a `group`, the task exchanges messages with other agents. Ownership can then be kept and taken over while the
/// API server is down.
pub fn stand_in_group(
    client: Client,
    settings: Settings,
    fence: Arc<dyn Fence>,
    observer: Option<Arc<dyn Observer>>,
    group: Option<&SharedGroup>,
) -> Elector {
    let membership = group.map(|group| group.join(LeaseId::of(&settings.lease)));
    Elector::start(|controls, state| async move {
        let lease_name = settings.lease.to_string();
        // On shutdown, try to release the Lease for at most the renew deadline.
        let shutdown_grace = settings.timing.renew;
        let mut protocol = LeaseProtocol::new(client, settings, membership, fence.now());
        protocol.api.observer = observer;

        Campaign::new(protocol, lease_name, fence, state).run(controls, shutdown_grace).await;
    })
}

impl Protocol for LeaseProtocol {
    type Event = Event;
    type Request = Request;
    /// The flag is true for a read.
    type Response = (bool, kube::Result<Option<Lease>>);

    const WAKE: Event = Event::Wake;

    /// Passes an event to the election's state machine at `boot` (time since boot), and returns its
    /// actions. Also logs takeover decisions and misconfigurations.
    fn step(&mut self, boot: Duration, event: Event) -> Vec<Action> {
        let now = Now { boot, wall: wall_clock() };
        let actions = match &mut self.machine {
            Machine::LeaseOnly(candidate) => candidate.step(now, event),
            // This state machine also uses the messages of the other agents.
            Machine::InGroup(succession, membership) => {
                membership.with(|group| succession.step(now, event, group))
            }
        };

        if let Machine::InGroup(succession, _) = &mut self.machine
            && let Some(decision) = succession.take_decision()
        {
            info!(lease = %self.settings.lease, "{decision}");
        }
        self.report_misconfiguration(boot);
        actions
    }

    /// Returns the deadline for the next step, as time since boot.
    fn wake(&self) -> Duration {
        match &self.machine {
            Machine::LeaseOnly(candidate) => candidate.wake(),
            Machine::InGroup(succession, _) => succession.wake(),
        }
    }

    /// Whether this host has finished leaving the election.
    fn is_out(&self) -> bool {
        match &self.machine {
            Machine::LeaseOnly(candidate) => candidate.is_out(),
            Machine::InGroup(succession, _) => succession.is_out(),
        }
    }

    fn standing(&self, now: Duration) -> Standing {
        match &self.machine {
            Machine::LeaseOnly(candidate) => candidate.standing(now),
            Machine::InGroup(succession, _) => succession.standing(now),
        }
    }

    fn is_confirmed(&self) -> bool {
        match &self.machine {
            Machine::LeaseOnly(_) => true,
            Machine::InGroup(succession, _) => succession.is_confirmed(),
        }
    }

    /// Returns a future that sends `request` to the API server. The future yields whether the request was a read
    /// (`Look`), and the result. This implementation always returns `Some`.
    fn send(&self, request: Request) -> Option<Pending<Self::Response>> {
        let is_read = request == Request::Look;
        let response = self.api.send(request);
        let time_limit = self.settings.timing.request();
        // If this host competes for `many` Leases, their elections share a watch and a limit on concurrent requests.
        // The timeout includes the wait for a permit.
        let shared_watch = self.settings.many.clone();

        Some(Box::pin(async move {
            let rate_limited = async {
                let _permit = match &shared_watch {
                    Some(shared_watch) => shared_watch.acquire_request_permit().await,
                    None => None,
                };
                response.await
            };
            let result = timeout(time_limit, rate_limited).await.unwrap_or_else(|_| {
                Err(kube::Error::Service(format!("request timed out after {time_limit:?}").into()))
            });
            (is_read, result)
        }))
    }

    /// Converts the result of a request into an event for the state machine. Logs changes in the
    /// API server's availability, and reloads the credentials if they were rejected.
    async fn on_response(&mut self, now: Duration, (is_read, result): Self::Response) -> Event {
        let (answer, error) = self.api.classify_response(is_read, result);

        // RBAC denials are normal for a moment while the API server starts, so they are not logged at first.
        let is_recent_denial = self.track_denial(now, error.as_ref());
        if !is_recent_denial {
            let lease = &self.settings.lease;
            self.last_error.note(
                error.as_ref().map(error::of_request),
                |error| warn!(%lease, %error, "API server request failed"),
                || info!(%lease, "API server is available again"),
            );
        }

        if error.as_ref().is_some_and(error::is_unauthenticated) {
            self.renew_credentials().await;
        }
        Event::Answered(answer)
    }

    /// Converts the caller's inputs (`control`) into events for the state machine: this host's eligibility, and any
    /// change in whether it gives other hosts a head start.
    fn on_control(&mut self, control: Control) -> Vec<Event> {
        let mut events = Vec::new();
        let gives_others_head_start = control.waits();
        if self.gives_others_head_start != gives_others_head_start {
            self.gives_others_head_start = gives_others_head_start;
            events.push(Event::Waits(self.gives_others_head_start));
        }
        events.push(Event::Fit(control.is_eligible()));
        events
    }

    /// Rewrites the Lease to last at most `seconds`, provided that this host still holds it with
    /// `epoch` as its `leaseTransitions`. Returns whether that succeeded.
    async fn shorten(&mut self, epoch: u64, seconds: u32) -> bool {
        // Try twice, because a renewal that is still in flight causes one conflict.
        for _ in 0..2 {
            let read = Request::Look;
            let read_result = self.send_directly(read).await;
            let Answer::Is(ObservedLease { lease: Some((version, current)) }) = read_result else {
                return false;
            };
            if current.holder != self.settings.name || u64::from(current.transitions) != epoch {
                return false;
            }

            let record = current.shortened(seconds, wall_clock());
            let expected_version = Some(version);
            let write = Request::Write { over: expected_version, record };
            let answer = self.send_directly(write).await;
            if matches!(answer, Answer::Written(_)) {
                return true;
            }
        }
        false
    }

    /// Waits for the next version of the Lease from the watch, or for news from the other agents.
    /// Watch errors are only logged.
    async fn watched(&mut self) -> Event {
        loop {
            let change = tokio::select! {
                Some(change) = self.changes.next() => change,
                // A message or probe result from another agent affects this election.
                () = self.machine.changed() => return Event::Wake,
            };
            match change {
                Ok(lease) => return Event::Heard(self.api.observe(lease)),
                Err(error) => {
                    // The watch restarts by itself, so only log that.
                    self.restarts.note(format_args!("Lease {}", self.settings.lease), &error);
                }
            }
        }
    }
}

impl Drop for LeaseProtocol {
    /// Clears the error that this election has published for the status.
    fn drop(&mut self) {
        if self.obstacle.is_some() {
            self.settings.server.set_lease_error(self.settings.lease.to_string(), None);
        }
    }
}

impl LeaseProtocol {
    /// Reads (`Look`) or writes the Lease outside the state machine, without a timeout or the shared request limit.
    /// Errors are not logged.
    async fn send_directly(&mut self, request: Request) -> Answer {
        let is_read = request == Request::Look;
        let result = self.api.send(request).await;
        let (answer, _error) = self.api.classify_response(is_read, result);
        answer
    }

    /// Publishes in the agent's status what keeps this host out of the election until an operator acts: another host
    /// with the same name, or a lasting RBAC denial. Does nothing unless that has changed.
    fn report_misconfiguration(&mut self, now: Duration) {
        let Settings { lease, name, server, .. } = &self.settings;
        let has_duplicate_name = self.machine.candidate().has_namesake();
        let is_forbidden = self.forbidden_since.is_some_and(|since| since + FORBIDDEN_GRACE <= now);

        let obstacle = if has_duplicate_name {
            Some(format!(
                "the Lease {lease} is held by another agent with the same name, {name}; if that is \
                 another kube-vip on this node, stop it or name this one with svc_installation; \
                 otherwise set vip_nodename to each host's own Node"
            ))
        } else if is_forbidden {
            Some(format!(
                "the API server forbids access to the Lease {lease}; apply `kube-vip manifest \
                 rbac` with this agent's flags, or during `kubeadm init` give it super-admin.conf"
            ))
        } else {
            None
        };

        if obstacle != self.obstacle {
            // Log only the duplicate name, because an RBAC denial has been logged as a failed request.
            if has_duplicate_name && let Some(obstacle) = &obstacle {
                error!("{obstacle}");
            }
            server.set_lease_error(lease.to_string(), obstacle.clone());
            self.obstacle = obstacle;
        }
    }

    /// Sets up the watch, the API client and the state machine for one Lease. With a `membership` in a group of agents,
    /// the state machine also uses their messages, so that ownership can outlast the API server.
    fn new(
        client: Client,
        settings: Settings,
        membership: Option<Membership>,
        now: Duration,
    ) -> Self {
        // `fenced` is whether the kernel stops answering for the VIPs when this host's ownership expires.
        let Settings {
            lease, name, annotations, timing, fenced, number: shard_count, service, ..
        } = settings.clone();
        let owner = service.map(|(name, uid)| service_reference(&name, &uid));

        let seed = fastrand::u64(..);
        let changes = Box::pin(watch_lease(&settings).fuse());
        let mut candidate = Candidate::new(name, timing, fenced, seed);
        // A host that competes for `many` Leases shares one watch among them.
        let shared_watch = settings.many.as_ref();
        if shared_watch.is_some_and(|shared_watch| shared_watch.delivers(&lease)) {
            // The watch will deliver the Lease's current state, so postpone the first read (`told_by`).
            let first_read_at = now + timing.retry;
            candidate = candidate.told_by(first_read_at);
        }

        let machine = match membership {
            Some(membership) => {
                let succession = Succession::new(candidate, LeaseId::of(&lease));
                Machine::InGroup(Box::new(succession), membership)
            }
            None => Machine::LeaseOnly(Box::new(candidate)),
        };

        Self {
            machine,
            settings,
            api: LeaseApi::new(client, lease, annotations, shard_count, owner),
            changes,
            restarts: Restarts::default(),
            gives_others_head_start: false,
            last_error: LastError::default(),
            forbidden_since: None,
            obstacle: None,
            last_reload_error: None,
        }
    }

    /// Rebuilds the API client with reloaded credentials, which may have been rotated since they were last read. A
    /// failure is logged unless the log has the same error already.
    async fn renew_credentials(&mut self) {
        let timing = &self.settings.timing;
        let time_limit = timing.request();
        let reload = timeout(time_limit, async {
            let server = &self.settings.server;
            let reloaded_config = server.look().await.map_err(|error| error.to_string())?;
            api::client(server, reloaded_config, timing).map_err(|error| error::of_request(&error))
        });

        let failure = match reload.await {
            Ok(Ok(client)) => {
                self.api.set_client(client);
                None
            }
            Ok(Err(error)) => Some(error),
            Err(_) => Some(format!("timed out after {time_limit:?}")),
        };

        // Stay silent if the last reload (`last_reload_error`) or the last API request (`last_error`) had this error.
        if let Some(text) = &failure
            && failure != self.last_reload_error
            && !self.last_error.is(text)
        {
            warn!(error = %text, "failed to reload API server credentials");
        }
        self.last_reload_error = failure;
    }

    /// Tracks RBAC denials, and returns whether `error` is one that is too recent to log. Brief denials are normal
    /// while an API server starts, and until kubeadm has granted its admin's permissions.
    fn track_denial(&mut self, now: Duration, error: Option<&kube::Error>) -> bool {
        if !error.is_some_and(error::is_forbidden) {
            self.forbidden_since = None;
            return false;
        }
        let since = *self.forbidden_since.get_or_insert(now);
        now.saturating_sub(since) < FORBIDDEN_GRACE
    }
}

/// Names a Service as the owner of a Lease, which is then deleted with it.
fn service_reference(name: &str, uid: &str) -> OwnerReference {
    OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Service".to_owned(),
        name: name.to_owned(),
        uid: uid.to_owned(),
        ..OwnerReference::default()
    }
}

/// Microseconds since the Unix epoch.
fn wall_clock() -> i64 {
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(wall.as_micros()).unwrap_or(i64::MAX)
}

/// Watches the Lease, through the watch that many elections share if there is one, and otherwise on
/// a connection of its own.
fn watch_lease(settings: &Settings) -> Changes {
    if let Some(shared_watch) = &settings.many {
        return Box::pin(shared_watch.follow(&settings.server, &settings.lease).map(Ok));
    }
    let LeaseName { namespace, name } = settings.lease.clone();
    Box::pin(relist::watch(settings.server.clone(), relist::Connection::Dedicated, move |client| {
        watcher::watch_object(Api::<Lease>::namespaced(client, &namespace), &name)
    }))
}
