//! Fuzzing entry point for the leader's request handling.

use std::collections::BTreeSet;
use std::time::Duration;

use super::admin::AdminCommand;
use super::wire::{RenewRequest, Request, Response};
use crate::cluster::{Cluster, Command, LeaderTerm, NodeId};
use crate::grant::{Holder, LeaderState, LeadershipOrigin, Voters};
use crate::readiness::HealthAggregator;
use crate::time::{Boot, Timing};

/// The leader and only voter.
const LEADER: NodeId = 1;

/// Simulated time between input lines.
const STEP: Duration = Duration::from_millis(20);

/// Feeds one JSON request or response per line to a leader that applies its proposals immediately.
pub fn question(bytes: &[u8]) {
    let id = LeaderTerm { term: 1, leader: LEADER };
    let timing = Timing::default();
    let mut now = Boot(0).plus(STEP);
    let voters = Voters::new([BTreeSet::from([LEADER])]);
    let origin = LeadershipOrigin::Elected { after: None };
    let mut tenure = LeaderState::new(id, timing, voters, origin, now);
    let mut cluster = Cluster::default();
    let mut aggregator = HealthAggregator::new(id);

    for line in bytes.split(|byte| *byte == b'\n') {
        now = now.plus(STEP);
        tenure.ledger().sending(now);
        tenure.ledger().acknowledged(LEADER, now);

        if let Ok(Response::Answer(reply)) = serde_json::from_slice(line) {
            let leases = Holder::new(LEADER).answered(now, &reply.answer, &cluster, now);
            assert!(leases.iter().all(|lease| lease.since <= lease.until));
        }

        let Ok(request) = serde_json::from_slice::<Request>(line) else { continue };
        let sent = serde_json::to_vec(&request).expect("a parsed request serializes");
        let heard: Request = serde_json::from_slice(&sent).expect("a serialized request parses");
        assert_eq!(serde_json::to_vec(&heard).ok(), Some(sent));

        let command = match request {
            Request::Ask(request) => {
                check_renewal(&mut tenure, &mut aggregator, &cluster, &request, now);
                None
            }
            Request::Join { node, host }
            | Request::Order(AdminCommand::Describe { node, host }) => {
                Some(Command::Host { node, host })
            }
            Request::Order(AdminCommand::Vips(vips)) => Some(Command::Vips(vips)),
            Request::Order(AdminCommand::Move { vip, host }) => {
                let _ = tenure.move_to(vip, &host, &cluster, now);
                None
            }
            _ => None,
        };

        let alive = cluster.hosts.keys().copied().filter(|node| tenure.asks(*node, now)).collect();
        let verdicts = aggregator.judge(alive, &cluster.unready);
        aggregator.settled();
        let commands = command.into_iter().chain([Command::Ready(verdicts)]);
        for command in commands {
            cluster.apply(&command).expect("the command has no precondition");
        }
        for command in tenure.plan(&cluster, now) {
            cluster.apply(&command).expect("the command was planned for this state");
        }
    }
}

fn check_renewal(
    tenure: &mut LeaderState,
    aggregator: &mut HealthAggregator,
    cluster: &Cluster,
    RenewRequest { ask, news: report }: &RenewRequest,
    now: Boot,
) {
    let answer = tenure.answer(ask, cluster, now);
    let held = answer.granted.iter().map(|granted| granted.held);
    let own: BTreeSet<_> = cluster.of(ask.node).collect();
    assert!(held.chain(answer.release).all(|held| own.contains(&(held.vip, held.epoch))));

    let heard = aggregator.take(ask.node, report);
    assert_eq!(aggregator.take(ask.node, report), heard, "duplicate reports are idempotent");
}
