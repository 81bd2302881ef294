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
    reported_services: BTreeSet<Name>,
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
            reported_services: BTreeSet::new(),
        }
    }

    /// The task that maintains one VIP's UPnP port mappings, for ever. Each round closes the ports that are no longer
    /// requested, opens or renews the others, and publishes their state.
    ///
    /// The next round starts when it is due, or as soon as the VIP's requested ports change.
    pub(super) async fn run(mut self) {
        let mut requests_by_vip = self.shared.requests.subscribe();
        let vip = self.vip;
        let no_requests = Requests::new();

        loop {
            let requests = requests_by_vip.borrow().get(&vip).unwrap_or(&no_requests).clone();
            self.mappings.retain(|port, _| requests.contains_key(port));
            self.refusals.retain(|port, _| requests.contains_key(port));
            self.close_outdated_ports(&requests).await;

            let error =
                if requests.is_empty() { None } else { self.map_ports(&requests).await.err() };
            let next_round_at =
                if error.is_some() { self.note_failure() } else { self.note_success() };
            self.publish(&requests, error.as_ref());

            let requests_changed = requests_by_vip
                .wait_for(|latest| *latest.get(&vip).unwrap_or(&no_requests) != requests);
            let _ = timeout_at(next_round_at, requests_changed).await;
        }
    }

    /// Counts a failed attempt to reach the UPnP gateway, and forgets that gateway. Returns when to try again: after a
    /// delay that doubles with each failure in a row, up to a limit that is shorter while there are mappings to keep
    /// alive.
    fn note_failure(&mut self) -> Instant {
        const MAX_DOUBLINGS: u32 = 8;

        let max_delay = if self.mappings.is_empty() { RETRY_INTERVAL } else { CHECK_INTERVAL };
        let doublings = self.failures.min(MAX_DOUBLINGS);
        let delay = Duration::from_secs(1 << doublings).min(max_delay);

        self.gateway = None;
        self.external = None;
        self.failures = self.failures.saturating_add(1);
        Instant::now() + delay
    }

    /// Resets the count of failed attempts to reach the UPnP gateway. Returns when to contact it next: for the routine
    /// check, or for an earlier renewal of a mapping.
    fn note_success(&mut self) -> Instant {
        self.failures = 0;

        let mut next_round_at = Instant::now() + CHECK_INTERVAL;
        for renew_at in self.mappings.values().map(Mapping::renew_at) {
            // A renewal that is still overdue was not made in this round. Waking up for it would cause a busy loop.
            if renew_at > Instant::now() {
                next_round_at = next_round_at.min(renew_at);
            }
        }
        next_round_at
    }

    /// Deletes the VIP's recorded port mappings that are no longer requested, or that are on a former UPnP gateway. A
    /// port that cannot be closed stays on record, with the error.
    async fn close_outdated_ports(&mut self, requests: &Requests) {
        let records = &self.shared.records;
        let current_gateway = self.gateway.as_ref().map(Gateway::address);
        let mut outdated = records.for_address(self.vip);
        outdated.retain(|record| {
            let is_on_former_gateway =
                current_gateway.is_some_and(|address| address != record.gateway);
            !requests.contains_key(&record.port()) || is_on_former_gateway
        });

        for same_gateway in outdated.chunk_by(|one, next| one.gateway == next.gateway) {
            let address = same_gateway[0].gateway;
            if let Err(error) = self.close_ports_at(address, same_gateway).await {
                // The ports that were closed before the error have no record any more.
                for record in same_gateway.iter().filter(|record| records.contains(record)) {
                    records.note_close_failure(record, &error);
                }
                // Forget the gateway, because it may come back on another port.
                self.gateway.take_if(|gateway| gateway.address() == address);
            }
        }
    }

    /// Deletes the port mappings of `records` on the UPnP gateway at `address`, and then their records. It searches for
    /// that gateway unless it is the current one.
    ///
    /// If the gateway refuses one deletion, that is recorded and the others proceed. Any other error is returned at
    /// once.
    async fn close_ports_at(&self, address: IpAddr, records: &[Record]) -> Result<(), Error> {
        let gateway = match &self.gateway {
            Some(gateway) if gateway.address() == address => gateway.clone(),
            _ => find_gateway_only_at(self.vip, self.interface, &[address]).await?,
        };

        // The semaphore limits how many VIPs talk to gateways at once.
        let _permit = self.shared.gateway_permits.acquire().await;
        for record in records {
            match gateway.close(record.port()).await {
                Ok(()) => {
                    info!(vip = %self.vip, record.port, record.protocol, "deleted a UPnP mapping");
                    self.shared.records.remove(record);
                }
                Err(error @ Error::Fault(_)) => {
                    self.shared.records.note_close_failure(record, error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the current UPnP gateway, or searches for one and makes that the current one. With `may_replace`, it
    /// also searches if there is a default router and the current gateway is another device.
    async fn choose_gateway(&mut self, may_replace: bool) -> Result<Gateway, Error> {
        if !may_replace && let Some(gateway) = &self.gateway {
            return Ok(gateway.clone());
        }

        let routers = default_router(self.interface.index, self.vip).await.unwrap_or_default();
        if let Some(gateway) = &self.gateway
            && (routers.is_empty() || routers.contains(&gateway.address()))
        {
            return Ok(gateway.clone());
        }

        let gateway = self.search_gateway(&routers).await?;
        let previous = self.gateway.replace(gateway.clone());
        let is_new = previous.is_none_or(|previous| previous.address() != gateway.address());
        if is_new {
            self.mappings.clear();
            self.refusals.clear();
        }
        Ok(gateway)
    }

    /// Searches for a UPnP gateway. The default router, whose addresses are `routers`, is preferred because replies
    /// leave through it. Another device is accepted only if that router is not known to support UPnP.
    async fn search_gateway(&self, routers: &[IpAddr]) -> Result<Gateway, Error> {
        // If a port is on record as opened at the default router, that router supports UPnP.
        let router_supports_upnp =
            self.shared.records.all().iter().any(|record| routers.contains(&record.gateway));
        if router_supports_upnp {
            find_gateway_only_at(self.vip, self.interface, routers).await
        } else {
            Gateway::find_preferring(self.vip, self.interface, routers).await
        }
    }

    /// Asks the UPnP gateway to add or renew the port mappings that are due, or all of them if it has lost one. A port
    /// that it has refused is asked for again only every [`RETRY_INTERVAL`].
    ///
    /// Each port is recorded before it is opened, so that another agent can close it later.
    async fn map_ports(&mut self, requests: &Requests) -> Result<(), Error> {
        let is_retry_due = self.take_due_retry();
        let gateway = self.choose_gateway(is_retry_due).await?;

        let shared = Arc::clone(&self.shared);
        // The semaphore limits how many VIPs talk to gateways at once.
        let _permit = shared.gateway_permits.acquire().await;
        self.external = gateway.external_address().await?;
        let has_lost_mappings = self.check_for_lost_mappings(&gateway).await?;

        // The ports to open, each as `(record, request, was_recorded_before)`.
        let mut due = Vec::new();
        for (port, request) in requests {
            if !is_retry_due && self.refusals.contains_key(port) {
                continue;
            }

            let record = self.build_record(&gateway, *port, request);
            let was_recorded_before = shared.records.contains(&record);
            // `insert` returns false only if the number of records is at its limit. The port then stays closed, and its
            // status says why.
            let has_record = shared.records.insert(&record);
            if has_record && (has_lost_mappings || self.is_due(*port, request)) {
                due.push((record, request, was_recorded_before));
            }
        }
        shared.records.flush().await;

        for (record, request, was_recorded_before) in due {
            let is_granted = self.add_mapping(&gateway, record.port(), request).await?;
            // An older record stays, because a gateway that refuses a renewal keeps the mapping.
            if !is_granted && !was_recorded_before {
                shared.records.remove(&record);
            }
        }
        Ok(())
    }

    /// Returns whether it is time to retry refused ports and to look for a better gateway. If so, it schedules the next
    /// time.
    fn take_due_retry(&mut self) -> bool {
        let is_due = self.retry_at <= Instant::now();
        if is_due {
            self.retry_at = Instant::now() + RETRY_INTERVAL;
        }
        is_due
    }

    /// Whether the port's mapping is missing, outdated or due for renewal.
    fn is_due(&self, port: Port, request: &Request) -> bool {
        let Some(mapping) = self.mappings.get(&port) else { return true };
        mapping.request != *request || mapping.renew_at() <= Instant::now()
    }

    /// Asks the gateway whether it has lost a port mapping. Each call asks about at most [`MAX_CHECKS`] mappings, those
    /// that were checked longest ago. That is enough, because a restarted gateway has lost all of them.
    async fn check_for_lost_mappings(&mut self, gateway: &Gateway) -> Result<bool, Error> {
        let mut mappings: Vec<_> = self.mappings.values_mut().collect();
        mappings.sort_by_key(|mapping| mapping.checked_at);

        for mapping in mappings.into_iter().take(MAX_CHECKS) {
            mapping.checked_at = Instant::now();
            if !gateway.has(&mapping.forward).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Builds the record that says that `port` may be open on `gateway`. It has the lease time that was last granted,
    /// or else the requested one. In the record, a lease of 0 means that the mapping may be permanent.
    fn build_record(&self, gateway: &Gateway, port: Port, request: &Request) -> Record {
        const ONE_WEEK: Duration = Duration::from_hours(7 * 24);

        let lease = self.mappings.get(&port).map_or(request.lease, |mapping| mapping.forward.lease);
        // Some gateways grant only permanent IPv4 mappings. The UPnP client reports those with the longest lease, a
        // week, so such a lease may really be permanent. IPv6 pinholes always expire.
        let may_be_permanent = self.vip.is_ipv4() && lease >= ONE_WEEK;

        Record {
            address: self.vip,
            gateway: gateway.address(),
            port: port.number,
            protocol: port.protocol.to_owned(),
            service: request.service.to_string(),
            interface: request.interface.clone(),
            lease: if may_be_permanent { 0 } else { lease.as_secs() },
        }
    }

    /// Opens or renews a port, and remembers the mapping or the refusal. Returns false if the gateway refused.
    async fn add_mapping(
        &mut self,
        gateway: &Gateway,
        port: Port,
        request: &Request,
    ) -> Result<bool, Error> {
        let now = Instant::now();
        let forward = match gateway.add(port, &request.service.name, request.lease).await {
            Ok(forward) => forward,
            Err(Error::Fault(code)) => {
                self.mappings.remove(&port);
                self.refusals.insert(port, code);
                return Ok(false);
            }
            Err(error) => return Err(error),
        };

        self.refusals.remove(&port);
        let mapping = Mapping { request: request.clone(), forward, added_at: now, checked_at: now };
        let is_new = self.mappings.insert(port, mapping).is_none();
        if is_new {
            info!(vip = %self.vip, port.number, port.protocol, "added a UPnP mapping");
        }
        Ok(true)
    }

    /// The state to report for a requested UPnP port. `gateway_error` is the failure of the last attempt to reach the
    /// gateway, which concerns all ports.
    fn port_state(&self, port: Port, gateway_error: Option<&Error>) -> State {
        let refusal = self.refusals.get(&port).map(|code| Error::Fault(*code));
        let error = gateway_error.or(refusal.as_ref());
        let mapping = self.mappings.get(&port);

        // For IPv6, UPnP only opens a firewall. It is no failure if there is none to open.
        let lacks_ipv6_firewall = self.vip.is_ipv6()
            && matches!(error, Some(Error::NoGateway | Error::Fault(FIREWALL_DISABLED)));
        if lacks_ipv6_firewall && mapping.is_none() {
            return State::Unsupported;
        }
        if let Some(error) = error {
            return State::Failed(error.to_string());
        }

        match mapping {
            Some(mapping) => State::Mapped(mapping.added_at + mapping.forward.lease),
            // A port is opened only once it is recorded, so this one has exceeded the limit on records.
            None => State::Failed(format!(
                "the limit is {MAX_PER_NAMESPACE} ports per namespace and {MAX_RECORDS} in all"
            )),
        }
    }

    /// Publishes the state of each requested UPnP port, and sends one event for each Service that has begun to fail.
    fn publish(&mut self, requests: &Requests, gateway_error: Option<&Error>) {
        // A single failure to reach the gateway gets no event: a datagram may have been lost, or the gateway may have
        // restarted on another port.
        let may_be_transient = self.failures == 1;

        let mut ports = BTreeMap::new();
        let mut failing_services = BTreeSet::new();
        for (port, request) in requests {
            let state = self.port_state(*port, gateway_error);
            if let State::Failed(error) = &state
                && !may_be_transient
            {
                let is_first_failed_port = failing_services.insert(request.service.clone());
                if is_first_failed_port && !self.reported_services.contains(&request.service) {
                    self.report_failure(*port, request, error);
                }
            }
            ports.insert(*port, (request.service.clone(), state));
        }
        self.reported_services = failing_services;

        let gateway = self.gateway.as_ref().map(Gateway::address);
        let report = Report { gateway, external: self.external, ports };
        self.shared.update_reports(|reports| {
            if let Some(entry) = reports.get_mut(&self.vip) {
                *entry = report;
            }
        });
    }

    /// Logs that a port could not be forwarded by UPnP, and sends that as a warning event for its Service.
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
