//! Starts and connects the observers of links, next hops, peers and backend health.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::lease::Liveness;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, timeout};

use crate::config::{Config, Peer, ServicePorts};
use crate::drivers::peers::OwnerReadiness;
use crate::election::kubernetes::group::Connections;
use crate::plan::delivery::DeliveryPolicy;
use crate::plan::{self, Pace};
use crate::sources::arp_flux::{self, FluxProbe};
use crate::sources::firewall::{self, Balanced};
use crate::sources::health::saved::{SavedVerdicts, Verdicts};
use crate::sources::health::{Checks, Healths};
use crate::sources::links::{self, Links};
use crate::sources::neighbours::{self, Hops};
use crate::sources::probes::saved::SavedPaths;
use crate::sources::probes::{self, Notifier};
use crate::sources::routes;
use crate::sources::routes::unrouted::{self, Unrouted};
use crate::sources::service_proxy;
use crate::view::firewall::Firewall;
use crate::view::{DeadLinks, Hop, Probe, Probes, StatefulPaths, Targets, View};

/// Time allowed for the kernel to resolve reachable peers.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(100);

/// Slightly more than the prober needs to find a new peer silent.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_millis(800);

/// How long the start waits for the first results of health checks, so that the first tables are right.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_millis(300);

/// Each source's output channel, and the input channel that selects its targets.
pub(super) struct Sources {
    pub(super) links: watch::Receiver<Links>,
    pub(super) hops: watch::Receiver<Hops>,
    destinations: watch::Sender<BTreeSet<IpAddr>>,
    pub(super) probes: watch::Receiver<Probes>,
    pub(super) stateful_paths: watch::Receiver<StatefulPaths>,
    saved_paths: SavedPaths,
    /// Paths are tested before the first Service needs them.
    pub(super) expects_services: bool,
    targets: watch::Sender<Targets>,
    pub(super) detector: probes::Inputs,
    pub(super) notifier: Notifier,
    /// The peer port, if the election listens there even without peers to probe.
    election_port: Option<u16>,
    pub(super) liveness: watch::Receiver<BTreeMap<IpAddr, Liveness>>,
    pub(super) down: watch::Receiver<BTreeMap<IpAddr, Instant>>,
    pub(super) dead_links: watch::Receiver<DeadLinks>,
    pub(super) health: watch::Receiver<Healths>,
    pub(super) checks: Checks,
    saved_verdicts: SavedVerdicts,
    /// Backends that the owner has excluded, with Lease election.
    pub(super) owner_readiness: watch::Receiver<OwnerReadiness>,
    /// The other interfaces that answer ARP on an uplink's segment.
    pub(super) arp_flux: watch::Receiver<BTreeSet<String>>,
    flux_probe: watch::Sender<FluxProbe>,
    /// Host filter rules that name a balanced VIP.
    pub(super) firewall: watch::Receiver<firewall::Report>,
    pub(super) firewall_rules: watch::Receiver<Arc<Firewall>>,
    planned_rules: watch::Sender<firewall::Planned>,
    balanced: watch::Sender<Balanced>,
    pub(super) has_service_proxy: watch::Receiver<bool>,
    pub(super) unrouted: watch::Receiver<Unrouted>,
    /// Notified when a feature has a new observation.
    pub(super) features: Arc<Notify>,
}

