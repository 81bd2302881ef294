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
use crate::plan::delivery::DeliveryPolicy;

#[derive(Default)]
pub(super) struct Deliveries {
    policy: DeliveryPolicy,
    /// Unchanged frontends may need another delivery.
    is_outdated: bool,
    /// `None` where the maps belong to no instance.
    tables: Option<DeliveryTables>,
    /// The frontends whose new flows go through netfilter.
    chosen: BTreeSet<TransportAddr>,
}

type Changes = Vec<(TransportAddr, Option<Targets>)>;

impl Deliveries {
    pub(super) fn is_possible(&self) -> bool {
        self.policy != DeliveryPolicy::default()
    }

    pub(super) fn has_rules_for(&self, port: &TransportAddr) -> bool {
        self.targets(port).is_some()
    }

    fn targets(&self, port: &TransportAddr) -> Option<&Targets> {
        self.tables.as_ref()?.ports().get(port)
    }

    /// The targets of the present rules for `port`, together with the `wanted` ones.
    fn merged_targets(&self, port: &TransportAddr, wanted: &Targets) -> Targets {
        let mut merged = self.targets(port).cloned().unwrap_or_default();
        merged.backends.extend(&wanted.backends);
        merged.needs_mark |= wanted.needs_mark;
        merged
    }

    /// The frontends that must be written even if their plan is unchanged. Clears `is_outdated`.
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

    pub(super) fn write(&mut self, changes: Changes) {
        if let Some(tables) = &mut self.tables {
            tables.update(changes);
        }
    }
}

impl MapSync {
    /// Takes effect with the next [`apply`](Self::apply).
    pub(crate) fn set_delivery_policy(&mut self, instance: &str, policy: DeliveryPolicy) {
        let deliveries = &mut self.deliveries;
        deliveries.tables.get_or_insert_with(|| DeliveryTables::new(instance));
        deliveries.is_outdated |= deliveries.policy != policy;
        deliveries.policy = policy;
    }

    pub(crate) fn delivery_error(&self) -> Option<&str> {
        self.deliveries.tables.as_ref()?.error()
    }

    /// Without our rules, a Service's packets still meet those of kube-proxy. The control plane's would be lost.
    pub(super) fn uses_netfilter(&self, port: &TransportAddr) -> bool {
        self.deliveries.chosen.contains(port)
            && (self.delivery_error().is_none() || self.service_ports.contains_key(port))
    }

    /// Decides which changed frontends go through netfilter, and adds the rules for their new backends. Returns the
    /// changes that remove the old rules, to be written once no table needs those.
    pub(super) fn add_deliveries(
        &mut self,
        delta: &Delta,
        specs: &[(TransportAddr, Arc<TableSpec>)],
    ) -> Changes {
        let deliveries = &mut self.deliveries;
        let mut additions = Changes::new();
        let mut removals = Changes::new();

        for ((port, frontend), (_, spec)) in delta.changed.iter().zip(specs) {
            let delivery = deliveries.policy.choose(port, frontend);
            if delivery.uses_netfilter && frontend.delegated.is_none() {
                deliveries.chosen.insert(*port);
            } else {
                deliveries.chosen.remove(port);
            }

            // A port that has fallen back to the proxy returns once a probe passes these rules.
            let service_port = self.service_ports.get(port);
            let is_balanced = service_port.is_none_or(|port| port.forwarding != Forwarding::Bypass);
            let needs_rules = delivery.uses_netfilter && is_balanced;
            if !needs_rules && !deliveries.has_rules_for(port) {
                continue;
            }

            let local = spec.entries().filter(|entry| entry.node == THIS_NODE);
            let wanted = Targets {
                backends: local.map(|entry| SocketAddr::new(entry.address, entry.port)).collect(),
                needs_mark: service_port
                    .is_some_and(|balancer| delivery.needs_proxy_mark(balancer)),
            };

            additions.push((*port, Some(deliveries.merged_targets(port, &wanted))));
            removals.push((*port, Some(wanted)));
        }

        for port in &delta.gone {
            if deliveries.has_rules_for(port) {
                deliveries.chosen.remove(port);
                removals.push((*port, None));
            }
        }

        deliveries.write(additions);
        removals
    }

    /// Restores the rules after a firewall has flushed the ruleset.
    pub(crate) fn repair_deliveries(&mut self) {
        let Some(tables) = &mut self.deliveries.tables else { return };
        let had_failed = tables.error().is_some();
        let is_restored = tables.repair();
        // Whether a frontend uses netfilter depends on whether the rules could be written.
        let has_failed = tables.error().is_some();
        self.deliveries.is_outdated |= had_failed != has_failed;
        if !is_restored {
            return;
        }

        info!("restored the nftables rules for delivery through netfilter");

        // A flow that began meanwhile would stay untranslated for as long as its client sends.
        delete_connections(|Connection { target, server, protocol, is_replied, .. }| {
            let is_udp = *protocol == Protocol::Udp as u8;
            let protocol = if is_udp { Protocol::Udp } else { Protocol::Tcp };
            let frontend = (target.ip(), target.port(), protocol);
            let is_stuck = server == target && (is_udp || !is_replied);
            is_stuck && tables.ports().contains_key(&frontend)
        });
    }

    /// Removes the rules, also those of an earlier agent.
    pub(crate) fn close_deliveries(&mut self) {
        if let Some(tables) = self.deliveries.tables.take()
            && let Err(error) = tables.remove()
        {
            warn!(%error, "failed to remove the nftables rules for delivery through netfilter");
        }
    }
}

pub(super) fn delete_connections(is_stale: impl Fn(&Connection) -> bool) {
    if let Err(error) = Filter::open().and_then(|filter| filter.delete_connections(is_stale)) {
        warn!(%error, "failed to delete stale conntrack entries; a client that keeps its source port may fail");
    }
}
