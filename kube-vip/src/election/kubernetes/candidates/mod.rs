//! The Lease and etcd election backend, which runs one candidate per Lease.

mod backend;
mod links;
mod main_lease;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::Participation;
use kube_vip_kubernetes::lease::{LeaseName, ShardChecker, ShardCount, SharedWatch};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use self::links::has_local_interface;
use super::assignment::Assignment;
use super::candidacy::{LeaseKey, MAIN_LEASE};
use super::candidate::{Candidate, RequiredCount, ShardGuard};
use super::group::{AgentGroup, GroupTasks};
use super::groups::{LeaseVips, RoleCache};
use super::locality::dedicated_leases;
use super::postponed::PostponedMoves;
use super::preference::Preference;
use super::rebalance::Rebalancer;
use super::registry::Registry;
use super::verified::Verified;
use super::writer::OwnershipWriter;
use super::{Candidacy, ElectionStore};
use crate::config::Config;
use crate::drivers::dataplane::Fence;
use crate::election::Election as _;
use crate::election::carrier::Carrier;
use crate::election::local_server::LocalServer;
use crate::settings::LinkDownPolicy;
use crate::sources::kubernetes::balancers::TakenLeases;
use crate::sources::links::Links;
use crate::view::Check;

/// This host's candidates for all Leases that have VIPs.
pub struct Candidates {
    candidacy: Candidacy,
    fence: Fence,
    /// By Lease name; the main Lease has the key `None`.
    candidates: BTreeMap<LeaseKey, Candidate>,
    lease_vips: LeaseVips,
    role_cache: Mutex<RoleCache>,
    registry: Option<Registry>,
    /// `None` with etcd or `vip_strictlease`.
    group: Option<GroupTasks>,
    verified: Verified,
    /// The Leases that Service addresses are spread over.
    shards: BTreeSet<LeaseName>,
    assignment: Assignment,
    postponed_moves: PostponedMoves,
    /// The configuration has changed since the Leases were last placed.
    is_placement_due: bool,
    shared_watch: SharedWatch,
    link_down_policy: LinkDownPolicy,
    failover_delay: Duration,
    is_eligible: bool,
    /// Other hosts get a head start for all Leases.
    defers_to_others: bool,
    /// Health history of this node's API server.
    server_history: LocalServer,
    /// The checks whose backend accepts no connections.
    unreachable: BTreeSet<Check>,
    silent_peers: BTreeSet<String>,
    /// How the health of this node's API server lets it compete for the main Lease.
    health_check_verdict: Participation,
    preference: Preference,
    /// Time of the main loop's last iteration.
    heartbeat: watch::Receiver<Instant>,
    /// Holder and shard count advertised by the first shard, if Leases are sharded.
    advertised_shard_count: Option<watch::Receiver<Option<ShardCount>>>,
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
        link_down_policy: LinkDownPolicy,
        links: watch::Receiver<Links>,
        heartbeat: watch::Receiver<Instant>,
    ) -> anyhow::Result<Self> {
        Self::in_group(config, candidacy, fence, link_down_policy, links, heartbeat, None)
    }

    /// Creates the election like [`Self::new`], with an optional `group` through which the agents talk to each other
    /// directly. They can then keep and take over Leases while the API server is down.
    pub(crate) fn in_group(
        config: &Config,
        candidacy: Candidacy,
        fence: Fence,
        link_down_policy: LinkDownPolicy,
        links: watch::Receiver<Links>,
        heartbeat: watch::Receiver<Instant>,
        group: Option<GroupTasks>,
    ) -> anyhow::Result<Self> {
        // Revoke the ownership that a previous agent has left in the kernel.
        fence.end_left()?;

        let all_links = links.borrow().clone();
        let shared_watch = SharedWatch::default();
        let rebalancer = candidacy.services.clone().map(Rebalancer::new);
        let shards =
            candidacy.services.iter().flat_map(|services| services.leases.names()).collect();

        let advertised_shard_count = watch_shard_count(&candidacy, &shared_watch);
        let store = candidacy.store();
        let mut registry = None;
        if let ElectionStore::Lease { settings: main_settings, .. } = store
            && let Some(registry_settings) = candidacy.registry.clone()
        {
            let group = group.as_ref().map(|tasks| tasks.handle.clone());
            registry = Some(Registry::start(
                registry_settings,
                main_settings,
                config,
                fence.clone(),
                links,
                group,
            ));
        }

        let mut candidates = Self {
            candidacy,
            fence,
            candidates: BTreeMap::new(),
            lease_vips: LeaseVips::default(),
            role_cache: Mutex::default(),
            registry,
            group,
            verified: Verified::default(),
            shards,
            assignment: Assignment { rebalancer, ..Assignment::default() },
            postponed_moves: PostponedMoves::default(),
            is_placement_due: true,
            shared_watch,
            link_down_policy,
            failover_delay: Duration::ZERO,
            is_eligible: true,
            defers_to_others: false,
            server_history: LocalServer::default(),
            unreachable: BTreeSet::new(),
            silent_peers: BTreeSet::new(),
            health_check_verdict: Participation::default(),
            preference: Preference::default(),
            heartbeat,
            advertised_shard_count,
        };

        // Start the candidates. There is no previous configuration, so the current one stands in for it.
        candidates.configure(config, config);
        candidates.set_links(config, &all_links);
        Ok(candidates)
    }

    /// The key of `lease` in the map of candidates: its name, or `None` for the main Lease.
    fn lease_key(&self, lease: &LeaseName) -> LeaseKey {
        self.candidacy.store().key(lease.clone())
    }

    /// Applies `config`: moves VIPs between Leases, and starts or stops candidates, without affecting other Leases. An
    /// address whose move is postponed stays with its old Lease.
    fn apply_config(&mut self, config: &Config) {
        let config = &*self.postponed_moves.with_old_leases(config);
        if let Some(group) = self.agent_group() {
            group.configure(config);
        }
        let has_registry = self.registry.is_some();
        // Regroup the VIPs by Lease.
        self.lease_vips.configure(&config.vips, has_registry);

        // A VIP ends under its old Lease before it starts under the new one.
        for (lease, candidate) in &self.candidates {
            candidate.keep_only(&self.lease_vips.vips_of(lease));
        }
        if let Some(registry) = &mut self.registry {
            registry.configure(config);
        }

        // The main Lease records which of its VIPs have passed conflict detection, so track those VIPs.
        let uses_kubernetes_leases = matches!(self.candidacy.store(), ElectionStore::Lease { .. });
        if uses_kubernetes_leases {
            let main_vips = self.lease_vips.vips_of(&MAIN_LEASE);
            self.verified.configure(main_vips.iter());
        }
        // Update the inputs for deciding which node should hold each Service Lease.
        self.update_assignment(config);

        self.sync_candidates(config);
        for (lease, candidate) in &self.candidates {
            candidate.update_vips(self.lease_vips.vips_of(lease));
        }
    }

    /// Updates the inputs for choosing each Service Lease's node: the Lease's node rules, and the current owners of the
    /// addresses that have moved to it.
    ///
    /// Must run while the candidates of the previous configuration still exist, because they know those owners.
    fn update_assignment(&mut self, config: &Config) {
        self.assignment.dedicated_leases = dedicated_leases(config, &self.shards);
        self.assignment.previous_owners.configure(
            &config.vips,
            |lease| self.candidates.get(&lease.cloned())?.holder(),
            Instant::now(),
        );
        self.is_placement_due = true;
    }

    /// Completes the moves of addresses to other Leases that were postponed because their owner had stopped answering.
    ///
    /// The address registry frees such an address only when its old Lease is taken over or expires, and a takeover is
    /// faster. So a move proceeds once the election for the old Lease (its `candidate`) has a live owner again, or
    /// after a timeout.
    fn resume_moves(&mut self, config: &Config) {
        if self.postponed_moves.is_empty() {
            return;
        }

        let grants = self.registry.as_ref().map(Registry::grants);
        let has_live_owner = |address: &IpAddr, old_lease: Option<&LeaseName>| {
            let key: LeaseKey = old_lease.cloned();
            let Some(candidate) = self.candidates.get(&key) else {
                return false;
            };
            if candidate.owns() {
                // This host answers for the address only once the address registry, if any, has granted it.
                grants.as_ref().is_none_or(|grants| grants.contains_key(address))
            } else {
                candidate.is_held_by_live_peer(&self.silent_peers)
            }
        };

        let is_any_resumed = self.postponed_moves.resume(has_live_owner, Instant::now());

        if is_any_resumed {
            self.apply_config(config);
        }
    }

    /// The Leases for which this host must campaign: those that have VIPs or DHCP clients, all shards, and those that
    /// the address registry needs. As a side effect, the registry notes whether it must watch for a peer's handover.
    fn wanted_leases(&mut self, config: &Config) -> BTreeSet<LeaseKey> {
        let mut wanted: BTreeSet<LeaseKey> = self.lease_vips.by_lease.keys().cloned().collect();
        let needs_main_even_without_vips = self.candidacy.always;
        if needs_main_even_without_vips {
            wanted.insert(MAIN_LEASE);
        }
        wanted.extend(config.network.dhcp.values().map(|client| client.lease.clone()));

        let is_sharded = self.advertised_shard_count.is_some();
        if is_sharded {
            wanted.extend(self.shards.iter().map(|lease| self.lease_key(lease)));
        }
        if let Some(registry) = &self.registry {
            wanted.extend(registry.ownership.lock().leases().map(|lease| self.lease_key(lease)));
        }

        // An unused Lease is still needed while a peer claims an address under it, in case that peer dies.
        if let Some(registry) = &mut self.registry {
            let unused = self.candidates.keys().filter(|lease| !wanted.contains(lease));
            let awaited = registry.track_pending_handovers(unused);
            wanted.extend(awaited);
        }

        // Leave the shards' Leases alone if another load balancer in the cluster uses them.
        let are_shards_taken = TakenLeases::of(config).services;
        if are_shards_taken {
            for lease in &self.shards {
                wanted.remove(&self.lease_key(lease));
            }
        }
        wanted
    }

    /// Starts a candidate for each Lease that `config` newly needs, and stops those that are no longer needed. The main
    /// Lease has the key `None`.
    fn sync_candidates(&mut self, config: &Config) {
        let wanted = self.wanted_leases(config);
        self.stop_unwanted(&wanted);

        // The index of Services is built only if a new candidate needs it.
        let mut service_index = None;
        for lease in wanted {
            if self.candidates.contains_key(&lease) {
                continue;
            }

            // A store has the backend and the settings of one election. Derive this Lease's from the main Lease's.
            let main_store = self.candidacy.store().clone();
            let shards = self.assignment.rebalancer.as_ref().map(Rebalancer::shards);
            let mut store = main_store.for_lease(lease.as_ref(), &self.shared_watch, shards);
            // A Service's own Lease names the Service, so that Kubernetes deletes the two together.
            if let ElectionStore::Lease { settings, .. } = &mut store
                && let Some(lease) = &lease
            {
                let services = service_index.get_or_insert_with(|| services_by_lease(config));
                settings.service = services.get(lease).cloned();
            }

            let candidate = self.start_candidate(config, store, lease.as_ref());
            self.candidates.insert(lease, candidate);
        }
    }

    /// Stops the candidates whose Lease is not `wanted`. The main Lease and the shards are released; per-Service Leases
    /// are left to expire.
    fn stop_unwanted(&mut self, wanted: &BTreeSet<LeaseKey>) {
        let unwanted = self.candidates.extract_if(.., |lease, _| !wanted.contains(lease));
        for (lease, candidate) in unwanted {
            candidate.withdraw_all_vips();

            // The main Lease has the key `None`.
            let is_main_or_shard = lease.is_none_or(|lease| self.shards.contains(&lease));
            if is_main_or_shard {
                tokio::spawn(candidate.stop());
            } else {
                // A released Lease would go to any Go kube-vip that still sees the Service, and that
                // agent would answer for the address at once.
                candidate.stop_without_release();
            }
        }
    }

    /// Starts campaigning for `lease`, with the election settings in `store`. `None` is the main Lease.
    fn start_candidate(
        &self,
        config: &Config,
        store: ElectionStore,
        lease: Option<&LeaseName>,
    ) -> Candidate {
        let shard_guard = self.shard_count_guard(&store);
        let needs_shard_check = shard_guard.is_some();
        let ownership_writer = self.new_ownership_writer(lease, needs_shard_check);
        let carrier_history = Carrier::new(self.link_down_policy);
        let is_eligible = self.is_eligible && has_local_interface(config, lease);
        let heartbeat = self.heartbeat.clone();
        let group = self.agent_group().map(AgentGroup::shared_group);

        let candidate = Candidate::start(
            store,
            ownership_writer,
            shard_guard,
            carrier_history,
            is_eligible,
            heartbeat,
            group,
        );
        candidate.set_defers_to_others(self.defers_to_others);

        // `assign_leases` has not yet chosen a node for the Lease of a single Service or pool. Until it has, wait for
        // other nodes to take that Lease first.
        let is_dedicated = lease.is_some_and(|lease| !self.shards.contains(lease));
        if is_dedicated {
            candidate.set_participation(Participation::Waits);
        }
        candidate
    }

    /// Creates the writer that passes the ownership of `lease` to the kernel and the address registry. If
    /// `needs_shard_check`, the VIPs stay disabled after each acquisition until the number of shards has been checked.
    fn new_ownership_writer(
        &self,
        lease: Option<&LeaseName>,
        needs_shard_check: bool,
    ) -> OwnershipWriter {
        let fence = self.fence.clone();
        let registry = self.registry.as_ref().map(|registry| registry.handle(lease));

        // Only the main Lease carries two lists: the VIPs that have passed conflict detection, and the group's agents.
        let is_main = lease.is_none();
        let verified_vips = is_main.then(|| self.verified.clone());
        let group = if is_main { self.agent_group().cloned() } else { None };
        OwnershipWriter::new(fence, needs_shard_check, registry, verified_vips, group)
    }

    /// The connection to the other agents, which lets elections work without the API server.
    fn agent_group(&self) -> Option<&AgentGroup> {
        self.group.as_ref().map(|tasks| &tasks.handle)
    }

    fn set_links(&self, config: &Config, links: &Links) {
        if let Some(group) = self.agent_group() {
            group.set_links(self.candidates.keys().map(Option::as_ref), config, links);
        }
    }

    /// Tells each Lease's candidate whether to compete for it, to give other nodes a head start, or to release it.
    fn set_participations(&self, participations: BTreeMap<LeaseName, Participation>) {
        for (lease, participation) in participations {
            if let Some(candidate) = self.candidates.get(&self.candidacy.store().key(lease)) {
                candidate.set_participation(participation);
            }
        }
    }

    /// Creates the checks that prevent two owners of an address when nodes disagree about `svc_leases`. That is the
    /// number of Leases (shards) over which the Service addresses are spread. Returns `None` unless the Lease in
    /// `store` is a shard.
    fn shard_count_guard(&self, store: &ElectionStore) -> Option<ShardGuard> {
        let ElectionStore::Lease { settings, .. } = store else { return None };
        let leases = self.assignment.rebalancer.as_ref()?.shards();
        if !leases.names().any(|lease| lease == settings.lease) {
            return None;
        }

        let timeout = settings.timing.request();
        let checker = ShardChecker::new(leases.clone(), settings.server.clone(), timeout);

        // Any shard but the first may be held only while the first one advertises this host's number of shards.
        let required_count = match &self.advertised_shard_count {
            Some(advertised) if settings.lease != leases.first => {
                Some(RequiredCount { own: leases.number, advertised: advertised.clone() })
            }
            _ => None,
        };
        Some(ShardGuard { checker, required_count })
    }

    /// Decides for each Service Lease whether this host takes, waits for or leaves it (its participation), and tells
    /// its candidate.
    fn assign_leases(&mut self) {
        // Even a node of last resort, such as a cordoned one, is a better owner than a peer that is silent or has lost
        // the API server.
        let unfit = self.unfit_peers();
        if let Some(rebalancer) = &mut self.assignment.rebalancer {
            rebalancer.unfit_peers = unfit;
        }

        let store = self.candidacy.store();
        let current_holder = |lease: &LeaseName| {
            let map_key = store.key(lease.clone());
            self.candidates.get(&map_key)?.holder()
        };
        let participations = self.assignment.participations(store, current_holder);
        self.set_participations(participations);
    }

    /// The peers that this node must not hand its Leases to, because they are silent or have lost the API server.
    ///
    /// The set is empty unless this node should own addresses only as a last resort, for example because it is
    /// cordoned. Only such a node stands back for all of its peers.
    fn unfit_peers(&self) -> BTreeSet<String> {
        let is_last_resort =
            self.assignment.rebalancer.as_ref().is_some_and(Rebalancer::is_last_resort);
        if !is_last_resort {
            return BTreeSet::new();
        }
        let Some(group) = self.agent_group() else { return BTreeSet::new() };

        let mut peers = self.assignment.placement.peers.clone();
        peers.retain(|peer| self.silent_peers.contains(peer) || group.peer_lacks_api(peer));
        peers
    }

    /// A warning if the holder of the first shard uses another number of shards (`svc_leases`) than this node.
    fn shard_count_warning(&self) -> Option<String> {
        let number = self.assignment.rebalancer.as_ref()?.shards().number;
        let first_shard = self.advertised_shard_count.as_ref()?.borrow();
        let ShardCount { holder, number: other } = first_shard.as_ref()?;
        if *other == number {
            return None;
        }

        let who = if holder.is_empty() { "(unknown node)" } else { holder };
        Some(format!(
            "this node owns no Service addresses: it has svc_leases={number}, but their owner \
             {who} has svc_leases={other}; set the same on all nodes"
        ))
    }
}

/// Starts watching the number of shards that the first shard's Lease advertises. `None` unless this host spreads the
/// Service addresses over several Kubernetes Leases.
fn watch_shard_count(
    candidacy: &Candidacy,
    shared_watch: &SharedWatch,
) -> Option<watch::Receiver<Option<ShardCount>>> {
    let ElectionStore::Lease { settings: main, .. } = candidacy.store() else { return None };
    let shards = &candidacy.services.as_ref()?.leases;
    if shards.number <= 1 {
        return None;
    }
    Some(shards.follow(shared_watch, &main.server))
}

/// Maps each per-Service Lease name to the Service's name and UID.
fn services_by_lease(config: &Config) -> HashMap<LeaseName, (Arc<str>, Arc<str>)> {
    let mut services = HashMap::new();
    for service in config.services.values() {
        let name = Arc::clone(&service.name.name);
        let uid = Arc::clone(&service.uid);
        services.insert(LeaseName::of_service(&service.name), (name, uid));
    }
    services
}
