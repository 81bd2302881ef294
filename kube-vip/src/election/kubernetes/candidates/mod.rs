//! The Lease and etcd election backend, which runs one candidate per Lease.

mod links;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture, join_all, select_all};
use kube_vip_base::CowSet;
use kube_vip_kubernetes::Participation;
use kube_vip_kubernetes::lease::{LeaseName, ShardChecker, ShardCount, SharedWatch};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use self::links::has_local_interface;
use super::assignment::Assignment;
use super::candidacy::Key;
use super::candidate::{Candidate, Guard};
use super::group::{AgentGroup, GroupTasks};
use super::groups::{Groups, LastStandings};
use super::locality::own_leases;
use super::preference::{Preference, Situation};
use super::rebalance::Rebalancer;
use super::registry::Registry;
use super::verified::Verified;
use super::writer::Writer;
use super::{Candidacy, ElectionStore, ServiceElection};
use crate::config::{self, Config, ServicePorts};
use crate::drivers::dataplane::Fence;
use crate::election::carrier::Carrier;
use crate::election::local_server::{self, LocalServer};
use crate::election::{Election, Eligibility, LoopIteration, Placement, Priority, Summary};
use crate::plan::{self, MoveCosts};
use crate::settings::LinkDownPolicy;
use crate::sources::links::Links;
use crate::view::{Probes, VipRoles};

/// Batches bursts of Lease changes: after a main loop iteration, the next change waits this multiple of its duration,
/// up to a limit.
const DEBOUNCE_FACTOR: u32 = 3;
const MAX_DEBOUNCE: Duration = Duration::from_millis(50);

/// This host's candidates for all Leases that have VIPs.
pub struct Candidates {
    candidacy: Candidacy,
    fence: Fence,
    /// By Lease name; the main Lease has the key `None`.
    candidates: BTreeMap<Key, Candidate>,
    groups: Groups,
    standings: Mutex<LastStandings>,
    registry: Option<Registry>,
    /// `None` with etcd or `vip_strictlease`.
    group: Option<GroupTasks>,
    verified: Verified,
    /// The Leases that Service addresses are spread over.
    shared: BTreeSet<LeaseName>,
    assignment: Assignment,
    /// The configuration has changed since the Leases were last placed.
    is_placement_due: bool,
    many: SharedWatch,
    unlinked: LinkDownPolicy,
    failover_delay: Duration,
    able: bool,
    reserve: bool,
    /// Health history of this node's API server.
    server: LocalServer,
    server_part: Participation,
    preference: Preference,
    /// Time of the main loop's last iteration.
    heartbeat: watch::Receiver<Instant>,
    /// Holder and shard count advertised by the first shard, if Leases are sharded.
    first_shard: Option<watch::Receiver<Option<ShardCount>>>,
}

impl Candidates {
    /// Starts campaigning, even before the host is ready, so that a restarted agent keeps its Leases.
    ///
    /// # Errors
    /// Ownership that a previous agent left in the kernel cannot be revoked.
    pub fn new(
        config: &Config,
        candidacy: Candidacy,
        fence: Fence,
        unlinked: LinkDownPolicy,
        links: watch::Receiver<Links>,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        Self::in_group(config, candidacy, fence, unlinked, links, heartbeat, None)
    }

    /// Like [`Self::new`]. With a `group`, Leases are also kept and taken over without the API server.
    pub(crate) fn in_group(
        config: &Config,
        candidacy: Candidacy,
        fence: Fence,
        unlinked: LinkDownPolicy,
        links: watch::Receiver<Links>,
        heartbeat: watch::Receiver<Instant>,
        group: Option<GroupTasks>,
    ) -> anyhow::Result<Self> {
        fence.end_left()?;
        let all_links = links.borrow().clone();
        let many = SharedWatch::default();
        let rebalancer = candidacy.services.clone().map(Rebalancer::new);
        let first_shard = match (&candidacy.by, &candidacy.services) {
            (ElectionStore::Lease { settings, .. }, Some(ServiceElection { leases, .. }))
                if leases.number > 1 =>
            {
                Some(leases.follow(&many, &settings.server))
            }
            _ => None,
        };
        let registry = match (&candidacy.by, candidacy.registry.clone()) {
            (ElectionStore::Lease { settings, .. }, Some(registry)) => {
                let group = group.as_ref().map(|it| it.handle.clone());
                Some(Registry::start(registry, settings, config, fence.clone(), links, group))
            }
            _ => None,
        };
        let shared = candidacy.services.iter().flat_map(|it| it.leases.names()).collect();
        let mut all = Self {
            candidacy,
            fence,
            candidates: BTreeMap::new(),
            groups: Groups::default(),
            standings: Mutex::default(),
            registry,
            group,
            verified: Verified::default(),
            shared,
            assignment: Assignment { rebalancer, ..Assignment::default() },
            is_placement_due: true,
            many,
            unlinked,
            failover_delay: Duration::ZERO,
            able: true,
            reserve: false,
            server: LocalServer::default(),
            server_part: Participation::default(),
            preference: Preference::default(),
            heartbeat,
            first_shard,
        };
        all.configure(config, config);
        all.set_links(config, &all_links);
        Ok(all)
    }

