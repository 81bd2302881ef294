//! Which agents exist, whether they are heard, and what that permits without the API server.
//!
//! In a large group, a fixed number of **delegates** send heartbeats, probe holders and form majorities. The other
//! agents are **non-voting**: they listen, and may hold or take a Lease, but their silence means nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::lease::claim::{CLAIM_LIFETIME, HEARTBEAT, LeaseId};

/// Odd, so that a non-voting agent needs as many others for a majority as `majority_heard_at` computes.
pub(super) const DELEGATES: usize = 63;

/// Delegates that hold nothing together send about this many messages per heartbeat, and so do the other agents.
const MESSAGES_PER_HEARTBEAT: usize = 16;
/// How many silent agents the reason for [`Rule::Strict`] names.
const MAX_NAMED_AGENTS: usize = 3;

/// An agent's position in the order that selects the delegates; see [`delegate_order`].
type DelegateKey = (bool, u64);

/// Whether a node's kernel answers probes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Liveness {
    /// It is not probed, or has never answered.
    #[default]
    Unknown,
    Up,
    /// Its answer is overdue.
    Late,
    Down,
}

/// What decides ownership while a Lease cannot be renewed, from strongest to weakest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// There is no other agent, so this one keeps its addresses.
    Alone,
    /// The agents' frames cross the link, so the link decides.
    Link,
    /// The addresses are routed. Their owner keeps them while it hears most agents.
    Majority,
    /// Like `Majority`, because no agent's frame has crossed the addresses' link.
    UnverifiedLink,
    /// Ownership ends with the Lease, for this reason.
    Strict(String),
}

#[derive(Debug, Default)]
struct Member {
    is_expected: bool,
    heard: Option<Duration>,
    has_api: bool,
    /// The interfaces on which its frames arrive, with the time of the latest one.
    links: BTreeMap<u32, Option<Duration>>,
    liveness: Liveness,
    /// A time at which its kernel still answered, shortly before it last stopped.
    last_up: Option<Duration>,
    /// It was heard while its kernel seemed down, so the probes are filtered.
    firewall_drops_probes: bool,
    /// It was down when it was last probed, and has not been heard since.
    was_down_when_probing_stopped: bool,
}

#[derive(Debug)]
pub(crate) struct Members {
    pub(crate) node: String,
    pub(super) strict_reason: Option<String>,
    /// When a link check last saw another host's frame.
    pub(super) link_heard_at: Option<Duration>,
    pub(super) gateway_heard_at: Option<Duration>,
    last_message: Option<Duration>,
    /// The silence that this host tolerates while it hears only unrelated hosts.
    pub(crate) failover_delay: Duration,
    max_delegates: usize,
    is_delegate: bool,
    /// The other agents.
    delegates: BTreeMap<String, Member>,
    non_voting: BTreeMap<String, Member>,
}

impl Member {
    /// Whether this agent's host ignores probes. That does not count if its messages show that a firewall merely drops
    /// them.
    fn is_down(&self) -> bool {
        self.liveness == Liveness::Down && !self.firewall_drops_probes
    }

    /// Whether this agent was heard within `silence_timeout`, and its host is not down. A host that was down when its
    /// probing stopped counts as down until its next message.
    fn is_live(&self, now: Duration, silence_timeout: Duration) -> bool {
        self.heard.is_some_and(|heard| now < heard + silence_timeout)
            && !self.is_down()
            && !self.was_down_when_probing_stopped
    }

    fn is_heard_on(&self, links: &BTreeSet<u32>) -> bool {
        self.links.keys().any(|link| links.contains(link))
    }

    /// Treats every interface on which this agent was heard before as if it had been heard there at
    /// `now`.
    fn refresh_links(&mut self, now: Duration) {
        for heard in self.links.values_mut() {
            *heard = Some(now);
        }
    }

    /// Records a message that this member has sent. `link` is the interface index if it came as a link-layer frame.
    fn record_message(&mut self, now: Duration, link: Option<u32>, has_api: bool) {
        self.heard = self.heard.max(Some(now));
        self.has_api = has_api;
        if let Some(link) = link {
            self.links.insert(link, Some(now));
        }

        self.was_down_when_probing_stopped = false;
        // The message proves that the host is up. So if its probes fail, they are being filtered.
        self.firewall_drops_probes |= self.liveness == Liveness::Down;
    }

