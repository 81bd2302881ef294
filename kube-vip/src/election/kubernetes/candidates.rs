//! This host as a candidate for every Lease that VIPs hang on.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all, select_all};
use kube_vip_base::CowSet;
use kube_vip_kubernetes::Part;
use kube_vip_kubernetes::lease::{Inspector, LeaseName, Many, Said};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::candidate::{Candidate, Guard};
use super::groups::{Groups, LastStandings};
use super::sharing::Sharing;
use super::succession::{Holder, Key, Successions};
use super::{By, Candidacy, ForServices};
use crate::config::{self, Config, Owner, ServicePorts, Vip};
use crate::dataplane::Fence;
use crate::election::carrier::Carrier;
use crate::election::local_server::LocalServer;
use crate::election::{Election, Eligibility, Priority, Summary, Turn};
use crate::plan;
use crate::settings::Unlinked;
use crate::view::{Probes, Standing, Standings};

/// Where many Leases change hands one after the other, what follows from some of them is done together: after
/// each turn the next one waits for so many times as long as that took, but not for long.
const REST: u32 = 3;
const LONGEST_REST: Duration = Duration::from_millis(50);

/// This host as a candidate for every Lease that VIPs hang on.
pub struct Candidates {
    candidacy: Candidacy,
    fence: Fence,
    /// By the Lease's name; the one for all has none here.
    candidates: BTreeMap<Key, Candidate>,
    groups: Groups,
    standings: Mutex<LastStandings>,
    successions: Successions,
    /// What this host does about Leases that addresses have just come to hang on.
    parts: BTreeMap<Key, Part>,
    many: Many,
    unlinked: Unlinked,
    able: bool,
    reserve: bool,
    /// This node's API server, and what its health last meant for the main Lease.
    server: LocalServer,
    server_part: Part,
    /// When the agent last came round.
    heartbeat: watch::Receiver<Instant>,
    sharing: Option<Sharing>,
    /// What the first of several Leases says, where there are several.
    said: Option<watch::Receiver<Option<Said>>>,
}

impl Candidates {
    /// Stands from now on. A host that has not been ready yet stands too: what it held before its
    /// agent was started again is not given away.
    ///
    /// # Errors
    /// What an agent before this one has left in the kernel cannot be ended.
    pub fn start(
        config: &Config,
        candidacy: Candidacy,
        fence: Fence,
        unlinked: Unlinked,
        probes: watch::Receiver<Probes>,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        fence.end_left()?;
        let many = Many::default();
        let sharing = candidacy.services.clone().map(|services| Sharing::new(services, probes));
        let said = match (&candidacy.by, &candidacy.services) {
            (By::Lease { settings, .. }, Some(ForServices { leases, .. })) if leases.number > 1 => {
                Some(leases.follow(&many, &settings.server))
            }
            _ => None,
        };
        let timing = match &candidacy.by {
            By::Lease { settings, .. } => settings.timing,
            By::Etcd { settings, .. } => settings.timing,
        };
        let spread = candidacy.services.iter().flat_map(|services| services.leases.names());
        let spread = spread.map(|lease| candidacy.by.key(lease)).collect();
        let successions = Successions::new(timing.lease, spread);
        let mut all = Self {
            candidacy,
            fence,
            candidates: BTreeMap::new(),
            groups: Groups::default(),
            standings: Mutex::default(),
            successions,
            parts: BTreeMap::new(),
            many,
            unlinked,
            able: true,
            reserve: false,
            server: LocalServer::default(),
            server_part: Part::default(),
            heartbeat,
            sharing,
            said,
        };
        all.successions.take_up(None, config, |_| Holder::Nobody, Instant::now());
        all.stand(config);
        Ok(all)
    }

