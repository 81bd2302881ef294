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
    standing: watch::Receiver<lease::Standing>,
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
    pub(super) number: u32,
    pub(super) first_shard: watch::Receiver<Option<ShardCount>>,
}

impl ShardGuard {
    /// Spawns the tasks that keep this host from owning an address together with a node that spreads the addresses over
    /// a different number of Leases, or shards (`svc_leases`).
    ///
    /// The first task checks for such nodes after each acquisition. The second keeps this host out of the election
    /// while the first shard advertises a different number.
    fn spawn_tasks(
        self,
        writer: &Arc<OwnershipWriter>,
        elector: &Arc<Elector>,
        is_in_group: bool,
    ) -> Vec<JoinHandle<()>> {
        let mut tasks = vec![tokio::spawn(enable_vips_when_safe(Arc::clone(writer), self.checker))];

        // The first shard has no required count, because it is the one that advertises the number.
        if let Some(required) = self.required_count {
            // The advertised number is not known yet. A host in a group of agents competes anyway, because the group
            // must work while the API server is down.
            elector.set_barred(!is_in_group);
            let enforcer = enforce_shard_count(Arc::clone(elector), required, is_in_group);
            tasks.push(tokio::spawn(enforcer));
        }
        tasks
    }
}

impl Candidate {
    /// Starts campaigning for the Lease in `store`. `writer` passes the ownership to the kernel. `group` connects the
    /// election to the other agents.
    ///
    /// `guard` is set for a Lease that is a shard of the Service addresses. It keeps this host from owning an address
    /// together with a node that uses a different number of shards (`svc_leases`).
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

        // Watch who holds the Lease (`standing`), and whether this host may answer for its VIPs (`tenure`).
        let standing = elector.standing();
        let tenure = writer.tenure.subscribe();
        Self {
            node,
            standing,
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
        match &*self.standing.borrow() {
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
            // This host has lost the Lease since `role` was read.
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
        matches!(*self.standing.borrow(), lease::Standing::Owner { .. })
    }

    pub(super) fn can_hand_over(&self) -> bool {
        self.owns() && self.restart_grace.is_none()
    }

    /// Waits until the Lease's holder has changed, or whether this host may answer for its VIPs. Never returns once the
    /// election has ended.
    pub(super) async fn changed(&mut self) {
        let changed = tokio::select! {
            changed = self.standing.changed() => changed,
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

    /// Ends ownership of all VIPs, and ignores further terms.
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

    pub(super) fn set_defers_to_others(&self, defers: bool) {
        self.elector.set_reserve(defers);
    }

    pub(super) fn set_participation(&self, part: Participation) {
        self.elector.set_part(part);
    }

    /// Stops without releasing the Lease, so that other nodes must wait for it to expire.
    pub(super) fn stop_without_release(self) {
        for task in &self.tasks {
            task.abort();
        }
    }

    /// Stops campaigning and releases the Lease. If a restart is expected, the Lease is kept for that long instead.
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
            Some(time) => elector.stop_for_restart(time).await,
            None => elector.stop().await,
        }
    }
}

/// Starts the task that stands for election in `store`. It reports each ownership deadline to `writer`.
///
/// With Kubernetes, it also reports each new version of the Lease. A `group` of agents then lets the election continue
/// while the API server is down.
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

/// Each time this host acquires a shard's Lease, waits until no node with another number of shards (`svc_leases`) holds
/// one, and then lets the kernel answer for the VIPs. Both nodes could otherwise own the same address.
async fn enable_vips_when_safe(writer: Arc<OwnershipWriter>, mut checker: ShardChecker) {
    let mut tenures = writer.tenure.subscribe();
    let mut last_conflict = None;

    // A tenure is an uninterrupted period in which this host holds the Lease.
    while let Some(tenure_number) = wait_for_unchecked_tenure(&mut tenures).await {
        let conflict = match checker.look().await {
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

/// Keeps this host from competing for a shard's Lease while the first shard advertises another number of shards
/// (`svc_leases`) than this host has.
///
/// While the advertised number is unknown, this host is barred too. The exception is a host in a group of agents, which
/// must keep electing while the API server is down. Two safeguards remain for it: the registry gives each address to
/// one Lease only, and each acquisition through the API server is checked for conflicting holders.
async fn enforce_shard_count(
    elector: Arc<Elector>,
    mut required: RequiredCount,
    is_in_group: bool,
) {
    loop {
        let is_barred = match &*required.first_shard.borrow_and_update() {
            Some(advertised) => advertised.number != required.number,
            None => !is_in_group,
        };
        elector.set_barred(is_barred);

        if required.first_shard.changed().await.is_err() {
            return;
        }
    }
}