    /// Forgets the interfaces on which this agent has not been heard for twice `silence_timeout`. Those without a time
    /// were restored from an earlier process, and are kept.
    fn forget_silent_links(&mut self, now: Duration, silence_timeout: Duration) {
        self.links.retain(|_, heard| heard.is_none_or(|heard| now < heard + 2 * silence_timeout));
    }
}

impl Members {
    /// Creates the view of an agent that knows no other agents yet. In a large cluster, only `max_delegates` agents
    /// (the delegates) send frequent heartbeats and vote.
    pub(super) fn new(node: String, max_delegates: usize) -> Self {
        Self {
            node,
            // While this is set, no Lease is kept or taken over without the API server.
            strict_reason: Some("the other agents are not known yet".to_owned()),
            link_heard_at: None,
            gateway_heard_at: None,
            last_message: None,
            failover_delay: Duration::ZERO,
            max_delegates,
            // The only known agent is always a delegate.
            is_delegate: true,
            delegates: BTreeMap::new(),
            non_voting: BTreeMap::new(),
        }
    }

    /// Replaces the list of other agents, given by node name with whether each is expected to run. Returns whether the
    /// delegates have changed.
    ///
    /// In a large cluster, only the first `max_delegates` agents in a common order are delegates, which send regular
    /// heartbeats and vote. The others send rarely, but may still hold a Lease.
    pub(super) fn set(&mut self, members: BTreeMap<String, bool>) -> bool {
        let previous_roster = self.roster();

        let own_key = delegate_order(&self.node, /* is_expected */ true);
        let first_non_voting_key = self.first_non_voting_key(&members, own_key);
        self.is_delegate =
            first_non_voting_key.is_none_or(|first_non_voting| own_key < first_non_voting);

        // Sort the agents into the two maps anew, and keep what is known about each.
        let mut known = std::mem::take(&mut self.non_voting);
        known.append(&mut self.delegates);
        for (name, is_expected) in members {
            let member = Member { is_expected, ..known.remove(&name).unwrap_or_default() };
            let key = delegate_order(&name, is_expected);
            if first_non_voting_key.is_none_or(|first_non_voting| key < first_non_voting) {
                self.delegates.insert(name, member);
            } else {
                self.non_voting.insert(name, member);
            }
        }

        self.roster() != previous_roster
    }

    /// Returns the sort key of the first agent without a vote; `None` if all have one. The agents are `members` and
    /// this one, and the first `max_delegates` of them vote.
    fn first_non_voting_key(
        &self,
        members: &BTreeMap<String, bool>,
        own_key: DelegateKey,
    ) -> Option<DelegateKey> {
        let other_keys = members
            .iter()
            .map(|(name, is_expected_to_run)| delegate_order(name, *is_expected_to_run));
        let mut keys: Vec<_> = other_keys.chain([own_key]).collect();
        keys.sort_unstable();
        keys.get(self.max_delegates).copied()
    }

    /// A snapshot for detecting changes among the delegates (the agents that vote): whether this
    /// agent is one, and the names of the others, each with whether it is expected to run.
    fn roster(&self) -> (bool, Vec<(String, bool)>) {
        let delegates =
            self.delegates.iter().map(|(name, member)| (name.clone(), member.is_expected));
        (self.is_delegate, delegates.collect())
    }

    /// Looks up another agent, among both the voting ones (the delegates) and the others.
    fn get(&self, node: &str) -> Option<&Member> {
        self.delegates.get(node).or_else(|| self.non_voting.get(node))
    }

    fn get_mut(&mut self, node: &str) -> Option<&mut Member> {
        self.delegates.get_mut(node).or_else(|| self.non_voting.get_mut(node))
    }

    /// Restores the indexes of the interfaces on which an earlier process had heard `node`.
    pub(super) fn restore_links(&mut self, node: &str, links: impl IntoIterator<Item = u32>) {
        if let Some(member) = self.get_mut(node) {
            member.links.extend(links.into_iter().map(|link| (link, None)));
        }
    }

    pub(super) fn links_of(&self, node: &str) -> Vec<u32> {
        let Some(member) = self.get(node) else { return Vec::new() };
        member.links.keys().copied().collect()
    }

