//! The part of the plan that says which host probes a backend, and how.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kube_vip_base::{CowMap, Symbol};
use kube_vip_kubernetes::services::Name;

use super::Port;
use super::report::Target;
use crate::config::{Affinity, Config, Service, ServicePorts, TransportAddr};
use crate::plan::delivery::DeliveryPolicy;
use crate::plan::{self, DataPlane, ForwardingPath, Frontend, Vip};
use crate::view::{ProxyPorts, View};

pub(crate) type Frontends = CowMap<TransportAddr, Arc<Frontend>>;

pub(crate) struct Inputs {
    pub(super) config: Arc<Config>,
    pub(super) ports: ServicePorts,
    /// As planned, without the effects of verdicts.
    pub(crate) frontends: Frontends,
    vips: CowMap<IpAddr, Vip>,
    /// The indexes of the devices at which replies are translated.
    pub(super) reply_devices: BTreeSet<u32>,
    pub(super) has_programs: bool,
    pub(super) has_service_proxy: bool,
    proxy_ports: ProxyPorts,
    delivery: DeliveryPolicy,
    /// The hosts exchange reports.
    pub(super) has_peers: bool,
    pub(super) is_drained: bool,
    is_plain_host: bool,
}

/// A backend that gets new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Backend {
    pub(crate) address: SocketAddr,
    pub(crate) node: Option<Symbol>,
    pub(crate) route: Route,
    pub(super) is_pod: bool,
}

/// How this host reaches a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The eBPF programs deliver to it.
    Local,
    /// It is local, but netfilter translates its packets.
    Translated,
    /// Its host has no agent.
    Nat,
    Peer,
    /// The rules of the service proxy or of the nftables data plane, at the frontend's address.
    Proxy,
}

impl Inputs {
    pub(crate) fn new(view: &View, plan: &DataPlane, has_peers: bool) -> Self {
        let devices = plan.uplinks.values().chain(plan.reply_devices.values());
        Self {
            config: Arc::clone(&view.config),
            ports: view.ports.clone(),
            frontends: plan.frontends.clone(),
            vips: plan.vips.clone(),
            reply_devices: devices.map(|device| device.index).collect(),
            has_programs: view.forwards.is_none(),
            has_service_proxy: view.has_service_proxy,
            proxy_ports: view.proxy_ports().clone(),
            delivery: DeliveryPolicy::of(view),
            has_peers,
            is_drained: view.drained,
            is_plain_host: view.is_plain_host(),
        }
    }

    pub(crate) fn updated(&self, view: &View, plan: &DataPlane) -> Self {
        Self::new(view, plan, self.has_peers)
    }

    pub(crate) fn host(&self) -> &str {
        &self.config.local_peer.id
    }

    /// The frontends and Service ports on this host's addresses.
    pub(crate) fn all_ports(&self) -> impl Iterator<Item = Port> {
        let configured = self.frontends.keys().filter(|key| !self.ports.contains_key(key));
        let services = self.ports.keys().filter(|key| self.vips.contains_key(&key.0));
        configured.chain(services).filter_map(Port::of)
    }

    /// The load balancer's name, or `namespace/name` without the port's name.
    pub(crate) fn name(&self, port: Port) -> &str {
        let of_service = self.ports.get(&port.key()).and_then(|it| it.name.split(':').next());
        of_service.or_else(|| Some(&*self.frontends.get(&port.key())?.name)).unwrap_or_default()
    }

    /// The ports that this node has left to the service proxy for a firewall rule, with a note for each.
    pub(crate) fn left_for_firewall(&self) -> impl Iterator<Item = (Port, String)> {
        self.proxy_ports.iter().filter_map(|(key, rule)| {
            let cause = self.frontends.get(key)?.delegated.as_deref()?;
            let port = Port::of(key).filter(|_| cause == rule)?;
            Some((
                port,
                format!("{} leaves {port} to the service proxy, because {rule}", self.host()),
            ))
        })
    }

    pub(super) fn uses_netfilter(&self, port: Port) -> bool {
        let frontend = self.frontends.get(&port.key());
        frontend.is_some_and(|frontend| self.delivery.choose(&port.key(), frontend).uses_netfilter)
    }

    pub(super) fn may_ban_clients(&self, port: Port) -> bool {
        let frontend = self.frontends.get(&port.key());
        frontend.is_some_and(|frontend| self.delivery.may_ban_clients(&port.key(), frontend))
    }

    /// The backends by address, except those that a health check has judged.
    pub(crate) fn backends(&self, port: Port) -> BTreeMap<SocketAddr, Backend> {
        let service = self.ports.get(&port.key());
        let backend = |address, node: Option<Symbol>, is_local, is_translated| {
            let is_pod = service.is_some() && node.is_some();
            let route = match (is_local, is_translated) {
                (true, false) => Route::Local,
                (true, true) => Route::Translated,
                // A NetworkPolicy may reject any host but the Pod's own.
                (false, true) if !is_pod => Route::Nat,
                (false, _) => Route::Peer,
            };
            (address, Backend { address, node, route, is_pod })
        };
        let address = port.address();
        let proxy = Backend { address, node: None, route: Route::Proxy, is_pod: false };
        let is_here = |node: Option<Symbol>| node.as_deref() == Some(self.host());
        if let Some(frontend) = self.frontends.get(&port.key()).filter(|it| it.delegated.is_none())
        {
            let all = frontend.served_by();
            let ready = all.iter().filter(|(_, it)| it.share() > 0 && !frontend.all_down);
            let ready = ready.filter_map(|(address, it)| match it.way {
                ForwardingPath::None(_) => None,
                ForwardingPath::Here => Some(backend(*address, it.node, true, !self.has_programs)),
                ForwardingPath::Nat(_) | ForwardingPath::Kernel(_) => {
                    Some(backend(*address, it.node, is_here(it.node), true))
                }
                _ => Some(backend(*address, it.node, false, false)),
            });
            let by_netfilter = !self.has_programs && !frontend.host_address;
            return ready.chain(by_netfilter.then_some((address, proxy))).collect();
        }
        let Some(service) = service else { return BTreeMap::new() };
        let ready = service.backends.iter();
        let ready = ready.filter(|it| it.weight > 0 && it.address.is_ipv4() == address.is_ipv4());
        let pods =
            ready.map(|it| backend((it.address, it.port).into(), it.node, is_here(it.node), true));
        pods.chain([(address, proxy)]).collect()
    }

