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
use super::balancer::{Balancer, OtherBalancers, Presence, State};
use super::filter::Filter;
use super::identity::Identity;
use super::sightings::{Cluster, SurveyAnalysis};
use super::survey::{Survey, Surveyor};
use super::tracker::{Edit, SharedRecord, SurveySchedule, Tracker};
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

/// Spawns the task that looks for other load balancers. Returns a channel with all Services, in which those that are
/// left to another load balancer are marked.
///
/// The channel gets its first value within seconds after the Services have been listed, even if the search fails.
pub(in crate::sources::kubernetes) fn follow(
    server: &Access,
    identity: Identity,
    inputs: Inputs,
    taken_leases: watch::Sender<TakenLeases>,
) -> watch::Receiver<Option<Services>> {
    let (output, receiver) = watch::channel(None);
    let surveyor = Surveyor::new(server.clone(), identity.clone(), Some(inputs.links.clone()));
    // All agents list the load balancers that they have seen in one Lease object.
    let store = Store::new(server.clone(), identity.store_lease_name(BALANCERS_STORE));

    let task = Task {
        server: server.clone(),
        filter: Filter::new(identity.clone()),
        tracker: Tracker::default(),
        // What the previous agent on this node knew.
        saved_competitors: Part::inherited(server.saved(), "other-balancers"),
        shared_record: store.follow(),
        last_survey_at: None,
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
    saved_competitors: Part<Saved>,
    shared_record: watch::Receiver<Option<Option<Entries>>>,
    /// When a survey last succeeded.
    last_survey_at: Option<Instant>,
    has_warned_of_survey: bool,
    has_failed_to_record: bool,
    output: watch::Sender<Option<Services>>,
    taken_leases: watch::Sender<TakenLeases>,
}

impl Task {
    /// Waits for the first list of Services, and then searches for other load balancers (a "survey") whenever that is
    /// due. While it waits for the next survey, it decides for each changed Service whether to leave it to one of them.
    /// Never returns.
    async fn run(mut self, mut surveyor: Surveyor, mut store: Store) {
        let _ = self.inputs.services.wait_for(Option::is_some).await;
        let _ = timeout(NODES_TIMEOUT, self.inputs.nodes.wait_for(Option::is_some)).await;
        self.filter.listed_services =
            self.inputs.services.borrow_and_update().clone().unwrap_or_default();

        // An agent that runs from saved state publishes its Services at once, because the first survey needs the API
        // server.
        if self.server.saved().is_in_use() {
            self.start_without_survey();
        }

        // An error in the election for our Lease can also trigger a survey.
        let server = self.server.clone();
        let lease = self.identity.lease.to_string();
        loop {
            self.survey(&mut surveyor, &mut store).await;
            self.wait_for_next_survey(&server, &lease).await;
        }
    }

    /// Waits until the next search for other load balancers is due, and applies the changes of Services meanwhile. If
    /// no search is scheduled, an error in the election for `lease` triggers one.
    async fn wait_for_next_survey(&mut self, server: &Access, lease: &str) {
        let last_survey_ended = Instant::now();

        // Each change may bring the next survey forward.
        loop {
            let due = self.survey_delay().map(|delay| last_survey_ended + delay);
            tokio::select! {
                () = sleep_until(due.unwrap_or(last_survey_ended)), if due.is_some() => break,
                () = wait_for_lease_error(server, lease), if due.is_none() => break,
                () = self.apply_next_change() => {}
            }
        }
    }

    /// Searches once for other load balancers, shares the result with the other agents, and decides again which
    /// Services are left to them.
    async fn survey(&mut self, surveyor: &mut Surveyor, store: &mut Store) {
        // Note which Services are waiting for a search. Any that begin to wait during this one need the next.
        let covered_by_survey = self.filter.awaiting_survey.clone();
        let mut cluster = Cluster {
            services: self.filter.listed_services.clone(),
            last_published: self.filter.marked_services.clone(),
            nodes: self.inputs.nodes.borrow().clone().unwrap_or_default(),
            known_balancers: self.tracker.known().cloned().collect(),
        };

        let survey = match self.while_applying_service_changes(surveyor.survey(&cluster)).await {
            Ok(survey) => survey,
            Err(error) => {
                if !self.has_published_services() {
                    self.start_without_survey();
                }
                self.log_failure(&error);
                return;
            }
        };

        // The tracker remembers the load balancers from one search to the next. Its changes go into the record that all
        // agents share.
        let record_edits =
            update_tracker(&self.identity, &mut self.tracker, &self.filter, &mut cluster, &survey);
        self.write_shared_record(store, &record_edits).await;

        self.last_survey_at = Some(Instant::now());
        self.has_warned_of_survey = false;
        self.filter.addresses_we_hold = survey.addresses_we_hold;
        self.filter.awaiting_survey.retain(|name| !covered_by_survey.contains(name));
        self.set_competitors(self.tracker.balancers());
    }

    /// Logs a failed search for other load balancers. It is a warning only if Services are waiting for the result, and
    /// only once until a search succeeds.
    fn log_failure(&mut self, error: &anyhow::Error) {
        if self.filter.awaiting_survey.is_empty() || self.has_warned_of_survey {
            debug!("failed to look for other load balancers: {error:#}");
            return;
        }

        warn!(
            "failed to look for other load balancers, so new Services wait: {error:#}; run \
             `kube-vip doctor` if this lasts"
        );
        self.has_warned_of_survey = true;
    }

    /// Publishes the Services before any search for other load balancers (a "survey") has succeeded, using what the
    /// previous agent on this node has saved.
    fn start_without_survey(&mut self) {
        let Saved { rivals: competitors, held: addresses_we_hold } =
            self.saved_competitors.get().unwrap_or_default();

        // Without a previous agent nothing is known, so no Service is served until a search has succeeded. Agents that
        // may be replacing Go kube-vip, the older implementation, do not wait, because they presumably inherit its
        // Services.
        let has_previous_agent_state = self.server.saved().exists();
        if !has_previous_agent_state && !self.identity.may_replace_go_kube_vip() {
            self.filter.awaiting_survey = self.filter.listed_services.keys().cloned().collect();
        }

        self.filter.addresses_we_hold = addresses_we_hold;
        self.set_competitors(competitors.into_iter().collect());
    }

    /// Returns how long to wait between searches for other load balancers, or `None` if no further search is needed.
    /// The wait is short until one has succeeded, and while a load balancer or a Service awaits confirmation.
    fn survey_delay(&self) -> Option<Duration> {
        let needs_confirmation =
            self.tracker.has_suspected_balancer() || !self.filter.awaiting_survey.is_empty();
        if needs_confirmation || self.last_survey_at.is_none() {
            return Some(RETRY_INTERVAL);
        }
        if self.filter.competitors.is_empty() {
            return None;
        }
        Some(self.schedule().interval)
    }

    fn schedule(&self) -> SurveySchedule {
        let nodes = self.inputs.nodes.borrow().as_ref().map_or(0, Nodes::len);
        SurveySchedule::new(self.identity.takeover, nodes)
    }

    fn has_published_services(&self) -> bool {
        self.output.borrow().is_some()
    }

    /// Awaits `work`, and meanwhile keeps applying the changes of Services, provided that the first list of them has
    /// been published.
    async fn while_applying_service_changes<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let has_published = self.has_published_services();
        loop {
            tokio::select! {
                result = &mut work => return result,
                () = self.apply_next_change(), if has_published => {}
            }
        }
    }

    /// Waits for one change, of the Services or of the record in which all agents list the other load balancers, and
    /// applies it. The record is ignored until a search for other load balancers has succeeded. Cancel safe.
    async fn apply_next_change(&mut self) {
        tokio::select! {
            Ok(()) = self.inputs.services.changed() => self.read_services(),
            Ok(()) = self.shared_record.changed(), if self.last_survey_at.is_some() => {
                self.apply_shared_record();
            }
            else => std::future::pending().await,
        }
    }

    /// Passes the latest Services through the filter that marks those left to other load balancers, and publishes the
    /// result.
    fn read_services(&mut self) {
        let services = self.inputs.services.borrow_and_update().clone().unwrap_or_default();
        let is_survey_outdated =
            self.last_survey_at.is_none_or(|time| time.elapsed() > self.schedule().interval);

        self.filter.set_services(&services, is_survey_outdated);
        send_if_changed(&self.output, Some(self.filter.marked_services.clone()));
    }

    /// Learns which load balancers the other agents have seen, from the record that all of them share. If that changes
    /// anything, the Services are filtered again.
    fn apply_shared_record(&mut self) {
        let entries = self.shared_record.borrow_and_update().clone().flatten();
        let record = entries.map(|Entries(annotations)| SharedRecord::parse(&annotations));
        self.tracker.merge_record(record.unwrap_or_default(), Instant::now());

        let competitors = self.tracker.balancers();
        if competitors != self.filter.competitors {
            self.set_competitors(competitors);
        }
    }

    /// Applies `edits` to the record in which all agents list the other load balancers that they have seen. Only the
    /// first of consecutive failures is logged.
    async fn write_shared_record(&mut self, store: &mut Store, edits: &[Edit]) {
        if edits.is_empty() {
            return;
        }

        let write = store.update(|annotations| SharedRecord::edit(annotations, edits));
        // Changes of Services must not wait for the write.
        let result = self.while_applying_service_changes(write).await;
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

    /// Sets the load balancers that compete for Services. Saves them for a restart, decides again for each Service
    /// whether it is left to one of them, and publishes the result.
    fn set_competitors(&mut self, competitors: OtherBalancers) {
        log_changes(&self.filter.competitors, &competitors);

        // The saved state calls the competitors `rivals`, and our addresses `held`. Those addresses only serve to tell
        // our Services from a competitor's, so nothing is saved if there is no competitor.
        let mut saved = Saved::default();
        if !competitors.is_empty() {
            saved.rivals = competitors.clone().into_iter().collect();
            saved.held.clone_from(&self.filter.addresses_we_hold);
        }
        if saved != self.saved_competitors.get().unwrap_or_default() {
            self.saved_competitors.set(saved);
        }

        self.filter.competitors = competitors;
        self.filter.filter_all_services();
        let mut taken = self.filter.taken_leases();
        // On a mere suspicion, the Services that we serve are not handed back. Under another Lease they would have a
        // second owner, and count as ours for good.
        let go_kube_vip = self.filter.competitors.get(&Balancer::KubeVip);
        if self.has_published_services()
            && go_kube_vip.is_some_and(|go| go.state == State::Suspected)
        {
            taken.services &= self.taken_leases.borrow().services;
        }

        // At the start, the Leases must be known when the Services appear.
        send_if_changed(&self.taken_leases, taken);
        send_if_changed(&self.output, Some(self.filter.marked_services.clone()));
    }
}

/// Polls until the election reports an error for `lease`, which is a reason to look for other load balancers.
///
/// If Go kube-vip is started on the node that holds the Lease, it renews the Lease under the same holder name. The
/// errors that this causes in our election are the only sign of its arrival.
async fn wait_for_lease_error(server: &Access, lease: &str) {
    loop {
        // Rounding down lets this wake the process together with its other periodic work.
        sleep_until(beat::floor(Instant::now()) + 2 * RETRY_INTERVAL).await;
        if server.lease_error(lease).is_some() {
            return;
        }
    }
}

/// Updates the `tracker`, which remembers other load balancers over time. It learns what the latest search (`survey`)
/// has found, and what the other agents have recorded.
///
/// Also refreshes `cluster.known_balancers`, and returns the edits to the record that all agents share.
pub(super) fn update_tracker(
    identity: &Identity,
    tracker: &mut Tracker,
    filter: &Filter,
    cluster: &mut Cluster,
    survey: &Survey,
) -> Vec<Edit> {
    let now = Instant::now();
    tracker.merge_record(survey.shared_record.clone(), now);
    cluster.known_balancers = tracker.known().cloned().collect();

    let competitors = SurveyAnalysis::new(identity, cluster, survey).competitors();
    let schedule = SurveySchedule::new(identity.takeover, cluster.nodes.len());

    // Agents that never take Services over must remember a stopped load balancer while it still has Services.
    let never_takes_over = identity.takeover == Takeover::Never;
    let must_remember = |balancer: &Balancer| never_takes_over && filter.has_services_of(balancer);
    tracker.update(competitors, must_remember, schedule, now)
}

/// Logs each other load balancer that has appeared, changed its state or disappeared between `old` and `new`.
fn log_changes(old: &OtherBalancers, new: &OtherBalancers) {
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