    /// Like [`Self::new`], but does not probe links for legacy owners.
    #[deprecated = "elections no longer use peer probes; use `Candidates::new`"]
    pub fn start(
        config: &Config,
        candidacy: Candidacy,
        fence: Fence,
        unlinked: LinkDownPolicy,
        _probes: watch::Receiver<Probes>,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        Self::new(config, candidacy, fence, unlinked, watch::channel(Links::new()).1, heartbeat)
    }

    /// The Leases that this host must be a candidate for.
    fn wanted(&self, config: &Config) -> BTreeSet<Key> {
        let key = |lease: &LeaseName| self.candidacy.by.key(lease.clone());
        let mut wanted: BTreeSet<Key> = self.groups.by_lease.keys().cloned().collect();
        wanted.extend(self.candidacy.always.then_some(None));
        wanted.extend(config.network.dhcp.values().map(|client| client.lease.clone()));
        if self.first_shard.is_some() {
            wanted.extend(self.shared.iter().map(key));
        }
        if let Some(registry) = &self.registry {
            wanted.extend(registry.ownership.lock().leases().map(key));
        }
        wanted
    }

    /// Starts and stops candidates.
    fn sync_candidates(&mut self, config: &Config) {
        let wanted = self.wanted(config);
        for (lease, gone) in self.candidates.extract_if(.., |lease, _| !wanted.contains(lease)) {
            gone.retire();
            if lease.is_none_or(|lease| self.shared.contains(&lease)) {
                tokio::spawn(gone.stop());
            } else {
                // A legacy agent that still sees the Service would take a released Lease, and answer at once.
                gone.abandon();
            }
        }
        let mut services = None;
        for lease in wanted {
            if self.candidates.contains_key(&lease) {
                continue;
            }
            let several = self.assignment.rebalancer.as_ref().map(Rebalancer::leases);
            let mut by = self.candidacy.by.clone().for_lease(lease.as_ref(), &self.many, several);
            if let (ElectionStore::Lease { settings, .. }, Some(lease)) = (&mut by, &lease) {
                settings.service =
                    services.get_or_insert_with(|| with_leases(config)).get(lease).cloned();
            }
            let guard = self.shard_count_guard(&by);
            let registry = self.registry.as_ref().map(|it| it.handle(lease.as_ref()));
            let verified = lease.is_none().then(|| self.verified.clone());
            let roster = self.group().filter(|_| lease.is_none()).cloned();
            let writer =
                Writer::new(self.fence.clone(), guard.is_some(), registry, verified, roster);
            let fitness = (
                Carrier::new(self.unlinked),
                self.able && has_local_interface(config, lease.as_ref()),
            );
            let (heartbeat, group) = (self.heartbeat.clone(), self.group().map(AgentGroup::group));
            let candidate = Candidate::start(by, writer, guard, fitness, heartbeat, group);
            candidate.set_reserve(self.reserve);
            if lease.as_ref().is_some_and(|lease| !self.shared.contains(lease)) {
                // Defer to other nodes until `assign_leases` knows where the Pods are.
                candidate.set_participation(Participation::Waits);
            }
            self.candidates.insert(lease, candidate);
        }
    }

    fn group(&self) -> Option<&AgentGroup> {
        self.group.as_ref().map(|it| &it.handle)
    }

    fn set_links(&self, config: &Config, links: &Links) {
        if let Some(group) = self.group() {
            group.set_links(self.candidates.keys().map(Option::as_ref), config, links);
        }
    }

    fn set_participations(&self, parts: BTreeMap<LeaseName, Participation>) {
        for (lease, part) in parts {
            if let Some(candidate) = self.candidates.get(&self.candidacy.by.key(lease)) {
                candidate.set_participation(part);
            }
        }
    }

