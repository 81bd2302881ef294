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
struct FreePort<'r> {
    port: &'r Port,
    protocol: Protocol,
    vips: Vec<IpAddr>,
}

impl<'a> Builder<'a, '_> {
    /// The number of frontends so far.
    pub(super) fn frontends(&self) -> usize {
        self.taken.len() - self.excess_ports
    }

    /// Reserves those ports of a Service that no other Service has taken, and returns their load balancers. One that
    /// equals an entry of `before` reuses its `Arc`.
    ///
    /// If they do not fit into the eBPF maps, the Service is left to the service proxy where that is possible, and
    /// otherwise this fails.
    pub(super) fn reserve_ports(
        &mut self,
        evaluated: &mut config::Service,
        request: &Request<'a, '_>,
        before: &[Arc<LoadBalancer>],
    ) -> Result<Vec<Arc<LoadBalancer>>, ServiceCondition> {
        let conditions = &mut evaluated.troubles;
        let free = self.free_ports(request, conditions)?;

        let result = self.build_balancers(request, &free, before, conditions);
        self.backends.commit_or_roll_back(result.is_ok());
        let balancers = match result {
            Ok(balancers) => balancers,
            Err(limit) if self.can_leave_to_proxy(request, &free) => {
                let text = format!("it is left to the service proxy, because {}", limit.text);
                conditions.push(ServiceCondition { text, ..limit });
                self.excess_ports += frontend_count(&free);
                self.without_frontends(request, &free)
            }
            Err(limit) => return Err(limit),
        };

        evaluated.ports.reserve_exact(free.len());
        for FreePort { port, protocol, vips } in free {
            evaluated.ports.push(IngressPort { port: port.port, protocol: port.protocol });
            for vip in vips {
                self.taken.insert((vip, port.port, protocol), request.name);
            }
        }
        Ok(balancers)
    }

    /// The Service's ports with the addresses on which they are free. Conflicts are added to
    /// `conditions`.
    fn free_ports<'r>(
        &self,
        request: &Request<'_, 'r>,
        conditions: &mut Vec<ServiceCondition>,
    ) -> Result<Vec<FreePort<'r>>, ServiceCondition> {
        let mut free = Vec::new();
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
                free.push(FreePort { port, protocol, vips });
            }
        }
        Ok(free)
    }

    /// Builds a load balancer for each of a Service's `free` ports, and reserves room for them in the eBPF maps. One
    /// that equals an entry of `before` reuses its `Arc`.
    ///
    /// Warnings are added to `conditions`. The error names the capacity limit that is exceeded.
    fn build_balancers(
        &mut self,
        request: &Request<'_, '_>,
        free: &[FreePort<'_>],
        before: &[Arc<LoadBalancer>],
        conditions: &mut Vec<ServiceCondition>,
    ) -> Result<Vec<Arc<LoadBalancer>>, ServiceCondition> {
        let Request { name, service, slices, .. } = *request;
        let sources = allowed_sources(service, conditions);
        let ranges = sources.as_ref().map_or(0, Vec::len) * frontend_count(free);
        self.check_room(frontend_count(free), ranges)?;
        let table_size = self.table_size(service, frontend_count(free), conditions);

        // In these cases kube-vip only announces the addresses, and leaves the balancing to the service proxy.
        let unusable =
            ports::unusable_endpoints(service, slices).or_else(|| ports::proxy_feature(service));
        let is_bypassed = unusable.is_some() || ports::is_announce_only(self.rules, service);
        conditions.extend(unusable);

        let max_backends = capacity::for_pods(&self.config.limits);
        let mut balancers = Vec::with_capacity(free.len());
        for &FreePort { port, protocol, ref vips } in free {
            let mut new = ports::balancer(
                (name, service),
                (port, protocol),
                vips.clone(),
                slices,
                sources.clone(),
            );
            new.table_size = table_size;
            if is_bypassed {
                new.forwarding = Forwarding::Bypass;
            }
            if self.draining.contains(name) {
                new.all_down = AllDown::Refuse;
            }

            conditions.extend(ports::unsupported(&new));
            if !self.backends.reserve(&new, &self.ports, max_backends) {
                return Err(self.mark_full(max_backends, "backends", CAPACITY_HINT));
            }

            let old = before.iter().find(|old| old.port == port.port && old.protocol == protocol);
            balancers.push(reuse(old, new));
        }

        self.ranges += ranges;
        Ok(balancers)
    }

    /// Fails if this many more `frontends` or source `ranges` would exceed the capacity of the eBPF maps.
    fn check_room(&mut self, frontends: usize, ranges: usize) -> Result<(), ServiceCondition> {
        if self.ranges + ranges > RANGES {
            let what = "source ranges (counted per port and address)";
            return Err(self.mark_full(RANGES, what, "use fewer ranges"));
        }

        let max_frontends = self.config.limits.frontends as usize;
        if self.frontends() + frontends > max_frontends {
            return Err(self.mark_full(max_frontends, "ports", CAPACITY_HINT));
        }
        Ok(())
    }

    /// The Service's Maglev table size, or the default if the extra slots do not fit.
    fn table_size(
        &mut self,
        service: &Service,
        frontends: usize,
        conditions: &mut Vec<ServiceCondition>,
    ) -> TableSize {
        let (size, error) = ports::table_size(service);
        conditions.extend(error.map(|why| ServiceCondition::new("TableSizeRefused", why)));
        if self.slots + capacity::extra_slots(size) * frontends <= MAX_EXTRA_SLOTS {
            return size;
        }

        let effect = "using the default table size";
        conditions.push(self.mark_full(MAX_EXTRA_SLOTS, "extra table slots", effect));
        TABLE_SIZE
    }

    /// Whether a Service that does not fit into the eBPF maps can be left to the service proxy.
    ///
    /// The agent must write statuses, because the proxy learns the addresses from them. The addresses must not be
    /// guarded, because a guard drops traffic to every port that is missing from the maps.
    fn can_leave_to_proxy(&self, request: &Request<'_, '_>, free: &[FreePort<'_>]) -> bool {
        self.rules.writes
            && !self.guards(request.service)
            && self.excess_ports + frontend_count(free) <= MAX_EXCESS_PORTS
    }

    /// Placeholder load balancers for a Service that is left to the service proxy.
    ///
    /// One port of each address stands for all, so that elections and routes still follow the Service's Pods.
    fn without_frontends(
        &self,
        request: &Request<'_, '_>,
        free: &[FreePort<'_>],
    ) -> Vec<Arc<LoadBalancer>> {
        let Request { name, service, slices, vips } = *request;

        let mut balancers = Vec::new();
        for vip in vips {
            let Some(first) = free.iter().find(|port| port.vips.contains(vip)) else { continue };
            let port = (first.port, first.protocol);

            let mut balancer = ports::balancer((name, service), port, vec![*vip], slices, None);
            balancer.table_size = TABLE_SIZE;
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

fn frontend_count(free: &[FreePort<'_>]) -> usize {
    free.iter().map(|port| port.vips.len()).sum()
}

fn port_taken(port: &Port, vip: IpAddr, other: &Name) -> ServiceCondition {
    let why = format!(
        "{} port {} of {vip} is used by {other}; give one of the two another port or address",
        port.protocol, port.port
    );
    ServiceCondition::new("PortTaken", why)
}
