//! Runs this host's election for one Lease.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::CowSet;
use kube_vip_kubernetes::lease::{self, ShardChecker, ShardCount, SharedGroup};
use kube_vip_kubernetes::{Elector, Participation, etcd};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::ElectionStore;
use super::writer::{OwnershipWriter, Tenure};
use crate::election::carrier::Carrier;
use crate::election::watchdog::forward_eligibility;
use crate::view::VipRole;

/// Interval between checks for holders with a different `svc_leases`.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Candidate {
    node: String,
    elector: Arc<Elector>,
    lease_status: watch::Receiver<lease::Standing>,
    writer: Arc<OwnershipWriter>,
    tenure: watch::Receiver<Tenure>,
    eligible: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    /// Carrier state of the interfaces of this Lease's VIPs.
    pub(super) carrier: Carrier,
    /// Set if a stopping agent leaves the Lease to its successor on this host, for this long.
    pub(super) restart_grace: Option<Duration>,
}

/// Prevents overlapping ownership between nodes with different `svc_leases`.
pub(super) struct ShardGuard {
    /// Checks for conflicting holders before this host answers for any VIP.
    pub(super) checker: ShardChecker,
    /// `None` for the first shard.
    pub(super) required_count: Option<RequiredCount>,
}

/// A shard may be held only while the first shard advertises this shard count.
pub(super) struct RequiredCount {
    /// This host's number of shards.
    pub(super) own: u32,
    /// Watches the number that the first shard advertises.
    pub(super) advertised: watch::Receiver<Option<ShardCount>>,
}

impl ShardGuard {
    /// Spawns the tasks that prevent two owners of an address when nodes disagree about `svc_leases`, the number of
    /// Leases (shards) over which the addresses are spread.
    ///
    /// The first task checks for such a disagreement after each acquisition. The second keeps this host out of the
    /// election while the first shard advertises a different number.
    fn spawn_tasks(
        self,
        writer: &Arc<OwnershipWriter>,
        elector: &Arc<Elector>,
        elects_without_api: bool,
    ) -> Vec<JoinHandle<()>> {
        let mut tasks = vec![tokio::spawn(enable_vips_when_safe(Arc::clone(writer), self.checker))];

        // The first shard has no required count, because it is the one that advertises the number.
        if let Some(required) = self.required_count {
            // The advertised number is not known yet, so stay out of the election. A host that must be able to elect
            // while the API server is down competes anyway.
            elector.set_barred(!elects_without_api);
            let enforcer = enforce_shard_count(Arc::clone(elector), required, elects_without_api);
            tasks.push(tokio::spawn(enforcer));
        }
        tasks
    }
}

impl Candidate {
    /// Starts campaigning for the Lease in `store`. `writer` passes the ownership to the kernel. `carrier` tracks the
    /// link state of the Lease's interfaces. `group` connects the election to the other agents.
    ///
    /// `guard` is set if the Lease is one of the shards over which Service addresses are spread. It prevents two owners
    /// of an address when nodes disagree about the number of shards (`svc_leases`).
    pub(super) fn start(
        store: ElectionStore,
        writer: OwnershipWriter,
        guard: Option<ShardGuard>,
        carrier: Carrier,
        is_eligible: bool,
        heartbeat: watch::Receiver<Instant>,
        group: Option<&SharedGroup>,
    ) -> Self {
        let node = store.node().to_owned();
        let writer = Arc::new(writer);
        let elector = Arc::new(start_elector(store, &writer, group));
        elector.set_eligible(is_eligible);

        // The watchdog passes `eligible` on to the elector, but gives the Lease up if the main loop's `heartbeat`
        // stops.
        let eligible = watch::Sender::new(is_eligible);
        let watched_elector = Arc::clone(&elector);
        let watchdog = forward_eligibility(
            move |eligible| watched_elector.set_eligible(eligible),
            eligible.subscribe(),
            heartbeat,
        );
        let mut tasks = vec![tokio::spawn(watchdog)];

        if let Some(guard) = guard {
            tasks.extend(guard.spawn_tasks(&writer, &elector, group.is_some()));
        }

        let lease_status = elector.standing();
        // A tenure is one uninterrupted period as the holder. It records whether the VIPs are enabled yet.
        let tenure = writer.tenure.subscribe();
        Self {
            node,
            lease_status,
            elector,
            writer,
            tenure,
            eligible,
            tasks,
            carrier,
            restart_grace: None,
        }
    }