impl Sources {
    /// Starts the background tasks that every agent needs to observe its surroundings: interfaces, next hops and probes
    /// of the peers. The channels of the optional ones hold a default value until those are started.
    pub(super) async fn start(config: &Config, ports: &ServicePorts) -> anyhow::Result<Self> {
        // Create the tasks' inputs. First come the addresses whose next hops are needed.
        let destinations = watch::Sender::new(plan::wanted(config, ports));
        let checks = Checks::default();
        // The interfaces to test for ARP flux.
        let flux_probe = watch::Sender::default();
        // The frontends to check against the firewall.
        let balanced = watch::Sender::default();

        // The inputs of the failure detector: the peers to probe, and the blocked paths that the previous agent has
        // saved.
        let targets = watch::Sender::default();
        let saved_paths = SavedPaths::read(&config.instance);
        let mut detector_inputs = probes::Inputs::new(targets.subscribe());
        detector_inputs.inherited.clone_from(saved_paths.blockages());

        // The failure detector's outputs: the paths with a stateful firewall, each host's ping state, and the hosts
        // that have stopped answering ping.
        let results = probes::Results::default();
        let stateful_paths = results.stateful_paths.subscribe();
        let liveness = results.liveness.subscribe();
        let down = results.down.subscribe();

        // Start the tasks that watch the interfaces, resolve next hops and probe the peers. Next hops are probed less
        // often if the cluster's `pace` or the ping results allow it.
        let links = links::follow().await?;
        let peers = neighbours::Peers {
            pace: detector_inputs.pace.subscribe(),
            liveness: liveness.clone(),
        };
        let hops = neighbours::follow_paced(destinations.subscribe(), peers).await?;
        // `notifier` tells the peers when this agent starts and stops.
        let (probes, notifier) =
            probes::start(detector_inputs.clone(), results, links.clone(), hops.clone());

        Ok(Self {
            links,
            hops,
            dead_links: unstarted_source(),
            destinations,
            probes,
            stateful_paths,
            saved_paths,
            expects_services: false,
            targets,
            detector: detector_inputs,
            notifier,
            election_port: None,
            liveness,
            down,
            health: checks.subscribe(),
            saved_verdicts: SavedVerdicts::of(&config.instance),
            checks,
            owner_readiness: unstarted_source(),
            arp_flux: arp_flux::follow(flux_probe.subscribe()),
            flux_probe,
            firewall: unstarted_source(),
            firewall_rules: unstarted_source(),
            planned_rules: watch::Sender::default(),
            balanced,
            features: Arc::default(),
            unrouted: unstarted_source(),
            has_service_proxy: unstarted_source(),
        })
    }

    /// Requests next-hop resolution for peers and backends.
    pub(super) fn resolve(&self, config: &Config, ports: &ServicePorts) {
        let addresses_to_resolve = plan::wanted(config, ports);
        send_if_changed(&self.destinations, addresses_to_resolve);
    }

    /// Starts watching the host's firewall rules. If `affects_plan` is false, the rules are read only once something is
    /// balanced, and merely cause warnings.
    pub(super) async fn watch_firewall(&mut self, affects_plan: bool) {
        // One task reads the host's rules into `firewall_rules`. A second one checks rules against the frontends, and
        // reports to `firewall`.
        let frontends = self.balanced.subscribe();
        if affects_plan {
            self.firewall_rules = firewall::follow_rules().await;

            // The plan adapts to the rules, so check its copy of them, which says how it has adapted.
            self.firewall = firewall::follow_planned(frontends, self.planned_rules.subscribe());
        } else {
            self.firewall_rules = firewall::follow_rules_once_needed(frontends.clone());

            // The plan ignores the rules, so check them as they were read.
            self.firewall = firewall::follow_planned(frontends, self.firewall_rules.clone());
        }
    }

    pub(super) async fn watch_routes(&mut self) -> anyhow::Result<()> {
        self.unrouted = routes::follow(unrouted::read).await?;
        Ok(())
    }

    /// Starts detecting a service proxy such as kube-proxy.
    pub(super) fn look_for_service_proxy(&mut self, server: Access) {
        self.has_service_proxy = service_proxy::follow(server);
    }

    /// Probes the uplinks' segments for other interfaces of this host that answer ARP.
    pub(super) fn look_for_arp_flux(&self, uplinks: &[&String]) {
        send_if_changed(&self.flux_probe, FluxProbe::of(uplinks, &self.links.borrow()));
    }

    /// Sets the peers to probe, and whether the paths to them are tested with TCP too.
    pub(super) fn set_probe_targets(&self, config: &Config, mut targets: Targets) {
        // The election shares the prober's socket. Give the prober an address and a port, so that the socket stays open
        // even without peers to probe.
        if targets.peers.is_empty()
            && let Some(port) = self.election_port
        {
            targets.from.clone_from(&config.local_peer.addresses);
            targets.port = port;
        }

        // Paths that may carry TCP are tested for stateful firewalls, unless WireGuard is in use.
        let has_services_and_paths = !config.services.is_empty() && !targets.paths.is_empty();
        let has_tcp_balancers = plan::may_forward_tcp(config);
        let paths_may_carry_tcp =
            self.expects_services || has_tcp_balancers || has_services_and_paths;
        send_if_changed(
            &self.detector.tests_tcp,
            paths_may_carry_tcp && config.wireguard.is_none(),
        );
        send_if_changed(&self.targets, targets);
    }

