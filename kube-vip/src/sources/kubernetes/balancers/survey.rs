//! Collects the signs of other load balancers from the API server and the link.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use kube_vip_kubernetes::Client;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::inspect::Query;
use kube_vip_kubernetes::lease::{LeaseName, Snapshot};
use kube_vip_kubernetes::ownership::{self, Api as _, REGISTRY, RegistryApi};
use kube_vip_kubernetes::store::BALANCERS_STORE;
use kube_vip_kubernetes::survey::{self, Claim, Lease};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::debug;

use super::balancer::{Balancer, State};
use super::identity::Identity;
use super::pods::{self, BalancerPod};
use super::sightings::{Cluster, GO_LEASE, Scene};
use super::tracker::Record;
use crate::settings::Takeover;
use crate::sources::duplicates::{self, IPVS_DEVICE, Segment};
use crate::sources::links::Links;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How long an address or a released Lease must be silent to count as abandoned.
const SILENCE: Duration = Duration::from_secs(3);

/// `renewTime` comes from the holder's clock.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// A Lease that differs from an older reading may have been abandoned since.
const MAX_COMPARISON_AGE: Duration = Duration::from_secs(15);

/// One live Lease or address proves that its load balancer runs, so a sample suffices.
const MAX_SERVICE_LEASES: usize = 8;
const MAX_PROBES: usize = 32;
const MAX_PROBED_BALANCERS: usize = 8;

#[derive(Default)]
pub(super) struct Survey {
    pub(super) leases: BTreeMap<LeaseName, (Lease, State)>,
    /// `None` if they cannot be listed.
    pub(super) pods: Option<Vec<BalancerPod>>,
    /// The addresses that could be probed.
    pub(super) answers: BTreeMap<IpAddr, State>,
    /// Each address in this installation's registry, with its Lease.
    pub(super) registered: BTreeMap<IpAddr, LeaseName>,
    /// Those of them that an agent holds now.
    pub(super) held: BTreeSet<IpAddr>,
    pub(super) record: Record,
}

/// Remembers earlier surveys, because only a change shows that a Lease is alive.
pub(super) struct Surveyor {
    server: Access,
    identity: Identity,
    /// `None` outside the cluster, where nothing can be probed.
    links: Option<watch::Receiver<Links>>,
    renewals: BTreeMap<LeaseName, Renewal>,
    silent_since: BTreeMap<IpAddr, Instant>,
    answering: BTreeSet<IpAddr>,
}

/// The last `renewTime` of a Lease.
#[derive(Clone, Copy)]
struct Renewal {
    time: i64,
    seen: Instant,
    has_changed: bool,
}

impl Surveyor {
    pub(super) fn new(
        server: Access,
        identity: Identity,
        links: Option<watch::Receiver<Links>>,
    ) -> Self {
        Self {
            server,
            identity,
            links,
            renewals: BTreeMap::new(),
            silent_since: BTreeMap::new(),
            answering: BTreeSet::new(),
        }
    }

    /// Reads the Leases, Pods and address registry, and probes for the load balancers that they
    /// leave in doubt.
    pub(super) async fn survey(&mut self, cluster: &Cluster) -> Result<Survey> {
        let client = survey::client(&self.server).await?;
        let (leases, pods) = tokio::join!(
            timeout(REQUEST_TIMEOUT, self.read_leases(&client, cluster)),
            self.read_pods(&client, cluster)
        );
        // The outer error is the timeout.
        let leases = leases.context("failed to list Leases")?.context("failed to list Leases")?;

        let mut survey = Survey { pods, ..Survey::default() };
        if let Some(record) = leases.get(&self.identity.store(BALANCERS_STORE)) {
            survey.record = Record::parse(&record.annotations);
        }

        let registry = leases.get(&self.identity.store(REGISTRY));
        let claims = registry.map(|lease| ownership::claims(&lease.annotations));
        survey.leases = self.track_renewals(leases);
        self.add_claims(&mut survey, &claims.unwrap_or_default(), cluster).await;

        let candidates = Scene::new(&self.identity, cluster, &survey).addresses_to_probe();
        survey.answers = self.probe(candidates).await;
        if survey.answers.values().any(|state| *state == State::Running) {
            self.reread_registry(&client, &mut survey).await?;
        }
        Ok(survey)
    }

