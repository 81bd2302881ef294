//! Fuzzing entry point for the leader's request handling.

use std::collections::BTreeSet;
use std::time::Duration;

use super::admin::AdminCommand;
use super::wire::{RenewRequest, RenewResponse, Request, Response};
use crate::cluster::{Cluster, Command, LeaderTerm, NodeId};
use crate::grant::{Held, Holder, LeaderState, LeadershipOrigin, Voters};
use crate::readiness::HealthAggregator;
use crate::time::{Boot, Timing};

/// The leader and only voter.
const LEADER: NodeId = 1;

/// Simulated time between input lines.
const STEP: Duration = Duration::from_millis(20);

/// Fuzz target for peer messages: the questions that peers ask a leader, and its answers. Feeds one JSON request or
/// response per line to a leader that applies its proposals immediately, and panics if an invariant is violated.
pub fn question(bytes: &[u8]) {
    let term = LeaderTerm { term: 1, leader: LEADER };
    let timing = Timing::default();
    // The simulated clock, which counts from boot.
    let mut now = Boot(0).plus(STEP);
    let voters = Voters::new([BTreeSet::from([LEADER])]);
    let origin = LeadershipOrigin::Elected { after: None };
    let mut leader = LeaderState::new(term, timing, voters, origin, now);
    let mut cluster = Cluster::default();
    let mut aggregator = HealthAggregator::new(term);

    for line in bytes.split(|byte| *byte == b'\n') {
        now = now.plus(STEP);
        // Record a heartbeat as sent and acknowledged. The leader is the only voter, so that lets it issue grants.
        let heartbeat_acknowledgements = leader.ledger();
        heartbeat_acknowledgements.sending(now);
        heartbeat_acknowledgements.acknowledged(LEADER, now);

        if let Ok(Response::Renew(response)) = serde_json::from_slice(line) {
            check_leases(&response, &cluster, now);
        }

        let Ok(request) = serde_json::from_slice::<Request>(line) else { continue };
        check_round_trip(&request);

        let command = handle_request(request, &mut leader, &mut aggregator, &cluster, now);
        let readiness = readiness_changes(&leader, &mut aggregator, &cluster, now);
        for command in command.into_iter().chain([readiness]) {
            cluster.apply(&command).expect("the command has no precondition");
        }
        for command in leader.plan(&cluster, now) {
            cluster.apply(&command).expect("the command was planned for this state");
        }
    }
}

/// Handles a peer's request as the fuzzed leader, and returns the command that it would append to the Raft log.
fn handle_request(
    request: Request,
    leader: &mut LeaderState,
    aggregator: &mut HealthAggregator,
    cluster: &Cluster,
    now: Boot,
) -> Option<Command> {
    match request {
        Request::Renew(request) => {
            check_renewal(leader, aggregator, cluster, &request, now);
            None
        }
        Request::Join { node, host } | Request::Admin(AdminCommand::Describe { node, host }) => {
            Some(Command::Host { node, host })
        }
        Request::Admin(AdminCommand::Vips(vips)) => Some(Command::Vips(vips)),
        Request::Admin(AdminCommand::Move { vip, host }) => {
            let _ = leader.move_to(vip, &host, cluster, now);
            None
        }
        _ => None,
    }
}

/// Lets a new host handle the leader's `response`, and checks that none of the resulting VIP leases ends before it
/// begins.
fn check_leases(response: &RenewResponse, cluster: &Cluster, now: Boot) {
    let sent_at = now;
    let leases = Holder::new(LEADER).answered(sent_at, &response.grants, cluster, now);
    assert!(leases.iter().all(|lease| lease.since <= lease.until));
}

/// Checks that a request survives serialization unchanged.
fn check_round_trip(request: &Request) {
    let json = serde_json::to_vec(request).expect("a parsed request serializes");
    let parsed: Request = serde_json::from_slice(&json).expect("a serialized request parses");
    assert_eq!(serde_json::to_vec(&parsed).ok(), Some(json));
}

/// Handles a grant request. Checks that the response names only VIPs that are assigned to the sender, and that
/// receiving the health report twice has the same result as once.
fn check_renewal(
    leader: &mut LeaderState,
    aggregator: &mut HealthAggregator,
    cluster: &Cluster,
    request: &RenewRequest,
    now: Boot,
) {
    let sender = request.grants.node;
    let response = leader.answer(&request.grants, cluster, now);
    let assigned_to_sender: BTreeSet<_> = cluster.of(sender).collect();
    let granted_assignments = response.granted.iter().map(|grant| grant.held);
    for Held { vip, epoch } in granted_assignments.chain(response.release) {
        assert!(assigned_to_sender.contains(&(vip, epoch)));
    }

    // The aggregator takes in the report, and returns the sequence number to acknowledge.
    let acknowledged = aggregator.take(sender, &request.health);
    let acknowledged_again = aggregator.take(sender, &request.health);
    assert_eq!(acknowledged_again, acknowledged, "duplicate reports are idempotent");
}

/// Builds the command that updates the backends' readiness, from the reports of the hosts that have recently asked the
/// leader for grants. The aggregator treats it as committed at once.
fn readiness_changes(
    leader: &LeaderState,
    aggregator: &mut HealthAggregator,
    cluster: &Cluster,
    now: Boot,
) -> Command {
    let has_asked_recently = |node: &NodeId| leader.asks(*node, now);
    let alive = cluster.hosts.keys().copied().filter(has_asked_recently).collect();
    let changed_verdicts = aggregator.judge(alive, &cluster.unready);
    // Mark the proposal as committed, so that the aggregator can make the next one.
    aggregator.settled();
    Command::Ready(changed_verdicts)
}
