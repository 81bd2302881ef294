//! Source: the local Pods of Services with egress.
//!
//! Addresses come from Pod objects, whose status only the kubelet writes. Go kube-vip's RBAC rules allow no watch of
//! Pods; the agent then lists them whenever an EndpointSlice changes for this node.

mod macs;
mod saved;
mod selection;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::pods::{ClusterNetworks, Endpoints, NodePods, Pods};
use kube_vip_kubernetes::services::Name;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use self::macs::Macs;
use crate::config::Egress;
use crate::features::interface::send_if_changed;
use crate::view::{EgressPod, EgressPods};

/// The shortest and longest time between two lists, where Pods cannot be watched. A Pod that was never ready can end
/// without a change of its slice.
const MIN_LIST_INTERVAL: Duration = Duration::from_millis(250);
const MAX_LIST_INTERVAL: Duration = Duration::from_secs(10);

/// New Pods wait for a list while unknown ones are held.
const STRICT_LIST_INTERVAL: Duration = Duration::from_secs(1);

const RETRY: Duration = Duration::from_secs(3);

type Watch<T> = Option<watch::Receiver<Option<T>>>;

/// Spawns a task that publishes the local Pods of the Services with egress. It uses the API server only while there is
/// such a Service.
///
/// `is_strict` is true while a Service has `kube-vip.io/egress-strict`. The connections of unknown Pods are then
/// dropped, so the task publishes all other local Pods too.
pub(super) fn follow(
    mut api: NodePods,
    mut egress_updates: watch::Receiver<Arc<Egress>>,
    mut is_strict: watch::Receiver<bool>,
) -> watch::Receiver<Arc<EgressPods>> {
    let (sender, receiver) = watch::channel(Arc::default());
    tokio::spawn(async move {
        while egress_updates.wait_for(|egress| !egress.services.is_empty()).await.is_ok() {
            // The follower reads the Pods from the API server, until no Service has egress any more. `saved::publish`
            // saves each result and passes it on. Before the first result, it sends the Pods that were saved earlier.
            let saved_state = api.saved().clone();
            let (live_sender, live_pods) = watch::channel(EgressPods::default());
            let follower = Follower::default();
            tokio::select! {
                () = follower.run(&mut api, &mut egress_updates, &mut is_strict, &live_sender) => {}
                () = saved::publish(&saved_state, live_pods, &sender) => {}
            }

            // Withdraw the Pods until a Service has egress again.
            sender.send_replace(Arc::default());
        }
    });
    receiver
}

/// When Pods are listed, where they cannot be watched.
struct ListSchedule {
    last_at: Instant,
    next_at: Instant,
}

impl ListSchedule {
    fn due_now() -> Self {
        let now = Instant::now();
        Self { last_at: now, next_at: now }
    }

    /// Whether the next request to list the Pods is only the periodic one, at the longest interval. An earlier request
    /// has a reason: a changed EndpointSlice, a failure, or a Service with `kube-vip.io/egress-strict`.
    fn is_routine(&self) -> bool {
        self.next_at >= self.last_at + MAX_LIST_INTERVAL
    }
}

#[derive(Default)]
struct Follower {
    pod_watch: Watch<Pods>,
    pods: Option<Pods>,
    /// The Services that `slice_watch` covers.
    services: BTreeSet<Name>,
    slice_watch: Watch<BTreeMap<Name, Endpoints>>,
    slices: Option<BTreeMap<Name, Endpoints>>,
    networks: Option<ClusterNetworks>,
    error: Option<String>,
}

