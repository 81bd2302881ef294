//! Writes `FRONTENDS` and the frontend cache.

use std::os::fd::AsFd as _;

use kube_vip_common::frontend::{
    AWAITS_BACKEND, Affinity, CLIENT_AFFINITY, FROM_NODE, Frontend, FrontendKey, HAS_SPARE_BACKEND,
    HOST_ADDRESS, PROXY_CAN_SERVE, PROXY_SERVES_PODS, Protocol, RESTRICTED, RETIRED, SILENT,
    THROUGH_NETFILTER,
};
use kube_vip_common::rate;
use kube_vip_common::table::TableSize;

use super::delta::Delta;
use super::{MapSync, SyncError, flag_if, ignore_missing, map_error};
use crate::config::{NatSource, TransportAddr};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::{counters, sys};
use crate::plan;

/// Pending writes to `FRONTENDS`.
#[derive(Default)]
struct FrontendUpdates {
    keys: Vec<FrontendKey>,
    values: Vec<Frontend>,
    /// The old entries whose ids become free.
    entries_with_unused_id: Vec<(TransportAddr, Frontend)>,
}

impl MapSync {
    /// Sets [`THROUGH_NETFILTER`] on the existing frontends that are about to leave their DNAT to netfilter. Call this
    /// before installing their new tables. Otherwise the programs would translate packets to the new backends
    /// themselves, and the firewall would not see the VIP.
    pub(super) fn switch_to_netfilter(
        &mut self,
        maps: &mut Maps,
        delta: &Delta,
    ) -> Result<(), SyncError> {
        let mut keys = Vec::new();
        let mut values = Vec::new();
        for (port, _) in &delta.changed {
            if let Some(old) = self.frontend_entries.get(port)
                && old.flags & THROUGH_NETFILTER == 0
                && self.uses_netfilter(port)
            {
                keys.push(frontend_key(port));
                values.push(Frontend { flags: old.flags | THROUGH_NETFILTER, ..*old });
            }
        }
        if keys.is_empty() {
            return Ok(());
        }

        sys::update_batch(maps.frontends_fd.as_fd(), "FRONTENDS", &keys, &values)?;
        self.copy_frontend_entries(&keys, &values);
        let removed_frontends = [];
        self.update_frontend_cache(maps, &keys, &removed_frontends)
    }

    /// Writes the changed frontends to `FRONTENDS` and removes those that are gone. Also updates the map's lookup cache
    /// and the agent's copy (`frontend_entries`), and frees unused ids. Returns the number of changed entries.
    pub(super) fn switch_frontends(
        &mut self,
        maps: &mut Maps,
        delta: &Delta,
    ) -> Result<usize, SyncError> {
        let FrontendUpdates { keys, values, mut entries_with_unused_id } =
            self.prepare_frontend_updates(maps, delta)?;
        sys::update_batch(maps.frontends_fd.as_fd(), "FRONTENDS", &keys, &values)?;
        self.copy_frontend_entries(&keys, &values);

        for port in &delta.gone {
            let result = maps.frontends.remove(&frontend_key(port));
            ignore_missing(result).map_err(map_error("FRONTENDS"))?;
            self.incomplete_frontends.remove(port);
            self.deleted_ports.insert(*port);
            entries_with_unused_id.extend(self.frontend_entries.remove_entry(port));
        }

        // An id is free only when the cache no longer refers to it either.
        self.update_frontend_cache(maps, &keys, &delta.gone)?;
        for (port, entry) in entries_with_unused_id {
            self.release_frontend_id(port, &entry);
        }
        Ok(keys.len() + delta.gone.len())
    }

    /// Computes the entries of `FRONTENDS` for the changed frontends, and returns those that differ from the map.
    /// Allocates ids as needed, and clears the counters that a previous user of such an id has left.
    fn prepare_frontend_updates(
        &mut self,
        maps: &mut Maps,
        delta: &Delta,
    ) -> Result<FrontendUpdates, SyncError> {
        let mut updates = FrontendUpdates::default();
        for (port, frontend) in &delta.changed {
            let id = self.frontend_ids.get_or_take(&(*port, frontend.size), "frontends")?;
            let new_entry = self.frontend_entry(port, frontend, id);
            let old_entry = self.frontend_entries.get(port).copied();
            if old_entry == Some(new_entry) {
                continue;
            }

            // An existing frontend gets a new id when its table size changes.
            let has_new_id = old_entry.is_none_or(|old_entry| old_entry.id != id);
            if has_new_id {
                if self.frontend_ids.take_reuse_flag(id) {
                    counters::clear(&mut maps.frontend_stats, id);
                }
                if let Some(old_entry) = old_entry {
                    updates.entries_with_unused_id.push((*port, old_entry));
                }
            }

            updates.keys.push(frontend_key(port));
            updates.values.push(new_entry);
        }
        Ok(updates)
    }

    /// Stores entries that were written to `FRONTENDS` in the agent's copy of that map.
    fn copy_frontend_entries(&mut self, keys: &[FrontendKey], values: &[Frontend]) {
        for (key, value) in keys.iter().zip(values) {
            self.frontend_entries.insert(frontend_port(key), *value);
        }
    }

    /// Builds a frontend's value in the eBPF map `FRONTENDS`. Its Maglev table must be installed under `id`.
    fn frontend_entry(&self, port: &TransportAddr, frontend: &plan::Frontend, id: u32) -> Frontend {
        Frontend {
            seed: frontend.seed,
            id,
            slots: frontend.size.slots(),
            flags: self.frontend_flags(port, frontend, id),
            // The nanoseconds between a client's connections under the rate limit; 0 means no limit.
            interval: frontend.rate_limit.map_or(0, rate::interval),
        }
    }

