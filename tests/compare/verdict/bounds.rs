//! What faults and moves may cost. The reference never fails over, so these are fixed bounds.

use super::{Class, Difference, MARGIN};
use crate::plan::Mode;
use crate::plan::sequence::{FaultKind, Node};
use crate::plan::settings;
use crate::plan::state::{Role, Service, State, Target};
use crate::record::{AddressEvent, Outage, Ownership, Record};
use crate::time::{Millis, Span};

/// The silence after which new connections avoid a node, and its addresses move.
const FAST_FAILOVER: Millis = 400;

/// The same, if a move ends connections.
const SLOW_FAILOVER: Millis = 3000;

/// Replaces the margin where a silence is all that happens.
const LONE_SILENCE_MARGIN: Millis = 600;

/// Replaces the margin in a strict run, where a change needs only new tables or rules.
const TABLE_MARGIN: Millis = 1000;

/// The longest silence that must end no connection.
pub(crate) const MAX_HICCUP: Millis = 2000;

/// kube-proxy writes its rules at most this often, so the margin counts from then.
pub(super) const PROXY_SYNC: Millis = 1000;

/// The lab's `vip_leaseduration`.
const LEASE_DURATION: Millis = 8000;

/// The time that BFD takes to detect a silent node.
const BFD_TIMEOUT: Millis = 900;

/// The silence after which a node's connections are reset.
pub(super) const RESET_AFTER: Millis = 15_000;

/// The time that peers need to notice that a node has no agent.
const AGENT_TIMEOUT: Millis = 5000;

/// A UDP flow without replies counts as a session after this long.
pub(super) const ONE_WAY_TIME: Millis = 2000;

/// The time that API clients may back off after the server has restarted.
const API_BACKOFF: Millis = 15_000;

/// The time that a BGP session needs to return.
const BGP_RECONNECT: Millis = 10_000;

impl Outage {
    /// The outage, and the time until its clients have retransmitted.
    pub(crate) fn traffic_recovery(&self, has_capped_backoff: bool) -> Span {
        let backs_off = self.fault.kind.drops_frames() && !has_capped_backoff;
        self.span.widen(0, MARGIN + if backs_off { self.span.length() } else { 0 })
    }

    fn delays_running_agents(&self) -> bool {
        !self.fault.kind.stops_agent() || self.fault.kind == FaultKind::Reboot
    }

    /// The time in which a node may not know of changes.
    fn stale_view(&self, has_capped_backoff: bool) -> Option<Span> {
        let kind = self.fault.kind;
        if kind == FaultKind::KillApi {
            return Some(self.span.widen(0, API_BACKOFF.max(self.proxy_backoff + MARGIN)));
        }
        if kind.stops_agent() || kind.stops_api() {
            return Some(self.span.widen(0, MARGIN));
        }
        if kind.drops_frames() || kind == FaultKind::CutApi {
            let backoff = if has_capped_backoff { 1000 } else { self.span.length() };
            return Some(self.span.widen(0, backoff + MARGIN));
        }
        None
    }
}

impl Record {
    /// Extends `span` to the oldest state that a running agent or kube-proxy may still act on.
    pub(super) fn with_lag(&self, span: Span) -> Span {
        self.extend_over(span, Outage::delays_running_agents).widen(PROXY_SYNC + MARGIN, 0)
    }

    /// The same, including the data plane of a node whose agent is away.
    pub(super) fn with_agent_lag(&self, span: Span) -> Span {
        self.extend_over(span, |_| true).widen(PROXY_SYNC + MARGIN, 0)
    }

    /// Like [`Self::with_lag`], for the tables or rules that serve the target.
    pub(super) fn with_table_lag(&self, target: Target, span: Span) -> Span {
        if !self.is_strict {
            return self.with_lag(span);
        }

        let stale = self.extend_over(span, |outage| {
            let kind = outage.fault.kind;
            let is_still_silent =
                kind.silences_node() && span.to < outage.span.from + outage.length;
            let is_relevant = kind.stops_api() || self.concerns(outage, target, span);
            outage.delays_running_agents() && is_relevant && !is_still_silent
        });

        let proxy_lag = if self.may_use_kube_proxy(target, span) { PROXY_SYNC } else { 0 };
        stale.widen(proxy_lag + TABLE_MARGIN, 0)
    }

