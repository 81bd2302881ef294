//! A copy of the agent's state, so that reports and the main loop do not wait for each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::Installation;
use kube_vip_kubernetes::pools::Obstacles;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};

use super::{HostConditions, conflicts, parts, quorum, summary, warnings};
use crate::agent::state::State;
use crate::config::Config;
use crate::connections::Monitor;
use crate::drivers::dataplane::counters::TrafficReader;
use crate::drivers::dataplane::{Balancer, Fence};
use crate::plan::{DataPlane, Desired};
use crate::settings::Manager;
use crate::status::history::owners::Owners;
use crate::status::{Code, Condition, ConflictStatus, HOST, Status};
use crate::view::View;

/// How long a request waits for the main loop, before it takes the saved snapshot.
const MAX_WAIT: Duration = Duration::from_millis(250);

/// The tables of this many ports are replaced before a request would notice.
pub(in crate::agent) const MAX_QUICK_CHANGES: usize = 64;

/// With fewer Services, every change is applied quickly.
const MIN_SERVICES: usize = 128;

/// The large collections share their memory with the state. Leases and traffic counters are read when they are needed.
pub(in crate::agent) struct Snapshot {
    pub(in crate::agent) config: Arc<Config>,
    pub(in crate::agent) view: View,
    pub(in crate::agent) desired: Desired,
    pub(in crate::agent) connections: Monitor,
    pub(in crate::agent) manager: Option<Manager>,
    pub(in crate::agent) installation: Installation,
    /// The peers whose agents are connected.
    pub(in crate::agent) reached: BTreeSet<String>,
    pub(in crate::agent) conditions: HostConditions,
    /// The conditions behind the `warnings` of the status.
    warnings: Vec<Condition>,
    /// The status without the lists that grow with the number of Services.
    pub(in crate::agent) summary: Status,
    pub(super) main_lease: Option<String>,
    pub(super) announce_error: Option<String>,
    pub(super) fence: Fence,
    pub(super) is_fenced: bool,
    /// The quorum may have chosen other owners than the plan has.
    pub(super) is_cut_off: bool,
    pub(super) has_programs: bool,
    pub(super) balancer: Balancer,
    pub(super) traffic: TrafficReader,
    pub(super) owners: Owners,
    pub(super) conflicts: BTreeMap<IpAddr, Vec<ConflictStatus>>,
    pub(super) pools: Option<Obstacles>,
    /// When it was saved for the requests that would arrive during a change.
    saved_at: Option<Instant>,
}

impl Snapshot {
    /// Copies from `state` what status reports need, so that they can be built without holding its lock. If `service`
    /// is given, the optional features report only on the Services that match it.
    pub(in crate::agent) fn of(state: &State, service: Option<&str>) -> Self {
        let dataplane = &state.drivers.dataplane;
        let cluster = state.cluster.as_ref();
        let conditions = HostConditions::of(state);

        // Services exist only in Kubernetes.
        let mut selection = None;
        if cluster.is_some()
            && let Some(query) = service
        {
            let services = parts::select(&state.config, query);
            selection = Some(services.iter().map(|service| service.name.to_string()).collect());
        }

        Self {
            config: Arc::clone(&state.config),
            view: state.view.clone(),
            desired: state.desired.clone(),
            connections: state.connections.for_report(),
            manager: cluster.map(|cluster| cluster.manager.clone()),
            installation: cluster
                .map(|cluster| cluster.options.installation.clone())
                .unwrap_or_default(),
            // The peers whose agents are connected.
            reached: state.reached_peers(),
            warnings: warnings(state, &conditions, selection.as_ref()),
            summary: summary(state, &conditions, selection.as_ref()),
            conditions,
            main_lease: cluster.and_then(|cluster| cluster.lease.clone()),
            announce_error: state.drivers.announce_error(),
            fence: dataplane.fence(),
            // Whether that fence enforces ownership deadlines in the kernel.
            is_fenced: state.is_fenced(),
            // Whether this host has lost touch with the quorum's majority.
            is_cut_off: state.quorum.as_ref().is_some_and(quorum::is_cut_off),
            // Whether eBPF is available.
            has_programs: dataplane.unavailable.is_none(),
            // What balances on this host: eBPF, nftables or nothing.
            balancer: dataplane.balancer(),
            traffic: dataplane.traffic(),
            owners: state.owners.clone(),
            conflicts: conflicts(state),
            // Why the pool allocator has given some Services no address.
            pools: cluster.and_then(|cluster| Some(cluster.allocator.as_ref()?.obstacles())),
            saved_at: None,
        }
    }

    /// The status without its lists of VIPs, Services and frontends. Its warnings say so if this snapshot is outdated.
    pub(super) fn base_status(&self) -> Status {
        let mut status = self.summary.clone();
        status.warnings = self.warnings().into_iter().map(|warning| warning.message).collect();
        status
    }

