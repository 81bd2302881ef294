//! Turns the ConfigMap into a configuration. No I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use kube_vip_common::lease::LEASES;
use kube_vip_kubernetes::nodes::Nodes;
use kube_vip_kubernetes::services::keepalived_vip::{Entries, NodeAddress, Ports, Subsets};
use kube_vip_kubernetes::services::{Name, Service, Services, Slices};

use super::{Options, entries};
use crate::config::vrrp::{Group, Version, Vrrp};
use crate::config::{
    Config, Election, HealthCheck, Holding, Limits, LoadBalancer, Owner, Protocol, ServicePorts,
    Vip,
};
use crate::settings;
use crate::sources::dns::Names;
use crate::sources::kubernetes::cache::Cache;
use crate::sources::kubernetes::watches::Snapshot;
use crate::sources::kubernetes::{addresses, capacity, services};
use crate::text::quote;

/// kube-keepalived-vip's `persistence_timeout`.
const AFFINITY_TIMEOUT: Duration = Duration::from_secs(1800);
/// The VRRP priority of the first member.
const BASE_PRIORITY: usize = 100;
/// VRRP reserves 255 for the router that owns the addresses.
const MAX_PRIORITY: usize = 254;

pub(super) struct Objects<'a> {
    pub(super) entries: Option<&'a Entries>,
    pub(super) ports: &'a BTreeMap<Name, Ports>,
    pub(super) endpoints: &'a BTreeMap<Name, Subsets>,
    pub(super) nodes: &'a Nodes,
    /// The nodes that the Pod's `nodeSelector` matches.
    pub(super) members: &'a BTreeMap<String, NodeAddress>,
}

impl Objects<'_> {
    pub(super) fn member_address(&self, node: &str) -> Option<IpAddr> {
        let NodeAddress(address) = self.members.get(node)?;
        Some(*address)
    }

    fn member_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.members.values().map(|NodeAddress(address)| *address)
    }

    fn is_node_address(&self, address: IpAddr) -> bool {
        self.nodes.values().any(|node| node.addresses.contains(&address))
            || self.member_addresses().any(|member| member == address)
    }

    /// Builds a LoadBalancer Service with the addresses `vips` and the ports of the Service called `name`. It has the
    /// client affinity that kube-keepalived-vip applies to all Services.
    fn service(&self, name: &Name, vips: &[IpAddr]) -> Service {
        Service {
            annotations: [("loadbalancerIPs", addresses::join(vips).as_str())].into(),
            ports: self.ports.get(name).map(|Ports(ports)| ports.clone()).unwrap_or_default(),
            policy: "Cluster".into(),
            client_affinity: Some(AFFINITY_TIMEOUT),
            ..Service::default()
        }
    }
}

pub(super) struct Evaluator {
    pub(super) options: Options,
    pub(super) rules: settings::Services,
    pub(super) cache: Cache,
    /// The map sizes, fixed by the first evaluation.
    pub(super) limits: Option<Limits>,
}

impl Evaluator {
    /// Adds what kube-keepalived-vip's ConfigMap describes to `config`, which so far lists only the nodes. It adds the
    /// VIPs, load balancers for their Services, and one VRRP group.
    ///
    /// The returned Service ports are always empty, because the ports become ordinary load balancers in the
    /// configuration.
    pub(super) fn evaluate(
        &mut self,
        mut config: Config,
        objects: &Objects<'_>,
    ) -> (Config, ServicePorts) {
        let (services, slices) = self.read_entries(&mut config, objects);
        let services_and_slices = Some((&services, &slices));

        // A ConfigMap key cannot contain colons, so no VIP is IPv6.
        config.limits.ipv6 = false;

        // The sizes of the eBPF maps are fixed by the first evaluation.
        let limits = self.limits.get_or_insert_with(|| {
            capacity::limits_for_services(&config.limits, services_and_slices)
        });
        config.limits = limits.clone();

        // Evaluate the entries with the code for LoadBalancer Services. `prepare` lets local Pods reach the load
        // balancers.
        services::prepare(&mut config);
        let names = Names::default();
        let snapshot = Snapshot::new(objects.nodes, services_and_slices, &names);
        // That code expects a list of Leases, where `None` is the default Lease. `elect_by_vrrp` replaces the election
        // later.
        let default_lease_only = [None];
        let vip_device = Holding::Interface;
        let ports = services::add(
            &mut config,
            (&self.rules, vip_device),
            &default_lease_only,
            &snapshot,
            &mut self.cache,
        );

        self.elect_by_vrrp(&mut config, objects);

        // No service proxy knows these VIPs, and kube-keepalived-vip checks the health of each Pod. So the ports become
        // ordinary load balancers with health checks, as on a host outside Kubernetes.
        for ((vip, ..), balancer) in ports.iter() {
            config.load_balancers.push(with_health_check(balancer, *vip));
        }
        (config, ServicePorts::default())
    }