    /// Records a message from the agent `from`. `link` is the interface index if it came as a link-layer frame, and
    /// `has_api` is whether the sender reaches the API server.
    ///
    /// Returns whether the elections must be re-evaluated, because a voting agent (a delegate) has reappeared or
    /// changed; `None` if the sender is unknown.
    pub(super) fn hear(
        &mut self,
        now: Duration,
        from: &str,
        link: Option<u32>,
        has_api: bool,
    ) -> Option<bool> {
        let silence_timeout = self.silence_timeout();
        let is_delegate = self.delegates.contains_key(from);
        let member = self.get_mut(from)?;

        let was_live = member.is_live(now, silence_timeout);
        let had_api = member.has_api;
        let previous_link_count = member.links.len();

        // Only delegates send frequent heartbeats, so a gap in another agent's messages means nothing.
        let ends_silence = member.heard.is_none() || (is_delegate && !was_live);
        if ends_silence {
            // The agent was silent on all paths, which is no evidence that a particular link has failed. So restart the
            // timeout of each link.
            member.refresh_links(now);
        }
        member.record_message(now, link, has_api);
        member.forget_silent_links(now, silence_timeout);

        let has_changed =
            !was_live || had_api != has_api || previous_link_count != member.links.len();
        self.last_message = self.last_message.max(Some(now));
        Some(is_delegate && has_changed)
    }

    /// Records whether a node's kernel answers probes. `as_of` is the last time at which the
    /// previous state was still valid. Returns the previous state if it has changed.
    pub(super) fn set_liveness(
        &mut self,
        node: &str,
        liveness: Liveness,
        as_of: Duration,
    ) -> Option<Liveness> {
        let member = self.get_mut(node)?;
        if member.liveness == Liveness::Up {
            member.last_up = Some(as_of);
        }

        // A host that was down must not count as live merely because it is no longer probed.
        let has_probing_stopped = liveness == Liveness::Unknown;
        member.was_down_when_probing_stopped =
            has_probing_stopped && (member.was_down_when_probing_stopped || member.is_down());
        if liveness != Liveness::Down {
            // The flag describes a host whose probes fail although it is up, so it ends when they no longer fail.
            member.firewall_drops_probes = false;
        }

        let previous = std::mem::replace(&mut member.liveness, liveness);
        (previous != liveness).then_some(previous)
    }

    /// The other delegates; in a small group, all other agents.
    pub(crate) fn delegates(&self) -> impl Iterator<Item = &String> {
        self.delegates.keys()
    }

    /// Whether this agent has a vote and sends regular heartbeats. In a large cluster, only some agents do.
    pub(crate) fn is_delegate(&self) -> bool {
        self.is_delegate
    }

    /// Whether the cluster is so large that some other agents have no vote.
    pub(crate) fn has_non_voting_agents(&self) -> bool {
        !self.non_voting.is_empty()
    }

    /// The number of other agents, with a vote (the delegates) or without.
    pub(crate) fn len(&self) -> usize {
        self.delegates.len() + self.non_voting.len()
    }

    /// The interval between this agent's heartbeats while it holds no Lease.
    ///
    /// Voting agents (the delegates) and the others each have a budget of about `MESSAGES_PER_HEARTBEAT` messages per
    /// `HEARTBEAT`. So a delegate's interval grows with the number of delegates, and any other agent's with the number
    /// of all agents.
    pub(super) fn heartbeat(&self) -> Duration {
        if self.is_delegate {
            HEARTBEAT * self.heartbeat_slowdown()
        } else {
            HEARTBEAT * self.len().div_ceil(MESSAGES_PER_HEARTBEAT) as u32
        }
    }

    /// How long another agent may be silent and still count as running. It grows with the heartbeat interval of a large
    /// cluster.
    fn silence_timeout(&self) -> Duration {
        CLAIM_LIFETIME * self.heartbeat_slowdown()
    }

    /// The factor by which the voting agents (the delegates) lengthen their heartbeat interval, so that together they
    /// send about `MESSAGES_PER_HEARTBEAT` messages per `HEARTBEAT`.
    fn heartbeat_slowdown(&self) -> u32 {
        (self.delegates.len() / MESSAGES_PER_HEARTBEAT).max(1) as u32
    }