    /// Computes the flags of a frontend's value in the eBPF map `FRONTENDS`. Its Maglev table must be installed under
    /// `id`. "Proxy" means the host's service proxy, such as kube-proxy.
    fn frontend_flags(&self, port: &TransportAddr, frontend: &plan::Frontend, id: u32) -> u32 {
        // At a host's own address, or a port that is left to the proxy, the kernel may have connections for which there
        // is no flow record. In both cases, the flag `HOST_ADDRESS` makes unknown packets pass to the kernel.
        let is_left_to_proxy = frontend.delegated.is_some();
        let is_shared_with_host = frontend.host_address || is_left_to_proxy;

        let is_service = self.service_ports.contains_key(port);
        let spec = self.installed_specs.get(&id);

        // A spare backend is one to which a refused connection could go instead.
        let has_spare_backend = may_retry_other_backend(port, frontend, is_service)
            && spec.is_some_and(|spec| spec.has_spare_backend());
        let has_no_serving_backend =
            spec.is_none_or(|spec| spec.entries().all(|entry| entry.weight == 0));

        let uses_node_address_for_nat = frontend.from_node;
        let has_source_ranges = frontend.sources.is_some();
        let leaves_pod_clients_to_proxy = is_service && !self.options.redirects_pods;
        let proxy_reaches_all_backends = self.proxy_can_serve(port);
        let remains_only_for_open_connections = self.retained.retired_ports.contains(port);
        let drops_instead_of_rejecting = frontend.silent;

        flag_if(CLIENT_AFFINITY, frontend.affinity == Affinity::ClientIp)
            | flag_if(AWAITS_BACKEND, has_no_serving_backend && frontend.awaits_backend())
            | flag_if(HAS_SPARE_BACKEND, has_spare_backend)
            | flag_if(HOST_ADDRESS, is_shared_with_host)
            | flag_if(FROM_NODE, uses_node_address_for_nat)
            | flag_if(RESTRICTED, has_source_ranges)
            | flag_if(PROXY_SERVES_PODS, leaves_pod_clients_to_proxy)
            | flag_if(PROXY_CAN_SERVE, proxy_reaches_all_backends)
            | flag_if(THROUGH_NETFILTER, self.uses_netfilter(port))
            | flag_if(RETIRED, remains_only_for_open_connections)
            | flag_if(SILENT, drops_instead_of_rejecting)
    }

    /// Whether this node's service proxy can reach all backends of the port. That holds for a Service with
    /// `externalTrafficPolicy: Cluster`, which is the policy that allows source NAT.
    pub(super) fn proxy_can_serve(&self, port: &TransportAddr) -> bool {
        let service_port = self.service_ports.get(port);
        service_port.is_some_and(|balancer| balancer.nat_source != NatSource::Nobody)
    }

    /// Frees the id of a frontend's old `entry`, and forgets which Maglev table is installed for it. The table itself
    /// stays in the kernel until the id is reused, because removing it would wait for an RCU grace period.
    fn release_frontend_id(&mut self, port: TransportAddr, entry: &Frontend) {
        if let Some(size) = TableSize::from_slots(entry.slots)
            && let Some(id) = self.frontend_ids.release(&(port, size))
        {
            self.installed_specs.remove(&id);
            self.inherited_tables.remove(&id);
        }
    }

    /// Writes the `changed` frontends to the cache through which the programs look up `FRONTENDS`, and removes those
    /// that are `gone`. If the cache's contents are unknown, as after a restart, all frontends are written.
    pub(super) fn update_frontend_cache(
        &mut self,
        maps: &Maps,
        changed: &[FrontendKey],
        gone: &[TransportAddr],
    ) -> Result<(), SyncError> {
        let mut entries = Vec::new();
        if self.frontend_cache.are_unknown() {
            for (port, frontend) in &self.frontend_entries {
                entries.push((frontend_key(port), *frontend));
            }
        } else {
            for key in changed {
                if let Some(frontend) = self.frontend_entries.get(&frontend_port(key)) {
                    entries.push((*key, *frontend));
                }
            }
        }

        let gone: Vec<_> = gone.iter().map(frontend_key).collect();
        Ok(self.frontend_cache.update(maps, &entries, &gone)?)
    }
}

/// Whether a refused connection to this frontend may be retried with another backend. That holds for TCP, unless the
/// service proxy selects the backend, all backends fail their health checks, or a Service's client must stay with its
/// backend.
fn may_retry_other_backend(
    port: &TransportAddr,
    frontend: &plan::Frontend,
    is_service: bool,
) -> bool {
    let is_tcp = matches!(port, (_, _, Protocol::Tcp));
    let is_left_to_proxy = frontend.delegated.is_some();
    let has_service_affinity = is_service && frontend.affinity == Affinity::ClientIp;
    is_tcp && !is_left_to_proxy && !frontend.all_down && !has_service_affinity
}

pub(crate) fn frontend_key((address, port, protocol): &TransportAddr) -> FrontendKey {
    FrontendKey { address: (*address).into(), port: *port, protocol: *protocol as u16, pad: 0 }
}

pub(crate) fn frontend_port(key: &FrontendKey) -> TransportAddr {
    (key.address.to_ip(), key.port, protocol_of(key.protocol))
}

/// Converts an IP protocol number from a map entry. Anything but UDP and SCTP is taken as TCP.
pub(super) fn protocol_of(number: u16) -> Protocol {
    match number {
        number if number == Protocol::Udp as u16 => Protocol::Udp,
        number if number == Protocol::Sctp as u16 => Protocol::Sctp,
        _ => Protocol::Tcp,
    }
}
