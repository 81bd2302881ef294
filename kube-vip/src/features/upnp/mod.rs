//! Maintains UPnP port mappings on the gateway for Services with `kube-vip.io/forwardUPNP`.
//!
//! Mappings point to the VIP, so they survive a failover, and an agent that stops leaves them. They can only be deleted
//! from the VIP, so [`Ports::configure`] sees each configuration before the rest of the agent does.

mod feature;
mod mapper;
mod orphans;
mod records;
pub(crate) mod status;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::events::Events;
use kube_vip_kubernetes::services::{IngressPort, Name};
use kube_vip_upnp::{Error, Gateway, Interface, Port};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use self::mapper::Mapper;
use self::orphans::Orphans;
use self::records::Records;
use super::interface::send_if_changed;
use super::interface::{Registration, register};
use crate::config::{Config, VipInterface};
use crate::plan::NetworkPlan;
use crate::plan::features::upnp::PortForwards;

pub(super) const REGISTRATION: Registration = register::<Upnp>("upnp");

/// How long a configuration change waits for the gateway to delete mappings.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// VIPs that talk to the gateway at once. Home routers accept few connections.
const CONCURRENCY: usize = 4;

/// The mappings of this host's VIPs.
pub(crate) struct Upnp {
    ports: Ports,
    mappers: BTreeMap<IpAddr, (Interface, JoinSet<()>)>,
    tasks: JoinSet<()>,
}

/// The ports to forward, whichever node owns them.
#[derive(Clone)]
pub(crate) struct Ports {
    shared: Arc<Shared>,
}

struct Shared {
    requests: watch::Sender<BTreeMap<IpAddr, BTreeMap<Port, Request>>>,
    /// Has an entry for each running mapper.
    reports: watch::Sender<BTreeMap<IpAddr, Report>>,
    /// Each Service's external address, once its gateway has answered.
    external: watch::Sender<BTreeMap<Name, Option<IpAddr>>>,
    forwards: watch::Sender<PortForwards>,
    records: Records,
    orphans: watch::Sender<Orphans>,
    /// Limits how many VIPs talk to gateways at once.
    gateway_permits: Semaphore,
    events: Events,
}

#[derive(Clone, PartialEq, Eq)]
struct Request {
    service: Name,
    uid: Arc<str>,
    lease: Duration,
    interface: Option<String>,
}

/// The mappings of one VIP.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// The gateway's address on the link.
    pub gateway: Option<IpAddr>,
    /// The gateway's external IPv4 address.
    pub external: Option<IpAddr>,
    /// Each port's Service and state.
    pub ports: BTreeMap<Port, (Name, State)>,
}

/// The state of a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The port is forwarded; the mapping expires at this time.
    Mapped(Instant),
    /// The gateway has no UPnP-controlled IPv6 firewall. This is not an error.
    Unsupported,
    /// The last attempt failed.
    Failed(String),
}

