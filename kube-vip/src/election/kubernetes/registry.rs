//! Connects [`kube_vip_kubernetes::ownership`] to the configuration, the electors and the fence, and runs its claimer.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::CowMap;
use kube_vip_kubernetes::lease::{self, LeaseName, Settings, Snapshot};
use kube_vip_kubernetes::ownership::{
    ANNOTATION, Claimer, Kernel, Outcome, REGISTRY, RegistryApi, Shared, claims_of_others,
};
use kube_vip_kubernetes::services::Services;
use kube_vip_kubernetes::store::{Entries, Store};
use kube_vip_kubernetes::survey::Claim;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::candidacy::LeaseKey;
use super::departures::Departures;
use super::group::AgentGroup;
use super::legacy::LegacyOwners;
use crate::config::{Config, Owner, Vips};
use crate::drivers::dataplane::{Fence, Term};
use crate::linux::boot_time;
use crate::settings;
use crate::sources::kubernetes::lease_name;
use crate::sources::links::Links;

const MIN_BACKOFF: Duration = Duration::from_millis(10);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Shorter waits are part of an ordinary handover, and are not reported.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// Settings of the address registry.
#[derive(Clone)]
pub struct RegistrySettings {
    name: LeaseName,
    pub(super) shared_lease: LeaseName,
    pub(super) rules: settings::Services,
    pub(super) services: watch::Receiver<Option<Services>>,
    pub(crate) takeover: settings::Takeover,
}

impl RegistrySettings {
    /// Creates the settings of the address registry, a Lease in which nodes record which Service addresses they own. It
    /// is always in the agent's namespace, so that tenants cannot write it.
    ///
    /// # Errors
    /// `svc_leasename` is invalid.
    pub fn new(
        service_settings: &settings::Services,
        services: watch::Receiver<Option<Services>>,
    ) -> anyhow::Result<Self> {
        // No namespace means the agent's own.
        let registry = settings::Lease {
            namespace: None,
            name: REGISTRY.to_owned(),
            ..service_settings.lease.clone()
        };
        Ok(Self {
            name: lease_name(&registry)?,
            shared_lease: lease_name(&service_settings.lease)?,
            rules: service_settings.clone(),
            services,
            // By default, these agents may be replacing those of Go kube-vip one by one.
            takeover: settings::Takeover::Implied,
        })
    }
}

/// The registry as last seen. A successor inherits from it without the API server.
type LastSeen = watch::Receiver<Option<Option<Entries>>>;

pub(super) struct Registry {
    pub(super) ownership: Shared<Fence>,
    pub(super) departures: Departures,
    /// The last call of [`Self::track_pending_handovers`] has found any.
    awaits_handover: bool,
    node: Arc<str>,
    /// This agent's name in the registry.
    claimant: String,
    lease_duration: Duration,
    main_lease: LeaseName,
    vips: Vips,
    config: watch::Sender<Config>,
    wake_claimer: Arc<Notify>,
    last_seen: LastSeen,
    /// The current warning. The channel also signals changes of the grants.
    notice: watch::Receiver<Option<String>>,
    _task: JoinSet<()>,
}