    /// The backends that only a plain TCP check keeps out. A client's connection tests as much as that check does.
    pub(super) fn reserves(&self, port: Port) -> Vec<SocketAddr> {
        let Some(frontend) = self.frontends.get(&port.key()) else { return Vec::new() };
        let mut balancers = self.config.load_balancers.iter();
        let balancer = balancers.find(|balancer| balancer.name == frontend.name);
        let (Port::Tcp(_), Some(balancer)) = (port, balancer) else { return Vec::new() };

        let mut reserves = plan::checked_by_connecting(&self.config, balancer);
        reserves.retain(|address| {
            frontend.backends.get(address).is_some_and(|backend| backend.excluded)
        });
        reserves
    }

    /// The host that probes a backend, and whose verdict counts.
    pub(crate) fn prober<'a>(&'a self, port: Port, backend: &'a Backend) -> &'a str {
        let other = match backend.route {
            Route::Local | Route::Translated => None,
            Route::Peer => backend.node.as_deref().filter(|_| self.has_peers || backend.is_pod),
            Route::Nat | Route::Proxy => Some(self.entry_host(port)),
        };
        other.unwrap_or(self.host())
    }

    /// The host to which the port's clients send.
    pub(super) fn entry_host(&self, port: Port) -> &str {
        let vip = self.vips.get(&port.address().ip()).filter(|_| self.has_peers);
        vip.and_then(|vip| vip.owner.as_deref()).unwrap_or(self.host())
    }

    /// Without reports, a non-owner cannot keep the owner from sending it connections, but may pass them on.
    pub(super) fn may_exclude(&self, port: Port) -> bool {
        let vip = self.vips.get(&port.address().ip());
        let is_entry = vip.is_some_and(|vip| vip.grant.is_some() || vip.host_address);
        self.config.outlier_detection
            && (self.has_peers || is_entry || self.can_pass_on(port))
            && self.frontends.get(&port.key()).is_some_and(|frontend| frontend.delegated.is_none())
    }

    /// Whether this host can give the owner's new connections to another backend. Only the owner could use NAT.
    fn can_pass_on(&self, port: Port) -> bool {
        if !self.is_plain_host || port.is_udp() {
            return false;
        }
        self.backends(port)
            .values()
            .all(|backend| matches!(backend.route, Route::Local | Route::Peer))
    }

    /// Whether NAT backends see the VIP as their client, and a socket of this host can use it too.
    pub(super) fn translates_from_vip(&self, port: Port) -> bool {
        let vip = self.vips.get(&port.address().ip());
        self.has_programs
            && vip.is_some_and(|vip| vip.grant.is_some() && vip.held && !vip.guarded && !vip.egress)
            && self
                .frontends
                .get(&port.key())
                .is_some_and(|it| !it.from_node && it.delegated.is_none())
    }

    pub(crate) fn service(&self, port: Port) -> Option<&Arc<Service>> {
        let (namespace, name) = self.name(port).split_once('/')?;
        self.config.services.get(&Name { namespace: namespace.into(), name: name.into() })
    }

    pub(super) fn has_local_policy(&self, port: Port) -> bool {
        self.service(port).is_some_and(|service| service.policy == "Local")
    }

    /// Whether the port belongs to a Service with session affinity.
    pub(super) fn has_sticky_pods(&self, port: Port) -> bool {
        let frontend = self.frontends.get(&port.key());
        frontend.is_some_and(|frontend| frontend.affinity == Affinity::ClientIp)
            && self.service(port).is_some()
    }

    /// The backends that this host probes.
    pub(super) fn own_backends(&self, port: Port) -> impl Iterator<Item = Backend> {
        self.backends(port).into_values().filter(move |it| self.prober(port, it) == self.host())
    }

    /// Finds the frontends of backends. This reads all endpoints.
    pub(super) fn targets(&self, is_wanted: impl Fn(&TransportAddr) -> bool) -> Vec<Target> {
        let mut targets = Vec::new();
        for (key, frontend) in self.frontends.iter() {
            let Some(port) = Port::of(key) else { continue };
            let pods = frontend.pods.iter().flat_map(|pods| pods.balancer.backends.iter());
            let pods = pods.map(|pod| SocketAddr::new(pod.address, pod.port));
            let all = frontend.backends.keys().copied().chain(pods);
            let wanted = all.filter(|it| {
                it.is_ipv4() == key.0.is_ipv4() && is_wanted(&port.backend_address(*it))
            });
            targets.extend(wanted.map(|backend| (port, backend)));
        }
        targets
    }
}
