//! Builds this node's configuration from a snapshot of the cluster.

use std::collections::BTreeSet;
use std::env;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kube_vip_kubernetes::nodes::{self, Nodes};
use kube_vip_kubernetes::pools::policy::Kind;
use kube_vip_kubernetes::services::Services;

use super::{Node, Scope, dhcp_leases, digest};
use crate::config::{
    Config, ConfigError, DhcpClient, Mirror, NoticeKind, ServicePorts, VipInterface,
};
use crate::plan::features::Inputs;
use crate::sources::Change;
use crate::sources::dns::{Names, Wanted};
use crate::sources::kubernetes::catalog::{Catalog, EvaluationInputs};
use crate::sources::kubernetes::claims::AdmissionInputs;
use crate::sources::kubernetes::control_plane::{self, Host};
use crate::sources::kubernetes::link_addresses::{self, LinkAddresses};
use crate::sources::kubernetes::pools::Pools;
use crate::sources::kubernetes::routing;
use crate::sources::kubernetes::watches::{ClusterWatches, Delta, Snapshot};
use crate::sources::kubernetes::{agentless, capacity, network, node_name, services};
use crate::sources::links::Links;
use crate::view::LastOwned;

impl Node {
    /// Returns how the `current` configuration changes after an event, of which `scope` says what it may affect.
    /// Evaluates only the affected Services if possible, and otherwise everything.
    pub(super) fn evaluate_change(
        &self,
        cluster: &mut ClusterWatches,
        scope: Scope,
        current: &(Config, ServicePorts),
    ) -> Result<Change, ConfigError> {
        let incremental = cluster.evaluate(|snapshot, delta| {
            self.try_evaluate_incrementally(snapshot, delta?, scope, current)
        });
        if let Some(change) = incremental {
            return Ok(change);
        }

        let (previous, _) = current;
        let (config, ports) = self.evaluate(cluster, &previous.link_addresses)?;
        Ok(Change::All(Box::new(config), ports))
    }

    /// Builds the whole configuration from scratch, and starts resolving any new DNS names. `published` holds the
    /// nodes' addresses on additional interfaces, as of the last evaluation.
    pub(super) fn evaluate(
        &self,
        cluster: &mut ClusterWatches,
        published: &LinkAddresses,
    ) -> Result<(Config, ServicePorts), ConfigError> {
        self.catalog.lock().invalidate();
        let (dns_names, result) = cluster.evaluate_all(|snapshot| {
            (self.dns_names_to_resolve(snapshot), self.build_config(snapshot, published))
        });
        cluster.resolve_names(dns_names);
        result
    }

    /// Returns how the `current` configuration and ports change, by evaluating only what `delta` shows to have changed
    /// in the cluster. Returns `None` if a full evaluation is needed, for example because `scope` demands one.
    fn try_evaluate_incrementally(
        &self,
        snapshot: &Snapshot<'_>,
        delta: Delta<'_>,
        scope: Scope,
        current: &(Config, ServicePorts),
    ) -> Option<Change> {
        if scope == Scope::All {
            return None;
        }
        let (services, slices) = snapshot.services?;

        let (current_config, _) = current;
        if snapshot.has_changed_nodes
            && self.have_nodes_changed_materially(snapshot, current_config)
        {
            return None;
        }

        let mut catalog = self.catalog.lock();
        // At a "dirty" address, a port reservation or the result of duplicate address detection has changed.
        let dirty_addresses = self.claims.take_dirty_addresses();

        // The fastest case: only the backends of some ports need to be replaced. It requires `Scope::Changed`, because
        // any wider scope also affects Services that have not changed.
        let last_services = &delta.previous_services;
        let have_only_endpoints_changed = dirty_addresses.is_empty()
            && scope == Scope::Changed
            && !snapshot.has_changed_nodes
            && last_services == services;
        if have_only_endpoints_changed
            && let Some(ports) =
                catalog.apply_endpoint_changes(slices, &delta.services_with_changed_slices)
        {
            return Some(Change::Ports(ports));
        }

        self.evaluate_changed_services(&mut catalog, snapshot, delta, &dirty_addresses, current)
    }