    /// How far from a request a failure of the reference excuses it; `None` if none does.
    pub(super) fn reference_margin(&self, target: Target, span: Span) -> Option<Millis> {
        if !self.is_strict || !self.surroundings.is_empty() {
            return Some(MARGIN);
        }
        self.may_use_kube_proxy(target, span).then_some(TABLE_MARGIN)
    }

    fn extend_over(&self, mut span: Span, counts: impl Fn(&Outage) -> bool) -> Span {
        let outages = self.outages.iter().filter(|outage| counts(outage));
        let mut stale: Vec<Span> =
            outages.filter_map(|outage| outage.stale_view(self.has_capped_backoff)).collect();
        stale.sort_by_key(|period| period.from);

        for period in stale.into_iter().rev() {
            if period.contains(span.from) {
                span.from = period.from;
            }
        }
        span
    }

    /// The faults that dropped frames during `span`, or shortly before.
    pub(super) fn link_outages(&self, span: Span) -> impl Iterator<Item = &Outage> {
        self.outages.iter().filter(move |outage| {
            outage.fault.kind.drops_frames()
                && outage.traffic_recovery(self.has_capped_backoff).overlaps(span)
        })
    }

    /// Whether a fault of the link may hold up traffic that does not end on the faulty node.
    pub(super) fn is_failing_over(&self, outage: &Outage, target: Target, span: Span) -> bool {
        // Otherwise the address stays, and traffic resumes with the node.
        let failed_over =
            Span::new(outage.span.from + self.failover_time(outage, target), outage.span.to);
        outage.fault.kind == FaultKind::Loss
            || !(failed_over.contains(span.from) && failed_over.contains(span.to))
    }

    /// Includes the margin.
    fn failover_time(&self, outage: &Outage, target: Target) -> Millis {
        let margin = if self.has_only_silences() {
            LONE_SILENCE_MARGIN
        } else if self.is_strict && self.surroundings.is_empty() {
            TABLE_MARGIN
        } else {
            MARGIN
        };
        if self.mode == Mode::Bgp {
            return BFD_TIMEOUT + margin;
        }

        // A port goes to kube-proxy while an agent is away, and its connections stay there.
        let detection = outage.span.from + FAST_FAILOVER;
        let mut absences = self.outages.iter().filter(|other| other.fault.kind.stops_agent());
        let follows_absence = absences.any(|absence| absence.span.from <= detection);

        let has_delay = (follows_absence || self.shares_lease_with_proxy)
            && self.may_own(outage.fault.node, target, outage.span);
        if has_delay || self.may_use_kube_proxy(target, outage.span) {
            return SLOW_FAILOVER + MARGIN;
        }
        FAST_FAILOVER + margin
    }

    /// Whether the node may get the target's packets from the network at some time in `span`.
    fn may_own(&self, node: Node, target: Target, span: Span) -> bool {
        // Routed addresses have no such events.
        let mut has_owned = true;
        for event in &self.address_events {
            let Ownership::HeldBy(owner) = event.ownership else { continue };
            if event.address != target.frontend.address || event.family != target.client.family {
                continue;
            }

            if event.at < span.from - MARGIN {
                has_owned = owner == node;
            } else if event.at <= span.to + MARGIN {
                has_owned |= owner == node;
            }
        }
        has_owned
    }

    /// Whether the faulty node has the target's address, one of its Pods, or its client.
    pub(super) fn concerns(&self, outage: &Outage, target: Target, span: Span) -> bool {
        let node = outage.fault.node;
        let states = self.states(self.with_agent_lag(span));
        let services = states.iter().filter_map(|state| state.service(target.frontend.role));

        services.flat_map(Service::endpoints).any(|pod| pod.slot.node == node)
            || target.client.place.node() == Some(node)
            || self.may_own(node, target, Span::new(outage.span.from, span.to))
    }

    /// Whether nothing but silences happens, to a Service on the plain lab.
    pub(super) fn has_only_silences(&self) -> bool {
        self.changes.len() == 1
            && self.surroundings.is_empty()
            && !self.outages.is_empty()
            && self.outages.iter().all(|outage| outage.fault.kind == FaultKind::Silence)
    }