    /// An answer may come from a peer that has just taken over. It has registered the address before answering.
    async fn reread_registry(&self, client: &Client, survey: &mut Survey) -> Result<()> {
        let LeaseName { namespace, name } = self.identity.store(REGISTRY);
        let request = survey::leases(client, Some(&namespace), Query::Name(&name));

        for registry in timeout(REQUEST_TIMEOUT, request).await??.values() {
            for claim in ownership::claims(&registry.annotations) {
                for address in claim.addresses {
                    survey.registered.insert(address, claim.lease.clone());
                }
            }
        }
        Ok(())
    }

    /// Lists the Pods of other load balancers. `None` if that fails or is not attempted.
    async fn read_pods(&self, client: &Client, cluster: &Cluster) -> Option<Vec<BalancerPod>> {
        // The roles for Go's manifests may not allow this, so it needs a reason there.
        let has_reason = self.identity.takeover != Takeover::Implied
            || !cluster.known.is_empty()
            || cluster
                .services
                .values()
                .any(|service| self.identity.foreign_writer(service).is_some());
        if !has_reason {
            return None;
        }

        match timeout(REQUEST_TIMEOUT, list_pods(client)).await.ok()? {
            Ok(pods) => Some(pods),
            Err(error) => {
                debug!(%error, "failed to list the Pods of other load balancers");
                None
            }
        }
    }

    /// Lists the Leases of this installation, and those that other load balancers may hold.
    async fn read_leases(
        &self,
        client: &Client,
        cluster: &Cluster,
    ) -> Result<BTreeMap<LeaseName, Lease>> {
        let Identity { namespace, lease, .. } = &self.identity;
        let service_leases = self.sample_service_leases(cluster);
        let installation_leases = self.installation_leases(cluster);

        let mut requests = Vec::new();
        let mut namespaces = BTreeSet::from([namespace.as_str(), &lease.namespace]);

        // With Go's manifest and `svc_namespace`, the role may cover only that namespace.
        if self.identity.takeover != Takeover::Implied || self.identity.rules.namespace.is_none() {
            requests.push(survey::leases(client, None, Query::Name(GO_LEASE)));
            namespaces.insert("kube-system");
        }
        for namespace in namespaces {
            requests.push(survey::leases(client, Some(namespace), Query::All));
        }
        for LeaseName { namespace, name } in &service_leases {
            requests.push(survey::leases(client, Some(namespace), Query::Name(name)));
        }
        for name in &installation_leases {
            requests.push(survey::leases(client, None, Query::Name(name)));
        }
        Ok(try_join_all(requests).await?.into_iter().flatten().collect())
    }

    /// The Leases that Services would have with `svc_election`, starting with those that matter most.
    fn sample_service_leases(&self, cluster: &Cluster) -> Vec<LeaseName> {
        let mut candidates = Vec::new();
        for (name, service) in cluster.services.iter() {
            if let Some(host) = service.annotations.get("vipHost")
                && !cluster.is_served(name, service)
            {
                let is_irrelevant = !self.identity.selects(service);
                let is_remote = host != self.identity.node;
                candidates.push((is_irrelevant, is_remote, name));
            }
        }

        candidates.sort_unstable();
        candidates.truncate(MAX_SERVICE_LEASES);
        candidates.into_iter().map(|(_, _, name)| LeaseName::of_service(name)).collect()
    }