    /// This host's role for the Lease's VIPs: their owner, or a follower with the owner's name if that is known.
    pub(super) fn role(&self) -> VipRole {
        match &*self.lease_status.borrow() {
            // This host holds the Lease, but may not answer for its VIPs yet.
            lease::Standing::Owner { .. } if !self.tenure.borrow().are_vips_enabled => {
                VipRole::Follower { owner: None }
            }
            lease::Standing::Owner { epoch } => VipRole::Owner { epoch: *epoch },
            // A Lease that names this host although it is not the owner is stale.
            lease::Standing::Follower { holder } => {
                let owner = holder.as_ref().filter(|holder| **holder != self.node);
                VipRole::Follower { owner: owner.map(Into::into) }
            }
        }
    }

    /// The name of the Lease's holder, which may be this host. `None` if no holder is known.
    pub(super) fn holder(&self) -> Option<String> {
        let role = self.role();
        if self.owns() {
            return Some(self.node.clone());
        }

        match role {
            // The election runs concurrently: this host was the owner at the first read, but no longer is.
            VipRole::Owner { .. } => None,
            VipRole::Follower { owner } => owner.map(|owner| owner.to_string()),
        }
    }

    /// Whether the Lease's holder is one of the `silent_peers`, which have stopped answering.
    pub(super) fn has_silent_holder(&self, silent_peers: &BTreeSet<String>) -> bool {
        self.holder().is_some_and(|holder| silent_peers.contains(&holder))
    }

    /// Whether another host holds the Lease, and is none of the `silent_peers`. This host is excluded explicitly,
    /// because the Lease names it already while it is still taking over.
    pub(super) fn is_held_by_live_peer(&self, silent_peers: &BTreeSet<String>) -> bool {
        self.holder().is_some_and(|holder| holder != self.node && !silent_peers.contains(&holder))
    }

    pub(super) fn owns(&self) -> bool {
        matches!(*self.lease_status.borrow(), lease::Standing::Owner { .. })
    }

    /// Whether this host holds the Lease and would release it at shutdown, instead of keeping it for a restart.
    pub(super) fn can_hand_over(&self) -> bool {
        self.owns() && self.restart_grace.is_none()
    }

    /// Waits until the Lease's status changes, or its VIPs are enabled or disabled (`tenure`). Never returns once the
    /// election has ended.
    pub(super) async fn changed(&mut self) {
        let changed = tokio::select! {
            changed = self.lease_status.changed() => changed,
            changed = self.tenure.changed() => changed,
        };
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
    }

    pub(super) fn update_vips(&self, vips: CowSet<IpAddr>) {
        if let Err(error) = self.writer.set_vips(vips) {
            tracing::error!(%error, "failed to update the VIPs of a Lease");
        }
    }

    /// Ends ownership of all VIPs. Also disconnects this election from the address registry, so that a late renewal of
    /// the Lease claims no Service address.
    pub(super) fn withdraw_all_vips(&self) {
        self.update_vips(CowSet::new());
        self.writer.disconnect();
    }

    /// Ends ownership of all VIPs except `vips`.
    pub(super) fn keep_only(&self, vips: &CowSet<IpAddr>) {
        let current = self.writer.vips();
        let mut kept = current.clone();
        for vip in current.difference(vips) {
            kept.remove(vip);
        }
        self.update_vips(kept);
    }

    pub(super) fn set_eligible(&self, eligible: bool) {
        self.eligible.send_if_modified(|old| std::mem::replace(old, eligible) != eligible);
    }

    /// Sets whether this host gives other hosts a head start for the Lease. The elector calls such a host a reserve.
    pub(super) fn set_defers_to_others(&self, defers: bool) {
        self.elector.set_reserve(defers);
    }

