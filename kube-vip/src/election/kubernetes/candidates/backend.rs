//! Answers the agent's calls to its election backend.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture, join_all, select_all};
use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::{Instant, sleep_until};

use super::Candidates;
use crate::config::{Config, ServicePorts, Vip};
use crate::election::kubernetes::ElectionStore;
use crate::election::kubernetes::candidacy::{LeaseKey, MAIN_LEASE};
use crate::election::kubernetes::candidate::Candidate;
use crate::election::kubernetes::registry::Registry;
use crate::election::{Election, Eligibility, LoopIteration, Placement, Priority, Summary};
use crate::plan::{self, MoveCost, MoveCosts};
use crate::view::{Check, VipRoles};

/// Batches bursts of Lease changes: after a main loop iteration, the next change waits this multiple of its duration,
/// up to a limit.
const DEBOUNCE_FACTOR: u32 = 3;
const MAX_DEBOUNCE: Duration = Duration::from_millis(50);

impl Election for Candidates {
    /// Applies a changed configuration. If it gives an address another Lease while the holder of its old one has
    /// stopped answering, that move waits until the old Lease has failed over.
    fn configure(&mut self, before: &Config, config: &Config) {
        let has_silent_holder = |lease: Option<&LeaseName>| {
            let candidate = self.candidates.get(&lease.cloned());
            candidate.is_some_and(|candidate| candidate.has_silent_holder(&self.silent_peers))
        };
        self.postponed_moves.update(&before.vips, &config.vips, has_silent_holder, Instant::now());
        self.apply_config(config);
    }

    /// Does the election's pending work before each plan. It resumes the postponed moves of addresses between Leases.
    /// It then updates the candidates from the address registry, which records the Lease of each Service address.
    fn settle(&mut self, config: &Config) {
        self.resume_moves(config);

        let Some(registry) = &mut self.registry else { return };
        // An address that has left the configuration is tracked until its owner has given it up.
        registry.update_departures();

        // Several Services may share an address, each with its own Lease. One of those Leases decides the owner. The
        // rest are "companions", which that owner should hold too.
        let mut ownership = registry.ownership.lock();
        ownership.set_silent_peers(&self.silent_peers);
        ownership.refresh();
        let mut companion_participations = ownership.companion_parts();
        drop(ownership);

        // A Service's `leaseName` may name a shard or the main Lease, but must not affect who holds those.
        companion_participations.retain(|lease, _| {
            let is_shard_or_main =
                self.shards.contains(lease) || self.lease_key(lease) == MAIN_LEASE;
            !is_shard_or_main
        });

        self.set_participations(companion_participations);
        self.sync_candidates(config);
    }

    /// Returns this host's role for each VIP. It follows from the role for the VIP's Lease, and from which Service
    /// addresses the address registry has granted to this host.
    fn standings(&self, config: &Config) -> VipRoles {
        let mut cache = self.role_cache.lock();
        let grants = self.registry.as_ref().map(Registry::grants);

        let mut by_lease = BTreeMap::new();
        for (lease, candidate) in &self.candidates {
            by_lease.insert(lease.clone(), candidate.role());
        }
        // An address whose move to another Lease is postponed still follows its old Lease.
        let effective_config = self.postponed_moves.with_old_leases(config);
        // The cache derives the VIPs' roles, and reuses those whose inputs have not changed.
        cache.update(by_lease, &effective_config.vips, grants)
    }

    fn holds(&self, lease: Option<&LeaseName>) -> bool {
        self.candidates.get(&lease.cloned()).is_some_and(Candidate::owns)
    }

    fn departed_vips(&self) -> BTreeSet<IpAddr> {
        let Some(registry) = &self.registry else { return BTreeSet::new() };
        registry.departures.addresses()
    }

    /// The state that is common to all Leases, for planning and for the status.
    fn summary(&self) -> Summary {
        let now = Instant::now();
        // Two kinds of timer can change the state: those for a lost link, and the wait for the owner of a removed
        // address.
        let carrier_timeouts = self
            .candidates
            .values()
            .filter_map(|candidate| candidate.carrier.time_until_change(now));
        let departure_timeout =
            self.registry.as_ref().and_then(|registry| registry.departures.time_until_change(now));

        Summary {
            can_hand_over: self.candidates.values().any(Candidate::can_hand_over),
            // Whether this host holds the main Lease.
            leads: self.candidates.get(&MAIN_LEASE).map(Candidate::owns),
            // An epoch counts how often a Lease has changed hands, so the first owner's is zero.
            first_epoch: 0,
            // All hosts build their load balancing tables from the same seed.
            seed: Some(plan::seed(self.candidacy.seed.as_bytes())),
            notice: self.shard_count_warning().or_else(|| self.registry.as_ref()?.notice()),
            changes_in: carrier_timeouts.chain(departure_timeout).min(),
        }
    }

