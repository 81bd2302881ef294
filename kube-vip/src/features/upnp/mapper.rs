//! Creates, renews and deletes the UPnP port mappings of one VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::events::{Event, Subject};
use kube_vip_kubernetes::services::Name;
use kube_vip_upnp::{Error, Forward, Gateway, Interface, Port};
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use super::records::{MAX_PER_NAMESPACE, MAX_RECORDS, Record};
use super::{Report, Request, Shared, State, find_gateway_only_at};
use crate::sources::neighbours::default_router;

/// How often to check for lost mappings and a new external address, and how many mappings at a time.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_CHECKS: usize = 4;

/// How often to retry refused ports, and to search for a better gateway or for IPv6 pinholes.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// `FirewallDisabled`: the gateway lets IPv6 in without pinholes.
const FIREWALL_DISABLED: u16 = 702;

type Requests = BTreeMap<Port, Request>;

pub(super) struct Mapper {
    vip: IpAddr,
    interface: Interface,
    shared: Arc<Shared>,
    gateway: Option<Gateway>,
    external: Option<IpAddr>,
    mappings: BTreeMap<Port, Mapping>,
    refusals: BTreeMap<Port, u16>,
    retry_at: Instant,
    /// Rounds in a row without a working gateway.
    failures: u32,
    /// The Services that have had an event for their current failure.
    reported: BTreeSet<Name>,
}

struct Mapping {
    request: Request,
    forward: Forward,
    added_at: Instant,
    checked_at: Instant,
}

impl Mapping {
    fn renew_at(&self) -> Instant {
        self.added_at + self.forward.lease / 2
    }
}

impl Mapper {
    pub(super) fn new(vip: IpAddr, interface: Interface, shared: Arc<Shared>) -> Self {
        Self {
            vip,
            interface,
            shared,
            gateway: None,
            external: None,
            mappings: BTreeMap::new(),
            refusals: BTreeMap::new(),
            retry_at: Instant::now(),
            failures: 0,
            reported: BTreeSet::new(),
        }
    }

    /// Closes, opens and reports the VIP's ports, in a round after each change of the requests and whenever one is due.
    pub(super) async fn run(mut self) {
        let mut requests_by_vip = self.shared.requests.subscribe();
        let vip = self.vip;
        let no_requests = Requests::new();

        loop {
            let requests = requests_by_vip.borrow().get(&vip).unwrap_or(&no_requests).clone();
            self.mappings.retain(|port, _| requests.contains_key(port));
            self.refusals.retain(|port, _| requests.contains_key(port));
            self.close(&requests).await;

            let error =
                if requests.is_empty() { None } else { self.map_ports(&requests).await.err() };
            let next_round_at =
                if error.is_some() { self.note_failure() } else { self.note_success() };
            self.publish(&requests, error.as_ref());

            let changed = requests_by_vip
                .wait_for(|latest| *latest.get(&vip).unwrap_or(&no_requests) != requests);
            let _ = timeout_at(next_round_at, changed).await;
        }
    }

    /// Records a round in which the gateway did not work, and forgets that gateway. Returns the time of the next round,
    /// after a delay that doubles with each failure in a row, up to a limit.
    fn note_failure(&mut self) -> Instant {
        let limit = if self.mappings.is_empty() { RETRY_INTERVAL } else { CHECK_INTERVAL };
        let doublings = self.failures.min(8);
        let backoff = Duration::from_secs(1 << doublings);

        self.gateway = None;
        self.external = None;
        self.failures = self.failures.saturating_add(1);
        Instant::now() + backoff.min(limit)
    }

    /// Records a round in which the gateway worked. Returns the time of the next round: the next routine check, or an
    /// earlier renewal of a mapping.
    fn note_success(&mut self) -> Instant {
        self.failures = 0;

        let next_check = Instant::now() + CHECK_INTERVAL;
        let renewals = self.mappings.values().map(Mapping::renew_at);
        renewals.filter(|at| *at > Instant::now()).fold(next_check, Instant::min)
    }

    /// Deletes the VIP's recorded port mappings that are no longer requested, or that are on a former UPnP gateway. A
    /// port that cannot be closed stays on record, with the error.
    async fn close(&mut self, requests: &Requests) {
        let records = &self.shared.records;
        let current = self.gateway.as_ref().map(Gateway::address);
        let mut outdated = records.of(self.vip);
        outdated.retain(|record| {
            let is_on_former_gateway = current.is_some_and(|address| address != record.gateway);
            !requests.contains_key(&record.port()) || is_on_former_gateway
        });

        for group in outdated.chunk_by(|one, next| one.gateway == next.gateway) {
            let address = group[0].gateway;
            let known = self.gateway.clone().filter(|gateway| gateway.address() == address);
            if let Err(error) = self.close_at(known, group).await {
                for record in group.iter().filter(|record| records.has(record)) {
                    records.fail(record, &error);
                }
                // Forget the gateway, because it may come back on another port.
                self.gateway.take_if(|gateway| gateway.address() == address);
            }
        }
    }