    /// The Leases of the named installations that have written statuses. They may be in any namespace.
    fn installation_leases(&self, cluster: &Cluster) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for service in cluster.services.values() {
            if let Some(Balancer::Installation(name)) = self.identity.foreign_writer(service)
                && let Ok(installation) = kube_vip_kubernetes::Installation::new(&name)
                && names.len() < MAX_SERVICE_LEASES
            {
                names.insert(installation.services_lease());
            }
        }
        names
    }

    /// Judges whether each Lease is alive, by comparing its `renewTime` with that of earlier
    /// surveys.
    fn track_renewals(
        &mut self,
        leases: BTreeMap<LeaseName, Lease>,
    ) -> BTreeMap<LeaseName, (Lease, State)> {
        let now = Instant::now();
        let earlier = std::mem::take(&mut self.renewals);

        let mut judged = BTreeMap::new();
        for (name, lease) in leases {
            let time = lease.snapshot.record.renewed;
            let renewal = match earlier.get(&name) {
                Some(renewal) if renewal.time == time => *renewal,
                Some(renewal) if now - renewal.seen < MAX_COMPARISON_AGE => {
                    Renewal { time, seen: now, has_changed: true }
                }
                _ => Renewal { time, seen: now, has_changed: false },
            };

            let state = renewal.state(&lease.snapshot, now);
            self.renewals.insert(name.clone(), renewal);
            judged.insert(name, (lease, state));
        }
        judged
    }

    /// Adds the registry's addresses to `survey`, and marks as held those whose claim is current.
    async fn add_claims(&self, survey: &mut Survey, claims: &[Claim], cluster: &Cluster) {
        let mut unread = BTreeSet::new();
        for claim in claims {
            for address in &claim.addresses {
                survey.registered.insert(*address, claim.lease.clone());
            }

            if let Some((lease, _)) = survey.leases.get(&claim.lease) {
                survey.hold_if_current(claim, &lease.snapshot.clone());
            } else {
                unread.insert(claim.lease.clone());
            }
        }

        // There may be thousands of unread Leases, and they matter only beside another load balancer.
        let is_alone = Scene::new(&self.identity, cluster, survey).rivals().is_empty();
        if unread.is_empty() || (is_alone && survey.record.is_empty()) {
            return;
        }

        let registry = self.identity.store(REGISTRY);
        let mut api = RegistryApi::new(self.server.clone(), registry, REQUEST_TIMEOUT);
        let leases = api.read_leases(&unread).await;
        for claim in claims {
            if let Some(Some(lease)) = leases.get(&claim.lease) {
                survey.hold_if_current(claim, lease);
            }
        }
    }

    /// Asks the link for some addresses of each load balancer.
    async fn probe(
        &mut self,
        candidates: BTreeMap<Balancer, Vec<IpAddr>>,
    ) -> BTreeMap<IpAddr, State> {
        // Outside the cluster nothing can be probed, so every address stays in doubt.
        let Some(links) = self.links.as_ref().map(|links| links.borrow().clone()) else {
            let addresses = candidates.into_values().flatten();
            return addresses.map(|address| (address, State::Suspected)).collect();
        };
        if !self.identity.may_probe || links.contains_key(IPVS_DEVICE) {
            return BTreeMap::new();
        }

        let mut segments = BTreeMap::new();
        for mut addresses in candidates.into_values().take(MAX_PROBED_BALANCERS) {
            // One answer suffices, so an address that answered last time stands for all.
            if let Some(known) = addresses.iter().find(|address| self.answering.contains(address)) {
                addresses = vec![*known];
            }
            let on_link = addresses.into_iter().filter_map(|address| segment(address, &links));
            segments.extend(on_link.take(MAX_PROBES));
        }
        if segments.is_empty() {
            return BTreeMap::new();
        }

        match duplicates::find_in_use(segments.clone(), BTreeSet::new()).await {
            Ok(answers) => self.answering = answers.into_keys().collect(),
            Err(error) => {
                debug!(%error, "failed to probe the link for other load balancers");
                return BTreeMap::new();
            }
        }

        self.silent_since.retain(|address, _| segments.contains_key(address));
        segments.into_keys().map(|address| (address, self.judge_probe(address))).collect()
    }

    fn judge_probe(&mut self, address: IpAddr) -> State {
        if self.answering.contains(&address) {
            self.silent_since.remove(&address);
            return State::Running;
        }

        let since = self.silent_since.entry(address).or_insert_with(Instant::now);
        if since.elapsed() < SILENCE { State::Suspected } else { State::Stopped }
    }
}

impl Survey {
    fn hold_if_current(&mut self, claim: &Claim, lease: &Snapshot) {
        if claim.is_current(lease) {
            self.held.extend(&claim.addresses);
        }
    }
}

impl Renewal {
    /// `Running` if the Lease was seen being renewed, `Suspected` while that may still happen, and
    /// otherwise `Stopped`.
    fn state(self, lease: &Snapshot, now: Instant) -> State {
        let duration = lease.record.duration();
        let unchanged_for = now - self.seen;
        let is_held = !lease.record.holder.is_empty();

        if is_held && self.has_changed && unchanged_for < duration {
            return State::Running;
        }

        // A holder renews several times per duration, and a standby takes a released Lease within seconds.
        let limit = if is_held { SILENCE.max(duration / 2) } else { SILENCE };
        if unchanged_for < limit && lease.age < duration + MAX_CLOCK_SKEW {
            return State::Suspected;
        }
        State::Stopped
    }
}

pub(super) async fn list_pods(client: &Client) -> Result<Vec<BalancerPod>> {
    let requests = pods::QUERIES.map(|(namespace, labels)| survey::pods(client, namespace, labels));
    let lists = try_join_all(requests).await?;
    Ok(lists.iter().flatten().filter_map(pods::recognise).collect())
}

fn segment(address: IpAddr, links: &Links) -> Option<(IpAddr, Segment)> {
    let segment = links.values().find_map(|link| Segment::of(address, link))?;
    Some((address, segment))
}
