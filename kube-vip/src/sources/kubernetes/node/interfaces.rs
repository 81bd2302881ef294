//! Determines this node's uplinks and its own addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::Context as _;
use ipnet::IpNet;
use kube_vip_kubernetes::nodes::Nodes;
use tokio::sync::watch;
use tracing::warn;

use super::Node;
use crate::config::{Config, VipInterface, is_link_local, is_network};
use crate::settings::{Manager, Mode};
use crate::sources::kubernetes::own_links;
use crate::sources::kubernetes::uplink::{self, Uplinks};
use crate::sources::links::{self, Links};
use crate::sources::preflight;
use crate::view::Mac;

/// Selects the uplinks, which are the interfaces that carry VIP traffic, and corrects the interface names in the
/// settings. In ARP mode, waits for the first uplink to get its addresses.
///
/// Also returns a channel with this node's interfaces, from which the VIPs are filtered out.
pub(super) async fn select_interfaces(
    manager: &mut Manager,
) -> anyhow::Result<(Uplinks, watch::Receiver<Links>)> {
    let all_links = links::follow().await.context("cannot read this host's interfaces")?;
    if manager.mode == Mode::WireGuard {
        unset_tunnel_interface(manager, &all_links.borrow());
    }

    let current = all_links.borrow().clone();
    let uplinks = uplink::find(manager, &current).await?;
    if manager.mode == Mode::Arp {
        uplink::wait_for_addresses(manager, &uplinks.main, all_links.clone()).await;
    }

    let links = own_links::follow(all_links);
    correct_services_interface(manager, &uplinks.main, &links.borrow());
    Ok((uplinks, links))
}

/// Unsets `vip_interface` unless it is an Ethernet interface. Go kube-vip's WireGuard manifests name a tunnel there.
fn unset_tunnel_interface(manager: &mut Manager, links: &Links) {
    let Some(name) = &manager.interface else { return };
    let name = preflight::primary_name(name, links).unwrap_or(name);

    let is_ethernet = links.get(name).is_some_and(|link| link.mac != Mac::default());
    if !is_ethernet {
        manager.interface = None;
    }
}

/// Corrects the setting `vip_servicesinterface`. An alternative name of the interface is replaced with its primary
/// name. A device that carries no traffic, such as `lo`, is unset, so that Services use the uplink `interface`.
fn correct_services_interface(manager: &mut Manager, interface: &str, links: &Links) {
    let Some(services) = &mut manager.services else { return };
    let Some(VipInterface::Named(name)) = &mut services.interface else { return };
    if let Some(primary) = preflight::primary_name(name, links) {
        primary.clone_into(name);
    }

    // Routed modes may name any device without traffic, so that is unset silently. In other modes, `lo` or a dummy
    // device is a mistake, and is unset with a warning.
    if manager.mode.is_routed() {
        if uplink::is_address_only_device(name, links) {
            services.interface = None;
        }
    } else if uplink::is_local_device(name, links) {
        warn!(
            "vip_servicesinterface: {name} is a loopback or dummy interface; using {interface} \
             for Services"
        );
        services.interface = None;
    }
}

impl Node {
    /// Adds to `config.uplinks` the interfaces, besides the main one for VIPs, on which load-balanced traffic may
    /// arrive or leave.
    pub(super) fn add_uplinks(&self, config: &mut Config, links: &Links) {
        // These interfaces have the node's address, announce Services, or lead to a BGP router or the default gateway.
        let mut uplinks = BTreeSet::new();
        uplinks.extend(self.node_interface(links, config));
        uplinks.extend(self.services_interface(links));
        for name in uplink::router_interfaces(config, links).chain(self.default_route.clone()) {
            if name != self.interface && links.contains_key(&name) {
                uplinks.insert(name);
            }
        }
        config.uplinks.extend(uplinks);

        // An address pool may name further interfaces on which its addresses are reachable.
        for reach in config.features.reaches().values() {
            for name in &reach.interfaces {
                let is_new = config.interfaces().all(|uplink| uplink != name);
                if is_new {
                    config.uplinks.push(name.clone());
                }
            }
        }
    }

    /// Returns the Ethernet interface that has this node's own address, where peers' traffic arrives. Returns `None` if
    /// there are no peers, or if it is the VIP interface.
    fn node_interface(&self, links: &Links, config: &Config) -> Option<String> {
        if config.remote_peers.is_empty() {
            return None;
        }

        let address = *config.local_peer.addresses.first()?;
        let (name, _) = links.iter().find(|(_, link)| {
            link.mac != Mac::default() && link.addresses.iter().any(|net| net.addr() == address)
        })?;

        if *name == self.interface { None } else { Some(name.clone()) }
    }

    /// Returns the interface that `vip_servicesinterface` names, if it exists, is Ethernet, and is not the main
    /// interface for VIPs. It needs the eBPF programs even before this agent knows of any Service, because another node
    /// may see a Service first, and send its packets there.
    fn services_interface(&self, links: &Links) -> Option<String> {
        let services = self.manager.services.as_ref()?;
        let Some(VipInterface::Named(name)) = &services.interface else { return None };

        let link = links.get(name)?;
        let is_ethernet = link.mac != Mac::default();
        if *name == self.interface || !is_ethernet {
            return None;
        }
        Some(name.clone())
    }

    /// Returns this node's own IPv4 and IPv6 address, as far as it has them. Each comes from its Node object, or else
    /// is the first on its uplink. VIPs and link-local addresses do not count.
    pub(super) fn addresses(&self, links: &Links, nodes: &Nodes, vips: &[IpAddr]) -> Vec<IpAddr> {
        let assigned: Vec<IpAddr> =
            links.values().flat_map(|link| &link.addresses).map(IpNet::addr).collect();

        // Addresses from the Node object count only if an interface really has them.
        let mut candidates: Vec<IpAddr> = Vec::new();
        if let Some(node) = nodes.get(&self.manager.node) {
            candidates.extend(node.addresses.iter().filter(|address| assigned.contains(address)));
        }
        candidates.extend(self.uplink_addresses(links));
        candidates.retain(|address| can_identify_node(*address, vips));

        if candidates.is_empty() && self.manager.mode.is_routed() {
            // A node whose links are unnumbered has its address on another device, such as `lo`.
            candidates = assigned;
            candidates
                .retain(|address| can_identify_node(*address, vips) && !address.is_loopback());
        }

        let ipv4 = candidates.iter().copied().find(IpAddr::is_ipv4);
        let ipv6 = candidates.iter().copied().find(IpAddr::is_ipv6);
        ipv4.into_iter().chain(ipv6).collect()
    }

    /// The first uplink's addresses, beginning with those that have a subnet.
    fn uplink_addresses(&self, links: &Links) -> Vec<IpAddr> {
        let Some(uplink) = links.get(&self.interface) else { return Vec::new() };

        // The kernel lists the newest IPv6 address first, which may be a Service's VIP. Those have no subnet.
        let mut addresses = uplink.addresses.clone();
        addresses.sort_by_key(|address| !is_network(address));
        addresses.iter().map(IpNet::addr).collect()
    }
}

fn can_identify_node(address: IpAddr, vips: &[IpAddr]) -> bool {
    !vips.contains(&address) && !is_link_local(address)
}
