//! Plans the rules that refine an [`EgressPlan`](super::EgressPlan): fixed ports, tunnels and strict Services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_kubernetes::services::Name;

use super::fixed_ports;
pub use super::fixed_ports::{FixedPorts, ListedPort, MAX_FIXED_PORT};
use crate::config::EgressService;
use crate::plan::{Desired, vips};
use crate::view::{Hop, Mac, View};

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
    /// Any other address in these networks may be a strict Pod that the kubelet has not reported yet.
    pub held: Vec<IpNet>,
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
    pub fn of(view: &View, desired: &Desired) -> Self {
        let mark = |vip: &IpAddr| Some((*vip, view.config.features.tunnels.get(vip)?.mark));
        let (mut neighbours, mut indexes) = (BTreeMap::new(), BTreeSet::new());
        for (vip, relay) in &desired.egress.relays {
            for node in relay.nodes.keys() {
                if let Some(Hop::Neighbour { interface, .. } | Hop::Unresolved { interface }) =
                    view.hops.get(node)
                {
                    neighbours.insert(*node, *interface);
                    indexes.extend(
                        vips::link(view, vip)
                            .map(|link| link.index)
                            .into_iter()
                            .chain([*interface]),
                    );
                }
            }
        }
        let links =
            view.links.iter().filter(|(name, link)| indexes.contains(&link.index) && *name != "lo");
        let macs = |node: &IpAddr| {
            let Hop::Neighbour { mac, interface } = view.hops.get(node)? else { return None };
            Some((*node, [*mac, view.links.values().find(|link| link.index == *interface)?.mac]))
        };
        Self {
            macs: neighbours.keys().filter_map(macs).collect(),
            neighbours,
            devices: links.map(|(name, _)| name.clone()).collect(),
            ports: fixed_ports::plan(view, desired),
            marks: desired.egress.nat.blocks.keys().filter_map(mark).collect(),
        }
    }
}

impl Strict {
    /// `None` until the Pods are known. An earlier agent's rules stay until then.
    pub fn of(view: &View, desired: &Desired) -> Option<Self> {
        let (features, all) = (&view.config.features, &view.config.egress.services);
        let mut strict = Self::default();
        if features.strict_egress.is_empty() {
            return Some(strict);
        }
        for pod in view.egress_pods.pods.as_ref()? {
            let names = pod.services.iter().filter(|name| features.strict_egress.contains(*name));
            let services: Vec<_> =
                names.filter_map(|name| Some((name.clone(), Arc::clone(all.get(name)?)))).collect();
            for (address, link) in &pod.addresses {
                let mac = link.and_then(|link| super::source_mac(view, link));
                strict.pods.insert(*address, StrictPod { mac, services: services.clone() });
            }
        }
        if !features.is_namespaced {
            strict.held = IpNet::aggregate(&super::pod_networks(view));
        }
        strict.cluster.clone_from(&desired.egress.nat.cluster);
        Some(strict)
    }
}
