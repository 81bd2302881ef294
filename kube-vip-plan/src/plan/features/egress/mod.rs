//! Plans egress. Each node translates its own Pods, from its own blocks of the VIP's ports. The node that receives a
//! reply relays it by destination port and keeps no state, so connections do not depend on the owner.

mod allocation;
mod fixed_ports;
pub mod policy;
mod relay;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use anyhow::{bail, ensure};
use ipnet::IpNet;
use kube_vip_common::egress::{block, is_usable};
use kube_vip_types::services::{Name, Service};

pub use self::allocation::{Demand, allocate};
pub use self::relay::Relay;
pub use self::requests::check_annotations;
use super::{Feature, Inputs};
use crate::config::{Config, EgressService};
use crate::plan::Desired;
use crate::plan::vips::{Vips, is_owned};
use crate::view::{Blocks, EgressPod, Mac, View};

/// Go kube-vip's assumption where it finds no Pod network.
const DEFAULT_POD_NETWORK: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 16);

/// The plan for the egress driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EgressPlan {
    /// Pods or claims have not been read, so an earlier agent's rules are better than these.
    pub is_partial: bool,
    /// The source NAT of local Pods.
    pub nat: Nat,
    /// How replies are relayed, by VIP.
    pub relays: BTreeMap<IpAddr, Relay>,
    /// The ports to claim.
    pub demand: Demand,
    /// What prevents a Service's egress on this node.
    pub errors: BTreeMap<Name, String>,
}

/// The source NAT of local Pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Nat {
    /// By Pod address.
    pub pods: BTreeMap<IpAddr, PodNat>,
    /// The source ports of each VIP. Connections wait while it has none.
    pub blocks: BTreeMap<IpAddr, Blocks>,
    /// The networks of Pods, Services and nodes, and the VIPs.
    pub cluster: Vec<IpNet>,
}

/// The source NAT of one Pod address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodNat {
    /// The Pod's UID.
    pub uid: String,
    /// Frames from another MAC address belong to a later user of the address.
    pub mac: Option<Mac>,
    /// The first one that selects a connection applies.
    pub rules: Vec<Rule>,
    /// The Services that cannot translate here. What they select, and no rule does, is dropped.
    pub blocked: Vec<(Name, Arc<EgressService>)>,
}

/// One Service's source NAT in one IP version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The Service's name.
    pub name: Name,
    /// Its annotations.
    pub service: Arc<EgressService>,
    /// The source address.
    pub vip: IpAddr,
    /// It applies to [`Nat::cluster`] too.
    pub internal: bool,
}

pub(super) struct Planner;

impl Feature for Planner {
    fn is_requested(&self, service: &Service) -> bool {
        service.annotations.is_on("egress")
    }

    /// A Service with egress needs its VIP as a source address, even if it lists no port to serve.
    fn needs_no_port(&self, service: &Service) -> bool {
        self.is_requested(service)
    }

    fn configure(&self, requested: &[(&Name, &Service)], inputs: Inputs<'_>, config: &mut Config) {
        requests::add(requested, inputs, config);
    }

    fn plan(&self, view: &View, desired: &mut Desired) {
        desired.egress = plan(view, &desired.dataplane.vips);
        desired.dataplane.egress_tunnels = relay::tunnelled_peers(view, &desired.dataplane.nodes);
    }

    /// A Pod keeps its Service's UDP port as the source port only while it is the single backend. So the plan depends
    /// on the endpoints if a Service with egress has a UDP port.
    fn depends_on_endpoints(&self, view: &View) -> bool {
        let services =
            view.config.egress.services.keys().filter_map(|name| view.config.services.get(name));
        services.flat_map(|service| &service.ports).any(|port| &*port.protocol == "UDP")
    }
}