    /// Stands for each Lease that VIPs hang on, or are about to.
    fn stand(&mut self, config: &Config) {
        self.groups.take_up(&config.vips);
        let (mut vips, none) = (self.groups.now(config, &self.successions), CowSet::new());
        let mut wanted: BTreeSet<Key> =
            vips.keys().chain(self.successions.old()).cloned().collect();
        if self.candidacy.always {
            wanted.insert(None);
        }
        if let Some(sharing) = &mut self.sharing {
            sharing.take_up(config);
            if self.said.is_some() {
                wanted.extend(sharing.leases().names().map(|lease| self.candidacy.by.key(lease)));
            }
        }
        // What goes to another Lease ends by the old one before it begins by the new one.
        let done = self.successions.take_done();
        for (lease, gone) in self.candidates.extract_if(.., |lease, _| !wanted.contains(lease)) {
            gone.keep_only(&none);
            if done.contains(&lease) {
                gone.abandon();
            } else {
                tokio::spawn(gone.stop());
            }
        }
        for (lease, candidate) in &self.candidates {
            candidate.keep_only(vips.get(lease).unwrap_or(&none));
        }
        let mut services = None;
        for lease in wanted {
            let vips = vips.remove(&lease).unwrap_or_default();
            match self.candidates.get(&lease) {
                Some(candidate) => candidate.take_up(vips),
                None => {
                    let several = self.sharing.as_ref().map(Sharing::leases);
                    let mut by =
                        self.candidacy.by.clone().for_lease(lease.as_ref(), &self.many, several);
                    if let (By::Lease { settings, .. }, Some(lease)) = (&mut by, &lease) {
                        let services = services.get_or_insert_with(|| with_leases(config));
                        settings.service = services.get(lease).cloned();
                    }
                    let guard = self.guard(&by);
                    let carrier = Carrier::new(self.unlinked);
                    let fence = self.fence.clone();
                    let heartbeat = self.heartbeat.clone();
                    let fitness = (carrier, self.able && is_here(config, lease.as_ref()));
                    let candidate = Candidate::start(by, fence, vips, guard, fitness, heartbeat);
                    candidate.set_reserve(self.reserve);
                    self.candidates.insert(lease, candidate);
                }
            }
        }
        self.part(config);
    }

    /// Has the host that had an address by its old Lease take the new one, or the other way round.
    fn part(&mut self, config: &Config) {
        let holder = |lease: &Key| holder(&self.candidates, lease);
        let parts = self.successions.parts(config, holder);
        let before = std::mem::replace(&mut self.parts, parts);
        for lease in before.keys().chain(self.parts.keys()) {
            if let Some(candidate) = self.candidates.get(lease) {
                candidate.set_part(self.parts.get(lease).copied().unwrap_or_default());
            }
        }
    }

    /// What keeps a Lease that Services share from having two meanings.
    fn guard(&self, by: &By) -> Option<Guard> {
        let (By::Lease { settings, .. }, Some(sharing)) = (by, &self.sharing) else { return None };
        let leases = sharing.leases();
        if !leases.names().any(|lease| lease == settings.lease) {
            return None;
        }
        let patience = settings.timing.request();
        let inspector = Inspector::new(leases.clone(), settings.server.clone(), patience);
        let is_first = settings.lease == leases.first;
        let under = self.said.clone().filter(|_| !is_first).map(|said| (leases.number, said));
        Some(Guard { inspector, under })
    }

    /// Takes this host's share of the Leases of Services, and leaves the others theirs.
    fn share(&mut self, ports: &ServicePorts) {
        let Some(sharing) = &mut self.sharing else { return };
        let key = |lease: &LeaseName| self.candidacy.by.key(lease.clone());
        let holder = |lease: &LeaseName| self.candidates.get(&key(lease))?.holder();
        for (lease, part) in sharing.parts(ports, holder) {
            let lease = key(&lease);
            if let Some(candidate) = self.candidates.get(&lease) {
                candidate.set_part(self.parts.get(&lease).copied().unwrap_or(part));
            }
        }
    }

    /// Why this host owns no Services' addresses, where others count Leases differently.
    fn notice(&self) -> Option<String> {
        let number = self.sharing.as_ref()?.leases().number;
        let said = self.said.as_ref()?.borrow();
        let Said { holder, number: other } = said.as_ref().filter(|said| said.number != number)?;
        let who = if holder.is_empty() { "another node" } else { holder };
        Some(format!(
            "this node owns no Services' addresses: it has svc_leases={number}, and {who}, which owns \
             them, {other}; set the same on all nodes"
        ))
    }
}

impl Election for Candidates {
    /// Losing or leaving one Lease touches no other.
    fn configure(&mut self, before: &Config, config: &Config) {
        let holder = |lease: &Key| holder(&self.candidates, lease);
        self.successions.take_up(Some(before), config, holder, Instant::now());
        self.stand(config);
    }

    /// Has VIPs go by their new Leases where nobody owns them by the old ones any more.
    fn settle(&mut self, config: &Config) {
        let holder = |lease: &Key| holder(&self.candidates, lease);
        if self.successions.settle(config, holder, Instant::now()) {
            self.stand(config);
        } else {
            self.part(config);
        }
    }

    fn standings(&self, config: &Config) -> Standings {
        let by_lease = self.candidates.iter().map(|(lease, it)| (lease.clone(), it.standing()));
        let mut last = self.standings.lock().unwrap_or_else(PoisonError::into_inner);
        last.update(by_lease.collect(), config, &self.successions)
    }