impl Registry {
    /// Starts the task that claims this node's Service addresses in the address registry, a record in the API server
    /// that gives each address to only one Lease. `main` has the settings of the main Lease.
    pub(super) fn start(
        mut settings: RegistrySettings,
        main: &Settings,
        config: &Config,
        fence: Fence,
        links: watch::Receiver<Links>,
        group: Option<AgentGroup>,
    ) -> Self {
        // The registry is stored in a Lease. `store` returns that Lease's name in this installation.
        let registry_lease = &mut settings.name;
        registry_lease.name = main.server.installation().store(REGISTRY);

        // Watch the registry's content, which a successor needs while the API server is down.
        let last_seen = Store::new(main.server.clone(), settings.name.clone()).follow();

        // The elections and the claiming task share this record of the Leases and addresses that this node owns.
        let ownership = Shared::new(fence, main.timing);
        let api =
            RegistryApi::new(main.server.clone(), settings.name.clone(), main.timing.request());
        // Entries name the node and the instance, because a node may run several agents.
        let node_name = &main.name;
        let claimant = format!("{node_name}/{}", config.instance);
        let config_sender = watch::Sender::new(config.clone());
        // This finds owners that ignore the registry, such as Go kube-vip.
        let legacy = LegacyOwners::new(settings, config_sender.subscribe(), links, group);
        let claimer = Claimer::new(ownership.clone(), api, legacy, &claimant, main.timing);

        let wake_claimer = Arc::new(Notify::new());
        // The task reports here why addresses are not claimed.
        let (notice_sender, notice) = watch::channel(None);
        let mut task = JoinSet::new();
        task.spawn(run_claimer(
            claimer,
            ownership.clone(),
            Arc::clone(&wake_claimer),
            notice_sender,
        ));

        Self {
            ownership,
            departures: Departures::default(),
            awaits_handover: false,
            node: node_name.as_str().into(),
            claimant,
            lease_duration: main.timing.lease,
            main_lease: main.lease.clone(),
            vips: Vips::default(),
            config: config_sender,
            wake_claimer,
            last_seen,
            notice,
            _task: task,
        }
    }

    /// Tells the ownership state which Lease each changed Service address now belongs to, and wakes the task that
    /// claims addresses in the registry. A removed address is tracked until its owner has given it up.
    pub(super) fn configure(&mut self, config: &Config) {
        self.config.send_replace(config.clone());
        let old_vips = std::mem::replace(&mut self.vips, config.vips.clone());

        let mut ownership = self.ownership.lock();
        for address in old_vips.differences(&config.vips) {
            ownership.assign(*address, service_leases(&config.vips, address, &self.main_lease));
            self.wake_claimer.notify_one();

            if config.vips.contains(address) {
                self.departures.remove(address);
            } else {
                // A dead owner never withdraws its claim, so the wait ends when its Lease would have expired.
                self.departures.add(*address, Instant::now() + self.lease_duration);
            }
        }
        ownership.refresh();
    }

    /// Updates the departures: the addresses that have left this node's configuration, but that another agent may still
    /// answer for. An address is dropped once no peer claims it in the registry, or after a timeout.
    pub(super) fn update_departures(&mut self) {
        if self.departures.is_empty() {
            return;
        }

        let claimed = self.peer_claims().into_iter().flat_map(|claim| claim.addresses).collect();
        self.departures.update(&claimed, Instant::now());
    }

    /// Finds the `unused` Leases for which this host must keep campaigning, because a peer has not finished a handover.
    /// That peer still claims an address under the Lease, although the address has moved to another one. If the peer
    /// dies, taking the old Lease over frees the address without waiting for its expiry.
    ///
    /// While there are such Leases, [`Self::changed`] also reports changes of the peers' claims.
    pub(super) fn track_pending_handovers<'a>(
        &mut self,
        unused: impl Iterator<Item = &'a LeaseKey>,
    ) -> Vec<LeaseKey> {
        // Claims name their Lease, whereas the key of the main Lease is `None`.
        let mut keys_by_name = BTreeMap::new();
        for key in unused {
            keys_by_name.insert(key.clone().unwrap_or_else(|| self.main_lease.clone()), key);
        }

        let mut awaited = Vec::new();
        if !keys_by_name.is_empty() {
            // A claimed address that is still a VIP must have moved, because its Lease is no longer used.
            for Claim { lease, addresses, .. } in self.peer_claims() {
                if let Some(&key) = keys_by_name.get(&lease)
                    && addresses.iter().any(|address| self.vips.contains(address))
                {
                    awaited.push(key.clone());
                }
            }
        }

        self.awaits_handover = !awaited.is_empty();
        awaited
    }

    /// The other agents' entries in the registry, as last seen.
    fn peer_claims(&mut self) -> Vec<Claim> {
        match &*self.last_seen.borrow_and_update() {
            Some(Some(Entries(annotations))) => claims_of_others(annotations, &self.claimant),
            Some(None) | None => Vec::new(),
        }
    }

    /// Creates the handle through which the election of `lease` reports its ownership to the address registry. `None`
    /// is the main Lease.
    pub(super) fn handle(&self, lease: Option<&LeaseName>) -> LeaseHandle {
        LeaseHandle {
            lease: lease.unwrap_or(&self.main_lease).clone(),
            node: Arc::clone(&self.node),
            ownership: self.ownership.clone(),
            wake_claimer: Arc::clone(&self.wake_claimer),
            last_seen: self.last_seen.clone(),
        }
    }

    /// The epoch of each address that this node may answer for.
    pub(super) fn grants(&self) -> CowMap<IpAddr, u64> {
        self.ownership.lock().grants().clone()
    }

    pub(super) fn notice(&self) -> Option<String> {
        self.notice.borrow().clone()
    }

    /// Waits until the registry's state may have changed. Cancel safe.
    pub(super) async fn changed(&mut self) {
        let awaits_peer = self.awaits_handover || !self.departures.is_empty();
        tokio::select! {
            // This channel signals a changed warning, and also a change in the addresses that this node may answer for.
            Ok(()) = self.notice.changed() => {}
            // The registry's content matters only while this node waits for a peer to give up an address.
            Ok(()) = self.last_seen.changed(), if awaits_peer => {}
            else => std::future::pending().await,
        }
    }
}