    /// Deletes the port mappings of `records`, which are all on one UPnP gateway. It searches for that gateway unless
    /// it is `known`.
    ///
    /// If the gateway refuses one deletion, that is recorded and the others proceed. Any other error is returned at
    /// once.
    async fn close_at(&self, known: Option<Gateway>, records: &[Record]) -> Result<(), Error> {
        let gateway = match known {
            Some(gateway) => gateway,
            None => find_gateway_only_at(self.vip, self.interface, &[records[0].gateway]).await?,
        };

        // The semaphore limits how many VIPs talk to gateways at once.
        let _turn = self.shared.turns.acquire().await;
        for record in records {
            match gateway.close(record.port()).await {
                Ok(()) => {
                    info!(vip = %self.vip, record.port, record.protocol, "deleted a UPnP mapping");
                    self.shared.records.remove(record);
                }
                Err(error @ Error::Fault(_)) => self.shared.records.fail(record, error),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the current gateway, or searches for one. With `is_retry`, it searches again unless the current gateway
    /// is the default router.
    ///
    /// The default router is preferred, because replies leave through it. Another UPnP device is accepted only if the
    /// default router is not known to be a gateway.
    async fn choose_gateway(&mut self, is_retry: bool) -> Result<Gateway, Error> {
        if !is_retry && let Some(gateway) = &self.gateway {
            return Ok(gateway.clone());
        }

        let routers = default_router(self.interface.index, self.vip).await.unwrap_or_default();
        if let Some(gateway) = &self.gateway
            && (routers.is_empty() || routers.contains(&gateway.address()))
        {
            return Ok(gateway.clone());
        }

        // If a port is on record as opened at the default router, that router supports UPnP.
        let router_supports_upnp =
            self.shared.records.all().iter().any(|record| routers.contains(&record.gateway));
        let gateway = if router_supports_upnp {
            find_gateway_only_at(self.vip, self.interface, &routers).await?
        } else {
            Gateway::find_preferring(self.vip, self.interface, &routers).await?
        };

        let previous = self.gateway.replace(gateway.clone());
        let is_new = previous.is_none_or(|previous| previous.address() != gateway.address());
        if is_new {
            self.mappings.clear();
            self.refusals.clear();
        }
        Ok(gateway)
    }

    /// Asks the UPnP gateway to add or renew the port mappings that are due, or all of them if it has lost one. A port
    /// that it has refused is asked for again only every [`RETRY_INTERVAL`].
    ///
    /// Each port is recorded before it is opened, so that another agent can close it later.
    async fn map_ports(&mut self, requests: &Requests) -> Result<(), Error> {
        let is_retry = self.retry_at <= Instant::now();
        if is_retry {
            self.retry_at = Instant::now() + RETRY_INTERVAL;
        }

        let gateway = self.choose_gateway(is_retry).await?;
        let shared = Arc::clone(&self.shared);
        // The semaphore limits how many VIPs talk to gateways at once.
        let _turn = shared.turns.acquire().await;
        self.external = gateway.external_address().await?;
        let is_lost = self.is_any_lost(&gateway).await?;

        let mut due = Vec::new();
        for (port, request) in requests {
            if !is_retry && self.refusals.contains_key(port) {
                continue;
            }

            let record = self.record(&gateway, *port, request);
            let may_be_open = shared.records.has(&record);
            let is_recorded = shared.records.insert(&record);
            if is_recorded && (is_lost || self.is_due(*port, request)) {
                due.push((record, request, may_be_open));
            }
        }
        shared.records.flush().await;

        for (record, request, may_be_open) in due {
            let is_granted = self.add(&gateway, record.port(), request).await?;
            // A gateway that refuses a renewal keeps the mapping.
            if !is_granted && !may_be_open {
                shared.records.remove(&record);
            }
        }
        Ok(())
    }

    /// Whether the port's mapping is missing, outdated or due for renewal.
    fn is_due(&self, port: Port, request: &Request) -> bool {
        let Some(mapping) = self.mappings.get(&port) else { return true };
        mapping.request != *request || mapping.renew_at() <= Instant::now()
    }

    /// Whether the gateway has lost a port mapping. Each call asks about at most [`MAX_CHECKS`] mappings, those that
    /// were checked longest ago. That is enough, because a restarted gateway has lost all of them.
    async fn is_any_lost(&mut self, gateway: &Gateway) -> Result<bool, Error> {
        let mut all: Vec<_> = self.mappings.values_mut().collect();
        all.sort_by_key(|mapping| mapping.checked_at);
        for mapping in all.into_iter().take(MAX_CHECKS) {
            mapping.checked_at = Instant::now();
            if !gateway.has(&mapping.forward).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Builds the record that says that `port` may be open on `gateway`. It has the lease time that was last granted,
    /// or else the requested one. A lease of 0 means that the mapping may be permanent.
    fn record(&self, gateway: &Gateway, port: Port, request: &Request) -> Record {
        // Some gateways know only permanent IPv4 mappings. IPv6 pinholes always expire.
        let granted =
            self.mappings.get(&port).map_or(request.lease, |mapping| mapping.forward.lease);
        let is_permanent = self.vip.is_ipv4() && granted >= Duration::from_hours(7 * 24);
        Record {
            address: self.vip,
            gateway: gateway.address(),
            port: port.number,
            protocol: port.protocol.to_owned(),
            service: request.service.to_string(),
            interface: request.interface.clone(),
            lease: if is_permanent { 0 } else { granted.as_secs() },
        }
    }

    /// Opens or renews a port, and remembers the mapping or the refusal. Returns false if the gateway refused.
    async fn add(
        &mut self,
        gateway: &Gateway,
        port: Port,
        request: &Request,
    ) -> Result<bool, Error> {
        let now = Instant::now();
        let forward = match gateway.add(port, &request.service.name, request.lease).await {
            Err(Error::Fault(code)) => {
                self.mappings.remove(&port);
                self.refusals.insert(port, code);
                return Ok(false);
            }
            result => result?,
        };

        self.refusals.remove(&port);
        let mapping = Mapping { request: request.clone(), forward, added_at: now, checked_at: now };
        if self.mappings.insert(port, mapping).is_none() {
            info!(vip = %self.vip, port.number, port.protocol, "added a UPnP mapping");
        }
        Ok(true)
    }

    /// The state to report for a requested port. `error` is the failure of the last round with the gateway, which
    /// concerns all ports.
    fn state(&self, port: Port, error: Option<&Error>) -> State {
        let refusal = self.refusals.get(&port).map(|code| Error::Fault(*code));
        let error = error.or(refusal.as_ref());
        let lacks_pinholes = self.vip.is_ipv6()
            && matches!(error, Some(Error::NoGateway | Error::Fault(FIREWALL_DISABLED)));

        match (error, self.mappings.get(&port)) {
            (_, None) if lacks_pinholes => State::Unsupported,
            (Some(error), _) => State::Failed(error.to_string()),
            (None, Some(mapping)) => State::Mapped(mapping.added_at + mapping.forward.lease),
            // A port with neither a mapping nor an error has found no room among the records.
            (None, None) => State::Failed(format!(
                "the limit is {MAX_PER_NAMESPACE} ports per namespace and {MAX_RECORDS} in all"
            )),
        }
    }

    /// Publishes the state of each port, and sends one event for each Service that has begun to fail.
    fn publish(&mut self, requests: &Requests, error: Option<&Error>) {
        let mut ports = BTreeMap::new();
        let mut failed = BTreeSet::new();
        for (port, request) in requests {
            let state = self.state(*port, error);
            // One failed round is a lost datagram, or a gateway that has restarted on another port.
            let may_be_transient = self.failures == 1;
            if let State::Failed(error) = &state
                && !may_be_transient
            {
                let is_first_port = failed.insert(request.service.clone());
                if is_first_port && !self.reported.contains(&request.service) {
                    self.report_failure(*port, request, error);
                }
            }
            ports.insert(*port, (request.service.clone(), state));
        }
        self.reported = failed;

        let gateway = self.gateway.as_ref().map(Gateway::address);
        let report = Report { gateway, external: self.external, ports };
        self.shared.update(|reports| {
            if let Some(entry) = reports.get_mut(&self.vip) {
                *entry = report;
            }
        });
    }

    fn report_failure(&self, port: Port, request: &Request, error: &str) {
        let Request { service, uid, .. } = request;
        let note = format!(
            "failed to forward {} port {} to {} by UPnP: {error}",
            port.protocol, port.number, self.vip
        );
        warn!(%service, "{note}");

        self.shared.events.tell(Event {
            about: Subject::Service { name: service.clone(), uid: Arc::clone(uid) },
            warning: true,
            reason: "UPnPFailed",
            action: "Forward",
            note,
        });
    }
}
