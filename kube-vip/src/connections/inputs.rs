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
    /// The indexes of the devices at which replies are translated: the uplinks and the additional reply devices.
    pub(super) reply_translation_devices: BTreeSet<u32>,
    /// The eBPF programs balance, and not the nftables data plane.
    pub(super) uses_ebpf: bool,
    pub(super) has_service_proxy: bool,
    proxy_ports: ProxyPorts,
    delivery: DeliveryPolicy,
    /// The hosts exchange reports.
    pub(super) has_peers: bool,
    pub(super) is_drained: bool,
    is_outside_kubernetes: bool,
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
    LocalViaNetfilter,
    /// Its host has no agent.
    RemoteViaNat,
    /// It is on another host, whose own agent probes it.
    Peer,
    /// The rules of the service proxy or of the nftables data plane, at the frontend's address.
    Proxy,
}

impl Backend {
    fn new(address: SocketAddr, node: Option<Symbol>, route: Route, is_pod: bool) -> Self {
        Self { address, node, route, is_pod }
    }

    /// Returns a pseudo-backend at the frontend's own address. It stands for the netfilter rules that pick the real
    /// backend, such as those of kube-proxy.
    fn placeholder_at_frontend(port: Port) -> Self {
        Self { address: port.address(), node: None, route: Route::Proxy, is_pod: false }
    }
}

impl Inputs {
    /// Copies what probing needs from the agent's current state (`view`) and from its data plane `plan`. `has_peers`
    /// says whether the hosts exchange their probe results.
    pub(crate) fn new(view: &View, plan: &DataPlane, has_peers: bool) -> Self {
        // On these devices, the egress program restores the VIP as the source of replies.
        let devices = plan.uplinks.values().chain(plan.reply_devices.values());
        let nftables_status = &view.forwards;
        Self {
            config: Arc::clone(&view.config),
            ports: view.ports.clone(),
            frontends: plan.frontends.clone(),
            vips: plan.vips.clone(),
            reply_translation_devices: devices.map(|device| device.index).collect(),
            uses_ebpf: nftables_status.is_none(),
            has_service_proxy: view.has_service_proxy,
            proxy_ports: view.proxy_ports().clone(),
            delivery: DeliveryPolicy::of(view),
            has_peers,
            is_drained: view.drained,
            is_outside_kubernetes: view.is_plain_host(),
        }
    }

    pub(crate) fn updated(&self, view: &View, plan: &DataPlane) -> Self {
        Self::new(view, plan, self.has_peers)
    }

    pub(crate) fn host(&self) -> &str {
        &self.config.local_peer.id
    }

    /// Returns the frontends that belong to no Service, followed by the Service ports whose address is one of the
    /// plan's VIPs.
    pub(crate) fn all_ports(&self) -> impl Iterator<Item = Port> {
        let is_service_port = |key: &TransportAddr| self.ports.contains_key(key);
        let other_frontends = self.frontends.keys().filter(move |key| !is_service_port(key));
        let service_ports = self.ports.keys().filter(|(vip, ..)| self.vips.contains_key(vip));
        other_frontends.chain(service_ports).filter_map(Port::of)
    }

    /// The load balancer's name, or `namespace/name` without the port's name.
    pub(crate) fn name(&self, port: Port) -> &str {
        if let Some(service) = self.ports.get(&port.key()) {
            return service.name.split(':').next().unwrap_or_default();
        }
        self.frontends.get(&port.key()).map_or("", |frontend| &*frontend.name)
    }

    /// Returns the ports that this node leaves to the service proxy (kube-proxy) because of a firewall rule, each with
    /// an explanation for the operator.
    pub(crate) fn left_for_firewall(&self) -> impl Iterator<Item = (Port, String)> {
        self.proxy_ports.iter().filter_map(|(key, rule)| {
            let frontend = self.frontends.get(key)?;
            // `delegated` has the reason for which the plan leaves a port to the proxy, which need not be this rule.
            let reason = frontend.delegated.as_deref()?;
            if reason != rule {
                return None;
            }

            let port = Port::of(key)?;
            let explanation =
                format!("{} leaves {port} to the service proxy, because {rule}", self.host());
            Some((port, explanation))
        })
    }

    /// Whether the delivery method chosen for the port lets netfilter, and not the eBPF programs, translate packets to
    /// the local backends.
    pub(super) fn uses_netfilter(&self, port: Port) -> bool {
        let frontend = self.frontends.get(&port.key());
        frontend.is_some_and(|frontend| self.delivery.choose(&port.key(), frontend).uses_netfilter)
    }

    /// Whether this host's firewall has a rule that might drop some of the port's clients on purpose.
    pub(super) fn may_ban_clients(&self, port: Port) -> bool {
        let frontend = self.frontends.get(&port.key());
        frontend.is_some_and(|frontend| self.delivery.may_ban_clients(&port.key(), frontend))
    }

    /// The backends that get the port's new connections, by address.
    ///
    /// They come from the plan if kube-vip balances the port, and from the Service's endpoints if the port is left
    /// ("delegated") to the service proxy.
    pub(crate) fn backends(&self, port: Port) -> BTreeMap<SocketAddr, Backend> {
        match self.frontends.get(&port.key()) {
            Some(frontend) if frontend.delegated.is_none() => self.planned_backends(port, frontend),
            _ => self.proxied_backends(port),
        }
    }