/// The Lease that decides who owns a Service's `address`, and the Leases of the other Services that share it. `None` if
/// the address is no Service's, or is not elected through a Lease.
fn service_leases<'a>(
    vips: &'a Vips,
    address: &IpAddr,
    main_lease: &'a LeaseName,
) -> Option<(&'a LeaseName, &'a BTreeSet<LeaseName>)> {
    let vip = vips.get(address).filter(|vip| vip.of_service)?;
    let Owner::Lease { name, tied: other_leases } = &vip.owner else { return None };
    Some((name.as_ref().unwrap_or(main_lease), other_leases))
}

/// Keeps claiming this node's Service addresses in the address registry, with backoff while that is blocked. Never
/// returns.
///
/// `wake_claimer` starts the next round early. `notices` is sent the current warning whenever it, or the set of granted
/// addresses, has changed.
async fn run_claimer(
    mut claimer: Claimer<Fence, RegistryApi, LegacyOwners>,
    ownership: Shared<Fence>,
    wake_claimer: Arc<Notify>,
    notices: watch::Sender<Option<String>>,
) {
    let mut backoff = MIN_BACKOFF;
    let mut notice_filter = NoticeFilter { last_without_notice: Instant::now() };
    let mut grants = ownership.lock().grants().clone();

    loop {
        let outcome = claimer.round().await;

        // A notice says why addresses are not claimed. It is reported only once it has lasted for a while.
        let notice = notice_filter.update(claimer.notice());
        let is_new_notice = *notices.borrow() != notice;
        if is_new_notice {
            log_notice(notice.as_deref());
        }

        // The map of grants is copy-on-write, so comparing pointers shows whether it was modified.
        let old_grants = std::mem::replace(&mut grants, ownership.lock().grants().clone());
        let have_grants_changed = !old_grants.ptr_eq(&grants);
        if is_new_notice || have_grants_changed {
            notices.send_replace(notice);
        }

        backoff =
            if outcome == Outcome::Blocked { MAX_BACKOFF.min(2 * backoff) } else { MIN_BACKOFF };
        let pause = match outcome {
            Outcome::Progress => continue,
            // Jitter separates nodes whose writes have conflicted.
            Outcome::Blocked => with_jitter(backoff),
            // Keep polling, because ownership can expire without an event.
            Outcome::Idle => MAX_BACKOFF,
        };
        let _ = timeout(pause, wake_claimer.notified()).await;
    }
}

/// Holds back the claimer's notices during an ordinary handover.
struct NoticeFilter {
    last_without_notice: Instant,
}

impl NoticeFilter {
    /// Records whether this round has a `notice`, and returns it if every round has had one for longer than
    /// [`REPORT_AFTER`].
    fn update(&mut self, notice: Option<String>) -> Option<String> {
        if notice.is_none() {
            self.last_without_notice = Instant::now();
        }
        notice.filter(|_| self.last_without_notice.elapsed() > REPORT_AFTER)
    }
}

