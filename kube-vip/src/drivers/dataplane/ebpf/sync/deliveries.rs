//! Keeps the DNAT rules in step with the frontends that are delivered through netfilter.
//!
//! A backend's rule exists from before a table selects it until after the last one has. A frontend that returns to the
//! fast path keeps its rules, because its UDP sessions stay with netfilter.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use kube_vip_common::node::THIS_NODE;
use tracing::{info, warn};

use super::MapSync;
use super::delta::Delta;
use crate::config::{Forwarding, Protocol, TransportAddr};
use crate::drivers::dataplane::ebpf::tables::TableSpec;
use crate::drivers::dataplane::nftables::delivery::{DeliveryTables, Targets};
use crate::linux::netfilter::{Connection, Filter};
use crate::plan::DataPlane;
use crate::plan::delivery::{Delivery, DeliveryPolicy};

#[derive(Default)]
pub(super) struct Deliveries {
    policy: DeliveryPolicy,
    /// Unchanged frontends may need another delivery.
    is_outdated: bool,
    /// `None` where the maps belong to no instance.
    tables: Option<DeliveryTables>,
    /// The frontends whose new flows go through netfilter.
    netfilter_ports: BTreeSet<TransportAddr>,
}

/// For some frontends, the backends that their DNAT rules must lead to. `None` removes the rules.
type RuleChanges = Vec<(TransportAddr, Option<Targets>)>;

impl Deliveries {
    /// Whether some frontend could leave its DNAT to netfilter instead of the eBPF programs. The default policy never
    /// chooses that.
    pub(super) fn may_use_netfilter(&self) -> bool {
        self.policy != DeliveryPolicy::default()
    }

    pub(super) fn has_rules_for(&self, port: &TransportAddr) -> bool {
        self.targets(port).is_some()
    }

    fn targets(&self, port: &TransportAddr) -> Option<&Targets> {
        self.tables.as_ref()?.ports().get(port)
    }

    /// Merges the backends that the present DNAT rules for `port` lead to with the `wanted` ones.
    fn merged_targets(&self, port: &TransportAddr, wanted: &Targets) -> Targets {
        let mut merged = self.targets(port).cloned().unwrap_or_default();
        merged.backends.extend(&wanted.backends);
        merged.needs_mark |= wanted.needs_mark;
        merged
    }

    /// If the choice between eBPF and netfilter DNAT may have changed, returns the frontends that this can affect:
    /// those that have or need netfilter rules. They must be written even if their plan is unchanged. Clears
    /// `is_outdated`.
    pub(super) fn take_outdated(&mut self, desired: &DataPlane) -> BTreeSet<TransportAddr> {
        let was_outdated = std::mem::take(&mut self.is_outdated);
        if !was_outdated {
            return BTreeSet::new();
        }

        let mut outdated = BTreeSet::new();
        for (port, frontend) in desired.frontends.iter() {
            if self.has_rules_for(port) || self.policy.choose(port, frontend).uses_netfilter {
                outdated.insert(*port);
            }
        }
        outdated
    }

    /// Removes the DNAT rules for old backends. `remaining` lists the frontends to change, each with the backends that
    /// stay. Also deletes the conntrack entries of the SYNs that the removed backends have not answered.
    ///
    /// Such an entry lasts two minutes. Until then, it would send every connection from the same client port to the
    /// removed backend.
    pub(super) fn remove_old_rules(&mut self, remaining: RuleChanges) {
        let removed = self.removed_tcp_backends(&remaining);
        self.write_rules(remaining);

        if !removed.is_empty() {
            delete_connections(
                |Connection { target: frontend, server: backend, protocol, is_replied, .. }| {
                    let is_unanswered_syn = *protocol == Protocol::Tcp as u8 && !is_replied;
                    is_unanswered_syn && removed.contains(&(*frontend, *backend))
                },
            );
        }
    }

    /// The pairs of a TCP frontend and a backend that have a rule now, but none in `final_targets`.
    fn removed_tcp_backends(
        &self,
        final_targets: &RuleChanges,
    ) -> BTreeSet<(SocketAddr, SocketAddr)> {
        let mut removed = BTreeSet::new();
        for (port, wanted) in final_targets {
            let (vip, number, Protocol::Tcp) = *port else { continue };
            let Some(present) = self.targets(port) else { continue };

            for backend in &present.backends {
                let stays = wanted.as_ref().is_some_and(|wanted| wanted.backends.contains(backend));
                if !stays {
                    removed.insert((SocketAddr::new(vip, number), *backend));
                }
            }
        }
        removed
    }

    fn write_rules(&mut self, changes: RuleChanges) {
        if let Some(tables) = &mut self.tables {
            tables.update(changes);
        }
    }
}

impl MapSync {
    /// Sets the policy that decides which frontends leave their DNAT to netfilter instead of the eBPF programs. It
    /// takes effect with the next [`apply`](Self::apply).
    pub(crate) fn set_delivery_policy(&mut self, instance: &str, policy: DeliveryPolicy) {
        let deliveries = &mut self.deliveries;
        deliveries.tables.get_or_insert_with(|| DeliveryTables::new(instance));
        deliveries.is_outdated |= deliveries.policy != policy;
        deliveries.policy = policy;
    }

    pub(crate) fn delivery_error(&self) -> Option<&str> {
        self.deliveries.tables.as_ref()?.error()
    }