    /// Whether the target may be left to kube-proxy.
    pub(super) fn may_use_kube_proxy(&self, target: Target, span: Span) -> bool {
        !self.mode.has_bpf()
            || !target.client.place.is_external()
            || self.states(self.with_lag(span)).iter().any(|it| it.has(settings::ANNOUNCE_ONLY))
            || self.agent_is_away(span)
    }

    pub(super) fn agent_is_away(&self, span: Span) -> bool {
        let mut absences = self.outages.iter().filter(|outage| outage.fault.kind.stops_agent());
        absences.any(|outage| outage.span.widen(0, MARGIN).overlaps(span))
    }

    pub(super) fn agent_absences(&self, node: Node) -> impl Iterator<Item = Span> {
        let outages = self.outages.iter().filter(move |outage| outage.fault.node == node);
        outages.filter(|outage| outage.fault.kind.stops_agent()).map(|outage| outage.span)
    }

    /// Whether an agent is away in `span`, and another node has rebooted in its absence.
    pub(super) fn has_missed_reboot(&self, span: Span) -> bool {
        for reboot in self.outages.iter().filter(|outage| outage.fault.kind == FaultKind::Reboot) {
            let others = Node::all().into_iter().filter(|node| *node != reboot.fault.node);
            for absence in others.flat_map(|node| self.agent_absences(node)) {
                let unaware = Span::new(absence.from.max(reboot.span.from), absence.to);
                if absence.overlaps(reboot.span) && unaware.widen(0, MARGIN).overlaps(span) {
                    return true;
                }
            }
        }
        false
    }

    /// Whether a node is silent in `span`, and fell silent before a rebooted one could get its reports.
    pub(super) fn is_silent_during_boot(&self, span: Span) -> bool {
        for reboot in self.outages.iter().filter(|outage| outage.fault.kind == FaultKind::Reboot) {
            for Outage { fault, span: silence, .. } in self.link_outages(span) {
                if fault.kind.silences_node()
                    && fault.node != reboot.fault.node
                    && reboot.span.widen(0, MARGIN).contains(silence.from)
                {
                    return true;
                }
            }
        }
        false
    }

    /// Whether the node's agent left during a silence, so that its tables still avoid some nodes in `span`.
    pub(super) fn has_missed_return(&self, node: Node, span: Span) -> bool {
        self.agent_absences(node).filter(|absence| absence.overlaps(span)).any(|absence| {
            self.link_outages(Span::at(absence.from))
                .any(|outage| outage.fault.kind.silences_node())
        })
    }

    /// Whether a node has a new ready Pod, but lost its agent so recently that peers still forward to it.
    pub(super) fn has_unnoticed_pod(&self, span: Span) -> bool {
        let states = self.states(self.with_agent_lag(span));
        Node::all().into_iter().any(|node| {
            let mut starts = self.agent_absences(node).map(|absence| Span::at(absence.from));
            starts.any(|start| start.widen(0, AGENT_TIMEOUT + MARGIN).overlaps(span))
                && states
                    .windows(2)
                    .any(|pair| ready_pods(pair[0], node) != ready_pods(pair[1], node))
        })
    }

    /// When all nodes know of a UDP session that was confirmed at this time.
    pub(super) fn report_time(&self, confirmed: Millis) -> Millis {
        let mut outages: Vec<&Outage> = self.outages.iter().collect();
        outages.sort_by_key(|outage| outage.span.from);

        let mut reported = confirmed + MARGIN;
        for Outage { fault, span, .. } in outages {
            if span.from < reported && (fault.kind.stops_agent() || fault.kind.silences_node()) {
                reported = reported.max(span.to + MARGIN);
            }
        }
        reported
    }

    /// Whether traffic between these nodes may pass one without an agent. A third node can be on
    /// its way until the Lease expires.
    pub(super) fn may_use_absent_agent(&self, ends: [Option<Node>; 2], span: Span) -> bool {
        self.outages.iter().filter(|outage| outage.fault.kind.stops_agent()).any(|outage| {
            let mut period = outage.span;
            if !ends.contains(&Some(outage.fault.node)) {
                period.to = period.to.min(period.from + LEASE_DURATION);
            }
            period.widen(0, MARGIN).overlaps(span)
        })
    }

