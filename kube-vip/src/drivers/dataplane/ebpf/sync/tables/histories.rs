//! Decides which hosts belong in the histories of a Maglev table's slots.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip_common::frontend::{Affinity, CLIENT_AFFINITY};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::table::TableSize;

use super::TableRequest;
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::history::PreviousTable;
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::sync::absent_nodes::AbsentNodes;
use crate::drivers::dataplane::ebpf::sync::delta::Delta;
use crate::drivers::dataplane::ebpf::sync::hosts_ahead::HostsAhead;
use crate::drivers::dataplane::ebpf::sync::inherited_flows::{UsedSlots, used_slots};
use crate::drivers::dataplane::ebpf::sync::{MapSync, SyncError};
use crate::plan::DataPlane;

/// The inputs of slot histories, other than the tables.
pub(super) struct HistoryInputs<'a> {
    pub(super) desired: &'a DataPlane,
    /// The hosts that may remain in a history.
    pub(super) running_hosts: &'a BTreeSet<u32>,
    pub(super) absent: &'a AbsentNodes,
    /// No host has to leave an existing history.
    pub(super) keeps_all_hosts: bool,
    pub(super) hosts_ahead: &'a HostsAhead,
    /// The frontends whose flows get other slots, with the id and size of their present table.
    pub(super) rehashed_frontends: BTreeMap<TransportAddr, (u32, TableSize)>,
    pub(super) inherited_slots: UsedSlots,
}

impl HistoryInputs<'_> {
    /// Whether the programs should keep searching the host `node` for a frontend's older flows. The host must be
    /// running, and the planner must not have stopped waiting for it (`is_lost`). For UDP, it must also be among the
    /// `udp_hosts`, which may have sessions.
    pub(super) fn keeps_host(
        &self,
        port: &TransportAddr,
        node: u32,
        udp_hosts: Option<&BTreeSet<u32>>,
    ) -> bool {
        self.running_hosts.contains(&node)
            && !self.absent.is_lost(port, node)
            && udp_hosts.is_none_or(|hosts| hosts.contains(&node))
    }
}

impl MapSync {
    /// The Maglev slots that have flows on this host, by frontend id. Empty once all tables of a previous agent are
    /// replaced.
    ///
    /// New tables must flag these slots, so that the programs look for a local flow first. The previous agent's tables
    /// might lack those flags, so the slots are computed from the flows themselves.
    pub(super) fn slots_with_inherited_flows(&self, maps: &Maps) -> Result<UsedSlots, SyncError> {
        if self.inherited_tables.is_empty() {
            return Ok(UsedSlots::new());
        }
        Ok(used_slots(&maps.flow_tables, &self.frontend_entries)?)
    }

    /// The frontends whose flows hash to other slots after `delta`, because the table size, the seed or the session
    /// affinity changes. Each comes with the id and size of its present Maglev table.
    pub(super) fn find_rehashed_frontends(
        &self,
        delta: &Delta,
    ) -> BTreeMap<TransportAddr, (u32, TableSize)> {
        let mut rehashed = BTreeMap::new();
        for (port, new) in &delta.changed {
            let Some(old) = self.frontend_entries.get(port) else { continue };
            let Some(size) = TableSize::from_slots(old.slots) else { continue };

            let had_affinity = old.flags & CLIENT_AFFINITY != 0;
            let has_affinity = new.affinity == Affinity::ClientIp;
            if size != new.size || old.seed != new.seed || had_affinity != has_affinity {
                rehashed.insert(*port, (old.id, size));
            }
        }
        rehashed
    }

    /// Whether a host may have to leave the slots' lists of previous hosts in a frontend's Maglev table.
    pub(super) fn may_remove_host_from_histories(
        &self,
        port: &TransportAddr,
        inputs: &HistoryInputs<'_>,
    ) -> bool {
        // `keeps_all_hosts` is false if a host has stopped, or if the set of absent hosts has changed. `hosts_ahead`
        // has the peers that know Pods which this host does not.
        !inputs.keeps_all_hosts || inputs.hosts_ahead.get(port) != self.hosts_ahead.get(port)
    }