    /// The ready and reachable backends of a frontend that kube-vip balances itself, each with its route from this
    /// host.
    ///
    /// With the nftables data plane, a placeholder at the VIP is added, so that the balancing rules get probed too.
    fn planned_backends(&self, port: Port, frontend: &Frontend) -> BTreeMap<SocketAddr, Backend> {
        let is_service = self.ports.contains_key(&port.key());
        // `served_by` lists all backends, including a Service's Pods, whether they are ready or not.
        let all_backends = frontend.served_by();

        let mut backends = BTreeMap::new();
        for (&address, planned) in all_backends.iter() {
            let effective_weight = planned.share();
            let is_ready = effective_weight > 0 && !frontend.all_down;
            let is_pod = is_service && planned.node.is_some();
            if is_ready && let Some(route) = self.planned_route(planned, is_pod) {
                backends.insert(address, Backend::new(address, planned.node, route, is_pod));
            }
        }

        let is_on_host_address = frontend.host_address;
        if !self.uses_ebpf && !is_on_host_address {
            backends.insert(port.address(), Backend::placeholder_at_frontend(port));
        }
        backends
    }

    /// Converts the forwarding path that the plan has chosen for a backend to its [`Route`]. Returns `None` if the
    /// backend is unreachable.
    fn planned_route(&self, backend: &plan::Backend, is_pod: bool) -> Option<Route> {
        match backend.way {
            ForwardingPath::None(_) => None,
            // The eBPF programs deliver to a local backend directly. Without them, netfilter translates for it.
            ForwardingPath::Here if self.uses_ebpf => Some(Route::Local),
            ForwardingPath::Here => Some(Route::LocalViaNetfilter),
            // This host does NAT itself, or lets its kernel route and masquerade the packets.
            ForwardingPath::Nat(_) | ForwardingPath::Kernel(_) => {
                Some(self.translated_route(backend.node, is_pod))
            }
            // The other paths forward packets to the backend's host: directly, through a tunnel, or over another link.
            _ => Some(Route::Peer),
        }
    }

    /// The backends of a Service port that is left to the service proxy: the endpoints that get new connections, and a
    /// placeholder for the proxy itself at the port's own address.
    fn proxied_backends(&self, port: Port) -> BTreeMap<SocketAddr, Backend> {
        let mut backends = BTreeMap::new();
        let Some(service) = self.ports.get(&port.key()) else { return backends };

        for endpoint in service.backends.iter() {
            let is_same_family = endpoint.address.is_ipv4() == port.address().is_ipv4();
            if endpoint.weight == 0 || !is_same_family {
                continue;
            }

            let address = SocketAddr::new(endpoint.address, endpoint.port);
            let is_pod = endpoint.node.is_some();
            let route = self.translated_route(endpoint.node, is_pod);
            backends.insert(address, Backend::new(address, endpoint.node, route, is_pod));
        }

        backends.insert(port.address(), Backend::placeholder_at_frontend(port));
        backends
    }

    /// The route to a backend that is reached through address translation. It decides which host probes the backend.
    fn translated_route(&self, node: Option<Symbol>, is_pod: bool) -> Route {
        let is_on_this_host = node.as_deref() == Some(self.host());
        if is_on_this_host {
            // This host probes it.
            Route::LocalViaNetfilter
        } else if is_pod {
            // The Pod's own node must probe it, since a NetworkPolicy may reject probes from any other host.
            Route::Peer
        } else {
            // The host that receives the clients' packets probes it.
            Route::RemoteViaNat
        }
    }

    /// Returns the backends to try when all backends in use refuse connections: those that have been excluded by a
    /// health check which only opens a TCP connection.
    ///
    /// Trying them is safe, because a client's connection tests as much as such a check does.
    pub(super) fn fallback_backends(&self, port: Port) -> Vec<SocketAddr> {
        if port.is_udp() {
            return Vec::new();
        }
        let Some(frontend) = self.frontends.get(&port.key()) else { return Vec::new() };
        let mut balancers = self.config.load_balancers.iter();
        let Some(balancer) = balancers.find(|balancer| balancer.name == frontend.name) else {
            return Vec::new();
        };

        let mut backends = plan::checked_by_connecting(&self.config, balancer);
        backends.retain(|address| {
            frontend.backends.get(address).is_some_and(|backend| backend.excluded)
        });
        backends
    }

    /// Returns the name of the host that is responsible for probing `backend`. Other hosts' results for it are ignored.
    pub(crate) fn prober<'a>(&'a self, port: Port, backend: &'a Backend) -> &'a str {
        match backend.route {
            Route::Local | Route::LocalViaNetfilter => self.host(),
            // A remote backend is left to its own host if this one has peers that report their results. A Pod always
            // is, because a NetworkPolicy may reject probes from any other host.
            Route::Peer if self.has_peers || backend.is_pod => {
                backend.node.as_deref().unwrap_or(self.host())
            }
            Route::Peer => self.host(),
            // These are probed by the host that receives the clients' packets.
            Route::RemoteViaNat | Route::Proxy => self.vip_owner_or_self(port),
        }
    }