    /// The guard against `svc_leases` mismatches; `None` unless the Lease is a Service shard.
    fn shard_count_guard(&self, by: &ElectionStore) -> Option<Guard> {
        let (ElectionStore::Lease { settings, .. }, Some(rebalancer)) =
            (by, &self.assignment.rebalancer)
        else {
            return None;
        };
        let leases = rebalancer.leases();
        if !leases.names().any(|lease| lease == settings.lease) {
            return None;
        }
        let timeout = settings.timing.request();
        let inspector = ShardChecker::new(leases.clone(), settings.server.clone(), timeout);
        let is_first = settings.lease == leases.first;
        let under = self
            .first_shard
            .clone()
            .filter(|_| !is_first)
            .map(|first_shard| (leases.number, first_shard));
        Some(Guard { inspector, under })
    }

    fn assign_leases(&mut self) {
        let store = &self.candidacy.by;
        let parts = self.assignment.participations(store, |lease| {
            self.candidates.get(&store.key(lease.clone()))?.holder()
        });
        self.set_participations(parts);
    }

    /// Applies `cp_preferred_node` to the main Lease, unless this node's API server decides.
    fn prefer(&mut self, config: &Config) {
        let Some((preferred, main)) =
            config.features.preferred_node.as_ref().zip(self.candidates.get(&None))
        else {
            return;
        };
        let (holder, Placement { peers, forwards, .. }) =
            (main.holder(), &self.assignment.placement);
        let situation = Situation {
            host: self.candidacy.by.node(),
            holder: holder.as_deref(),
            is_absent: self.group().is_some_and(|group| group.misses(&preferred.name)),
            can_succeed: *forwards && peers.contains(&preferred.name),
        };
        let part = self.preference.participation(preferred, situation, Instant::now());
        main.set_participation(if self.server_part == Participation::Takes {
            part
        } else {
            self.server_part
        });
    }

    /// A warning if the current holder's `svc_leases` differs from this node's.
    fn shard_count_warning(&self) -> Option<String> {
        let number = self.assignment.rebalancer.as_ref()?.leases().number;
        let first_shard = self.first_shard.as_ref()?.borrow();
        let ShardCount { holder, number: other } =
            first_shard.as_ref().filter(|first_shard| first_shard.number != number)?;
        let who = if holder.is_empty() { "(unknown node)" } else { holder };
        Some(format!(
            "this node owns no Service addresses: it has svc_leases={number}, but their owner \
             {who} has svc_leases={other}; set the same on all nodes"
        ))
    }
}

impl Election for Candidates {
    /// Moves VIPs between Leases, and starts or stops candidates, without affecting other Leases.
    fn configure(&mut self, _before: &Config, config: &Config) {
        if let Some(group) = self.group() {
            group.configure(config);
        }
        self.groups.configure(&config.vips, self.registry.is_some());
        let (groups, none) = (self.groups.by_lease.clone(), CowSet::new());
        let vips = |lease: &Key| groups.get(lease).unwrap_or(&none);
        // A VIP ends under its old Lease before it starts under the new one.
        self.candidates.iter().for_each(|(lease, candidate)| candidate.keep_only(vips(lease)));
        if let Some(registry) = &mut self.registry {
            registry.configure(config);
        }
        if matches!(self.candidacy.by, ElectionStore::Lease { .. }) {
            self.verified.configure(vips(&None).iter());
        }

        self.assignment.own = own_leases(config, &self.shared);
        self.assignment.incumbents.configure(
            &config.vips,
            |lease| self.candidates.get(&lease.cloned())?.holder(),
            Instant::now(),
        );
        self.is_placement_due = true;

        self.sync_candidates(config);
        self.candidates
            .iter()
            .for_each(|(lease, candidate)| candidate.update_vips(vips(lease).clone()));
    }

    fn settle(&mut self, config: &Config) {
        let Some(registry) = &self.registry else { return };
        let mut ownership = registry.ownership.lock();
        ownership.refresh();
        let mut parts = ownership.companion_parts();
        drop(ownership);
        // A Service's `leaseName` must not affect who holds a Lease that others depend on.
        parts.retain(|lease, _| {
            !self.shared.contains(lease) && self.candidacy.by.key(lease.clone()).is_some()
        });
        self.set_participations(parts);
        self.sync_candidates(config);
    }

    fn standings(&self, config: &Config) -> VipRoles {
        let by_lease = self.candidates.iter().map(|(lease, it)| (lease.clone(), it.role()));
        let mut last = self.standings.lock().unwrap_or_else(PoisonError::into_inner);
        let grants = self.registry.as_ref().map(|it| it.ownership.lock().grants().clone());
        last.update(by_lease.collect(), &config.vips, grants)
    }