    pub(super) fn set_participation(&self, participation: Participation) {
        self.elector.set_part(participation);
    }

    /// Stops without releasing the Lease, so that other nodes must wait for it to expire.
    pub(super) fn stop_without_release(self) {
        for task in &self.tasks {
            task.abort();
        }
    }

    /// Stops campaigning and releases the Lease. If a restart is expected, it keeps the Lease for `restart_grace`
    /// instead.
    pub(super) async fn stop(self) {
        for task in self.tasks {
            task.abort();
            let _ = task.await;
        }

        let Ok(elector) = Arc::try_unwrap(self.elector) else {
            warn!("failed to release the Lease; VIP ownership expires at its deadline");
            return;
        };
        match self.restart_grace {
            Some(grace) => elector.stop_for_restart(grace).await,
            None => elector.stop().await,
        }
    }
}

/// Starts the task that campaigns ("stands") for the Lease in `store`.
///
/// `writer` has two roles. As the fence, it receives each ownership deadline. With Kubernetes, it also observes each
/// new version of the Lease, and a `group` of agents lets the election continue while the API server is down.
fn start_elector(
    store: ElectionStore,
    writer: &Arc<OwnershipWriter>,
    group: Option<&SharedGroup>,
) -> Elector {
    let fence = Arc::clone(writer);
    match store {
        ElectionStore::Lease { client, settings } => {
            let observer = Arc::clone(writer);
            lease::stand_in_group(client, *settings, fence, Some(observer), group)
        }
        ElectionStore::Etcd { clients, settings } => etcd::stand(clients, settings, fence),
    }
}

/// Enables the VIPs each time this host acquires a shard's Lease, but only after a check for conflicts. A conflict is a
/// Lease holder with another number of shards (`svc_leases`), which could own the same addresses.
async fn enable_vips_when_safe(writer: Arc<OwnershipWriter>, mut checker: ShardChecker) {
    let mut tenures = writer.tenure.subscribe();
    let mut last_conflict = None;

    // A tenure is an uninterrupted period in which this host holds the Lease.
    while let Some(tenure_number) = wait_for_unchecked_tenure(&mut tenures).await {
        let conflict_check = checker.look().await;
        let conflict = match conflict_check {
            Ok(conflict) => conflict,
            Err(error) => Some(format!("API request failed: {error}")),
        };
        if conflict.is_none() {
            writer.enable_vips(tenure_number);
        }

        if conflict != last_conflict {
            match &conflict {
                Some(reason) => {
                    info!(%reason, "acquired a Lease, but not serving its addresses yet");
                }
                None => {
                    info!("no node with a different svc_leases owns Service addresses any more");
                }
            }
            last_conflict = conflict;
        }

        if last_conflict.is_some() {
            sleep(RECHECK_INTERVAL).await;
        }
    }
}

/// Waits until this host holds the Lease but its VIPs are not enabled yet, and returns the number of that tenure.
async fn wait_for_unchecked_tenure(tenures: &mut watch::Receiver<Tenure>) -> Option<u64> {
    let tenure =
        tenures.wait_for(|tenure| tenure.is_active && !tenure.are_vips_enabled).await.ok()?;
    Some(tenure.number)
}

/// Bars this host from a shard's election while its own number of shards (`svc_leases`) differs from the number that
/// the first shard advertises.
///
/// While the advertised number is unknown, this host is barred too, unless it must be able to elect without the API
/// server. Two safeguards remain in that case. Nodes record each address under only one Lease, in the address registry.
/// And each acquisition through the API server is checked for conflicting holders.
async fn enforce_shard_count(
    elector: Arc<Elector>,
    mut required: RequiredCount,
    elects_without_api: bool,
) {
    loop {
        let is_barred = match &*required.advertised.borrow_and_update() {
            Some(advertised) => advertised.number != required.own,
            None => !elects_without_api,
        };
        elector.set_barred(is_barred);

        if required.advertised.changed().await.is_err() {
            return;
        }
    }
}