    /// Sends a confirmation to each peer that has announced its shutdown: this host no longer forwards to it. `view`
    /// must have been applied.
    pub(super) fn confirm_departures(&self, view: &View) {
        let departed_peers = view.probes.iter().filter(|(_, probe)| **probe == Probe::Left);
        send_if_changed(
            &self.detector.departed,
            departed_peers.map(|(address, _)| *address).collect(),
        );
    }

    /// Asks the failure detector to probe these hosts at once. They have just come back after an outage.
    pub(super) fn request_immediate_probes(&self, returned: probes::Returned) {
        send_if_changed(&self.detector.returned, returned);
    }

    /// Starts probing the peers, and waits at most [`FIRST_PROBE_TIMEOUT`] for the results.
    ///
    /// The wait is needed because the plan forwards to a peer that has no result yet. If that peer runs no eBPF
    /// programs, its kernel would reset the forwarded connections.
    pub(super) async fn start_probes(&mut self, view: &View) {
        // Probes also tell the peers which frontends this host serves. That is not known yet, which `None` stands for.
        let targets = Targets { served: None, ..plan::targets(view, &plan::DataPlane::default()) };
        let count = targets.peers.len();
        self.set_probe_targets(&view.config, targets);

        let results = self.probes.wait_for(|probes| {
            probes.len() == count && probes.values().all(|probe| *probe != Probe::Pending)
        });
        drop(timeout(FIRST_PROBE_TIMEOUT, results).await);
    }