    /// The status's warnings, plus one with this snapshot's age if it is not current.
    pub(in crate::agent) fn warnings(&self) -> Vec<Condition> {
        let mut warnings = self.warnings.clone();
        warnings.extend(self.snapshot_age_notice().map(Condition::summarised));
        warnings
    }

    /// Returns a notice with this snapshot's age, or `None` for a current snapshot. Requests get an older one while the
    /// agent is busy applying a large change.
    pub(super) fn snapshot_age_notice(&self) -> Option<Condition> {
        let seconds = self.saved_at?.elapsed().as_secs_f64();
        let message =
            format!("the agent is applying a change, so this is its state of {seconds:.1} s ago");
        Some(Code::StatusOutdated.about(HOST, message))
    }
}

/// The snapshot from before the change that is being applied.
#[derive(Default)]
pub(in crate::agent) struct SavedSnapshot {
    latest: watch::Sender<Option<Arc<Snapshot>>>,
}

impl SavedSnapshot {
    /// Saves a snapshot of `state`, from which status requests are answered while a long change holds the lock. Does
    /// nothing if there are few Services, or if the last snapshot is still recent.
    pub(in crate::agent) fn save(&self, state: &State) {
        // Both the new configuration and that of the last plan count, because removing many Services is slow too.
        let service_count = state.config.services.len().max(state.view.config.services.len());
        let last_saved = self.latest.borrow().as_ref().and_then(|snapshot| snapshot.saved_at);

        // A snapshot that is younger than `MAX_WAIT` is reused.
        let has_recent_snapshot = last_saved.is_some_and(|time| time.elapsed() < MAX_WAIT);
        if service_count < MIN_SERVICES || has_recent_snapshot {
            return;
        }

        let no_service_filter = None;
        let snapshot =
            Snapshot { saved_at: Some(Instant::now()), ..Snapshot::of(state, no_service_filter) };
        self.latest.send_replace(Some(Arc::new(snapshot)));
    }

    pub(in crate::agent) fn clear(&self) {
        self.latest.send_replace(None);
    }

    pub(in crate::agent) fn reader(&self, state: &Arc<Mutex<State>>) -> Reader {
        Reader { state: Arc::clone(state), saved: self.latest.subscribe() }
    }
}

/// Whether applying a change may take so long that status requests need a saved snapshot meanwhile. Saving one takes
/// longer than a small change does. Any change of the nodes counts, because it may rebuild all tables. That includes
/// the nodes whose eBPF programs have `stopped`.
pub(in crate::agent) fn is_large_change(from: &DataPlane, to: &DataPlane) -> bool {
    from.frontends.changes(&to.frontends).nth(MAX_QUICK_CHANGES).is_some()
        || from.vips.changes(&to.vips).nth(MAX_QUICK_CHANGES).is_some()
        || from.nodes != to.nodes
        || from.stopped != to.stopped
}

#[derive(Clone)]
pub(in crate::agent) struct Reader {
    pub(in crate::agent) state: Arc<Mutex<State>>,
    saved: watch::Receiver<Option<Arc<Snapshot>>>,
}

impl Reader {
    /// Returns a snapshot of the agent's state. If `service` is given, the optional features report only on it. If the
    /// main loop holds the state for longer than [`MAX_WAIT`], returns the snapshot that it has saved beforehand
    /// instead.
    pub(in crate::agent) async fn read(&self, service: Option<&str>) -> Arc<Snapshot> {
        let copy = |state: &State| Arc::new(Snapshot::of(state, service));
        current_or_saved(&self.state, copy, self.saved.clone()).await
    }
}

/// Locks `state` and returns the result of `copy` for it. If the lock is still held after [`MAX_WAIT`], returns the
/// `saved` value instead, as soon as there is one.
async fn current_or_saved<S, T: Clone>(
    state: &Mutex<S>,
    copy: impl FnOnce(&S) -> T,
    mut saved: watch::Receiver<Option<T>>,
) -> T {
    let fallback = async {
        sleep(MAX_WAIT).await;
        saved.wait_for(Option::is_some).await.ok()?.clone()
    };
    tokio::select! {
        biased;
        state = state.lock() => copy(&state),
        Some(saved) = fallback => saved,
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_gets_the_saved_state_only_while_the_current_one_is_locked() {
        let state = Mutex::new("current");
        let saved = watch::Sender::new(Some("saved"));
        let read = || timeout(2 * MAX_WAIT, current_or_saved(&state, |it| *it, saved.subscribe()));
        assert_eq!(read().await, Ok("current"));
        let _change = state.lock().await;
        assert_eq!(read().await, Ok("saved"));
        saved.send_replace(None);
        assert!(read().await.is_err());
    }
}