impl Follower {
    /// Publishes the selected Pods after each change. Returns when no Service has egress.
    ///
    /// If Pods cannot be watched, it lists them instead: periodically, soon after an EndpointSlice has changed, and
    /// again after a failure.
    async fn run(
        mut self,
        api: &mut NodePods,
        egress_updates: &mut watch::Receiver<Arc<Egress>>,
        is_strict: &mut watch::Receiver<bool>,
        sender: &watch::Sender<EgressPods>,
    ) {
        // The Pods' MAC addresses are published too, so that the rules can tell a Pod from a later user of its IP
        // address.
        let mut macs = Macs::start().await;
        let mut schedule = ListSchedule::due_now();

        loop {
            let egress = Arc::clone(&egress_updates.borrow_and_update());
            if egress.services.is_empty() {
                return;
            }
            self.watch_slices(api, &egress);

            // While the connections of unknown Pods are dropped, every Pod must be reported soon.
            let has_strict_service = *is_strict.borrow_and_update();
            let holds_unknown_pods = has_strict_service
                || sender.borrow().pods.iter().flatten().any(EgressPod::awaits_address);
            let interval =
                if holds_unknown_pods { STRICT_LIST_INTERVAL } else { MAX_LIST_INTERVAL };
            self.list_if_due(api, &mut schedule, interval).await;
            send_if_changed(sender, self.select(&egress, has_strict_service, &mut macs));

            // Decide whether to wake up to list the Pods. The periodic list only serves to notice Pods that have ended,
            // so it is skipped while none are published.
            let may_have_pods = sender.borrow().pods.as_ref().is_none_or(|pods| !pods.is_empty());
            let must_poll = self.pod_watch.is_none();
            let wakes_for_next_list = must_poll && (may_have_pods || !schedule.is_routine());

            tokio::select! {
                Ok(()) = egress_updates.changed() => {}
                Ok(()) = is_strict.changed() => {}
                Some(pods) = next_value(&mut self.pod_watch) => self.pods = Some(pods),
                Some(slices) = next_value(&mut self.slice_watch) => {
                    self.slices = Some(slices);
                    schedule.next_at = schedule.last_at + MIN_LIST_INTERVAL;
                }
                () = sleep_until(schedule.next_at), if wakes_for_next_list => {}
                () = macs.wait_for_next_lookup() => {}
            }
        }
    }

    /// Lists this node's Pods if they are not watched and a list is due. Two lists are at most `interval` apart.
    ///
    /// Stores the outcome in `self.error`, and schedules the next list: after `interval`, or after [`RETRY`] on
    /// failure.
    async fn list_if_due(
        &mut self,
        api: &mut NodePods,
        schedule: &mut ListSchedule,
        interval: Duration,
    ) {
        // The interval may have become shorter since the next list was scheduled.
        schedule.next_at = schedule.next_at.min(schedule.last_at + interval);
        if self.pod_watch.is_some() || Instant::now() < schedule.next_at {
            return;
        }

        self.error = self.list(api).await.err();

        let delay = if self.error.is_some() { RETRY } else { interval };
        schedule.last_at = Instant::now();
        schedule.next_at = schedule.last_at + delay;
    }

    /// Restarts the watch of EndpointSlices if the set of Services with egress has changed.
    fn watch_slices(&mut self, api: &NodePods, egress: &Egress) {
        if !egress.services.keys().eq(&self.services) {
            self.services = egress.services.keys().cloned().collect();
            self.slice_watch = Some(api.endpoints(self.services.clone()));
        }
    }

    /// Computes the Pods to publish, with their MAC addresses: those that a Service with egress selects, or all if
    /// `includes_unselected`. The list is `None` until both the Pods and the EndpointSlices have been read.
    fn select(&self, egress: &Egress, includes_unselected: bool, macs: &mut Macs) -> EgressPods {
        let mut pods = match (&self.pods, &self.slices) {
            (Some(pods), Some(slices)) => {
                Some(selection::select(egress, pods, slices, includes_unselected))
            }
            _ => None,
        };
        macs.update(pods.as_deref_mut().unwrap_or_default());

        let networks = self.networks.clone().unwrap_or_default();
        EgressPods { pods, networks, error: self.error.clone() }
    }

    /// Lists this node's Pods. The first successful call also reads the cluster's networks, and starts a watch of the
    /// Pods if that is permitted.
    async fn list(&mut self, api: &mut NodePods) -> Result<(), String> {
        let pods = api.list().await?;
        if self.networks.is_none() {
            let networks = api.cluster_networks().await?;
            self.pod_watch = api.watch().await?;
            self.networks = Some(networks);
        }
        self.pods = Some(pods);
        Ok(())
    }
}

/// Waits for the next change of a watch channel, and returns the channel's content, which is itself optional. Returns
/// `None` at once if there is no channel, or if it has closed.
async fn next_value<T: Clone>(watch: &mut Watch<T>) -> Option<T> {
    let watch = watch.as_mut()?;
    watch.changed().await.ok()?;
    watch.borrow_and_update().clone()
}