    /// Replaces the election in `config` with a single VRRP group, which owns all VIPs.
    fn elect_by_vrrp(&self, config: &mut Config, objects: &Objects<'_>) {
        config.vips = config
            .vips
            .iter()
            .map(|(address, vip)| (*address, Vip { owner: Owner::Vrrp, ..vip.clone() }))
            .collect();
        let groups = vec![self.vrrp_group(config, objects)];
        config.election = Election::Vrrp(Box::new(Vrrp { groups, secret: None, discovered: true }));
    }

    /// Reads the entries of kube-keepalived-vip's ConfigMap. A VIP without a Service is added to `config` directly. The
    /// others are returned as LoadBalancer Services with their endpoints. Invalid entries become notices.
    fn read_entries(&self, config: &mut Config, objects: &Objects<'_>) -> (Services, Slices) {
        let map = &self.options.config_map;
        let mut services = Services::default();
        let mut slices = Slices::default();
        let Some(Entries(entries)) = objects.entries else {
            config.notices.push(format!("ConfigMap {map} does not exist"));
            return (services, slices);
        };

        let mut service_vips = BTreeMap::new();
        for (key, value) in entries {
            if let Err(why) = add_entry(config, &mut service_vips, objects, key, value) {
                config.notices.push(format!("ConfigMap {map}: skipping {}: {why}", quote(key)));
            }
        }

        for (name, vips) in service_vips {
            if let Some(Subsets(subsets)) = objects.endpoints.get(&name) {
                for slice in subsets {
                    slices.add(name.clone(), slice.clone());
                }
            }

            let service = objects.service(&name, &vips);
            services.insert(name, Arc::new(service));
        }
        (services, slices)
    }

    /// Builds the VRRP group with the same settings as kube-keepalived-vip uses, so that both programs can run together
    /// during a rolling update. Its members are the nodes that the Pod's `nodeSelector` matches.
    fn vrrp_group(&self, config: &Config, objects: &Objects<'_>) -> Group {
        // A node's priority follows from its rank among the addresses, sorted as text.
        let mut members: Vec<IpAddr> = objects.member_addresses().filter(IpAddr::is_ipv4).collect();
        members.sort_by_cached_key(ToString::to_string);

        let own_address = objects.member_address(&config.local_peer.id);
        let rank = members.iter().position(|member| Some(*member) == own_address).unwrap_or(0);

        Group {
            name: "vips".to_owned(),
            version: Version::V3,
            priority: (BASE_PRIORITY + rank).min(MAX_PRIORITY) as u8,
            preempt_delay: None,
            peers: if self.options.unicast { members } else { Vec::new() },
            ..Group::new(self.options.vrid, config.vips.addresses().copied().collect())
        }
    }
}

/// Parses one entry of kube-keepalived-vip's ConfigMap. Adds its VIP to `service_vips` if it names a Service, and
/// otherwise directly to `config`. Fails if the entry is invalid, or the VIP cannot be used.
fn add_entry(
    config: &mut Config,
    service_vips: &mut BTreeMap<Name, Vec<IpAddr>>,
    objects: &Objects<'_>,
    key: &str,
    value: &str,
) -> anyhow::Result<()> {
    let (vip, service) = entries::parse(key, value)?;
    if objects.is_node_address(vip) {
        bail!("it is a node's address; choose an unused one");
    }

    if let Some(name) = service {
        if !objects.ports.contains_key(&name) {
            bail!("Service {} was not found", quote(&name.to_string()));
        }
        service_vips.entry(name).or_default().push(vip);
        return Ok(());
    }

    // `LEASES` is the number of VIPs that fit into the eBPF maps.
    if config.vips.len() == LEASES {
        bail!("more than {LEASES} addresses");
    }
    // `named` marks a VIP that is skipped, instead of being an error, if this host cannot serve it.
    config.vips.insert(vip, Vip { named: true, ..Vip::default() });
    Ok(())
}

/// A copy of `balancer` for one VIP, which checks its backends if they use TCP.
fn with_health_check(balancer: &LoadBalancer, vip: IpAddr) -> LoadBalancer {
    let health_check = match balancer.protocol {
        Protocol::Tcp => Some(Box::new(HealthCheck::TCP)),
        _ => None,
    };
    LoadBalancer { vips: Some(vec![vip]), health_check, ..balancer.clone() }
}
