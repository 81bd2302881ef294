//! The WireGuard tunnels that this host runs, and the paths from them to backends.
//!
//! Only the owner can reach a tunnel's clients, so replies must return to it. It therefore delivers every connection to
//! its own kernel, which routes and masquerades those for other nodes. That works with any network plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_types::services::Name;

use super::Feature;
use crate::config::{LinkGroups, LoadBalancer, Protocol, TransportAddr, Tunnel, is_link_local};
use crate::plan::frontends::backends_of_same_family;
use crate::plan::vips::{Vips, ports_at};
use crate::plan::{Desired, ForwardingPath, nat, shared_address};
use crate::view::{Link, View, VipRole};

/// The plan for the `wireguard` driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WireGuardPlan {
    /// The listen ports to fence, by VIP.
    pub ports: BTreeMap<IpAddr, u16>,
    /// The tunnels of the VIPs that this host owns, by name.
    pub owned: BTreeMap<String, OwnedTunnel>,
    /// The devices to remove, by name.
    pub stale: BTreeMap<String, TunnelDevice>,
}

/// A tunnel that this host runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnedTunnel {
    /// Its settings.
    pub config: Arc<Tunnel>,
    /// The grant. The hub may have had a session with another node since an earlier one.
    pub epoch: u64,
    /// Its device, once this agent has set it up.
    pub device: Option<TunnelDevice>,
    /// The device has the VIP.
    pub has_address: bool,
    /// The balanced ports of the VIP, and their backends.
    pub backends: BTreeSet<TransportAddr>,
    /// The Pods on this node, which see the client's address.
    pub local: BTreeSet<TransportAddr>,
}

/// A WireGuard device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TunnelDevice {
    /// Its interface index.
    pub index: u32,
    /// It belongs to a process like wireguard-go.
    pub is_userspace: bool,
}

impl TunnelDevice {
    /// Describes a link.
    pub fn of(link: &Link) -> Self {
        Self { index: link.index, is_userspace: link.kind != "wireguard" }
    }
}

pub(super) struct Planner;

impl Feature for Planner {
    fn plan(&self, view: &View, desired: &mut Desired) {
        desired.wireguard = plan(view, &desired.dataplane.vips);
    }

    /// A change of the WireGuard settings can affect every Service, so it returns `None`, which asks for a full plan.
    /// Otherwise the list of Services to replan is empty.
    fn changed_services<'a>(&self, old: &'a View, new: &'a View) -> Option<Vec<&'a Name>> {
        let needs_full_plan = old.config.wireguard != new.config.wireguard;
        if needs_full_plan { None } else { Some(Vec::new()) }
    }

    fn depends_on_endpoints(&self, view: &View) -> bool {
        view.config.wireguard.is_some()
    }
}

/// Plans a WireGuard tunnel for each VIP that this host owns. Two kinds of device are marked as stale, to be removed:
/// those that this agent no longer needs, and those that the Go version of kube-vip has left behind.
fn plan(view: &View, vips: &Vips) -> WireGuardPlan {
    let mut plan = WireGuardPlan::default();
    for (address, tunnel) in tunnels_of_vips(view) {
        plan.ports.insert(*address, tunnel.listen_port);

        if let Some(link) = view.links.get(&tunnel.name)
            && is_left_by_go(link, address)
        {
            plan.stale.insert(tunnel.name.clone(), TunnelDevice::of(link));
        } else if let Some(vip) = vips.get(address)
            && let Some(grant) = vip.grant
        {
            // A grant means that this host has won the VIP's election.
            let has_address = vip.held;
            let owned = plan_owned_tunnel(view, tunnel, grant.epoch, has_address);
            plan.owned.insert(tunnel.name.clone(), owned);
        }
    }

    // The agent marks its own devices with a link group.
    let own_group = LinkGroups::of(&view.config.instance).wireguard();
    for (name, link) in &view.links {
        if link.group == own_group && !plan.owned.contains_key(name) {
            plan.stale.insert(name.clone(), TunnelDevice::of(link));
        }
    }
    plan
}

/// The configured tunnels whose address is a VIP of this agent. The others may belong to another instance of kube-vip.
fn tunnels_of_vips(view: &View) -> impl Iterator<Item = (&IpAddr, &Arc<Tunnel>)> {
    let all = view.config.wireguard.iter().flat_map(|wireguard| &wireguard.tunnels);
    all.filter(|(vip, _)| view.config.vips.contains(vip))
}

/// Whether `link` is a WireGuard device that the Go version of kube-vip has left behind for `vip`. That version leaves
/// a device without addresses on each node, and a working one if it is killed. Its devices are in the default link
/// group, 0.
fn is_left_by_go(link: &Link, vip: &IpAddr) -> bool {
    link.kind == "wireguard"
        && link.group == 0
        && link.addresses.iter().all(|net| net.addr() == *vip || is_link_local(net.addr()))
}