    /// Builds a new configuration from the `current` one by evaluating only some Services again: those that have
    /// changed, those at `dirty_addresses`, and all that share an address with them. Returns `None` if a full
    /// evaluation is needed.
    fn evaluate_changed_services(
        &self,
        catalog: &mut Catalog,
        snapshot: &Snapshot<'_>,
        delta: Delta<'_>,
        dirty_addresses: &[IpAddr],
        current: &(Config, ServicePorts),
    ) -> Option<Change> {
        let (services, slices) = snapshot.services?;
        let (current_config, current_ports) = current;

        let links = self.links.borrow().clone();
        let vips = self.control_plane_vips(snapshot.names);
        let node_link_addresses =
            link_addresses::published(snapshot.nodes, &current_config.link_addresses);
        let inputs = self.evaluation_inputs(snapshot, (&links, &node_link_addresses), &vips)?;

        // Optional features such as DHCP rewrite the Services before the catalog evaluates them, and add to the
        // configuration afterwards. So start from the catalog's own last input and output, which lack those additions.
        // `evaluate_with_features` stores the new ones.
        let (last_rewritten_services, config_without_features) =
            self.feature_steps.lock().last.take()?;
        let delta = Delta { previous_services: last_rewritten_services, ..delta };
        let (mut config, ports) = self.evaluate_with_features(services, &inputs, |rewritten| {
            catalog.evaluate_incrementally(
                &(config_without_features, current_ports.clone()),
                &inputs,
                (rewritten, slices),
                &delta,
                dirty_addresses,
            )
        })?;

        self.finish_config(&mut config, snapshot, &links, &node_link_addresses);
        // `All` means that the result is a whole configuration, and not just some ports.
        Some(Change::All(Box::new(config), ports))
    }

    /// Whether the Nodes have changed since the last full evaluation in a way that requires another. That is detected
    /// by a hash of their relevant parts.
    fn have_nodes_changed_materially(&self, snapshot: &Snapshot<'_>, current: &Config) -> bool {
        let published = link_addresses::published(snapshot.nodes, &current.link_addresses);
        let digest = digest::of_nodes(&self.manager.node, snapshot, &published);
        digest != self.nodes_digest.load(Ordering::Relaxed)
    }

    /// Evaluates `services` together with the optional features, such as DHCP and UPnP. The features first rewrite the
    /// Services, `evaluate` turns those into a configuration, and the features then add their own settings to it.
    ///
    /// Returns `None` if `evaluate` does.
    fn evaluate_with_features(
        &self,
        services: &Services,
        inputs: &EvaluationInputs<'_>,
        evaluate: impl FnOnce(&Services) -> Option<(Config, ServicePorts)>,
    ) -> Option<(Config, ServicePorts)> {
        let AdmissionInputs { rules, nodes, interface, control_plane, links, .. } =
            inputs.admission_inputs;

        // Gather the inputs of DHCP and VLANs (`context`), and of the other features.
        let feature_data = &self.feature_data.borrow().clone();
        let context = network::Context {
            rules,
            dhcp: self.manager.dhcp,
            nodes,
            interface,
            // The Kubernetes Leases that elect the addresses' owners.
            leases: &self.leases,
            bindings: dhcp_leases(feature_data),
        };

        let feature_inputs = Inputs {
            settings: rules,
            published: feature_data,
            control_planes: &self.all_control_plane_vips(control_plane),
            api_server: api_server_cluster_ip(),
        };

        // Rewrite the Services.
        let resolved = self.feature_steps.lock().resolve(
            services,
            context,
            feature_inputs,
            links,
            &self.lease_namespace,
        );
        self.claims.set_leased(resolved.leased());

        let (mut config, ports) = evaluate(&resolved.services)?;
        self.feature_steps.lock().apply(&mut config, resolved, context, feature_inputs);
        Some((config, ports))
    }