    /// Whether the node has rebooted in `span`, or was silent for too long to keep connections.
    pub(super) fn is_dead(&self, node: Node, span: Span) -> bool {
        self.link_outages(span).filter(|outage| outage.fault.node == node).any(|outage| {
            let silence = outage.span.to.min(span.to) - outage.span.from;
            // A silence counts from the last heartbeat.
            let is_long = outage.fault.kind.silences_node() && silence >= RESET_AFTER - 500;
            is_long || outage.fault.kind == FaultKind::Reboot
        })
    }

    /// Whether the owner has rebooted within the failover delay, so that its bare kernel got the traffic in `span`.
    pub(super) fn has_rebooted_owner(&self, target: Target, span: Span) -> bool {
        for Outage { fault, length, span: outage, .. } in &self.outages {
            if fault.kind != FaultKind::Reboot || *length > SLOW_FAILOVER + 1000 {
                continue;
            }

            let back = outage.from + *length;
            let moved = self.address_events.iter().find(|event| {
                event.address == target.frontend.address
                    && outage.contains(event.at)
                    && matches!(event.ownership, Ownership::MovedFrom(node) if node == fault.node)
            });

            let served_again = match moved {
                Some(event) => event.at,
                // Its own agent has taken the address back.
                None if self.owner_at(target, back) == Some(fault.node) => outage.to,
                None => continue,
            };
            if back < served_again && Span::new(back, served_again).overlaps(span) {
                return true;
            }
        }
        false
    }

    /// The node that was last seen to answer for the target's address.
    fn owner_at(&self, target: Target, time: Millis) -> Option<Node> {
        let mut owner = None;
        for event in self.address_events.iter().filter(|event| event.at <= time) {
            if let Ownership::HeldBy(node) = event.ownership
                && event.address == target.frontend.address
                && event.family == target.client.family
            {
                owner = Some(node);
            }
        }
        owner
    }

    /// Whether no node should announce the target by BGP at some time in `span`.
    pub(super) fn lacks_route(&self, target: Target, span: Span) -> bool {
        if self.mode != Mode::Bgp {
            return false;
        }

        let states = self.states(self.with_lag(span));
        let mut services = states.iter().filter_map(|state| state.service(target.frontend.role));
        services.any(|service| {
            let has_one_announcer = service.get("preferred-nodes").is_some()
                || service.get("forcePerServiceElection").is_some();
            let mut nodes = eligible_nodes(service).into_iter();
            nodes.all(|node| self.has_withdrawn(node, span))
                || has_one_announcer && self.awaits_lease(target, span)
        })
    }

    /// Whether an elected announcer has lost its route to a fault, and its successor may lack the Lease.
    fn awaits_lease(&self, target: Target, span: Span) -> bool {
        for outage in &self.outages {
            let kind = outage.fault.kind;
            let start = Span::at(outage.span.from);
            let has_vanished =
                kind.silences_node() || kind.stops_agent() && kind != FaultKind::StopAgent;

            // A new Lease cannot be created without the API server.
            let wait = if has_vanished {
                start.widen(0, LEASE_DURATION + MARGIN)
            } else if kind.stops_api() && self.asks_for_move(start) {
                outage.span.widen(0, LEASE_DURATION + MARGIN)
            } else {
                continue;
            };

            let since_fault = Span::new(outage.span.from, span.to);
            if wait.overlaps(span) && self.class_of_move(target, since_fault).is_some() {
                return true;
            }
        }
        false
    }

    /// Whether a fault keeps the node from announcing at some time in `span`.
    pub(super) fn has_withdrawn(&self, node: Node, span: Span) -> bool {
        self.outages.iter().filter(|outage| outage.fault.node == node).any(|outage| {
            let kind = outage.fault.kind;
            let reconnects = self.mode == Mode::Bgp && kind != FaultKind::Drain;
            let period = outage.span.widen(0, if reconnects { BGP_RECONNECT } else { MARGIN });
            let withdraws = kind.silences_node() || kind.stops_agent() || kind == FaultKind::Drain;
            withdraws && period.overlaps(span)
        })
    }