    fn summary(&self) -> Summary {
        let now = Instant::now();
        let links = self.candidates.values().filter_map(|it| it.carrier.changes_in(now));
        Summary {
            can_hand_over: self.candidates.values().any(Candidate::owns),
            leads: self.candidates.get(&None).map(Candidate::owns),
            // An epoch is the number of a Lease's transitions.
            first_epoch: 0,
            seed: Some(plan::seed(self.candidacy.seed.as_bytes())),
            notice: self.notice(),
            changes_in: links.chain(self.successions.changes_in(now)).min(),
        }
    }

    /// This host stands for a Lease while one of its VIPs can be reached here.
    fn set_eligibility(&mut self, config: &Config, eligibility: Eligibility<'_>) {
        // In etcd others take over as soon as the lease ends; with a Kubernetes Lease the owner has time to give up.
        let needs_fence = matches!(self.candidacy.by, By::Etcd { .. });
        let able = (eligibility.fenced || !needs_fence) && !eligibility.leaving;
        self.able = able;
        let mut links: BTreeMap<Option<&LeaseName>, Option<bool>> = BTreeMap::new();
        for vip in elected(config) {
            let link = config.interface_for(vip).map(|name| eligibility.has_carrier(name));
            let known = links.entry(vip.lease()).or_default();
            *known = link.max(*known);
        }
        let now = Instant::now();
        for (lease, candidate) in &mut self.candidates {
            let link = links.get(&lease.as_ref()).copied();
            let link = link.unwrap_or_else(|| Some(eligibility.has_carrier(&config.interface)));
            let others = matches!(candidate.standing(), Standing::Follower { owner: Some(_) });
            let lets_own = link.is_some_and(|up| candidate.carrier.lets_own(up, others, now));
            candidate.set_eligible(able && lets_own);
        }
    }

    fn set_priority(&mut self, config: &Config, priority: Priority<'_>) {
        // Candidates do not know whether the others are degraded too: all might wait for each other.
        self.reserve = priority.catching_up;
        self.candidates.values().for_each(|candidate| candidate.set_reserve(self.reserve));
        // Where all nodes answer, the check decides about each node's route instead.
        let is_elected =
            || config.routing.is_none() || !config.vips.records().any(|it| it.needs_local_server);
        let check = plan::local_server(config).filter(|_| is_elected());
        let Some((check, main)) = check.zip(self.candidates.get(&None)) else {
            return;
        };
        let part = self.server.part(priority.health.get(&check), main.owns(), Instant::now());
        main.set_part(part);
        if std::mem::replace(&mut self.server_part, part) != part && part == Part::Leaves {
            warn!("this node's API server does not answer: another node is to have the virtual IP");
        }
    }

    fn tick<'a>(&'a mut self, _config: &'a Config, ports: &'a ServicePorts) -> BoxFuture<'a, ()> {
        Box::pin(async { self.share(ports) })
    }

    fn changed(&mut self, Turn { began, ended }: Turn) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            sleep_until(ended + LONGEST_REST.min((ended - began) * REST)).await;
            if self.candidates.is_empty() {
                std::future::pending::<()>().await;
            }
            select_all(self.candidates.values_mut().map(|it| Box::pin(it.changed()))).await;
        })
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            join_all(self.candidates.into_values().map(Candidate::stop)).await;
        })
    }
}

/// The Services that have a Lease to themselves: each by that, with its name and `uid`.
fn with_leases(config: &Config) -> HashMap<LeaseName, (Arc<str>, Arc<str>)> {
    let services = config.services.values();
    let of = |it: &Arc<config::Service>| {
        (LeaseName::of_service(&it.name), (Arc::clone(&it.name.name), Arc::clone(&it.uid)))
    };
    services.map(of).collect()
}

/// Who has a Lease, as far as this host knows.
fn holder(candidates: &BTreeMap<Key, Candidate>, lease: &Key) -> Holder {
    match candidates.get(lease) {
        // An agent that stood still may get here before its elector has looked at the clock.
        Some(candidate) if candidate.owns() && !candidate.has_term() => Holder::Nobody,
        Some(candidate) if candidate.owns() => Holder::This { first: candidate.is_first() },
        Some(candidate) if candidate.holder().is_some() => Holder::Another,
        _ => Holder::Nobody,
    }
}

/// Whether this host has an interface for any VIP that hangs on a Lease, or none hangs there yet.
fn is_here(config: &Config, lease: Option<&LeaseName>) -> bool {
    let mut hang = elected(config).filter(|vip| vip.lease() == lease).peekable();
    hang.peek().is_none() || hang.any(|vip| config.interface_for(vip).is_some())
}

/// The records of VIPs that have one owner at a time.
fn elected(config: &Config) -> impl Iterator<Item = &Vip> {
    config.vips.records().filter(|vip| vip.owner != Owner::Everyone)
}