/// Plans egress, which lets the Pods of a Service make outgoing connections from its VIP. The plan has the source NAT
/// rules of local Pods, the relaying of replies to other nodes, and what this node needs in order to claim its share of
/// each VIP's source ports (`demand`).
fn plan(view: &View, vips: &Vips) -> EgressPlan {
    let config = &view.config;
    let services = &config.egress.services;

    let mut plan = EgressPlan::default();
    // The claim tells the other nodes whether they can relay replies to this one through a tunnel.
    plan.demand.tunnels = relay::supports_tunnels(view);
    if services.is_empty() {
        return plan;
    }

    // The plan is incomplete until the local Pods and all nodes' claims on source ports have been read.
    plan.is_partial = view.egress_pods.pods.is_none() || view.egress_ports.claims.is_none();

    let egress_vips = services.values().flat_map(|service| &service.vips);
    plan.relays = egress_vips.map(|vip| (*vip, relay::plan(view, vip))).collect();
    // The source ports are divided among the nodes of the cluster.
    plan.demand.nodes = config.peers().map(|peer| peer.id.clone()).collect();
    plan.nat.cluster = cluster_networks(view);

    for pod in view.egress_pods.pods.iter().flatten() {
        plan.add_pod(view, vips, pod);
    }

    // A failure to list the Pods or to update the claim affects every Service.
    if let Some(error) = view.egress_pods.error.as_ref().or(view.egress_ports.error.as_ref()) {
        plan.errors.extend(services.keys().map(|name| (name.clone(), error.clone())));
    }
    plan
}

impl EgressPlan {
    /// Adds a source NAT rule for each VIP of each egress Service that selects the Pod. Problems are recorded in
    /// `self.errors`, by Service.
    fn add_pod(&mut self, view: &View, vips: &Vips, pod: &EgressPod) {
        for name in &pod.services {
            let Some(service) = view.config.egress.services.get(name) else { continue };
            if service.vips.is_empty() {
                for address in pod.addresses.keys() {
                    self.pod_nat(view, pod, *address)
                        .blocked
                        .push((name.clone(), Arc::clone(service)));
                }
            }

            for vip in &service.vips {
                // `internal` asks for source NAT towards destinations inside the cluster too. Only the VIP's owner can
                // do that. Another node's packets might go to the owner, whose kernel drops packets that come from one
                // of its own addresses.
                let internal = service.internal && is_owned(vips, vip);
                let rule =
                    Rule { name: name.clone(), service: Arc::clone(service), vip: *vip, internal };
                if let Err(error) = self.add_rule(view, vips, pod, rule) {
                    self.errors.insert(name.clone(), error.to_string());
                }
            }
        }
    }

    /// Adds a source NAT rule to a Pod, unless the Pod has no address of the VIP's IP family. Blocks the Service
    /// instead if replies could not reach this node. In any case, it records that this node needs source ports of that VIP.
    ///
    /// An error is a problem to report for the Service. The rule may have been added all the same.
    fn add_rule(
        &mut self,
        view: &View,
        vips: &Vips,
        pod: &EgressPod,
        rule: Rule,
    ) -> anyhow::Result<()> {
        let vip = rule.vip;
        // The ports are requested first, so that they are claimed while the Pod still waits for its address.
        self.request_source_ports(vip);

        let same_family = pod.addresses.keys().find(|address| address.is_ipv4() == vip.is_ipv4());
        let Some(pod_address) = same_family else { return Ok(()) };

        let pod_nat = self.pod_nat(view, pod, *pod_address);
        if let Some(cause) = relay::unreachable_reason(view, vips, &vip) {
            pod_nat.blocked.push((rule.name, rule.service));
            bail!("Pods cannot connect from {vip}, because {cause}");
        }

        pod_nat.rules.push(rule);
        self.nat.blocks.entry(vip).or_insert_with(|| claimed_port_blocks(view, &vip));

        self.check_source_ports_and_pod_network(vip, pod_address)
    }

    fn pod_nat(&mut self, view: &View, pod: &EgressPod, address: IpAddr) -> &mut PodNat {
        let (uid, _restart_count) = &pod.sandbox;
        self.nat.pods.entry(address).or_insert_with(|| PodNat {
            uid: uid.clone(),
            mac: pod.addresses[&address].and_then(|entry| source_mac(view, entry)),
            rules: Vec::new(),
            blocked: Vec::new(),
        })
    }

    /// Records that this node needs source ports of an egress VIP, and which blocks of 256 ports it may claim.
    fn request_source_ports(&mut self, vip: IpAddr) {
        self.demand.vips.entry(vip).or_insert_with(|| {
            let served_ports = &self.relays[&vip].open_ports;
            claimable_blocks(served_ports)
        });
    }

