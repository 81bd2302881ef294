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

use super::{Report, Request, Shared, State};

/// How often to check for a restarted gateway or a new external address, and to retry refused ports.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The pause between searches doubles up to this.
const MAX_SEARCH_INTERVAL: Duration = Duration::from_secs(60);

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
    /// Rounds in a row without a working gateway.
    failures: u32,
    /// The Services that have had an event for their current failure.
    reported: BTreeSet<Name>,
}

struct Mapping {
    request: Request,
    forward: Forward,
    added_at: Instant,
}

impl Mapping {
    fn renew_at(&self) -> Instant {
        self.added_at + self.forward.lease / 2
    }
}

impl Mapper {
    pub(super) fn new(vip: IpAddr, interface: Interface, shared: Arc<Shared>) -> Self {
        let (gateway, external, mappings, refusals, failures, reported) = Default::default();
        Self { vip, interface, shared, gateway, external, mappings, refusals, failures, reported }
    }

    pub(super) async fn run(mut self) {
        let (mut all, vip, none) = (self.shared.requests.subscribe(), self.vip, Requests::new());
        loop {
            let requests = all.borrow().get(&vip).unwrap_or(&none).clone();
            let error = self.round(&requests).await.err();
            let mut due = Instant::now() + CHECK_INTERVAL;
            if error.is_some() {
                due = Instant::now()
                    + MAX_SEARCH_INTERVAL.min(Duration::from_secs(1 << self.failures.min(8)));
                (self.gateway, self.external, self.failures) =
                    (None, None, self.failures.saturating_add(1));
            } else {
                due = self.mappings.values().map(Mapping::renew_at).fold(due, Instant::min);
                self.failures = 0;
            }
            self.publish(&requests, error.as_ref());
            let _ =
                timeout_at(due, all.wait_for(|all| *all.get(&vip).unwrap_or(&none) != requests))
                    .await;
        }
    }

    async fn round(&mut self, requests: &Requests) -> Result<(), Error> {
        let gateway = match &self.gateway {
            Some(gateway) => gateway.clone(),
            None => self.gateway.insert(Gateway::find(self.vip, self.interface).await?).clone(),
        };
        let _turn = self.shared.turns.acquire().await;
        let removed: Vec<_> =
            self.mappings.extract_if(.., |port, _| !requests.contains_key(port)).collect();
        for (port, mapping) in removed {
            match gateway.remove(&mapping.forward).await {
                Err(error @ Error::Fault(_)) => {
                    warn!(vip = %self.vip, port.number, %error, "failed to delete a UPnP mapping");
                }
                result => result?,
            }
        }
        self.external = gateway.external_address().await?;
        // A restarted gateway loses all mappings, so checking the oldest is enough.
        let is_lost = match self.mappings.values().min_by_key(|it| it.added_at) {
            Some(oldest) => self.failures > 0 || !gateway.has(&oldest.forward).await?,
            None => false,
        };
        self.refusals.clear();
        for (port, request) in requests {
            let now = Instant::now();
            if !is_lost
                && self
                    .mappings
                    .get(port)
                    .is_some_and(|it| it.request == *request && now < it.renew_at())
            {
                continue;
            }
            match gateway.add(*port, &request.service.name, request.lease).await {
                Ok(forward) => {
                    let mapping = Mapping { request: request.clone(), forward, added_at: now };
                    if self.mappings.insert(*port, mapping).is_none() {
                        info!(vip = %self.vip, port.number, port.protocol, "added a UPnP mapping");
                    }
                }
                Err(Error::Fault(code)) => {
                    self.mappings.remove(port);
                    self.refusals.insert(*port, code);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn state(&self, port: Port, error: Option<&Error>) -> Option<State> {
        let refusal = self.refusals.get(&port).map(|code| Error::Fault(*code));
        match error.or(refusal.as_ref()) {
            Some(Error::NoGateway | Error::Fault(FIREWALL_DISABLED)) if self.vip.is_ipv6() => {
                Some(State::Unsupported)
            }
            Some(error) => Some(State::Failed(error.to_string())),
            None => {
                self.mappings.get(&port).map(|it| State::Mapped(it.added_at + it.forward.lease))
            }
        }
    }

    fn publish(&mut self, requests: &Requests, error: Option<&Error>) {
        let (mut ports, mut failed) = (BTreeMap::new(), BTreeSet::new());
        for (port, Request { service, uid, .. }) in requests {
            let Some(state) = self.state(*port, error) else { continue };
            // One failed round is a lost datagram, or a gateway that has restarted on another port.
            if let State::Failed(error) = &state
                && self.failures != 1
                && failed.insert(service.clone())
                && !self.reported.contains(service)
            {
                let note = format!(
                    "failed to forward {} port {} to {} by UPnP: {error}",
                    port.protocol, port.number, self.vip
                );
                warn!(%service, "{note}");
                let about = Subject::Service { name: service.clone(), uid: Arc::clone(uid) };
                self.shared.events.tell(Event {
                    about,
                    warning: true,
                    reason: "UPnPFailed",
                    action: "Forward",
                    note,
                });
            }
            ports.insert(*port, (service.clone(), state));
        }
        self.reported = failed;
        let report = Report {
            gateway: self.gateway.as_ref().map(Gateway::address),
            external: self.external,
            ports,
        };
        self.shared.update(|reports| {
            if let Some(entry) = reports.get_mut(&self.vip) {
                *entry = report;
            }
        });
    }
}