/// Describes the WireGuard tunnel of a VIP that this host owns, with the destinations that its clients may reach: the
/// VIP's ports and their backends.
///
/// `epoch` identifies this term of ownership, and `has_address` tells whether the tunnel's device has the VIP yet.
fn plan_owned_tunnel(
    view: &View,
    tunnel: &Arc<Tunnel>,
    epoch: u64,
    has_address: bool,
) -> OwnedTunnel {
    let config = &view.config;
    let vip = tunnel.vip.addr();

    let mut destinations = BTreeSet::new();
    let mut local_pods = BTreeSet::new();
    for balancer in balancers_at(view, vip) {
        destinations.insert((vip, balancer.port, balancer.protocol));
        for backend in backends_of_same_family(balancer, vip) {
            let address = (backend.address, backend.port, balancer.protocol);
            destinations.insert(address);
            if view.is_local_pod(backend) {
                local_pods.insert(address);
            }
        }
    }

    // At the control plane's VIP, clients may also reach this node's API server.
    let is_control_plane = config.vips.get(&vip).is_some_and(|record| !record.of_service);
    if is_control_plane && let Some((server, _)) = &config.local_server {
        destinations.insert((vip, server.port(), Protocol::Tcp));
    }

    OwnedTunnel {
        config: Arc::clone(tunnel),
        epoch,
        device: owned_tunnel_link(view, &vip).map(|(_, link)| TunnelDevice::of(link)),
        has_address,
        // This includes the VIP's own ports.
        backends: destinations,
        local: local_pods,
    }
}

/// The Service ports and configured load balancers that listen at `vip`.
fn balancers_at(view: &View, vip: IpAddr) -> impl Iterator<Item = &LoadBalancer> {
    let config = &view.config;
    let of_services = ports_at(&view.ports, vip).map(|(_, balancer)| balancer.as_ref());
    let configured = config.load_balancers.iter().filter(move |balancer| {
        let mut balancer_vips = balancer.on(&config.vips);
        balancer_vips.any(|address| *address == vip)
    });

    of_services.chain(configured)
}

/// Finds the Services that cannot be served through their WireGuard tunnel, and returns an error message for each.
///
/// Such a Service has `externalTrafficPolicy: Local` and Pods only on other nodes, while another Service with the same
/// VIP keeps the tunnel on this host.
pub fn stranded_services(view: &View, plan: &WireGuardPlan) -> BTreeMap<Name, String> {
    let mut errors = BTreeMap::new();
    for tunnel in plan.owned.values() {
        for (_, balancer) in ports_at(&view.ports, tunnel.config.vip.addr()) {
            if is_stranded(view, balancer)
                && let Some(name) = service_name(view, balancer)
                && let Some(shared_vip_message) = shared_address(&view.config, name)
            {
                errors.insert(name.clone(), shared_vip_message);
            }
        }
    }
    errors
}

/// Whether a Service port has `externalTrafficPolicy: Local`, and Pods on other nodes only. A local Pod counts even if
/// it is not ready, whereas at least one remote Pod must be able to serve.
fn is_stranded(view: &View, balancer: &LoadBalancer) -> bool {
    let has_policy_local = nat::preserves_client_ip(balancer);
    has_policy_local
        && !balancer.backends.iter().any(|pod| view.is_local_pod(pod))
        && balancer.serving_endpoints().next().is_some()
}

/// Finds the Service of a port, whose name is `namespace/name:port`.
fn service_name<'a>(view: &'a View, balancer: &LoadBalancer) -> Option<&'a Name> {
    let full_name = balancer.name.split(':').next()?;
    let (namespace, name) = full_name.split_once('/')?;

    view.config.services.keys().find(|key| &*key.namespace == namespace && &*key.name == name)
}

/// Returns the name and state of a VIP's WireGuard device, if this host owns the VIP and has set the device up.
pub(in crate::plan) fn owned_tunnel_link<'a>(
    view: &'a View,
    vip: &IpAddr,
) -> Option<(&'a String, &'a Link)> {
    let tunnel = view.config.tunnel(vip)?;
    let (name, link) = view.links.get_key_value(&tunnel.name)?;

    let is_set_up_by_agent =
        link.up && link.group == LinkGroups::of(&view.config.instance).wireguard();
    let role = view.standings.get(vip);
    let owns_vip = matches!(role, Some(VipRole::Owner { .. }));
    (is_set_up_by_agent && owns_vip).then_some((name, link))
}

/// The devices that the balancer runs on.
pub(in crate::plan) fn uplinks(view: &View) -> impl Iterator<Item = &String> {
    tunnels_of_vips(view).filter_map(|(vip, _)| owned_tunnel_link(view, vip)).map(|(name, _)| name)
}

/// The path to a backend on another host in WireGuard mode: this host's kernel routes the packets, unless
/// `externalTrafficPolicy: Local` forbids the backend.
pub(in crate::plan) fn forwarding_path(view: &View, balancer: &LoadBalancer) -> ForwardingPath {
    if nat::preserves_client_ip(balancer) {
        let reason = "it is on another node, and externalTrafficPolicy is Local";
        return ForwardingPath::None(reason.to_owned());
    }

    ForwardingPath::Kernel(view.config.local_peer.id.clone())
}