    /// Whether the programs leave the DNAT of a frontend's new flows to netfilter.
    ///
    /// If our DNAT rules could not be written, that holds only for the ports of Services, which kube-proxy's rules then
    /// translate. Other ports, such as the control plane's, would have no rule at all.
    pub(super) fn uses_netfilter(&self, port: &TransportAddr) -> bool {
        if !self.deliveries.netfilter_ports.contains(port) {
            return false;
        }
        let are_rules_written = self.delivery_error().is_none();
        are_rules_written || self.service_ports.contains_key(port)
    }

    /// Decides which changed frontends leave their DNAT to netfilter, and adds the rules for their new local backends.
    /// `specs` has the inputs of the Maglev tables of `delta.changed`, in the same order.
    ///
    /// The rules for old backends stay, because the installed tables may still select those. Returns the final rules,
    /// which the caller must write once the tables are replaced.
    pub(super) fn add_dnat_rules(
        &mut self,
        delta: &Delta,
        specs: &[(TransportAddr, Arc<TableSpec>)],
    ) -> RuleChanges {
        let mut old_and_new_targets = RuleChanges::new();
        let mut final_targets = RuleChanges::new();

        for ((port, frontend), (_, spec)) in delta.changed.iter().zip(specs) {
            let delivery = self.deliveries.policy.choose(port, frontend);
            let is_left_to_service_proxy = frontend.delegated.is_some();
            if delivery.uses_netfilter && !is_left_to_service_proxy {
                self.deliveries.netfilter_ports.insert(*port);
            } else {
                self.deliveries.netfilter_ports.remove(port);
            }

            if let Some(wanted) = self.wanted_targets(port, &delivery, spec) {
                let merged = self.deliveries.merged_targets(port, &wanted);
                old_and_new_targets.push((*port, Some(merged)));
                final_targets.push((*port, Some(wanted)));
            }
        }

        for port in &delta.gone {
            if self.deliveries.has_rules_for(port) {
                self.deliveries.netfilter_ports.remove(port);
                final_targets.push((*port, None));
            }
        }

        self.deliveries.write_rules(old_and_new_targets);
        final_targets
    }

    /// The local backends in `spec`, as the targets of a frontend's DNAT rules; `None` if the frontend neither needs
    /// nor has such rules. `delivery` says whether netfilter does the frontend's DNAT instead of the eBPF programs.
    fn wanted_targets(
        &self,
        port: &TransportAddr,
        delivery: &Delivery,
        spec: &TableSpec,
    ) -> Option<Targets> {
        // Even a port that is temporarily left to the service proxy needs the rules: the agent takes it back once a
        // test packet gets through them. Only a port that is configured to bypass the balancer needs none.
        let service_port = self.service_ports.get(port);
        let is_balanced =
            service_port.is_none_or(|balancer| balancer.forwarding != Forwarding::Bypass);
        let needs_rules = delivery.uses_netfilter && is_balanced;
        // Existing rules are kept up to date, because the frontend's UDP sessions stay with netfilter.
        if !needs_rules && !self.deliveries.has_rules_for(port) {
            return None;
        }

        let local_entries = spec.entries().filter(|entry| entry.node == THIS_NODE);
        let backends =
            local_entries.map(|entry| SocketAddr::new(entry.address, entry.port)).collect();

        // Some firewalls forward only packets with kube-proxy's mark, so the rules must then set it.
        let needs_mark = service_port.is_some_and(|balancer| delivery.needs_proxy_mark(balancer));
        Some(Targets { backends, needs_mark })
    }

    /// Restores our nftables DNAT rules after a firewall has flushed the ruleset, and deletes the conntrack entries of
    /// the flows that missed those rules meanwhile.
    pub(crate) fn repair_deliveries(&mut self) {
        let Some(tables) = &mut self.deliveries.tables else { return };
        let had_error_before = tables.error().is_some();
        let has_rewritten_rules = tables.repair();
        let has_error_now = tables.error().is_some();

        // Whether a frontend uses netfilter depends on whether the rules could be written, so the next update must
        // reconsider that.
        if had_error_before != has_error_now {
            self.deliveries.is_outdated = true;
        }
        if !has_rewritten_rules {
            return;
        }

        info!("restored the nftables rules for delivery through netfilter");
        delete_connections(|connection| has_missed_dnat_rules(connection, tables));
    }

    /// Removes the nftables DNAT rules that lead to local backends, also those of an earlier agent.
    pub(crate) fn close_deliveries(&mut self) {
        if let Some(tables) = self.deliveries.tables.take()
            && let Err(error) = tables.remove()
        {
            warn!(%error, "failed to remove the nftables rules for delivery through netfilter");
        }
    }
}

/// Whether a conntrack entry is for a frontend with DNAT rules in `tables`, but was not translated. Such a flow would
/// stay untranslated for as long as its client sends. A TCP connection that has been answered does not count.
fn has_missed_dnat_rules(connection: &Connection, tables: &DeliveryTables) -> bool {
    let Connection {
        target: original_destination,
        server: translated_destination,
        protocol,
        is_replied,
        ..
    } = *connection;
    let is_udp = protocol == Protocol::Udp as u8;
    let is_stuck = translated_destination == original_destination && (is_udp || !is_replied);

    let protocol = if is_udp { Protocol::Udp } else { Protocol::Tcp };
    let frontend = (original_destination.ip(), original_destination.port(), protocol);
    is_stuck && tables.ports().contains_key(&frontend)
}

/// Deletes the conntrack entries that `is_stale` selects. A failure is only logged.
pub(super) fn delete_connections(is_stale: impl Fn(&Connection) -> bool) {
    if let Err(error) = Filter::open().and_then(|filter| filter.delete_connections(is_stale)) {
        warn!(%error, "failed to delete stale conntrack entries; a client that keeps its source port may fail");
    }
}