    fn holds(&self, lease: Option<&LeaseName>) -> bool {
        self.candidates.get(&lease.cloned()).is_some_and(Candidate::owns)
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
            notice: self.shard_count_warning().or_else(|| self.registry.as_ref()?.notice()),
            changes_in: links.min(),
        }
    }

    /// This host campaigns for a Lease only while it can serve at least one of the Lease's VIPs.
    fn set_eligibility(&mut self, config: &Config, eligibility: Eligibility<'_>) {
        // etcd needs the kernel fence, because peers take over as soon as the lease ends. A Kubernetes Lease leaves
        // the owner time to step down.
        let needs_fence = matches!(self.candidacy.by, ElectionStore::Etcd { .. });
        self.able = (eligibility.fenced || !needs_fence) && !eligibility.leaving;
        self.set_links(config, eligibility.links);
        self.follow_carriers(config, &eligibility);
    }

    fn set_priority(&mut self, config: &Config, priority: Priority<'_>) {
        // Ignore `degraded`: if all candidates were degraded, all would wait for each other.
        self.reserve = priority.catching_up;
        self.candidates.values().for_each(|candidate| candidate.set_reserve(self.reserve));
        // If all nodes announce the VIP, the health check controls each node's route instead.
        let is_elected =
            || config.routing.is_none() || !config.vips.records().any(|it| it.needs_local_server);
        let check = plan::local_server(config).filter(|_| is_elected());
        let Some((check, main)) = check.zip(self.candidates.get(&None)) else {
            return self.prefer(config);
        };
        self.group().into_iter().for_each(AgentGroup::announce_reserves);
        let situation = local_server::Situation {
            health: priority.health.get(&check),
            owns: main.owns(),
            reaches_api: self.group().is_none_or(AgentGroup::reaches_api),
            has_better_peer: self.group().and_then(AgentGroup::has_better_owner),
            check_time: check.how.period + check.how.timeout,
        };
        let part = self.server.participation(situation, Instant::now());
        if config.features.preferred_node.is_none() {
            main.set_participation(part);
        }
        if std::mem::replace(&mut self.server_part, part) != part && part == Participation::Leaves {
            warn!(
                "the local API server failed its health check; releasing the VIP to another node"
            );
        }
        self.prefer(config);
    }

    fn set_placement(&mut self, placement: Placement) {
        self.assignment.placement = placement;
        if std::mem::take(&mut self.is_placement_due) {
            self.assign_leases();
        }
    }

    fn set_move_costs(&mut self, costs: MoveCosts, failover_delay: Duration) {
        if let Some(group) = self.group() {
            group.set_move_costs(&costs, failover_delay);
        }
        self.assignment.costs = Some(costs);
        self.failover_delay = failover_delay;
    }

    fn is_verified(&self, vip: &IpAddr) -> Option<bool> {
        self.verified.get(vip)
    }

    fn set_unverified(&mut self, vips: &BTreeSet<IpAddr>) {
        self.verified.mark(|vip| !vips.contains(vip));
    }

    fn tick<'a>(&'a mut self, config: &'a Config, _ports: &'a ServicePorts) -> BoxFuture<'a, ()> {
        Box::pin(async {
            self.assign_leases();
            self.prefer(config);
        })
    }

    fn changed(&mut self, LoopIteration { began, ended }: LoopIteration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            sleep_until(ended + MAX_DEBOUNCE.min((ended - began) * DEBOUNCE_FACTOR)).await;
            let any = (!self.candidates.is_empty())
                .then(|| select_all(self.candidates.values_mut().map(|it| Box::pin(it.changed()))));
            tokio::select! {
                Some(_) = OptionFuture::from(any) => {}
                Some(()) = OptionFuture::from(self.registry.as_mut().map(Registry::changed)) => {}
                else => std::future::pending().await,
            }
        })
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            join_all(self.candidates.into_values().map(Candidate::stop)).await;
            OptionFuture::from(self.group.map(GroupTasks::stop)).await;
        })
    }
}

/// Maps each per-Service Lease name to the Service's name and UID.
fn with_leases(config: &Config) -> HashMap<LeaseName, (Arc<str>, Arc<str>)> {
    let services = config.services.values();
    let of = |it: &Arc<config::Service>| {
        (LeaseName::of_service(&it.name), (Arc::clone(&it.name.name), Arc::clone(&it.uid)))
    };
    services.map(of).collect()
}