    pub(super) fn pace(&self) -> watch::Ref<'_, Pace> {
        self.detector.pace.borrow()
    }

    pub(super) fn set_pace(&self, pace: Pace) {
        send_if_changed(&self.detector.pace, pace);
    }

    /// Sets the hosts to which the failure detector sends heartbeats.
    ///
    /// If clients send their traffic to this host, all of `hosts` are checked at the full rate. Otherwise only the
    /// `suspects` are, and the rest get fewer heartbeats.
    pub(super) fn set_heartbeat_targets(
        &self,
        hosts: BTreeSet<IpAddr>,
        receives_clients: bool,
        suspects: &BTreeSet<IpAddr>,
    ) {
        let at_full_rate = if receives_clients { hosts.clone() } else { &hosts & suspects };

        // `for_tables` has the full-rate hosts that the load balancing tables need; the election has a set of its own.
        self.detector.heartbeats.send_if_modified(|wanted| {
            let has_changed = wanted.for_tables != at_full_rate || wanted.background != hosts;
            wanted.for_tables = at_full_rate;
            wanted.background = hosts;
            has_changed
        });
    }

    /// Returns the channels through which the Lease election talks to the other agents on `port` and observes the
    /// network. With them, VIPs keep an owner while the API server is down.
    ///
    /// If another agent answers for VIPs that this host owns, they are sent to `contested_vips`.
    pub(super) fn open_group_channels(
        &mut self,
        port: u16,
        contested_vips: mpsc::Sender<Vec<IpAddr>>,
    ) -> Connections {
        self.election_port = Some(port);
        let dead_links = watch::Sender::default();
        self.dead_links = dead_links.subscribe();

        // The election shares the failure detector's socket, and gets all datagrams but the detector's own. `notifier`
        // is a handle to that socket.
        Connections {
            dead_links,
            messages: self.detector.messages.clone(),
            links: self.links.clone(),
            hops: self.hops.clone(),
            datagrams: self.notifier.non_probe_datagrams(),
            heartbeats: self.detector.heartbeats.clone(),
            liveness: self.liveness.clone(),
            contested: contested_vips,
        }
    }

    /// Asks the firewall watcher to check the host's filter rules against the new plan. That check runs in the
    /// background, so the returned warnings are those of its last run.
    pub(super) fn check_firewall(&self, view: &View, desired: &plan::Desired) -> Vec<String> {
        let planned = firewall::Planned {
            firewall: view.firewall().cloned().unwrap_or_default(),
            policy: DeliveryPolicy::of(view),
            // A route may shut out a network of clients. Warn of that only if a service proxy runs here, because the
            // route would have taken effect with that proxy.
            route_ban: self.unrouted.borrow().banned.filter(|_| view.has_service_proxy),
        };
        send_if_changed(&self.planned_rules, planned);

        // `view.forwards` is set only with the nftables data plane.
        let by_nftables = view.forwards.is_some();
        let frontends = desired.dataplane.frontends.clone();
        send_if_changed(&self.balanced, Balanced { frontends, by_nftables });
        self.firewall.borrow().warnings.values().cloned().collect()
    }

    pub(super) fn has_probe_targets(&self) -> bool {
        !self.targets.borrow().peers.is_empty()
    }

    /// Starts the health checks from the previous agent's verdicts, and waits a moment for their results.
    pub(super) async fn start_checks(&mut self, config: &Config) {
        self.checks.set(&plan::checks(config), &self.saved_verdicts.read());

        // Wait until each check has a reliable result or an error. The checks that hold their connection open are
        // exempt.
        let results = self.health.wait_for(|all| {
            all.iter().all(|(check, health)| {
                let is_reliable = health.sure;
                let has_result = is_reliable || health.error.is_some();
                let holds_connection = check.how.held;
                holds_connection || has_result
            })
        });
        drop(timeout(FIRST_CHECK_TIMEOUT, results).await);
    }

    /// Updates the backend health checks from the configuration.
    pub(super) fn update_checks(&mut self, config: &Config) {
        let no_saved_results = Verdicts::new();
        self.checks.set(&plan::checks(config), &no_saved_results);
    }

    /// Stops all observers but the health checks.
    pub(super) fn into_checks(self) -> Checks {
        self.checks
    }

    /// Saves the results of the health checks and of the path probes, for the next agent to start from.
    pub(super) fn save_verdicts(&mut self) {
        self.saved_verdicts.update(&self.health.borrow());
        self.saved_paths.update(&self.probes.borrow(), &self.stateful_paths.borrow());
    }

    /// Waits at most [`RESOLVE_TIMEOUT`] until the next hops of all probed peers are resolved.
    pub(super) async fn await_next_hops(&mut self, config: &Config) {
        let resolved =
            self.hops.wait_for(|hops| config.probed_peers().all(|peer| is_resolved(hops, peer)));
        drop(timeout(RESOLVE_TIMEOUT, resolved).await);
    }

    /// Waits until any observation has changed since [`Self::mark_seen`]. Cancel safe.
    pub(super) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.owner_readiness.changed() => {}
            Ok(()) = self.links.changed() => {}
            Ok(()) = self.hops.changed() => {}
            Ok(()) = self.probes.changed() => {}
            Ok(()) = self.stateful_paths.changed() => {}
            Ok(()) = self.down.changed() => {}
            Ok(()) = self.dead_links.changed() => {}
            Ok(()) = self.health.changed() => {}
            Ok(()) = self.arp_flux.changed() => {}
            Ok(()) = self.has_service_proxy.changed() => {}
            Ok(()) = self.firewall.changed() => {}
            Ok(()) = self.firewall_rules.changed() => {}
            Ok(()) = self.unrouted.changed() => {}
            () = self.features.notified() => {}
        }
    }

    /// Marks the current observations as seen, so that [`Self::changed`] waits for newer ones. Call it before reading
    /// them, so that no change is missed.
    pub(super) fn mark_seen(&mut self) {
        self.owner_readiness.mark_unchanged();
        self.links.mark_unchanged();
        self.hops.mark_unchanged();
        self.probes.mark_unchanged();
        self.stateful_paths.mark_unchanged();
        self.health.mark_unchanged();
        self.has_service_proxy.mark_unchanged();
        self.unrouted.mark_unchanged();
        self.firewall.mark_unchanged();
        self.firewall_rules.mark_unchanged();
    }
}

/// The channel of a source that has not been started. It holds the default value for ever.
fn unstarted_source<T: Default>() -> watch::Receiver<T> {
    watch::Sender::default().subscribe()
}

/// Stores `new` in a watch channel, and wakes the receivers only if it differs from the old value.
pub(super) fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|value| std::mem::replace(value, new) != *value);
}

fn is_resolved(hops: &Hops, peer: &Peer) -> bool {
    let mut hops = peer.addresses.iter().filter_map(|address| hops.get(address));
    hops.any(|hop| !matches!(hop, Hop::Unresolved { .. }))
}
