//! Feeds each plan to the background writers of events, statuses and labels.

use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::events::{Event, Events};
use kube_vip_kubernetes::label::Label;
use kube_vip_kubernetes::service_labels::ServiceLabels;
use kube_vip_kubernetes::services::{Services, Statuses};
use tokio::sync::watch;
use tokio::time::Instant;

use super::events::EventState;
use super::sessions::SessionEvents;
use crate::drivers::announce::bgp::SessionReport;
use crate::plan::{self, Desired, Status};
use crate::settings::Manager;
use crate::status::history::conflicts::Claim;
use crate::view::View;

/// Writes to the API in the background; no call waits for the API server.
pub(crate) struct Reporter {
    events: Events,
    label: Option<Label>,
    service_labels: Option<ServiceLabels>,
    statuses: Option<Statuses<Status>>,
    event_state: EventState,
    sessions: SessionEvents,
}

impl Reporter {
    /// Starts the tasks that write to the Kubernetes API: events, and if they are enabled, Node labels and Service
    /// statuses. `service_watch` is `None` unless Services are enabled.
    pub(crate) fn start(
        manager: &Manager,
        server: &Access,
        service_watch: Option<watch::Receiver<Option<Services>>>,
    ) -> Self {
        let node = &manager.node;
        let service_labels = start_service_labels(manager, server, service_watch.as_ref());
        let events = Events::start(server.clone(), node);
        let label = manager.label_node.then(|| Label::start(server.clone(), node));
        let statuses = start_service_statuses(manager, server, service_watch);

        Self {
            events,
            label,
            service_labels,
            statuses,
            event_state: EventState::new(node),
            sessions: SessionEvents::default(),
        }
    }

    /// Passes a new plan (`desired`) to the tasks that write Node labels, Service statuses and events.
    /// `is_shutting_down` means that VIPs are being released on purpose.
    pub(crate) fn apply(&mut self, view: &View, desired: &Desired, is_shutting_down: bool) {
        if let Some(labels) = &self.service_labels {
            labels.set(plan::service_labels(view, desired));
        }
        if let Some(label) = &self.label {
            // The label names one VIP that this node owns. Only the owner has a grant.
            let first_owned = desired.dataplane.vips.iter().find(|(_, vip)| vip.grant.is_some());
            label.set(first_owned.map(|(address, _)| *address));
        }
        if let Some(statuses) = &self.statuses {
            statuses.set(&desired.statuses);
        }

        let events = &self.events;
        self.event_state
            .emit_changes(desired, is_shutting_down, Instant::now(), |event| events.tell(event));
    }

    /// Reports BGP sessions that have come up or failed.
    pub(crate) fn sessions(&mut self, reports: &[SessionReport]) {
        for event in self.sessions.transition_events(reports) {
            self.events.tell(event);
        }
    }

    /// Queues an event.
    pub(crate) fn event(&self, event: Event) {
        self.events.tell(event);
    }

    /// Time until the next pending Service problem is due to be reported.
    pub(crate) fn next_problem_due_in(&self, now: Instant) -> Option<Duration> {
        self.event_state.next_problem_due_in(now)
    }

    /// Reports an address conflict on a VIP that this node owns.
    pub(crate) fn conflict(&self, claim: &Claim) {
        for event in self.event_state.conflict(claim) {
            self.events.tell(event);
        }
    }

    /// Removes the Node labels and flushes the queued events, concurrently and within `timeout`.
    pub(crate) async fn stop(self, timeout: Duration) {
        let remove_label = async {
            if let Some(label) = self.label {
                label.stop(timeout).await;
            }
        };
        let remove_service_labels = async {
            if let Some(labels) = self.service_labels {
                labels.stop(timeout).await;
            }
        };

        tokio::join!(remove_label, remove_service_labels, self.events.stop(timeout));
    }
}

/// Starts the task that writes this Node's labels for Services. Returns `None` unless both Services and Node labels are
/// enabled.
fn start_service_labels(
    manager: &Manager,
    server: &Access,
    service_watch: Option<&watch::Receiver<Option<Services>>>,
) -> Option<ServiceLabels> {
    let service_watch = service_watch?;
    if !manager.label_node {
        return None;
    }

    let namespace = manager.services.as_ref().and_then(|settings| settings.namespace.clone());
    Some(ServiceLabels::start(server.clone(), &manager.node, namespace, service_watch.clone()))
}

/// Starts the task that writes the statuses of Services. Returns `None` if Services or those writes are disabled.
fn start_service_statuses(
    manager: &Manager,
    server: &Access,
    service_watch: Option<watch::Receiver<Option<Services>>>,
) -> Option<Statuses<Status>> {
    let service_watch = service_watch?;
    let settings = manager.services.as_ref()?;
    if !settings.writes {
        return None;
    }

    // With MetalLB's pools, a Service's status is the allocator's record of its address, and must not be overwritten.
    let allocator_owns_status = settings.metallb.is_some();
    Some(Statuses::start_with(server.clone(), &manager.node, service_watch, allocator_owns_status))
}