    /// Reports a problem with the source NAT rule that was added for a Pod: this node has no source ports of `vip` yet,
    /// or the Pod's address is outside the cluster's known networks.
    fn check_source_ports_and_pod_network(
        &self,
        vip: IpAddr,
        pod_address: &IpAddr,
    ) -> anyhow::Result<()> {
        let source_port_blocks = &self.nat.blocks[&vip];
        ensure!(
            !source_port_blocks.is_empty(),
            "waiting for source ports of {vip}; if this lasts, run the Pods on fewer nodes"
        );

        let is_in_cluster = self.nat.cluster.iter().any(|network| network.contains(pod_address));
        ensure!(
            is_in_cluster,
            "Pods are outside the known Pod networks, so traffic between Pods is translated too; \
             set egress_podcidr"
        );
        Ok(())
    }
}

/// The blocks of 256 source ports that this node has claimed for new connections from a VIP.
fn claimed_port_blocks(view: &View, vip: &IpAddr) -> Blocks {
    let Some(claim) = relay::port_claim(view, &view.config.local_peer) else {
        return Blocks::new();
    };
    claim.active.get(vip).cloned().unwrap_or_default()
}

/// The blocks of 256 source ports that egress may use: those without a system port, a node port or an open port.
fn claimable_blocks(open_ports: &BTreeSet<u16>) -> Blocks {
    let open: Blocks = open_ports.iter().copied().map(block).collect();
    (0..=u8::MAX).filter(|number| is_usable(*number) && !open.contains(number)).collect()
}

/// The source MAC address by which the host can recognise a Pod's frames, given the MAC address and interface of the
/// Pod's neighbour entry. `None` if that is not reliable.
fn source_mac(view: &View, (mac, interface): (Mac, u32)) -> Option<Mac> {
    let link = view.link_by_index(interface)?;
    // Other kinds of device, such as Open vSwitch ports, may rewrite the source of a Pod's frames.
    let keeps_source = matches!(link.kind.as_str(), "bridge" | "veth");
    // The MAC address of the host's own interface does not identify a Pod.
    let is_hosts_own = link.mac == mac;
    (keeps_source && !is_hosts_own).then_some(mac)
}

/// The cluster's Pod networks: those that are configured, or else those that were discovered, or else a default.
fn pod_networks(view: &View) -> Vec<IpNet> {
    let networks = match &view.config.egress.settings.pod_networks {
        Some(configured) => configured.clone(),
        None => {
            let of_nodes = view.config.peers().flat_map(|peer| &peer.pods);
            of_nodes.chain(&view.egress_pods.networks.pods).copied().collect()
        }
    };

    if networks.is_empty() { vec![DEFAULT_POD_NETWORK] } else { networks }
}

/// The destinations that count as inside the cluster: Pods, VIPs, Services and nodes.
fn cluster_networks(view: &View) -> Vec<IpNet> {
    /// The most VIPs to list, because each network becomes an nftables rule. It is also the number above which a host
    /// stops assigning most VIPs to an interface.
    const MAX_VIPS: usize = 1024;

    let config = &view.config;
    let mut networks = pod_networks(view);

    // The egress VIPs are exempt from the limit. A connection to one of them must not get a VIP as its source, because
    // the owner's kernel drops packets that come from one of its own addresses.
    let egress_vips = config.egress.services.values().flat_map(|service| &service.vips);
    let vips = config.vips.addresses().take(MAX_VIPS).chain(egress_vips);
    networks.extend(vips.copied().map(IpNet::from));

    let configured_service_networks = config.egress.settings.service_networks.as_ref();
    let discovered_service_networks = &view.egress_pods.networks.services;
    networks.extend(configured_service_networks.unwrap_or(discovered_service_networks));

    let main_node_addresses = config.peers().flat_map(|peer| &peer.addresses);
    let further_node_addresses = config.link_addresses.values().flatten();
    let hosts =
        main_node_addresses.chain(further_node_addresses).chain(&config.egress.control_planes);
    networks.extend(hosts.copied().map(IpNet::from));

    IpNet::aggregate(&networks)
}