    /// The host to which the port's clients send.
    pub(super) fn vip_owner_or_self(&self, port: Port) -> &str {
        if !self.has_peers {
            return self.host();
        }
        let vip = self.vips.get(&port.address().ip());
        vip.and_then(|vip| vip.owner.as_deref()).unwrap_or(self.host())
    }

    /// Whether this host may exclude the port's failing backends from new connections.
    ///
    /// That needs outlier detection, and a port that kube-vip balances itself. The exclusion must also be able to take
    /// effect, in one of the three ways below.
    pub(super) fn may_exclude(&self, port: Port) -> bool {
        let vip = self.vips.get(&port.address().ip());
        // Clients send to this host if it owns the VIP (has its `grant`), or if the address is one of its own.
        let receives_clients = vip.is_some_and(|vip| vip.grant.is_some() || vip.host_address);
        let shares_results_with_peers = self.has_peers;
        self.config.outlier_detection
            && (shares_results_with_peers || receives_clients || self.can_pass_on(port))
            && self.balances_itself(port)
    }

    /// Whether kube-vip balances the port, instead of leaving it to the service proxy.
    fn balances_itself(&self, port: Port) -> bool {
        self.frontends.get(&port.key()).is_some_and(|frontend| frontend.delegated.is_none())
    }

    /// Whether this host can redirect a new connection to another backend, after the VIP's owner has forwarded it here.
    ///
    /// Only hosts outside Kubernetes do that, and only for TCP. All backends must be reachable without NAT (`Local` or
    /// `Peer`), because only the VIP's owner can do NAT.
    fn can_pass_on(&self, port: Port) -> bool {
        if !self.is_outside_kubernetes || port.is_udp() {
            return false;
        }
        self.backends(port)
            .values()
            .all(|backend| matches!(backend.route, Route::Local | Route::Peer))
    }

    /// Whether a probe of the port's NAT backends should come from the VIP. That is so if they see their clients come
    /// from the VIP, and a socket of this host can send and receive with that address.
    pub(super) fn translates_from_vip(&self, port: Port) -> bool {
        let Some(vip) = self.vips.get(&port.address().ip()) else { return false };
        let Some(frontend) = self.frontends.get(&port.key()) else { return false };

        // The source of NAT is the VIP, unless the frontend uses the node's address or is left to the service proxy.
        let is_vip_nat_source = !frontend.from_node && frontend.delegated.is_none();
        let is_owner = vip.grant.is_some();
        let is_assigned_to_interface = vip.held;
        // A guarded VIP drops packets that match no frontend, and the source ports of an egress VIP belong to Pods.
        let passes_replies_to_sockets = !vip.guarded && !vip.egress;

        self.uses_ebpf
            && is_vip_nat_source
            && is_owner
            && is_assigned_to_interface
            && passes_replies_to_sockets
    }

    pub(crate) fn service(&self, port: Port) -> Option<&Arc<Service>> {
        let (namespace, name) = self.name(port).split_once('/')?;
        self.config.services.get(&Name { namespace: namespace.into(), name: name.into() })
    }

    pub(super) fn has_local_policy(&self, port: Port) -> bool {
        self.service(port).is_some_and(|service| service.policy == "Local")
    }

    /// Whether the port belongs to a Service with session affinity.
    pub(super) fn has_session_affinity(&self, port: Port) -> bool {
        let frontend = self.frontends.get(&port.key());
        frontend.is_some_and(|frontend| frontend.affinity == Affinity::ClientIp)
            && self.service(port).is_some()
    }

    /// The backends that this host probes.
    pub(super) fn own_backends(&self, port: Port) -> impl Iterator<Item = Backend> {
        self.backends(port)
            .into_values()
            .filter(move |backend| self.prober(port, backend) == self.host())
    }

    /// Returns each pair of a frontend and one of its backends for which the backend satisfies `is_wanted`.
    ///
    /// This is costly, because it visits all backends of all frontends.
    pub(super) fn targets(&self, is_wanted: impl Fn(&TransportAddr) -> bool) -> Vec<Target> {
        let mut targets = Vec::new();
        for (key, frontend) in self.frontends.iter() {
            let Some(port) = Port::of(key) else { continue };
            for backend in backend_addresses(frontend) {
                let is_same_family = backend.is_ipv4() == port.address().is_ipv4();
                if is_same_family && is_wanted(&port.backend_address(backend)) {
                    targets.push((port, backend));
                }
            }
        }
        targets
    }
}

/// The addresses of all of a frontend's backends. Those of a Service's Pods, which are kept in a list of their own, may
/// be of either IP version.
fn backend_addresses(frontend: &Frontend) -> impl Iterator<Item = SocketAddr> {
    let pods = frontend.pods.iter().flat_map(|pods| pods.balancer.backends.iter());
    let pod_addresses = pods.map(|pod| SocketAddr::new(pod.address, pod.port));
    frontend.backends.keys().copied().chain(pod_addresses)
}