    /// Decides for each Lease whether this host may own it: the host must not be leaving, and needs a working interface
    /// for at least one of the Lease's VIPs.
    fn set_eligibility(&mut self, config: &Config, eligibility: Eligibility<'_>) {
        // With etcd, peers take over as soon as the lease ends, so the kernel must enforce the deadline. A Kubernetes
        // Lease leaves the owner time to step down.
        let uses_etcd = matches!(self.candidacy.store(), ElectionStore::Etcd { .. });
        let kernel_enforces_deadline = eligibility.fenced;
        self.is_eligible = (kernel_enforces_deadline || !uses_etcd) && !eligibility.leaving;

        // An address whose move to another Lease is postponed still counts for its old Lease.
        let config = &*self.postponed_moves.with_old_leases(config);
        self.set_links(config, eligibility.links);
        // Combine `is_eligible` with the state of each Lease's interfaces, and tell its candidate.
        self.update_lease_eligibility(config, &eligibility);
    }

    fn set_unreachable(&mut self, checks: BTreeSet<Check>) {
        self.unreachable = checks;
    }

    fn set_silent_peers(&mut self, peers: BTreeSet<String>) {
        self.silent_peers = peers;
    }

    /// Makes this host defer to others in all elections while it is `catching_up`, that is, still lacks the owner's
    /// flows. Also applies the local API server's health and the preferred node to the main Lease.
    fn set_priority(&mut self, config: &Config, priority: Priority<'_>) {
        // `priority.degraded` (no eBPF) is ignored: in a cluster without eBPF, all hosts would defer to each other.
        self.defers_to_others = priority.catching_up;
        for candidate in self.candidates.values() {
            candidate.set_defers_to_others(self.defers_to_others);
        }

        self.apply_server_health(config, priority);
        self.apply_preference(config);
    }

    /// Stores the inputs for placing Service Leases on nodes. After a configuration change, the Leases are placed at
    /// once instead of at the next tick.
    fn set_placement(&mut self, placement: Placement) {
        self.assignment.placement = placement;
        if std::mem::take(&mut self.is_placement_due) {
            self.assign_leases();
        }
    }

    fn set_move_costs(&mut self, costs: MoveCosts, failover_delay: Duration) {
        if let Some(group) = self.agent_group() {
            group.set_move_costs(&costs, failover_delay);
        }
        self.assignment.costs = Some(costs);
        self.failover_delay = failover_delay;
    }

    /// Prepares for a shutdown after which the agent may soon be back. It marks the Leases whose move would end
    /// connections through the service proxy. This host keeps those for the failover delay instead of releasing them.
    fn expect_restart(&mut self, config: &Config) {
        let Some(costs) = &self.assignment.costs else { return };

        // Keeping a Lease for a restart needs the API server, so no Lease may currently be owned without it.
        let owns_all_through_api = self.agent_group().is_some_and(|group| {
            let leases_owned_without_api = group.report().kept;
            leases_owned_without_api == 0
        });
        // The fence must be able to end the ownership in the kernel early, in case the agent does not come back.
        if self.failover_delay.is_zero() || !owns_all_through_api || !self.fence.can_shorten() {
            return;
        }

        // A Lease with a routed VIP is released anyway, because the route ends with the agent that announces it.
        let routed_vips = config.vips.records().filter(|vip| vip.is_routed());
        let routed_leases: BTreeSet<_> = routed_vips.map(Vip::lease).collect();

        for (lease, candidate) in &mut self.candidates {
            let is_proxied = matches!(costs.get(lease), Some(MoveCost::ProxiedPort(_)));
            if is_proxied && candidate.owns() && !routed_leases.contains(&lease.as_ref()) {
                candidate.restart_grace = Some(self.failover_delay);
            }
        }
    }

    /// Whether `vip` has passed conflict detection on some node. `None` if the main Lease does not track this address.
    fn is_verified(&self, vip: &IpAddr) -> Option<bool> {
        self.verified.get(vip)
    }

    /// Records that all of the main Lease's VIPs except `vips` have passed conflict detection on this host.
    fn set_unverified(&mut self, vips: &BTreeSet<IpAddr>) {
        self.verified.mark_passed(|vip| !vips.contains(vip));
    }

    fn tick<'a>(&'a mut self, config: &'a Config, _ports: &'a ServicePorts) -> BoxFuture<'a, ()> {
        Box::pin(async {
            self.assign_leases();
            self.apply_preference(config);
        })
    }

    /// Waits until the state of a Lease or of the address registry has changed. It first pauses in proportion to the
    /// last main loop iteration, so that a burst of changes is handled at once.
    fn changed(&mut self, LoopIteration { began, ended }: LoopIteration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let debounce = MAX_DEBOUNCE.min((ended - began) * DEBOUNCE_FACTOR);
            sleep_until(ended + debounce).await;

            let registry_changed =
                OptionFuture::from(self.registry.as_mut().map(Registry::changed));
            tokio::select! {
                () = any_changed(&mut self.candidates) => {}
                Some(()) = registry_changed => {}
            }
        })
    }

    fn stop(self: Box<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            join_all(self.candidates.into_values().map(Candidate::stop)).await;
            if let Some(group) = self.group {
                group.stop().await;
            }
        })
    }
}

/// Waits until the state of any candidate has changed. Cancel safe.
async fn any_changed(candidates: &mut BTreeMap<LeaseKey, Candidate>) {
    if candidates.is_empty() {
        return std::future::pending().await;
    }

    let changes = candidates.values_mut().map(|candidate| Box::pin(candidate.changed()));
    select_all(changes).await;
}
