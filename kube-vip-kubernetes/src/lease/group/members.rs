//! Which agents exist, whether they are heard, and what that permits without the API server.
//!
//! In a large group, a fixed number of **delegates** send heartbeats, probe holders and form majorities. The other
//! agents are **quiet**: they listen, and may hold or take a Lease, but their silence means nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::lease::claim::{CLAIM_LIFETIME, HEARTBEAT, LeaseId};

/// Odd, so that a quiet agent, which has no vote, needs as many others for a majority as `majority_heard_at` computes.
pub(super) const DELEGATES: usize = 63;

/// Delegates that hold nothing together send about this many messages per heartbeat, and so do the quiet agents.
const MESSAGES_PER_HEARTBEAT: usize = 16;
/// How many silent agents the reason for [`Rule::Strict`] names.
const MAX_NAMED_AGENTS: usize = 3;

/// An agent's position in the order that selects the delegates; see [`delegate_order`].
type DelegateKey = (bool, u64);

/// Whether a node's kernel answers probes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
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
#[non_exhaustive]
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
    filters_probes: bool,
    /// It was down when it was last probed, and has not been heard since.
    was_down: bool,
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
    quiet: BTreeMap<String, Member>,
}

impl Member {
    fn is_down(&self) -> bool {
        self.liveness == Liveness::Down && !self.filters_probes
    }