fn log_notice(notice: Option<&str>) {
    match notice {
        Some(notice) => warn!("{notice}"),
        None => info!("all addresses of this node's Leases are recorded in the address registry"),
    }
}

/// A random part of `backoff`, at least a quarter.
fn with_jitter(backoff: Duration) -> Duration {
    backoff.mul_f64(0.25 + 0.75 * fastrand::f64())
}

/// An elector's access to the state of its Lease.
pub(super) struct LeaseHandle {
    lease: LeaseName,
    node: Arc<str>,
    ownership: Shared<Fence>,
    wake_claimer: Arc<Notify>,
    last_seen: LastSeen,
}

impl LeaseHandle {
    /// Records an ownership `term` of the Lease object with this `uid`, which the agents have agreed on without the API
    /// server.
    ///
    /// The registry, which lists each Lease's addresses, cannot be written then. So a new holder inherits the addresses
    /// from the last version of the registry that it has seen.
    pub(super) fn record_term_without_api(&self, uid: &str, term: lease::Term) {
        let last_seen = self.last_seen.borrow();
        let last_registry_text = match &*last_seen {
            // The registry was read, so this host inherits what it lists.
            Some(Some(Entries(annotations))) => {
                Some(annotations.get(ANNOTATION).map_or("", String::as_str))
            }
            // The registry does not exist. `None` lets this host take all of the Lease's addresses.
            Some(None) => None,
            // The registry was never read. An empty text lists nothing, so this host inherits no address.
            None => Some(""),
        };

        // `keep` records a term that the API server does not back.
        let must_update_registry =
            self.ownership.lock().keep(&self.lease, uid, term, last_registry_text);
        if must_update_registry {
            self.wake_claimer.notify_one();
        }
    }

    /// Records a new or renewed ownership `term` of the Lease object with this `uid`, and wakes the task that claims
    /// its addresses if the registry must be updated.
    pub(super) fn record_term(&self, uid: &str, term: lease::Term) {
        let must_update_registry = self.ownership.lock().offer(&self.lease, uid, term);
        if must_update_registry {
            self.wake_claimer.notify_one();
        }
    }

    pub(super) fn withdraw(&self) -> io::Result<()> {
        let result = self.ownership.lock().withdraw(&self.lease);
        self.wake_claimer.notify_one();
        result
    }

    /// Records who holds the Lease in this `snapshot`: no other node, a peer that uses the registry, or an agent that
    /// does not. If that has changed, wakes the task that claims addresses in the registry.
    pub(super) fn observe(&self, snapshot: &Snapshot) {
        let has_holder_kind_changed =
            self.ownership.lock().observe(&self.lease, snapshot, &self.node);
        if has_holder_kind_changed {
            self.wake_claimer.notify_one();
        }
    }

    pub(super) fn forget(self) {
        self.ownership.lock().forget(&self.lease);
    }
}

impl Kernel for Fence {
    fn now(&self) -> Duration {
        Duration::from_nanos(boot_time())
    }

    fn offer(&mut self, address: &IpAddr, term: lease::Term) -> io::Result<()> {
        Fence::offer(self, address, kernel_term(term)).map_err(io::Error::other)
    }

    fn offer_all(&mut self, terms: &[(IpAddr, lease::Term)]) -> io::Result<()> {
        let terms = terms.iter().map(|(address, term)| (*address, kernel_term(*term)));
        Fence::offer_all(self, terms).map_err(io::Error::other)
    }

    fn withdraw(&mut self, address: &IpAddr) -> io::Result<()> {
        Fence::withdraw(self, address).map_err(io::Error::other)
    }

    fn withdraw_all(&mut self, addresses: &[IpAddr]) -> io::Result<()> {
        Fence::withdraw_all(self, addresses).map_err(io::Error::other)
    }
}

pub(super) fn kernel_term(lease::Term { epoch, until }: lease::Term) -> Term {
    Term { epoch, until: u64::try_from(until.as_nanos()).unwrap_or(u64::MAX) }
}