    /// The control-plane VIPs that are claimed in the cluster, followed by this agent's `own`.
    fn all_control_plane_vips(&self, own: &[IpAddr]) -> Vec<IpAddr> {
        let cluster = self.claims.cluster_state();
        cluster.borrow().control_planes.keys().chain(own).copied().collect()
    }

    /// Bundles what is needed to evaluate Services, besides the Services themselves. Returns `None` if Services are
    /// disabled.
    ///
    /// `links` are this node's interfaces, and `node_link_addresses` all nodes' addresses on additional interfaces.
    fn evaluation_inputs<'a>(
        &'a self,
        snapshot: &Snapshot<'a>,
        (links, node_link_addresses): (&'a Links, &'a LinkAddresses),
        control_plane_vips: &'a [IpAddr],
    ) -> Option<EvaluationInputs<'a>> {
        let manager = &self.manager;
        let rules = manager.services.as_ref()?;
        // Whether this Node has the condition `NetworkUnavailable`.
        let lacks_network =
            snapshot.nodes.get(&manager.node).is_some_and(nodes::Node::lacks_network);
        let pools = Pools {
            policy: snapshot.policy,
            manager,
            rules,
            links,
            namespace: &self.lease_namespace,
            lacks_network,
        };

        let api_server_url = self.server.server();
        let admission_inputs = AdmissionInputs {
            rules,
            pools: Some(pools),
            nodes: snapshot.nodes,
            node_link_addresses,
            links,
            next_hops: self.next_hops.borrow().clone(),
            interface: &self.interface,
            control_plane: control_plane_vips,
            api_server_url,
            dns_names: snapshot.names,
            wireguard: self.wireguard.wireguard.as_deref(),
        };

        // The device to which routed VIPs are assigned, if any.
        let vip_device = routing::service_vip_device(&self.manager, self.device.as_ref());
        Some(EvaluationInputs {
            claims: &self.claims,
            admission_inputs,
            vip_device,
            leases: &self.leases,
        })
    }

    /// Returns the control plane's fixed VIPs, followed by the addresses of its DNS names. With dynamic DNS those are
    /// leased by DHCP, and otherwise they are resolved.
    fn control_plane_vips(&self, names: &Names) -> Vec<IpAddr> {
        let Some(plane) = &self.manager.control_plane else { return Vec::new() };

        let mut from_dns_names = if plane.ddns {
            self.ddns_clients(names).iter().filter_map(|(_, client)| client.address).collect()
        } else {
            control_plane::resolved_vips(&self.manager, names)
        };
        from_dns_names.retain(|vip| !plane.vips.contains(vip));

        let mut vips = plane.vips.clone();
        vips.extend(from_dns_names);
        vips
    }

    /// Returns the DHCP clients that lease addresses for the control plane's DNS names (`vip_ddns`), with their keys.
    fn ddns_clients(&self, dns_answers: &Names) -> Vec<(String, Arc<DhcpClient>)> {
        let feature_data = self.feature_data.borrow();
        network::control_plane_clients(&self.manager, dns_answers, dhcp_leases(&feature_data))
    }

    /// Returns the DNS names that stand for VIPs, each with the namespace that requests it. The control plane's names
    /// have no namespace.
    pub(super) fn dns_names_to_resolve(&self, snapshot: &Snapshot<'_>) -> Wanted {
        let mut wanted = Wanted::new();
        if let Some(rules) = &self.manager.services
            && let Some((all, _)) = snapshot.services
        {
            wanted.extend(services::names(all, rules));
        }

        if let Some(plane) = &self.manager.control_plane {
            for name in &plane.names {
                wanted.insert(name.clone(), None);
            }
        }
        wanted
    }

    /// Builds this node's whole configuration and the Service ports from a `snapshot` of the cluster.
    /// `last_link_addresses` holds the nodes' addresses on additional interfaces, as of the last evaluation.
    fn build_config(
        &self,
        snapshot: &Snapshot<'_>,
        last_link_addresses: &LinkAddresses,
    ) -> Result<(Config, ServicePorts), ConfigError> {
        let vips = self.control_plane_vips(snapshot.names);
        let links = self.links.borrow().clone();
        let mut config = self.base_config(snapshot, &links, &vips)?;

        let node_link_addresses = link_addresses::published(snapshot.nodes, last_link_addresses);
        let agentless = agentless::nodes(&self.manager.node, snapshot.nodes, &node_link_addresses);
        Arc::make_mut(&mut config.features).agentless_nodes = Arc::new(agentless);

        // Later changes of Nodes need another full evaluation only if they change this hash.
        let digest = digest::of_nodes(&self.manager.node, snapshot, &node_link_addresses);
        self.nodes_digest.store(digest, Ordering::Relaxed);

        // Add the Services. There are inputs for that only if Services are enabled; otherwise small eBPF maps suffice.
        let mut ports = ServicePorts::default();
        if let Some(inputs) =
            self.evaluation_inputs(snapshot, (&links, &node_link_addresses), &vips)
        {
            self.prepare_for_services(&mut config, snapshot);
            // There is no result until the Services have been listed and any WireGuard tunnels are known.
            if let Some((full_config, service_ports)) =
                self.with_all_services(&config, snapshot, &inputs)
            {
                config = full_config;
                ports = service_ports;
            }
        } else {
            let has_load_balancer = !config.load_balancers.is_empty();
            config.limits = capacity::limits_without_services(&config.limits, has_load_balancer);
        }
        config.limits = capacity::with_max_flows(&config.limits, self.max_flows);

        self.finish_config(&mut config, snapshot, &links, &node_link_addresses);
        Ok((config, ports))
    }

    /// Builds the configuration without Services: the control plane with its `vips`, the peers, WireGuard tunnels and
    /// routing. Also adds notices about node names that are not found.
    fn base_config(
        &self,
        snapshot: &Snapshot<'_>,
        links: &Links,
        vips: &[IpAddr],
    ) -> Result<Config, ConfigError> {
        let nodes = snapshot.nodes;
        // `interface` carries the traffic. The optional `device`, such as `lo`, only holds addresses.
        let host = Host {
            interface: self.interface.clone(),
            addresses: self.addresses(links, nodes, vips),
            device: self.device.clone(),
        };

        let mut config = control_plane::config(&self.manager, vips, &host, nodes)?;
        if let Some(error) = node_name::error(&self.manager.node, nodes, &host.addresses) {
            config.add_notice(NoticeKind::UnknownNode, error);
        }
        config.notices.extend(self.preferred_node_notice(nodes));
        self.wireguard.apply(&mut config);

        let node_labels = snapshot.policy.labels.get(&Kind::Node).cloned().unwrap_or_default();
        let features = Arc::make_mut(&mut config.features);
        features.preferred_node.clone_from(&self.manager.preferred_node);
        features.node_labels = Arc::new(node_labels);
        // Record whether another load balancer uses our default Lease for Services or for allocating addresses. The
        // election reads this from `data`, which stores one value of each type.
        features.data.set(self.taken_leases);

        let device = self.device.as_ref();
        // `secret_routers` are the BGP routers that a Secret lists.
        routing::add(&mut config, &self.manager, device, snapshot, links, &self.secret_routers)?;
        Ok(config)
    }

    fn preferred_node_notice(&self, nodes: &Nodes) -> Option<String> {
        let name = &self.manager.preferred_node.as_ref()?.name;
        if nodes.is_empty() || nodes.contains_key(name) {
            return None;
        }
        Some(format!("cp_preferred_node is {name}, but no such Node has joined; check the name"))
    }

    /// Adds the settings that Services need to `config`. Two of them are fixed when they are first determined: the
    /// sizes of the eBPF maps, and the addresses that this node announced before the agent started.
    fn prepare_for_services(&self, config: &mut Config, snapshot: &Snapshot<'_>) {
        // Make the load balancers reachable from Pods, and mirror the Services' traffic to another interface if
        // configured.
        services::prepare(config);
        config.mirror = self.mirror();

        let limits = self
            .map_limits
            .get_or_init(|| capacity::limits_for_services(&config.limits, snapshot.services));
        config.limits = limits.clone();

        if let Some((services, _)) = snapshot.services {
            let last_owned = self.last_owned.get_or_init(|| self.owned_addresses(services));
            // The planner reads this from `data`, which stores one value of each type.
            Arc::make_mut(&mut config.features).data.set(last_owned.clone());
        }
    }

    /// Returns the addresses in the status of the Services whose `vipHost` annotation says that this node announces
    /// them.
    fn owned_addresses(&self, services: &Services) -> LastOwned {
        let mut addresses = BTreeSet::new();
        for service in services.values() {
            if service.annotations.get("vipHost") == Some(&self.manager.node) {
                for entry in &service.ingress {
                    // `place` is the entry's IP address or DNS name.
                    if let Ok(address) = entry.place.parse::<IpAddr>() {
                        addresses.insert(address);
                    }
                }
            }
        }
        LastOwned(Arc::new(addresses))
    }

    /// Adds all Services to a copy of `base`. Returns that configuration, and the Services' ports. Returns `None` until
    /// the Services have been listed and, in WireGuard mode, the tunnels are known.
    fn with_all_services(
        &self,
        base: &Config,
        snapshot: &Snapshot<'_>,
        inputs: &EvaluationInputs<'_>,
    ) -> Option<(Config, ServicePorts)> {
        let (services, slices) = snapshot.services?;
        if self.wireguard.is_pending() {
            return None;
        }

        // Optional features such as DHCP rewrite the Services before they are evaluated.
        self.evaluate_with_features(services, inputs, |rewritten| {
            let mut config = base.clone();
            let ports = self.catalog.lock().add_all(&mut config, inputs, (rewritten, slices));
            Some((config, ports))
        })
    }

    /// Adds the settings that depend on the evaluated Services, or that every evaluation must refresh: whether IPv6 is
    /// needed, the control plane's DHCP clients, the uplinks, and the peers' addresses on shared subnets.
    fn finish_config(
        &self,
        config: &mut Config,
        snapshot: &Snapshot<'_>,
        links: &Links,
        node_link_addresses: &LinkAddresses,
    ) {
        // An IPv6 pool counts even while unused, because loading the IPv6 programs later would delay a takeover from
        // MetalLB.
        config.limits.ipv6 = config.vips.has_ipv6() || snapshot.policy.has_ipv6();

        let ddns_clients = self.ddns_clients(snapshot.names);
        Arc::make_mut(&mut config.network).dhcp.extend(ddns_clients);
        self.add_uplinks(config, links);

        // Include the links that no Service uses yet, because the peers on a link must be known before its first
        // Service appears.
        config.link_addresses =
            link_addresses::on_link_peer_addresses(config, links, node_link_addresses);
    }

    /// Returns the settings for mirroring the traffic of the Services' interface to another one, if that is configured.
    fn mirror(&self) -> Option<Mirror> {
        let services = self.manager.services.as_ref()?;
        let source = match &services.interface {
            Some(VipInterface::Named(name)) => name,
            _ => &self.interface,
        };

        Some(Mirror { source: source.clone(), target: services.mirror.clone()? })
    }
}

/// The address at which Pods reach the API server, as the kubelet tells them.
fn api_server_cluster_ip() -> Option<IpAddr> {
    env::var("KUBERNETES_SERVICE_HOST").ok()?.parse().ok()
}