    /// Whether a frontend's table must be rebuilt to name another peer that knows Pods which this host does not. Such a
    /// peer is "ahead", and may have flows to those Pods. The programs find them only if the table's slots list that
    /// peer.
    pub(super) fn must_add_host_to_histories(
        &self,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> bool {
        let port = &request.port;
        let old = &self.hosts_ahead;
        let new = inputs.hosts_ahead;

        // A port that is left to the service proxy is searched only once it has its own list of such peers. All peers
        // in a new list are therefore new to its table.
        let has_new_list =
            new.has_hosts_for_delegated_port(port) && !old.has_hosts_for_delegated_port(port);
        let has_new_host = has_new_list || !new.get(port).is_subset(old.get(port));

        // The search is needless if this host forwards all of the frontend's packets to other hosts anyway.
        has_new_host && self.must_search_hosts_ahead(request, inputs)
    }

    /// The hosts that may have sessions of a UDP frontend; `None` for other protocols.
    pub(super) fn udp_hosts(
        &self,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> Option<BTreeSet<u32>> {
        // Start with this host and those of the backends, even if they run without an agent. This returns `None` for a
        // frontend that is not UDP.
        let hosts_without_agent = &inputs.absent.without_agent;
        let mut hosts =
            self.session_hosts(inputs.desired, &request.port, request.spec, hosts_without_agent)?;

        // Add the peers that know Pods which this host does not. That is needed only if this host could otherwise
        // deliver their sessions' datagrams locally.
        if self.must_search_hosts_ahead(request, inputs) {
            hosts.extend(inputs.hosts_ahead.get(&request.port));
        }
        Some(hosts)
    }

    /// Whether this host must search certain peers for a frontend's unknown flows: the "hosts ahead", which know Pods
    /// that this host does not.
    ///
    /// The search is needed if this host would otherwise give such a flow's packets to its own service proxy or to a
    /// local backend. In all other cases, it forwards them anyway.
    fn must_search_hosts_ahead(
        &self,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> bool {
        let TableRequest { port, spec, .. } = *request;
        // A port that is left to the service proxy is searched only if the plan lists such peers for that port.
        if inputs.hosts_ahead.has_hosts_for_delegated_port(&port) {
            return true;
        }

        let frontend = inputs.desired.frontends.get(&port);
        let is_service = self.service_ports.contains_key(&port);
        // A delegated frontend is left to the service proxy.
        let is_balanced_here = frontend.is_some_and(|frontend| frontend.delegated.is_none());
        is_service && is_balanced_here && spec.entries().any(|entry| entry.node == THIS_NODE)
    }

    /// Reads a frontend's installed Maglev table, with each slot's present and previous hosts; `None` if there is none.
    pub(super) fn read_history(
        &self,
        maps: &Maps,
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
    ) -> Result<Option<PreviousTable>, SyncError> {
        let size = request.spec.size;
        let Some(&(old_id, old_size)) = inputs.rehashed_frontends.get(&request.port) else {
            return self.read_previous_table(maps, request.id, size);
        };

        // The table's size or hash changes, so flows move to unrelated slots. Every new slot inherits the hosts of the
        // whole old table.
        let Some(old) = self.read_previous_table(maps, old_id, old_size)? else { return Ok(None) };
        // NAT next hops are not listed as hosts, because their flows are recorded on this host.
        Ok(Some(old.rehashed(size.slots(), |node| self.is_nat_hop(node.into()))))
    }

    /// Adds hosts to the slot histories of the `previous` Maglev table, and returns it. A history lists the hosts that
    /// may have a slot's flows. Some hosts may have flows although the table never pointed to them, and those are added
    /// here.
    ///
    /// `new_nodes` has each slot's host in the new table. Peers are added only to the slots that point to this host
    /// there. `udp_hosts` lists the hosts that may have sessions, and is `None` unless the frontend is for UDP.
    pub(super) fn complete_history(
        &self,
        previous: Option<PreviousTable>,
        new_nodes: &[u16],
        request: &TableRequest<'_>,
        inputs: &HistoryInputs<'_>,
        udp_hosts: Option<&BTreeSet<u32>>,
    ) -> PreviousTable {
        let TableRequest { port, id, spec } = *request;
        let is_recreated = previous.is_none() && self.deleted_ports.contains(&port);

        // Peers that consider this host dead compute a table without this host's backends. `standbys` has each slot's
        // host in that table.
        let standbys = spec.without_this_host().map(|others| others.nodes());
        // Without a previous table, assume that the peers have used the standbys so far.
        let substitute_nodes = standbys.as_deref().unwrap_or(new_nodes);
        let mut previous = previous.unwrap_or_else(|| PreviousTable::of(substitute_nodes));
        if let Some(standbys) = &standbys {
            previous.add_standbys(new_nodes, standbys);
        }

        // Some peers know Pods that this host does not, and may have connections to them.
        let hosts_ahead = inputs.hosts_ahead.get(&port);
        if !hosts_ahead.is_empty() && self.must_search_hosts_ahead(request, inputs) {
            previous.add_hosts(new_nodes, hosts_ahead);
        }

        // This host may have flows in any slot: those of a deleted frontend at the same port, or those of the service
        // proxy.
        if is_recreated || self.adoption.ports_with_connections.contains(&port) {
            previous.add_this_host();
        }
        // These slots have flows that arrived here before this agent started.
        if let Some(slots) = inputs.inherited_slots.get(&id) {
            previous.add_this_host_to(slots);
        }

        // While a host runs without its agent, and after a restart, any of these hosts may have a slot's UDP sessions.
        if let Some(udp_hosts) = udp_hosts
            && self.may_have_sessions_anywhere(id, udp_hosts, inputs.absent)
        {
            previous.add_hosts(new_nodes, udp_hosts);
        }
        previous
    }

    /// Whether a session of the UDP frontend `id` may be on any of `udp_hosts`, whatever its Maglev slot says.
    ///
    /// That happens in two cases. A host that runs without its agent has another table than its peers. And if this
    /// host's table comes from a previous agent, it has missed the changes made while no agent ran here.
    fn may_have_sessions_anywhere(
        &self,
        id: u32,
        udp_hosts: &BTreeSet<u32>,
        absent: &AbsentNodes,
    ) -> bool {
        let has_host_without_agent = !udp_hosts.is_disjoint(&absent.without_agent);
        has_host_without_agent || self.inherited_tables.contains(&id)
    }
}