    /// Classifies harm that a move of the target's address explains, if one was seen around `span`.
    pub(super) fn class_of_move(&self, target: Target, span: Span) -> Option<Class> {
        let events = self.address_events.iter().filter(|event| {
            event.address == target.frontend.address
                && event.family == target.client.family
                && span.widen(MARGIN, MARGIN).contains(event.at)
        });
        events.filter_map(|event| self.class_of_event(event)).max()
    }

    fn class_of_event(&self, event: &AddressEvent) -> Option<Class> {
        let span = Span::at(event.at);
        match event.ownership {
            Ownership::HeldBy(_) | Ownership::TwoOwners => None,
            Ownership::MovedFrom(node) => Some(self.class_of_failover(node, event.at)),
            Ownership::RouteChanged => {
                let has_fault = Node::all().into_iter().any(|node| self.has_withdrawn(node, span));
                let has_cause = has_fault || self.asks_for_move(span);
                Some(if has_cause {
                    Class::Listed(Difference::WithdrawnRoute)
                } else {
                    Class::Timing
                })
            }
        }
    }

    fn class_of_failover(&self, previous_owner: Node, at: Millis) -> Class {
        if self.asks_for_move(Span::at(at)) || self.is_ineligible(previous_owner, at) {
            return Class::Listed(Difference::Failover);
        }

        // Without a cause, it is either an overloaded machine or a failure that replays.
        let mut class = Class::Timing;
        for outage in self.outages.iter().filter(|it| it.span.widen(0, MARGIN).contains(at)) {
            let kind = outage.fault.kind;
            let is_long_silence = kind.silences_node() && outage.span.length() > MAX_HICCUP;
            let has_left = is_long_silence || kind.stops_agent() || kind == FaultKind::Drain;

            if has_left && outage.fault.node == previous_owner {
                return Class::Listed(Difference::Failover);
            }
            if kind.drops_frames() || kind.stops_api() || kind == FaultKind::CutApi {
                class = Class::FalseFailover;
            }
        }
        class
    }

    /// Whether only other nodes may hold the Service's own Lease, however long ago this one lost its Pod.
    fn is_ineligible(&self, node: Node, at: Millis) -> bool {
        let state = self.states(Span::at(at)).pop();
        let Some(service) = state.and_then(|state| state.services().next()) else { return false };
        let eligible = eligible_nodes(service);
        self.mode.elects_per_service() && !eligible.is_empty() && !eligible.contains(&node)
    }

    /// Whether an operation has just changed the Lease, or the nodes that may announce.
    fn asks_for_move(&self, span: Span) -> bool {
        let states = self.states(self.with_agent_lag(span));
        let changes_lease = states.windows(2).any(|pair| {
            settings::OWNERSHIP_KEYS
                .iter()
                .any(|key| in_force(pair[0], key) != in_force(pair[1], key))
        });

        let services = states.iter().filter_map(|state| state.services().next());
        let mut node_sets: Vec<Vec<Node>> = services.map(eligible_nodes).collect();
        node_sets.retain(|nodes| !nodes.is_empty());
        node_sets.dedup();

        changes_lease || node_sets.len() > 1
    }
}

/// The nodes that may announce the Service, where announcements follow its Pods.
pub(super) fn eligible_nodes(service: Service<'_>) -> Vec<Node> {
    let is_local = service.has(settings::LOCAL);
    let mut nodes = Node::all();
    nodes.retain(|node| service.usable_endpoints().any(|pod| !is_local || pod.slot.node == *node));
    if service.get("nodes").is_some() {
        nodes.retain(|node| *node != Node::N1);
    }
    nodes
}

fn ready_pods(state: &State, node: Node) -> Vec<u8> {
    let pods = state.services().flat_map(Service::active_endpoints);
    pods.filter(|pod| pod.slot.node == node).map(|pod| pod.serial).collect()
}

/// A setting of the main Service, with the address to which it applies. A neighbour may share that address.
fn in_force<'a>(state: &'a State, key: &str) -> Option<(&'a str, Option<u8>)> {
    let value = state.get(key)?;
    let gives_own_lease = key != "neighbourAddress";
    Some((value, state.service(Role::Main).filter(|_| gives_own_lease).map(Service::address)))
}
