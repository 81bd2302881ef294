//! Plans the rules that refine an [`EgressPlan`](super::EgressPlan): fixed ports, tunnels and strict Services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_types::services::Name;

use super::fixed_ports;
pub use super::fixed_ports::{FixedPorts, ListedPort, MAX_FIXED_PORT};
use crate::config::EgressService;
use crate::plan::{Desired, vips};
use crate::view::{EgressPod, Hop, Mac, View};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// By VIP.
    pub ports: BTreeMap<IpAddr, FixedPorts>,
    /// The firewall mark that routes a packet into each VIP's tunnel.
    pub marks: BTreeMap<IpAddr, u8>,
    /// The interface that leads to each node that replies are relayed to.
    pub neighbours: BTreeMap<IpAddr, u32>,
    /// The destination and source of frames to each resolved neighbour.
    pub macs: BTreeMap<IpAddr, [Mac; 2]>,
    /// Where such replies arrive.
    pub devices: BTreeSet<String>,
}

/// The connections to drop unless they have been translated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Strict {
    /// All local Pods, by address.
    pub pods: BTreeMap<IpAddr, StrictPod>,
    /// Any other address in these networks may be a selected Pod that the kubelet has not reported yet.
    pub held: Vec<IpNet>,
    /// No Service is strict, so such an address waits only briefly.
    pub is_brief: bool,
    /// The destinations that are always allowed.
    pub cluster: Vec<IpNet>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StrictPod {
    pub mac: Option<Mac>,
    /// The strict Services that select it, if any.
    pub services: Vec<(Name, Arc<EgressService>)>,
}

impl Policy {
    /// Plans the details that the egress rules need besides plain source NAT.
    pub fn of(view: &View, desired: &Desired) -> Self {
        // The UDP source ports to preserve.
        let mut policy = Self { ports: fixed_ports::plan(view, desired), ..Self::default() };

        // The firewall marks that route packets into WireGuard tunnels.
        let vips_of_local_pods = desired.egress.nat.blocks.keys();
        for vip in vips_of_local_pods {
            if let Some(tunnel) = view.config.features.tunnels.get(vip) {
                policy.marks.insert(*vip, tunnel.mark);
            }
        }

        // The interfaces and MAC addresses of the nodes to which replies are relayed.
        policy.add_neighbours(view, desired);
        policy.add_macs(view);
        policy
    }

    /// Records the interfaces that are used to relay egress replies between nodes.
    ///
    /// `neighbours` gets the outgoing interface for each node that receives replies from this one. `devices` gets the
    /// names of the interfaces on which replies can arrive: those outgoing ones, and each VIP's own.
    fn add_neighbours(&mut self, view: &View, desired: &Desired) {
        let mut arrival_interfaces = BTreeSet::new();
        for (vip, relay) in &desired.egress.relays {
            for node_address in relay.nodes.keys() {
                let Some(interface) = view.neighbour_interface(node_address) else { continue };
                self.neighbours.insert(*node_address, interface);

                arrival_interfaces.insert(interface);
                if let Some(vip_link) = vips::main_link(view, vip) {
                    arrival_interfaces.insert(vip_link.index);
                }
            }
        }

        for (name, link) in &view.links {
            // No reply from another host arrives on the loopback, even if a VIP is assigned to it.
            if arrival_interfaces.contains(&link.index) && name != "lo" {
                self.devices.insert(name.clone());
            }
        }
    }

    /// Records the destination and source MAC address for frames to each neighbour that the kernel has resolved.
    fn add_macs(&mut self, view: &View) {
        for node in self.neighbours.keys() {
            if let Some(Hop::Neighbour { mac, interface }) = view.hops.get(node)
                && let Some(link) = view.link_by_index(*interface)
            {
                self.macs.insert(*node, [*mac, link.mac]);
            }
        }
    }
}

impl Strict {
    /// Plans which Pods must wait for the kubelet's report, and the rules of Services with `kube-vip.io/egress-strict`.
    ///
    /// Returns `None` until the Pods are known. An earlier agent's rules stay until then.
    pub fn of(view: &View, desired: &Desired) -> Option<Self> {
        let features = &view.config.features;
        let mut strict = Self::default();
        if features.strict_egress.is_empty() {
            if !view.egress_pods.pods.iter().flatten().any(EgressPod::awaits_address) {
                return Some(strict);
            }
            strict.is_brief = true;
        }

        let local_pods = view.egress_pods.pods.as_ref()?;
        for pod in local_pods {
            let services = strict_services(view, pod);
            for (address, neighbour_entry) in &pod.addresses {
                let mac = neighbour_entry.and_then(|entry| super::source_mac(view, entry));
                strict.pods.insert(*address, StrictPod { mac, services: services.clone() });
            }
        }

        if !features.is_namespaced {
            // An agent that sees all namespaces knows every running Pod, so an unknown address in the Pod networks
            // belongs to a new Pod. That Pod may belong to an egress Service. So its connections are held back (dropped)
            // until the Pod is known.
            strict.held = IpNet::aggregate(&super::pod_networks(view));
        }
        // Destinations inside the cluster are always allowed.
        strict.cluster.clone_from(&desired.egress.nat.cluster);
        Some(strict)
    }
}

/// The Services that select the Pod and have `kube-vip.io/egress-strict`.
fn strict_services(view: &View, pod: &EgressPod) -> Vec<(Name, Arc<EgressService>)> {
    let mut services = Vec::new();
    for name in &pod.services {
        if view.config.features.strict_egress.contains(name)
            && let Some(service) = view.config.egress.services.get(name)
        {
            services.push((name.clone(), Arc::clone(service)));
        }
    }
    services
}