    pub(crate) fn contains(&self, node: &str) -> bool {
        self.get(node).is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn is_live(&self, now: Duration, node: &str) -> bool {
        self.get(node).is_some_and(|member| member.is_live(now, self.silence_timeout()))
    }

    /// Whether an agent counts as missing, because it is not heard. Agents without a vote rarely send, so one that is
    /// expected to run is presumed present.
    pub(super) fn is_absent(&self, now: Duration, node: &str) -> bool {
        let is_presumed_present =
            self.non_voting.get(node).is_some_and(|member| member.is_expected);
        !self.is_live(now, node) && !is_presumed_present
    }

    /// Whether the node's kernel has stopped answering.
    pub(crate) fn is_down(&self, node: &str) -> bool {
        self.get(node).is_some_and(Member::is_down)
    }

    pub(crate) fn is_up(&self, node: &str) -> bool {
        self.get(node).is_some_and(|member| member.liveness == Liveness::Up)
    }

    pub(super) fn last_up(&self, node: &str) -> Option<Duration> {
        self.get(node)?.last_up
    }

    /// Whether only messages can show that the node is alive.
    pub(crate) fn cannot_probe(&self, node: &str) -> bool {
        self.get(node).is_none_or(|member| {
            member.liveness == Liveness::Unknown || member.firewall_drops_probes
        })
    }

    pub(crate) fn is_heard_on(&self, node: &str, links: &BTreeSet<u32>) -> bool {
        self.get(node).is_some_and(|member| member.is_heard_on(links))
    }

    pub(super) fn reaches_api(&self, node: &str) -> bool {
        self.get(node).is_some_and(|member| member.has_api)
    }

    pub(crate) fn any_other_has_api(&self, now: Duration, except: Option<&str>) -> bool {
        let mut others = self.delegates.iter().filter(|(name, _)| Some(name.as_str()) != except);
        others.any(|(_, member)| member.has_api && member.is_live(now, self.silence_timeout()))
    }

    /// When this host last received an agent's message, or any other host's frame on the link.
    pub(crate) fn last_received_at(&self) -> Option<Duration> {
        self.last_message.max(self.link_heard_at)
    }

    /// When another agent or the gateway was last heard, which shows that this host is not cut off. Other hosts do not
    /// count, because they may be cut off together with this one.
    pub(crate) fn witness_heard(&self) -> Option<Duration> {
        self.last_message.max(self.gateway_heard_at)
    }

    /// Whether the link has a gateway that has answered before. Unrelated hosts then never show that this one is
    /// connected.
    pub(crate) fn knows_gateway(&self) -> bool {
        self.gateway_heard_at.is_some()
    }

    /// Whether any agent that counts towards a majority has fallen silent.
    pub(super) fn is_any_voter_silent(&self, now: Duration) -> bool {
        self.voters(now).any(|(_, member)| !member.is_live(now, self.silence_timeout()))
    }

    pub(super) fn is_isolated(&self, now: Duration) -> bool {
        !self.is_empty() && self.last_message.is_none_or(|heard| heard + HEARTBEAT * 3 / 2 <= now)
    }

    /// This host's zero-based position in the order in which agents take over `lease` from `holder`. All agents derive
    /// that order from a score, a hash of the Lease and the node name, and the highest goes first. Delegates (the
    /// voting agents of a large cluster) come before all others.
    pub(crate) fn rank(&self, now: Duration, lease: LeaseId, holder: Option<&str>) -> usize {
        let own_score = lease.score(&self.node);
        let live_delegates = self.delegates.iter().filter(|(name, member)| {
            Some(name.as_str()) != holder && member.is_live(now, self.silence_timeout())
        });

        if self.is_delegate {
            live_delegates.filter(|(name, _)| lease.score(name) > own_score).count()
        } else {
            live_delegates.count() + self.estimate_non_voting_above(own_score)
        }
    }

    /// Estimates how many agents without a vote come before this one in the order of takeover, without computing their
    /// scores. A score is a hash that is uniform over `u64`, and the highest goes first.
    fn estimate_non_voting_above(&self, score: u64) -> usize {
        let scores_above = u128::from(u64::MAX - score);
        let non_voting_agents = self.non_voting.len() as u128 + 1;
        // The shift divides by the number of possible scores, 2^64.
        ((scores_above * non_voting_agents) >> u64::BITS) as usize
    }

    /// The other agents that count towards a majority. Of those with a vote (`delegates`), these are the ones that are
    /// expected to run, or are heard anyway.
    fn voters(&self, now: Duration) -> impl Iterator<Item = (&String, &Member)> {
        let silence_timeout = self.silence_timeout();
        self.delegates
            .iter()
            .filter(move |(_, member)| member.is_expected || member.is_live(now, silence_timeout))
    }

    /// When this host last heard a majority: of the most recently heard voters that form one with this host, the time
    /// of the oldest. `None` if too few have ever been heard, or no other agent has a vote.
    fn majority_heard_at(&self, now: Duration) -> Option<Duration> {
        let mut heard: Vec<_> = self.voters(now).map(|(_, member)| member.heard).collect();
        // Most recent first.
        heard.sort_unstable_by(|one, other| other.cmp(one));

        // With this host, half of the others (rounded up) are a majority.
        let others_needed = heard.len().div_ceil(2);
        let last_needed = others_needed.checked_sub(1)?;
        heard.get(last_needed).copied().flatten()
    }

    /// Chooses how the owner of the VIPs on the interfaces `links` is decided while the API server is unreachable. In
    /// order of preference: this is the only agent; other agents are heard on the VIPs' link; a majority of agents is
    /// heard. Failing these, or if `strict_reason` is set, ownership ends with the Lease (`Strict`).
    pub(crate) fn rule(&self, now: Duration, links: &BTreeSet<u32>) -> Rule {
        if let Some(reason) = &self.strict_reason {
            return Rule::Strict(reason.clone());
        }
        // This host is alone if no other agent with a vote is expected to run, or heard.
        if self.voters(now).next().is_none() {
            return Rule::Alone;
        }

        // Any agent can verify the link, including those without a vote.
        let mut agents = self.delegates.values().chain(self.non_voting.values());
        if !links.is_empty() && agents.any(|member| member.is_heard_on(links)) {
            return Rule::Link;
        }
        if self.majority_heard_at(now).is_some_and(|heard| now < heard + self.silence_timeout()) {
            // VIPs without an interface are routed. The others have a link, but no agent was heard on it
            // (`UnverifiedLink`). The majority decides in both cases.
            return if links.is_empty() { Rule::Majority } else { Rule::UnverifiedLink };
        }

        let silent =
            self.voters(now).filter(|(_, member)| !member.is_live(now, self.silence_timeout()));
        let silent: Vec<&str> =
            silent.map(|(name, _)| name.as_str()).take(MAX_NAMED_AGENTS).collect();
        Rule::Strict(format!(
            "no messages from the agent on {}; if this lasts, allow UDP to vip_peerport between the nodes",
            silent.join(", ")
        ))
    }

    /// When this host last had evidence that it is connected. An owner that cannot renew its Lease counts its next
    /// deadline from then. `None` if it may not extend its deadline.
    pub(crate) fn last_connected_at(
        &self,
        now: Duration,
        links: &BTreeSet<u32>,
    ) -> Option<Duration> {
        match self.rule(now, links) {
            // There is no other agent.
            Rule::Alone => Some(now),
            // The agents share the VIPs' link. Some traffic must still arrive: an owner that can only send would
            // attract clients with its announcements for ever.
            Rule::Link => self.last_received_at(),
            // No shared link is known, so a majority must be heard.
            Rule::Majority | Rule::UnverifiedLink => self.majority_heard_at(now),
            // Ownership ends with the Lease.
            Rule::Strict(_) => None,
        }
    }
}

/// The sort key that selects the agents with a vote (the delegates) in a large cluster: those that are expected to run
/// come first, and then a hash of the name decides. All agents compute the same order, in which a new node displaces at
/// most one delegate.
fn delegate_order(name: &str, is_expected_to_run: bool) -> DelegateKey {
    // `score` hashes the name, with the Lease ID as its seed.
    let name_hash = LeaseId(0).score(name);
    (!is_expected_to_run, name_hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_host_stays_dead_when_it_is_no_longer_probed() {
        let mut members = Members::new("n1".to_owned(), DELEGATES);
        members.set([("n2".to_owned(), true)].into());
        members.hear(Duration::ZERO, "n2", None, true);
        for liveness in [Liveness::Down, Liveness::Unknown, Liveness::Unknown] {
            members.set_liveness("n2", liveness, Duration::ZERO);
            assert!(!members.any_other_has_api(HEARTBEAT, None));
        }
        members.hear(HEARTBEAT, "n2", None, true);
        assert!(members.any_other_has_api(HEARTBEAT, None));
    }

    #[test]
    fn five_thousand_agents_agree_on_the_delegates_and_send_few_messages() {
        let all = || (0..5000).map(|number| format!("n{number}"));
        let view = |node: &str| {
            let mut members = Members::new(node.to_owned(), DELEGATES);
            members.set(all().filter(|it| it != node).map(|it| (it, true)).collect());
            members
        };
        let non_voting = view("n0");
        assert_eq!((non_voting.is_delegate(), non_voting.delegates().count()), (false, DELEGATES));
        let delegate = view(non_voting.delegates().next().unwrap());
        assert!(delegate.is_delegate() && delegate.delegates().eq(non_voting.delegates().skip(1)));
        let rate = |count: usize, it: &Members| count as f64 / it.heartbeat().as_secs_f64();
        assert!(rate(DELEGATES, &delegate) + rate(5000 - DELEGATES, &non_voting) < 40.0);
    }
}
