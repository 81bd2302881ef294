//! Reserves a Service's ports, and room for them in the data plane. What does not fit is left to the service proxy.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kube_vip_base::reuse;
use kube_vip_common::source::RANGES;
use kube_vip_kubernetes::services::{IngressPort, Name, Port, Service, Slice};

use super::super::capacity::{self, CAPACITY_HINT, MAX_EXTRA_SLOTS};
use super::super::ports::{self, TABLE_SIZE};
use super::super::source_ranges;
use super::Builder;
use crate::config::{
    self, AllDown, Forwarding, LoadBalancer, Protocol, ServiceCondition, TableSize,
};

/// Port conflicts are no longer reported once a Service has this many errors.
const MAX_ERRORS: usize = 16;

/// Bounds the memory for ports that have no frontend.
const MAX_EXCESS_PORTS: usize = 1 << 17;

pub(super) struct Request<'a, 'r> {
    pub(super) name: &'a Name,
    pub(super) service: &'r Service,
    pub(super) slices: &'r [Arc<Slice>],
    pub(super) vips: &'r [IpAddr],
}

/// A port, with the addresses on which no other Service has it.
struct GrantedPort<'r> {
    port: &'r Port,
    protocol: Protocol,
    vips: Vec<IpAddr>,
}

impl<'a> Builder<'a, '_> {
    /// The number of frontends so far.
    pub(super) fn frontends(&self) -> usize {
        self.port_owners.len() - self.ports_left_to_proxy
    }

    /// Reserves those ports of a Service that no other Service has taken, lists them in the Service's `entry`, and
    /// returns their load balancers. An unchanged load balancer keeps its `Arc` from `old_balancers`.
    ///
    /// If the ports do not fit into the eBPF maps, the Service is left to the service proxy where that is possible, and
    /// otherwise this fails.
    pub(super) fn reserve_ports(
        &mut self,
        entry: &mut config::Service,
        request: &Request<'a, '_>,
        old_balancers: &[Arc<LoadBalancer>],
    ) -> Result<Vec<Arc<LoadBalancer>>, ServiceCondition> {
        let conditions = &mut entry.troubles;
        let free_ports = self.find_free_ports(request, conditions)?;

        let result = self.build_balancers(request, &free_ports, old_balancers, conditions);
        self.backends.commit_or_roll_back(result.is_ok());
        let balancers = match result {
            Ok(balancers) => balancers,
            Err(limit_error) if self.can_leave_to_proxy(request, &free_ports) => {
                let text = format!("it is left to the service proxy, because {}", limit_error.text);
                conditions.push(ServiceCondition { text, ..limit_error });
                self.ports_left_to_proxy += frontend_count(&free_ports);
                self.placeholder_balancers(request, &free_ports)
            }
            Err(limit_error) => return Err(limit_error),
        };

        entry.ports.reserve_exact(free_ports.len());
        for GrantedPort { port, protocol, vips } in free_ports {
            entry.ports.push(IngressPort { port: port.port, protocol: port.protocol });
            for vip in vips {
                self.port_owners.insert((vip, port.port, protocol), request.name);
            }
        }
        Ok(balancers)
    }

    /// Returns each port of the Service with those of its VIPs on which no other Service has that port. Adds an error
    /// to `conditions` for each conflict, up to [`MAX_ERRORS`]. Fails if a port has an unknown protocol.
    fn find_free_ports<'r>(
        &self,
        request: &Request<'_, 'r>,
        conditions: &mut Vec<ServiceCondition>,
    ) -> Result<Vec<GrantedPort<'r>>, ServiceCondition> {
        let mut free_ports = Vec::new();
        for port in &request.service.ports {
            let protocol = ports::protocol(port)?;

            let mut vips = Vec::with_capacity(request.vips.len());
            for vip in request.vips {
                match self.conflicting_service(&(*vip, port.port, protocol), request.name) {
                    None => vips.push(*vip),
                    Some(_) if conditions.len() >= MAX_ERRORS => {}
                    Some(other) => conditions.push(port_taken(port, *vip, other)),
                }
            }

            if !vips.is_empty() {
                free_ports.push(GrantedPort { port, protocol, vips });
            }
        }
        Ok(free_ports)
    }

    /// Builds a load balancer for each port that a Service has been granted, and reserves room for them in the eBPF
    /// maps. An unchanged load balancer keeps its `Arc` from `old_balancers`.
    ///
    /// Warnings are added to `conditions`. The error names the capacity limit that is exceeded.
    fn build_balancers(
        &mut self,
        request: &Request<'_, '_>,
        granted_ports: &[GrantedPort<'_>],
        old_balancers: &[Arc<LoadBalancer>],
        conditions: &mut Vec<ServiceCondition>,
    ) -> Result<Vec<Arc<LoadBalancer>>, ServiceCondition> {
        let Request { name, service, slices, .. } = *request;
        let frontends = frontend_count(granted_ports);
        let sources = allowed_sources(service, conditions);
        let source_range_entries = sources.as_ref().map_or(0, Vec::len) * frontends;
        self.check_room(frontends, source_range_entries)?;

        let table_size = self.choose_table_size(service, frontends, conditions);
        let is_left_to_proxy = self.check_if_proxy_balances(service, slices, conditions);

        let max_backends = capacity::max_pod_backends(&self.config.limits);
        let mut balancers = Vec::with_capacity(granted_ports.len());
        for &GrantedPort { port, protocol, ref vips } in granted_ports {
            let mut balancer = ports::balancer(
                (name, service),
                (port, protocol),
                vips.clone(),
                slices,
                sources.clone(),
            );
            balancer.table_size = table_size;
            if is_left_to_proxy {
                balancer.forwarding = Forwarding::Bypass;
            }
            // A draining Service has no serving endpoint, and keeps its ports only for its open connections.
            if self.draining.contains(name) {
                balancer.all_down = AllDown::Refuse;
            }

            conditions.extend(ports::unsupported(&balancer));
            if !self.backends.reserve(&balancer, &self.ports, max_backends) {
                let limit_error =
                    self.mark_full_with_error(max_backends, "backends", CAPACITY_HINT);
                return Err(limit_error);
            }

            let old =
                old_balancers.iter().find(|old| old.port == port.port && old.protocol == protocol);
            balancers.push(reuse(old, balancer));
        }

        self.source_ranges += source_range_entries;
        Ok(balancers)
    }

    /// Returns whether kube-vip only announces the Service's addresses, and leaves the balancing to the service proxy.
    ///
    /// That is so if kube-vip cannot use its endpoints, or if it needs a feature that only the proxy has. Either reason
    /// is added to `conditions`. It is also so with `announce-only`, which adds no condition.
    fn check_if_proxy_balances(
        &self,
        service: &Service,
        slices: &[Arc<Slice>],
        conditions: &mut Vec<ServiceCondition>,
    ) -> bool {
        let reason = ports::endpoints_left_to_proxy(service, slices)
            .or_else(|| ports::proxy_feature(service));
        let is_left_to_proxy = reason.is_some() || ports::is_announce_only(self.rules, service);
        conditions.extend(reason);
        is_left_to_proxy
    }

    /// Fails if this many more `frontends` or source `ranges` would exceed the capacity of the eBPF maps.
    fn check_room(&mut self, frontends: usize, ranges: usize) -> Result<(), ServiceCondition> {
        if self.source_ranges + ranges > RANGES {
            let what = "source ranges (counted per port and address)";
            return Err(self.mark_full_with_error(RANGES, what, "use fewer ranges"));
        }

        let max_frontends = self.config.limits.frontends as usize;
        if self.frontends() + frontends > max_frontends {
            return Err(self.mark_full_with_error(max_frontends, "ports", CAPACITY_HINT));
        }
        Ok(())
    }

    /// Returns the size of the Maglev hash table for each of a Service's `frontends`. Falls back on the default size,
    /// and adds to `conditions`, if the requested size is invalid or the tables would exceed the budget for extra
    /// slots.
    fn choose_table_size(
        &mut self,
        service: &Service,
        frontends: usize,
        conditions: &mut Vec<ServiceCondition>,
    ) -> TableSize {
        let (size, error) = ports::table_size(service);
        conditions.extend(error.map(|why| ServiceCondition::new("TableSizeRefused", why)));
        if self.extra_slots + capacity::extra_slots(size) * frontends <= MAX_EXTRA_SLOTS {
            return size;
        }

        let effect = "using the default table size";
        conditions.push(self.mark_full_with_error(MAX_EXTRA_SLOTS, "extra table slots", effect));
        TABLE_SIZE
    }

    /// Whether a Service that does not fit into the eBPF maps can be left to the service proxy.
    ///
    /// The agent must write statuses, because the proxy learns the addresses from them. The addresses must not be
    /// guarded, because a guard drops traffic to every port that is missing from the maps. And the number of such ports
    /// is limited, because each still takes memory.
    fn can_leave_to_proxy(
        &self,
        request: &Request<'_, '_>,
        granted_ports: &[GrantedPort<'_>],
    ) -> bool {
        let writes_statuses = self.rules.writes;
        writes_statuses
            && !self.needs_port_guard(request.service)
            && self.ports_left_to_proxy + frontend_count(granted_ports) <= MAX_EXCESS_PORTS
    }

    /// Builds load balancers without any eBPF map entries, for a Service that does not fit and is left to the service
    /// proxy.
    ///
    /// Each VIP gets one, for its first free port. Its backends tell the agent where the Service's Pods run, which
    /// elections and routes depend on.
    fn placeholder_balancers(
        &self,
        request: &Request<'_, '_>,
        free_ports: &[GrantedPort<'_>],
    ) -> Vec<Arc<LoadBalancer>> {
        let Request { name, service, slices, vips } = *request;

        let mut balancers = Vec::new();
        for vip in vips {
            let Some(first) = free_ports.iter().find(|port| port.vips.contains(vip)) else {
                continue;
            };
            let port = (first.port, first.protocol);
            let source_ranges = None;

            let mut balancer =
                ports::balancer((name, service), port, vec![*vip], slices, source_ranges);
            // No Maglev table is built, so ignore a larger size that the Service may ask for.
            balancer.table_size = TABLE_SIZE;
            // A draining Service must attract no new clients. `Refuse` means that a port without endpoints gets no
            // route.
            if self.draining.contains(name) {
                balancer.all_down = AllDown::Refuse;
            }
            balancers.push(Arc::new(balancer.without_frontend()));
        }
        balancers
    }
}

/// The client networks to which the load balancers are restricted, if any. Invalid ranges are added to `conditions`.
fn allowed_sources(
    service: &Service,
    conditions: &mut Vec<ServiceCondition>,
) -> Option<Vec<IpNet>> {
    let (sources, errors) = source_ranges::read(&service.source_ranges);
    for error in errors {
        conditions.push(ServiceCondition::new("SourceRangeRefused", error));
    }

    // Cilium can be told to read the ranges as a deny list. They must not be enforced as an allow list then.
    if ports::inverts_source_ranges(service) { None } else { sources }
}

fn frontend_count(free_ports: &[GrantedPort<'_>]) -> usize {
    free_ports.iter().map(|port| port.vips.len()).sum()
}

fn port_taken(port: &Port, vip: IpAddr, other: &Name) -> ServiceCondition {
    let why = format!(
        "{} port {} of {vip} is used by {other}; give one of the two another port or address",
        port.protocol, port.port
    );
    ServiceCondition::new("PortTaken", why)
}
