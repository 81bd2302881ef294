//! Runs the surveys, and publishes the filtered Services.
//!
//! An agent surveys when it starts, and when a Service raises the question. It repeats that only while it knows of
//! another load balancer, so a cluster without one sees no requests at rest.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::saved::Part;
use kube_vip_kubernetes::services::Services;
use kube_vip_kubernetes::store::{BALANCERS_STORE, Entries, Store};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{debug, info, warn};

use super::TakenLeases;
use super::balancer::{Balancer, Presence, Presences, State};
use super::filter::Filter;
use super::identity::Identity;
use super::sightings::{Cluster, Scene};
use super::survey::{Survey, Surveyor};
use super::tracker::{Edit, Pace, Record, Tracker};
use crate::linux::beat;
use crate::settings::Takeover;
use crate::sources::kubernetes::channels::send_if_changed;
use crate::sources::links::Links;

/// The pause between surveys while a question is open.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A namespaced Role may never list Nodes.
const NODES_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::sources::kubernetes) struct Inputs {
    pub(in crate::sources::kubernetes) services: watch::Receiver<Option<Services>>,
    pub(in crate::sources::kubernetes) nodes: watch::Receiver<Option<Nodes>>,
    pub(in crate::sources::kubernetes) links: watch::Receiver<Links>,
}

/// What an agent needs to restart without the API server.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
struct Saved {
    rivals: Vec<(Balancer, Presence)>,
    held: BTreeSet<IpAddr>,
}

/// Returns the filtered Services. They follow the first list within seconds, even if no survey succeeds.
pub(in crate::sources::kubernetes) fn follow(
    server: &Access,
    identity: Identity,
    inputs: Inputs,
    taken_leases: watch::Sender<TakenLeases>,
) -> watch::Receiver<Option<Services>> {
    let (output, receiver) = watch::channel(None);
    let surveyor = Surveyor::new(server.clone(), identity.clone(), Some(inputs.links.clone()));
    let store = Store::new(server.clone(), identity.store(BALANCERS_STORE));

    let task = Task {
        server: server.clone(),
        filter: Filter::new(identity.clone()),
        tracker: Tracker::default(),
        saved: Part::inherited(server.saved(), "other-balancers"),
        record: store.follow(),
        surveyed: None,
        has_warned_of_survey: false,
        has_failed_to_record: false,
        output: output.clone(),
        identity,
        inputs,
        taken_leases,
    };
    tokio::spawn(async move {
        tokio::select! {
            () = output.closed() => {}
            () = task.run(surveyor, store) => {}
        }
    });
    receiver
}

struct Task {
    server: Access,
    identity: Identity,
    inputs: Inputs,
    filter: Filter,
    tracker: Tracker,
    saved: Part<Saved>,
    record: watch::Receiver<Option<Option<Entries>>>,
    /// When a survey last succeeded.
    surveyed: Option<Instant>,
    has_warned_of_survey: bool,
    has_failed_to_record: bool,
    output: watch::Sender<Option<Services>>,
    taken_leases: watch::Sender<TakenLeases>,
}

impl Task {
    /// Waits for the first Services, and then surveys whenever that is due.
    async fn run(mut self, mut surveyor: Surveyor, mut store: Store) {
        let _ = self.inputs.services.wait_for(Option::is_some).await;
        let _ = timeout(NODES_TIMEOUT, self.inputs.nodes.wait_for(Option::is_some)).await;
        self.filter.input = self.inputs.services.borrow_and_update().clone().unwrap_or_default();
        if self.server.saved().is_in_use() {
            self.start_without_survey();
        }

        let server = self.server.clone();
        let lease = self.identity.lease.to_string();
        loop {
            self.survey(&mut surveyor, &mut store).await;

            let ended = Instant::now();
            // Each change may bring the next survey forward.
            loop {
                let due = self.pause().map(|pause| ended + pause);
                tokio::select! {
                    () = sleep_until(due.unwrap_or(ended)), if due.is_some() => break,
                    () = lease_fails(&server, &lease), if due.is_none() => break,
                    () = self.follow_changes() => {}
                }
            }
        }
    }

    /// Runs one survey, records its result for the other agents, and filters the Services again.
    async fn survey(&mut self, surveyor: &mut Surveyor, store: &mut Store) {
        let checked = self.filter.unchecked.clone();
        let mut cluster = Cluster {
            services: self.filter.input.clone(),
            filtered: self.filter.output.clone(),
            nodes: self.inputs.nodes.borrow().clone().unwrap_or_default(),
            known: self.tracker.known().cloned().collect(),
        };

        let survey = match self.meanwhile(surveyor.survey(&cluster)).await {
            Ok(survey) => survey,
            Err(error) => {
                if !self.has_started() {
                    self.start_without_survey();
                }
                self.log_failure(&error);
                return;
            }
        };

        let edits =
            conclude(&self.identity, &mut self.tracker, &self.filter, &mut cluster, &survey);
        self.write_record(store, &edits).await;

        self.surveyed = Some(Instant::now());
        self.has_warned_of_survey = false;
        self.filter.held = survey.held;
        self.filter.unchecked.retain(|name| !checked.contains(name));
        self.set_rivals(self.tracker.presences());
    }

    fn log_failure(&mut self, error: &anyhow::Error) {
        if self.filter.unchecked.is_empty() || self.has_warned_of_survey {
            debug!("failed to look for other load balancers: {error:#}");
            return;
        }

        warn!(
            "failed to look for other load balancers, so new Services wait: {error:#}; run \
             `kube-vip doctor` if this lasts"
        );
        self.has_warned_of_survey = true;
    }