impl Upnp {
    /// Creates an idle driver.
    pub(crate) fn new(events: Events) -> Self {
        let shared = Shared {
            // The ports that the configuration asks to forward.
            requests: watch::Sender::default(),
            // The state of the mappings of each VIP that this host maintains.
            reports: watch::Sender::default(),
            // Each Service's address on the gateway's outside.
            external: watch::Sender::default(),
            // What the planner is told about the forwarded ports.
            forwards: watch::Sender::default(),
            // The ports that may be open on a gateway, shared with the other nodes.
            records: Records::default(),
            // The former VIPs that may still have open ports.
            orphans: watch::Sender::default(),
            gateway_permits: Semaphore::new(CONCURRENCY),
            events,
        };
        Self {
            ports: Ports { shared: Arc::new(shared) },
            mappers: BTreeMap::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Returns the handle through which new configurations tell this driver which ports to forward.
    pub(crate) fn ports(&self) -> Ports {
        self.ports.clone()
    }

    /// The external addresses of this host's Services; `None` for one that the gateway forwards nothing to.
    pub(crate) fn external_addresses(&self) -> watch::Receiver<BTreeMap<Name, Option<IpAddr>>> {
        self.ports.shared.external.subscribe()
    }

    /// The state of all mappings.
    pub(crate) fn reports(&self) -> BTreeMap<IpAddr, Report> {
        self.ports.shared.reports.borrow().clone()
    }

    /// Runs one task for each of the plan's VIPs that maintains its port mappings. The tasks of other VIPs are stopped,
    /// and a task whose interface has changed is restarted.
    pub(crate) fn apply(&mut self, plan: &NetworkPlan) {
        let shared = &self.ports.shared;

        let outdated = self.mappers.extract_if(.., |vip, (interface, _task)| {
            let planned_interface = plan.upnp.get(vip);
            planned_interface != Some(&(interface.index, interface.address))
        });
        // Dropping an entry aborts its task.
        for (vip, _) in outdated {
            shared.update_reports(|reports| {
                reports.remove(&vip);
            });
        }

        for (&vip, &(index, address)) in &plan.upnp {
            if self.mappers.contains_key(&vip) {
                continue;
            }
            shared.update_reports(|reports| {
                reports.insert(vip, Report::default());
            });

            let interface = Interface { index, address };
            let mut task = JoinSet::new();
            task.spawn(Mapper::new(vip, interface, Arc::clone(shared)).run());
            self.mappers.insert(vip, (interface, task));
        }
    }
}

impl Ports {
    /// Passes the ports that `config` asks to forward to the tasks that maintain the mappings. Then waits briefly until
    /// they have deleted the mappings that are no longer requested.
    ///
    /// Call this before applying `config`, which may remove VIPs. A request to delete a mapping must have the VIP as
    /// its source address.
    pub(crate) async fn configure(&self, config: &Config) {
        let requests = requested_ports(config);
        let has_changed = send_if_changed(&self.shared.requests, requests.clone());
        if !has_changed {
            return;
        }

        let mut reports = self.shared.reports.subscribe();
        let deleted = reports.wait_for(|reports| has_no_unwanted_mapping(reports, &requests));
        // A timeout is harmless: each open port stays on record until it is closed, so its deletion is retried.
        let _ = timeout(REMOVAL_TIMEOUT, deleted).await;
    }
}

/// Whether every port that the `reports` show as mapped is still among the `requests`, so that none awaits deletion.
fn has_no_unwanted_mapping(
    reports: &BTreeMap<IpAddr, Report>,
    requests: &BTreeMap<IpAddr, BTreeMap<Port, Request>>,
) -> bool {
    for (vip, report) in reports {
        for (port, (_, state)) in &report.ports {
            let is_requested = requests.get(vip).is_some_and(|ports| ports.contains_key(port));
            if matches!(state, State::Mapped(_)) && !is_requested {
                return false;
            }
        }
    }
    true
}

/// Searches on `interface` for a UPnP gateway that serves `client`, and fails unless it is at one of `addresses`.
async fn find_gateway_only_at(
    client: IpAddr,
    interface: Interface,
    addresses: &[IpAddr],
) -> Result<Gateway, Error> {
    let gateway = Gateway::find_preferring(client, interface, addresses).await?;
    if addresses.contains(&gateway.address()) { Ok(gateway) } else { Err(Error::NoGateway) }
}

/// The ports that the configuration asks to forward, by VIP.
fn requested_ports(config: &Config) -> BTreeMap<IpAddr, BTreeMap<Port, Request>> {
    let mut requests = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (name, upnp) in &config.network.upnp {
        let Some(service) = config.services.get(name) else { continue };
        for vip in &service.vips {
            let request = Request {
                service: name.clone(),
                uid: Arc::clone(&service.uid),
                lease: upnp.lease,
                interface: interface_name(config, vip),
            };

            let ports = requests.entry(*vip).or_default();
            for port in &service.ports {
                let port = Port { number: port.port, protocol: port.protocol.as_str() };
                ports.insert(port, request.clone());
            }
        }
    }
    requests
}

/// The interface setting of a VIP as text: a name, or `auto`. Returns `None` if it uses the default interface.
fn interface_name(config: &Config, vip: &IpAddr) -> Option<String> {
    match config.vips.get(vip)?.interface.as_ref()? {
        VipInterface::Named(name) => Some(name.clone()),
        _ => Some("auto".to_owned()),
    }
}

impl Shared {
    /// Applies `change` to the port forwards that the planner sees, and notifies it only if they differ afterwards.
    fn update_forwards(&self, change: impl FnOnce(&mut PortForwards)) {
        self.forwards.send_if_modified(|forwards| {
            let old = forwards.clone();
            change(forwards);
            old != *forwards
        });
    }

    /// Applies `change` to the per-VIP reports, and publishes the Services' forwarded ports that follow from them.
    fn update_reports(&self, change: impl FnOnce(&mut BTreeMap<IpAddr, Report>)) {
        self.reports.send_modify(|reports| {
            change(reports);
            self.publish_mapped_ports(reports);
        });
    }

    /// Publishes, for each Service, the IPv4 ports that a UPnP gateway forwards to it, and that gateway's external
    /// address. VIPs for which no gateway has been found are left out.
    fn publish_mapped_ports(&self, reports: &BTreeMap<IpAddr, Report>) {
        let mut external = BTreeMap::<Name, Option<IpAddr>>::new();
        let mut ports = BTreeMap::<Name, Vec<_>>::new();

        for (vip, report) in reports {
            if vip.is_ipv6() || report.gateway.is_none() {
                continue;
            }
            for (port, (service, state)) in &report.ports {
                // A Service is listed even if none of its ports is mapped.
                let external_address = external.entry(service.clone()).or_default();
                let mapped_ports = ports.entry(service.clone()).or_default();
                if matches!(state, State::Mapped(_)) {
                    *external_address = external_address.or(report.external);
                    mapped_ports
                        .push(IngressPort { port: port.number, protocol: port.protocol.into() });
                }
            }
        }

        self.update_forwards(|forwards| forwards.ports = ports);
        send_if_changed(&self.external, external);
    }
}