    fn is_live(&self, now: Duration, silence_timeout: Duration) -> bool {
        self.heard.is_some_and(|heard| now < heard + silence_timeout)
            && !self.is_down()
            && !self.was_down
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

    /// Records a message from this agent. `link` is the interface index if it came as a link-layer frame.
    fn record_message(&mut self, now: Duration, link: Option<u32>, has_api: bool) {
        self.heard = self.heard.max(Some(now));
        self.has_api = has_api;
        if let Some(link) = link {
            self.links.insert(link, Some(now));
        }

        self.was_down = false;
        // A host that sends messages while it seems down only filters the probes.
        self.filters_probes |= self.liveness == Liveness::Down;
    }

    fn forget_silent_links(&mut self, now: Duration, silence_timeout: Duration) {
        self.links.retain(|_, heard| heard.is_none_or(|heard| now < heard + 2 * silence_timeout));
    }
}

impl Members {
    /// Creates the view of an agent that knows no other agents yet. In a large cluster, only `max_delegates` agents
    /// (the delegates) send regular heartbeats and vote; the others are quiet.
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
            quiet: BTreeMap::new(),
        }
    }

    /// Replaces the list of other agents, given by node name with whether each is expected to run. Returns whether the
    /// delegates have changed.
    ///
    /// In a large cluster, only the first `max_delegates` agents in a common order are delegates, which send regular
    /// heartbeats and vote. The others are quiet.
    pub(super) fn set(&mut self, members: BTreeMap<String, bool>) -> bool {
        let previous_roster = self.roster();

        let own_key = delegate_order(&self.node, /* is_expected */ true);
        let first_quiet_key = self.first_quiet_key(&members, own_key);
        self.is_delegate = first_quiet_key.is_none_or(|first_quiet| own_key < first_quiet);

        // Sort the agents into the two maps anew, and keep what is known about each.
        let mut known = std::mem::take(&mut self.quiet);
        known.append(&mut self.delegates);
        for (name, is_expected) in members {
            let member = Member { is_expected, ..known.remove(&name).unwrap_or_default() };
            let key = delegate_order(&name, is_expected);
            if first_quiet_key.is_none_or(|first_quiet| key < first_quiet) {
                self.delegates.insert(name, member);
            } else {
                self.quiet.insert(name, member);
            }
        }

        self.roster() != previous_roster
    }

    /// Sorts `members` and this agent, and returns the key of the first one that does not vote (a quiet agent). Only
    /// the first `max_delegates` vote, so it is `None` if there are no more agents than that.
    fn first_quiet_key(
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

    fn get(&self, node: &str) -> Option<&Member> {
        self.delegates.get(node).or_else(|| self.quiet.get(node))
    }

    fn get_mut(&mut self, node: &str) -> Option<&mut Member> {
        self.delegates.get_mut(node).or_else(|| self.quiet.get_mut(node))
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

        let ends_silence = member.heard.is_none() || (is_delegate && !was_live);
        if ends_silence {
            // The agent was silent on all paths, which is no evidence that a particular link has failed.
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
        member.was_down = has_probing_stopped && (member.was_down || member.is_down());
        if liveness != Liveness::Down {
            // Only a host whose probes fail can be filtering them.
            member.filters_probes = false;
        }

        let previous = std::mem::replace(&mut member.liveness, liveness);
        (previous != liveness).then_some(previous)
    }

    /// The other delegates; in a small group, all other agents.
    pub(crate) fn delegates(&self) -> impl Iterator<Item = &String> {
        self.delegates.keys()
    }

    /// Whether this agent is a delegate.
    pub(crate) fn is_delegate(&self) -> bool {
        self.is_delegate
    }

    pub(crate) fn has_quiet_agents(&self) -> bool {
        !self.quiet.is_empty()
    }

    /// The number of other agents.
    pub(crate) fn len(&self) -> usize {
        self.delegates.len() + self.quiet.len()
    }

    /// The interval of this agent's heartbeats while it holds no Lease. It grows with the number of
    /// agents, to bound the total message rate.
    pub(super) fn heartbeat(&self) -> Duration {
        if self.is_delegate {
            HEARTBEAT * self.heartbeat_factor()
        } else {
            HEARTBEAT * self.len().div_ceil(MESSAGES_PER_HEARTBEAT) as u32
        }
    }

    fn silence_timeout(&self) -> Duration {
        CLAIM_LIFETIME * self.heartbeat_factor()
    }

    fn heartbeat_factor(&self) -> u32 {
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

    /// Whether an agent is not heard, although it would be if it ran.
    pub(super) fn is_absent(&self, now: Duration, node: &str) -> bool {
        !self.is_live(now, node) && self.quiet.get(node).is_none_or(|member| !member.is_expected)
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
    pub(crate) fn lacks_probes(&self, node: &str) -> bool {
        self.get(node)
            .is_none_or(|member| member.liveness == Liveness::Unknown || member.filters_probes)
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

    /// The last proof that this host receives.
    pub(crate) fn network_heard(&self) -> Option<Duration> {
        self.last_message.max(self.link_heard_at)
    }

    /// When another agent or the gateway was last heard. Any other host may be cut off together with this one.
    pub(crate) fn witness_heard(&self) -> Option<Duration> {
        self.last_message.max(self.gateway_heard_at)
    }

    /// Whether a delegate that should run is not heard.
    pub(super) fn misses_voters(&self, now: Duration) -> bool {
        self.voters(now).any(|(_, member)| !member.is_live(now, self.silence_timeout()))
    }

    pub(super) fn is_isolated(&self, now: Duration) -> bool {
        !self.is_empty() && self.last_message.is_none_or(|heard| heard + HEARTBEAT * 3 / 2 <= now)
    }

    /// This host's zero-based position in the order in which agents take over `lease` from `holder`. All agents derive
    /// that order from a score, a hash of the Lease and the node name, and the highest goes first. Delegates (the
    /// voting agents of a large cluster) come before all other, quiet agents.
    pub(crate) fn rank(&self, now: Duration, lease: LeaseId, holder: Option<&str>) -> usize {
        let own_score = lease.score(&self.node);
        let live_delegates = self.delegates.iter().filter(|(name, member)| {
            Some(name.as_str()) != holder && member.is_live(now, self.silence_timeout())
        });

        if self.is_delegate {
            live_delegates.filter(|(name, _)| lease.score(name) > own_score).count()
        } else {
            live_delegates.count() + self.estimate_quiet_agents_above(own_score)
        }
    }

    /// Estimates how many quiet agents have a higher score than `score`, without computing theirs. Scores are uniform
    /// over `u64`, so that is the share of the range above `score`, times the number of quiet agents including this
    /// one.
    fn estimate_quiet_agents_above(&self, score: u64) -> usize {
        let scores_above = u128::from(u64::MAX - score);
        let quiet_agents = self.quiet.len() as u128 + 1;
        ((scores_above * quiet_agents) >> u64::BITS) as usize
    }

    /// The other agents that count towards a majority: the delegates that are expected to run, or
    /// are heard anyway.
    fn voters(&self, now: Duration) -> impl Iterator<Item = (&String, &Member)> {
        let silence_timeout = self.silence_timeout();
        self.delegates
            .iter()
            .filter(move |(_, member)| member.is_expected || member.is_live(now, silence_timeout))
    }

    /// The latest time since which enough other agents have been heard to form a majority with this
    /// host. `None` if that has never happened, or no other agent has a vote.
    fn majority_heard_at(&self, now: Duration) -> Option<Duration> {
        let mut heard: Vec<_> = self.voters(now).map(|(_, member)| member.heard).collect();
        // Most recent first.
        heard.sort_unstable_by(|one, other| other.cmp(one));

        let others_needed = heard.len().div_ceil(2);
        let last_needed = others_needed.checked_sub(1)?;
        *heard.get(last_needed)?
    }

    /// Chooses how the owner of the VIPs on the interfaces `links` is decided while the API server is unreachable. In
    /// order of preference: this is the only agent; other agents are heard on the VIPs' link; a majority of agents is
    /// heard. Failing these, or if `strict_reason` is set, ownership ends with the Lease (`Strict`).
    pub(crate) fn rule(&self, now: Duration, links: &BTreeSet<u32>) -> Rule {
        if let Some(reason) = &self.strict_reason {
            return Rule::Strict(reason.clone());
        }
        // Only the voters count for this and for a majority. They are the delegates that are expected to run, or heard.
        if self.voters(now).next().is_none() {
            return Rule::Alone;
        }

        // Any agent can verify the link, including those without a vote (`quiet`).
        let mut agents = self.delegates.values().chain(self.quiet.values());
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

    /// The time from which an owner that cannot renew its Lease may count a new term: the last
    /// evidence that it is still connected. `None` if it may not extend its term.
    ///
    /// Even on a shared link, that needs some sign that this host still receives. An owner that can
    /// only send would otherwise attract clients with its announcements for ever.
    pub(crate) fn last_connected_at(
        &self,
        now: Duration,
        links: &BTreeSet<u32>,
    ) -> Option<Duration> {
        match self.rule(now, links) {
            Rule::Alone => Some(now),
            Rule::Link => self.network_heard(),
            Rule::Majority | Rule::UnverifiedLink => self.majority_heard_at(now),
            Rule::Strict(_) => None,
        }
    }
}

/// The sort key that selects the delegates. All agents compute the same order, in which a new node displaces at most
/// one delegate.
fn delegate_order(name: &str, is_expected: bool) -> DelegateKey {
    (!is_expected, LeaseId(0).score(name))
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
        let quiet = view("n0");
        assert_eq!((quiet.is_delegate(), quiet.delegates().count()), (false, DELEGATES));
        let delegate = view(quiet.delegates().next().unwrap());
        assert!(delegate.is_delegate() && delegate.delegates().eq(quiet.delegates().skip(1)));
        let rate = |count: usize, it: &Members| count as f64 / it.heartbeat().as_secs_f64();
        assert!(rate(DELEGATES, &delegate) + rate(5000 - DELEGATES, &quiet) < 40.0);
    }
}
