//! Runs this host's election for one Lease.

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
use super::writer::{Tenure, Writer};
use crate::election::carrier::Carrier;
use crate::election::watchdog::forward_eligibility;
use crate::view::VipRole;

/// Interval between checks for holders with a different `svc_leases`.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Candidate {
    name: String,
    elector: Arc<Elector>,
    standing: watch::Receiver<lease::Standing>,
    writer: Arc<Writer>,
    tenure: watch::Receiver<Tenure>,
    eligible: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    /// Carrier state of the interfaces of this Lease's VIPs.
    pub(super) carrier: Carrier,
}

/// Prevents overlapping ownership between nodes with different `svc_leases`.
pub(super) struct Guard {
    /// Checks for conflicting holders before this host answers for any VIP.
    pub(super) inspector: ShardChecker,
    /// This shard may be held only while the first shard advertises this shard count.
    pub(super) under: Option<(u32, watch::Receiver<Option<ShardCount>>)>,
}

impl Candidate {
    pub(super) fn start(
        by: ElectionStore,
        writer: Writer,
        guard: Option<Guard>,
        (carrier, is_eligible): (Carrier, bool),
        heartbeat: watch::Receiver<Instant>,
        group: Option<&SharedGroup>,
    ) -> Self {
        let writer = Arc::new(writer);
        let fence = Arc::clone(&writer);
        let (name, elector) = match by {
            ElectionStore::Lease { client, settings } => {
                let (name, observer) = (settings.name.clone(), Arc::clone(&writer) as _);
                (name, lease::stand_in_group(client, *settings, fence, Some(observer), group))
            }
            ElectionStore::Etcd { clients, settings } => {
                (settings.name.clone(), etcd::stand(clients, settings, fence))
            }
        };
        elector.set_eligible(is_eligible);
        let elector = Arc::new(elector);
        let eligible = watch::Sender::new(is_eligible);
        let told = Arc::clone(&elector);
        let watch = forward_eligibility(
            move |eligible| told.set_eligible(eligible),
            eligible.subscribe(),
            heartbeat,
        );
        let mut tasks = vec![tokio::spawn(watch)];
        if let Some(Guard { inspector, under }) = guard {
            tasks.push(tokio::spawn(inspect(Arc::clone(&writer), inspector)));
            if let Some((number, first_shard)) = under {
                elector.set_barred(group.is_none());
                tasks.push(tokio::spawn(enforce_shard_count(
                    Arc::clone(&elector),
                    number,
                    first_shard,
                    group.is_some(),
                )));
            }
        }
        let (state, tenure) = (elector.standing(), writer.tenure.subscribe());
        Self { name, standing: state, elector, writer, tenure, eligible, tasks, carrier }
    }

    pub(super) fn role(&self) -> VipRole {
        match &*self.standing.borrow() {
            lease::Standing::Owner { .. } if !self.tenure.borrow().open => {
                VipRole::Follower { owner: None }
            }
            lease::Standing::Owner { epoch } => VipRole::Owner { epoch: *epoch },
            // A Lease that names this host although it is not the owner is stale.
            lease::Standing::Follower { holder } => {
                let owner = holder.as_ref().filter(|holder| **holder != self.name);
                VipRole::Follower { owner: owner.map(Into::into) }
            }
        }
    }

    /// The Lease's holder, which may be this host.
    pub(super) fn holder(&self) -> Option<String> {
        match self.role() {
            _ if self.owns() => Some(self.name.clone()),
            VipRole::Owner { .. } => None,
            VipRole::Follower { owner } => owner.map(|owner| owner.to_string()),
        }
    }

    pub(super) fn owns(&self) -> bool {
        matches!(*self.standing.borrow(), lease::Standing::Owner { .. })
    }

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
    pub(super) fn retire(&self) {
        self.update_vips(CowSet::new());
        self.writer.disconnect();
    }

    /// Ends ownership of all VIPs except `vips`.
    pub(super) fn keep_only(&self, vips: &CowSet<IpAddr>) {
        let had = self.writer.vips();
        let mut kept = had.clone();
        had.difference(vips).for_each(|vip| kept.remove(vip));
        self.update_vips(kept);
    }

    pub(super) fn set_eligible(&self, eligible: bool) {
        self.eligible.send_if_modified(|old| std::mem::replace(old, eligible) != eligible);
    }

    pub(super) fn set_reserve(&self, reserve: bool) {
        self.elector.set_reserve(reserve);
    }

    pub(super) fn set_participation(&self, part: Participation) {
        self.elector.set_part(part);
    }

    /// Stops without releasing the Lease, so that other nodes must wait for it to expire.
    pub(super) fn abandon(self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }

    pub(super) async fn stop(self) {
        for task in self.tasks {
            task.abort();
            let _ = task.await;
        }
        match Arc::try_unwrap(self.elector) {
            Ok(elector) => elector.stop().await,
            Err(_) => warn!("failed to release the Lease; VIP ownership expires at its deadline"),
        }
    }
}

/// After each acquisition, enables the VIPs once no node with a different `svc_leases` holds a Lease.
async fn inspect(writer: Arc<Writer>, mut inspector: ShardChecker) {
    let mut tenures = writer.tenure.subscribe();
    let mut told = None;
    while let Some(number) = wait_for_unopened_term(&mut tenures).await {
        let rival = inspector.look().await;
        let rival = rival.unwrap_or_else(|error| Some(format!("API request failed: {error}")));
        if rival.is_none() {
            writer.open(number);
        }
        if rival != told {
            match &rival {
                Some(reason) => {
                    info!(%reason, "acquired a Lease, but not serving its addresses yet");
                }
                None => {
                    info!("no node with a different svc_leases owns Service addresses any more");
                }
            }
            told = rival;
        }
        if told.is_some() {
            sleep(RECHECK_INTERVAL).await;
        }
    }
}

/// Waits for a leadership term whose VIPs are not yet enabled, and returns its number.
async fn wait_for_unopened_term(tenures: &mut watch::Receiver<Tenure>) -> Option<u64> {
    let tenure = tenures.wait_for(|tenure| tenure.begun && !tenure.open).await.ok()?;
    Some(tenure.number)
}

/// Bars this host from a shard unless the first shard advertises the same shard count. In a group an unknown count
/// bars nothing, since the API server may be unreachable; the inspector and the registry still apply.
async fn enforce_shard_count(
    elector: Arc<Elector>,
    number: u32,
    mut first_shard: watch::Receiver<Option<ShardCount>>,
    is_in_group: bool,
) {
    loop {
        let same = first_shard
            .borrow_and_update()
            .as_ref()
            .map_or(is_in_group, |first_shard| first_shard.number == number);
        elector.set_barred(!same);
        if first_shard.changed().await.is_err() {
            return;
        }
    }
}
