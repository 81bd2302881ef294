//! This host as a candidate for one Lease.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::CowSet;
use kube_vip_kubernetes::lease::{self, Inspector, Said};
use kube_vip_kubernetes::{Elector, Part, etcd};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::By;
use super::writer::{Tenure, Writer};
use crate::election::carrier::Carrier;
use crate::election::watchdog::watch_over;
use crate::view::Standing;

/// Between two looks whether others own by another number of Leases.
const AGAIN: Duration = Duration::from_millis(100);

pub(super) struct Candidate {
    name: String,
    elector: Arc<Elector>,
    standing: watch::Receiver<lease::Standing>,
    writer: Arc<Writer>,
    tenure: watch::Receiver<Tenure>,
    eligible: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    /// Of the VIPs that hang on it.
    pub(super) carrier: Carrier,
}

/// What keeps hosts apart that count the Leases of Services differently.
pub(super) struct Guard {
    /// Asked before this host answers for anything.
    pub(super) inspector: Inspector,
    /// Only while the first of several Leases says this number may this one be held.
    pub(super) under: Option<(u32, watch::Receiver<Option<Said>>)>,
}

impl Candidate {
    pub(super) fn start(
        by: By,
        writer: Writer,
        guard: Option<Guard>,
        (carrier, is_eligible): (Carrier, bool),
        heartbeat: watch::Receiver<Instant>,
    ) -> Self {
        let writer = Arc::new(writer);
        let fence = Arc::clone(&writer);
        let (name, elector) = match by {
            By::Lease { client, settings } => (
                settings.name.clone(),
                lease::stand_observed(client, *settings, fence, Some(Arc::clone(&writer) as _)),
            ),
            By::Etcd { clients, settings } => {
                (settings.name.clone(), etcd::stand(clients, settings, fence))
            }
        };
        elector.set_eligible(is_eligible);
        let elector = Arc::new(elector);
        let eligible = watch::Sender::new(is_eligible);
        let told = Arc::clone(&elector);
        let watch = watch_over(
            move |eligible| told.set_eligible(eligible),
            eligible.subscribe(),
            heartbeat,
        );
        let mut tasks = vec![tokio::spawn(watch)];
        if let Some(Guard { inspector, under }) = guard {
            tasks.push(tokio::spawn(inspect(Arc::clone(&writer), inspector)));
            if let Some((number, said)) = under {
                elector.set_barred(true);
                tasks.push(tokio::spawn(obey(Arc::clone(&elector), number, said)));
            }
        }
        let (standing, tenure) = (elector.standing(), writer.tenure.subscribe());
        Self { name, standing, elector, writer, tenure, eligible, tasks, carrier }
    }

    pub(super) fn standing(&self) -> Standing {
        match &*self.standing.borrow() {
            lease::Standing::Owner { .. } if !self.tenure.borrow().open => {
                Standing::Follower { owner: None }
            }
            lease::Standing::Owner { epoch } => Standing::Owner { epoch: *epoch },
            // What names this host while it does not own is what is left of a former time.
            lease::Standing::Follower { holder } => {
                let owner = holder.as_ref().filter(|holder| **holder != self.name);
                Standing::Follower { owner: owner.map(Into::into) }
            }
        }
    }

    /// Who has the Lease, this host included.
    pub(super) fn holder(&self) -> Option<String> {
        match self.standing() {
            _ if self.owns() => Some(self.name.clone()),
            Standing::Owner { .. } => None,
            Standing::Follower { owner } => owner.map(|owner| owner.to_string()),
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

    pub(super) fn take_up(&self, vips: CowSet<IpAddr>) {
        if let Err(error) = self.writer.set_vips(vips) {
            tracing::error!("{error}");
        }
    }

    /// Ends ownership of all VIPs, and ignores further terms.
    pub(super) fn retire(&self) {
        self.take_up(CowSet::new());
        self.writer.disconnect();
    }

    /// Ends ownership of all other VIPs.
    pub(super) fn keep_only(&self, vips: &CowSet<IpAddr>) {
        let had = self.writer.vips();
        let mut kept = had.clone();
        had.difference(vips).for_each(|vip| kept.remove(vip));
        self.take_up(kept);
    }

    pub(super) fn set_eligible(&self, eligible: bool) {
        self.eligible.send_if_modified(|old| std::mem::replace(old, eligible) != eligible);
    }

    pub(super) fn set_reserve(&self, reserve: bool) {
        self.elector.set_reserve(reserve);
    }

    pub(super) fn set_part(&self, part: Part) {
        self.elector.set_part(part);
    }

    /// Ends without giving the Lease back: nobody can take it before it has run out.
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
            Err(_) => warn!("what this host owns ends by its deadline"),
        }
    }
}

/// Has this host answer for what it has taken once nobody owns by another number of Leases.
async fn inspect(writer: Arc<Writer>, mut inspector: Inspector) {
    let mut tenures = writer.tenure.subscribe();
    let mut told = None;
    while let Some(number) = unopened(&mut tenures).await {
        let rival = inspector.look().await;
        let rival = rival.unwrap_or_else(|error| Some(format!("the API server: {error}")));
        if rival.is_none() {
            writer.open(number);
        }
        if rival != told {
            match &rival {
                Some(rival) => info!("not answered for yet: {rival}"),
                None => info!("nobody owns Services' addresses by another number of Leases"),
            }
            told = rival;
        }
        if told.is_some() {
            sleep(AGAIN).await;
        }
    }
}

/// The number of the next tenure that may not be answered for yet.
async fn unopened(tenures: &mut watch::Receiver<Tenure>) -> Option<u64> {
    let tenure = tenures.wait_for(|tenure| tenure.begun && !tenure.open).await.ok()?;
    Some(tenure.number)
}

/// Has this host hold one of several Leases only while the first says that there are as many.
async fn obey(elector: Arc<Elector>, number: u32, mut said: watch::Receiver<Option<Said>>) {
    loop {
        let same = said.borrow_and_update().as_ref().is_some_and(|said| said.number == number);
        elector.set_barred(!same);
        if said.changed().await.is_err() {
            return;
        }
    }
}