    /// Continues as the previous agent did. A new installation leaves all Services alone.
    fn start_without_survey(&mut self) {
        let Saved { rivals, held } = self.saved.get().unwrap_or_default();
        if !self.server.saved().exists() && self.identity.takeover != Takeover::Implied {
            self.filter.unchecked = self.filter.input.keys().cloned().collect();
        }

        self.filter.held = held;
        self.set_rivals(rivals.into_iter().collect());
    }

    /// The time until the next survey, if one is needed.
    fn pause(&self) -> Option<Duration> {
        let has_question = self.tracker.has_suspicion() || !self.filter.unchecked.is_empty();
        if has_question || self.surveyed.is_none() {
            return Some(RETRY_INTERVAL);
        }
        if self.filter.rivals.is_empty() {
            return None;
        }
        Some(self.pace().interval)
    }

    fn pace(&self) -> Pace {
        let nodes = self.inputs.nodes.borrow().as_ref().map_or(0, Nodes::len);
        Pace::new(self.identity.takeover, nodes)
    }

    fn has_started(&self) -> bool {
        self.output.borrow().is_some()
    }

    /// Awaits `work`, without delaying the changes of Services.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let has_started = self.has_started();
        loop {
            tokio::select! {
                result = &mut work => return result,
                () = self.follow_changes(), if has_started => {}
            }
        }
    }

    /// Applies one change of the Services or the record. Cancel safe.
    async fn follow_changes(&mut self) {
        tokio::select! {
            Ok(()) = self.inputs.services.changed() => self.read_services(),
            Ok(()) = self.record.changed(), if self.surveyed.is_some() => self.read_record(),
            else => std::future::pending().await,
        }
    }

    fn read_services(&mut self) {
        let services = self.inputs.services.borrow_and_update().clone().unwrap_or_default();
        let is_outdated = self.surveyed.is_none_or(|time| time.elapsed() > self.pace().interval);

        self.filter.set_services(&services, is_outdated);
        send_if_changed(&self.output, Some(self.filter.output.clone()));
    }

    fn read_record(&mut self) {
        let entries = self.record.borrow_and_update().clone().flatten();
        let record = entries.map(|Entries(annotations)| Record::parse(&annotations));
        self.tracker.read(record.unwrap_or_default(), Instant::now());

        let rivals = self.tracker.presences();
        if rivals != self.filter.rivals {
            self.set_rivals(rivals);
        }
    }

    async fn write_record(&mut self, store: &mut Store, edits: &[Edit]) {
        if edits.is_empty() {
            return;
        }

        let write = store.update(|annotations| Record::edit(annotations, edits));
        let result = self.meanwhile(write).await;
        if let Err(error) = &result
            && !self.has_failed_to_record
        {
            warn!(
                "{error}; an agent that restarts may forget the other load balancers, so apply \
                 this version's RBAC rules"
            );
        }
        self.has_failed_to_record = result.is_err();
    }

    /// Saves the load balancers for a restart, and publishes the Services that remain beside them.
    fn set_rivals(&mut self, rivals: Presences) {
        log_changes(&self.filter.rivals, &rivals);

        let mut saved = Saved::default();
        if !rivals.is_empty() {
            saved.rivals = rivals.clone().into_iter().collect();
            saved.held.clone_from(&self.filter.held);
        }
        if saved != self.saved.get().unwrap_or_default() {
            self.saved.set(saved);
        }

        self.filter.rivals = rivals;
        self.filter.judge_all();
        send_if_changed(&self.taken_leases, self.filter.taken_leases());
        send_if_changed(&self.output, Some(self.filter.output.clone()));
    }
}

/// Waits until the election reports an error. A Go agent that starts on the holder's node renews the Lease under the
/// same name, and nothing else shows that it has arrived.
async fn lease_fails(server: &Access, lease: &str) {
    loop {
        sleep_until(beat::floor(Instant::now()) + 2 * RETRY_INTERVAL).await;
        if server.lease_error(lease).is_some() {
            return;
        }
    }
}

/// Passes a survey's result to the tracker, and returns the changes to the record.
pub(super) fn conclude(
    identity: &Identity,
    tracker: &mut Tracker,
    filter: &Filter,
    cluster: &mut Cluster,
    survey: &Survey,
) -> Vec<Edit> {
    let now = Instant::now();
    tracker.read(survey.record.clone(), now);
    cluster.known = tracker.known().cloned().collect();

    tracker.update(
        Scene::new(identity, cluster, survey).rivals(),
        |balancer| identity.takeover == Takeover::Never && filter.has_services_of(balancer),
        Pace::new(identity.takeover, cluster.nodes.len()),
        now,
    )
}

fn log_changes(old: &Presences, new: &Presences) {
    for (balancer, Presence { name, state, evidence, .. }) in new {
        if old.get(balancer).is_some_and(|old| old.state == *state) {
            continue;
        }
        match state {
            State::Running => info!("leaving the Services of {name} alone: {evidence}"),
            State::Suspected => info!("checking whether {name} still runs: {evidence}"),
            State::Stopped => warn!("{name} has stopped, so its Services may not be served"),
        }
    }

    for (balancer, presence) in old {
        if !new.contains_key(balancer) {
            info!("no longer leaving Services to {}", presence.name);
        }
    }
}
