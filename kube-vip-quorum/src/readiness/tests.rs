//! Tests of the majority rule, and of health reports under message loss and reordering.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::cluster::{LeaderTerm, NodeId};

const LEADER: LeaderTerm = LeaderTerm { term: 1, leader: 1 };

#[test]
fn a_backend_is_unready_only_if_a_majority_reports_it_down() {
    // (up, down, unsure), (result if previously ready, result if previously unready).
    let table = [
        ((3, 0, 0), (true, true)),
        // One host cannot reach the backend.
        ((2, 1, 0), (true, true)),
        ((1, 2, 0), (false, false)),
        ((0, 3, 0), (false, false)),
        ((1, 1, 0), (true, true)),
        ((2, 2, 0), (true, true)),
        ((0, 1, 0), (false, false)),
        // Agents that have just started decide nothing.
        ((0, 1, 1), (true, false)),
        ((0, 1, 2), (true, false)),
        ((0, 0, 3), (true, false)),
        // The undecided host cannot change the result.
        ((0, 2, 1), (false, false)),
        ((2, 0, 1), (true, true)),
        // No host checks the backend.
        ((0, 0, 0), (true, true)),
    ];
    for ((up, down, unsure), expected) in table {
        let count = Count { up, down, unsure };
        assert_eq!((count.is_ready(true), count.is_ready(false)), expected, "{count:?}");
    }
}

#[test]
fn the_highest_sequence_number_can_be_repeated() {
    let mut aggregator = HealthAggregator::new(LEADER);
    let report = HealthReport { until: u64::MAX, newest: u64::MAX, ..HealthReport::default() };
    assert_eq!([(); 2].map(|()| aggregator.take(1, &report)), [u64::MAX; 2]);
}

fn sights(all: &[(&str, CheckResult)]) -> BTreeMap<String, CheckResult> {
    all.iter().map(|(backend, result)| ((*backend).to_owned(), *result)).collect()
}

/// Hosts numbered from 1, and their leader's committed state.
struct Hosts {
    reporters: BTreeMap<NodeId, HealthReporter>,
    aggregator: HealthAggregator,
    unready: BTreeSet<String>,
}

impl Hosts {
    fn new(count: u64) -> Self {
        let reporters = (1..=count).map(|node| (node, HealthReporter::new(node))).collect();
        Self { reporters, aggregator: HealthAggregator::new(LEADER), unready: BTreeSet::new() }
    }

    fn see(&mut self, node: NodeId, all: &[(&str, CheckResult)]) {
        self.reporters.get_mut(&node).unwrap().see(&sights(all));
    }

    /// Sends one report per live host, and returns the leader's changes.
    fn round(&mut self, alive: &[NodeId]) -> Verdicts {
        for node in alive {
            let reporter = self.reporters.get_mut(node).unwrap();
            let report = reporter.news(self.aggregator.tenure());
            reporter.heard(&report, self.aggregator.take(*node, &report));
        }
        let verdicts = self.aggregator.judge(alive.iter().copied().collect(), &self.unready);
        for (backend, ready) in &verdicts {
            let changed = match ready {
                true => self.unready.remove(backend),
                false => self.unready.insert(backend.clone()),
            };
            assert!(changed, "{backend} was so");
        }
        self.aggregator.settled();
        verdicts
    }
}

#[test]
fn a_majority_down_verdict_survives_a_leader_change() {
    let mut hosts = Hosts::new(3);
    for node in 1..=3 {
        hosts.see(node, &[("a", CheckResult::Up), ("b", CheckResult::Up)]);
    }
    assert_eq!(hosts.round(&[1, 2, 3]), Verdicts::new());
    hosts.see(1, &[("a", CheckResult::Down), ("b", CheckResult::Up)]);
    assert_eq!(hosts.round(&[1, 2, 3]), Verdicts::new(), "one alone changes nothing");
    hosts.see(2, &[("a", CheckResult::Down), ("b", CheckResult::Up)]);
    assert_eq!(hosts.round(&[1, 2, 3]), [("a".to_owned(), false)].into());
    assert_eq!(hosts.round(&[1, 2, 3]), Verdicts::new(), "once");

    // A new leader receives one host's report before the others.
    hosts.aggregator = HealthAggregator::new(LeaderTerm { term: 2, leader: 3 });
    let report = hosts.reporters.get_mut(&3).unwrap().news(hosts.aggregator.tenure());
    hosts.aggregator.take(3, &report);
    assert_eq!(hosts.aggregator.judge([1, 2, 3].into(), &hosts.unready), Verdicts::new());
    assert_eq!(hosts.round(&[1, 2, 3]), Verdicts::new());
    // A host that is gone does not count: one against one is not more than half.
    assert_eq!(hosts.round(&[1, 3]), [("a".to_owned(), true)].into());
    assert_eq!(hosts.round(&[1, 2]), [("a".to_owned(), false)].into());
    // The backend is removed from all configurations.
    for node in 1..=3 {
        hosts.see(node, &[("b", CheckResult::Up)]);
    }
    assert_eq!(hosts.round(&[1, 2, 3]), [("a".to_owned(), true)].into());
}

#[test]
fn a_restarted_host_reports_undecided_results() {
    let mut hosts = Hosts::new(2);
    for node in [1, 2] {
        hosts.see(node, &[("a", CheckResult::Down)]);
    }
    assert_eq!(hosts.round(&[1, 2]).len(), 1);
    hosts.reporters.insert(2, HealthReporter::new(77));
    hosts.see(2, &[("a", CheckResult::Unsure)]);
    assert_eq!(hosts.round(&[1, 2]), Verdicts::new());
    hosts.see(2, &[("a", CheckResult::Up)]);
    assert_eq!(hosts.round(&[1, 2]), [("a".to_owned(), true)].into());
}

#[test]
fn delayed_reports_around_a_restart_restore_no_stale_verdict() {
    let mut hosts = Hosts::new(1);
    let ask = |hosts: &mut Hosts| hosts.reporters.get_mut(&1).unwrap().news(LEADER);
    hosts.see(1, &[("a", CheckResult::Down)]);
    let before = ask(&mut hosts);
    assert_eq!(hosts.round(&[1]), [("a".to_owned(), false)].into());
    hosts.reporters.insert(1, HealthReporter::new(77));
    hosts.see(1, &[("a", CheckResult::Down)]);
    let after = ask(&mut hosts);
    // The backend is removed, and the leader acknowledges that.
    hosts.see(1, &[]);
    assert_eq!(hosts.round(&[1]), [("a".to_owned(), true)].into());
    for late in [&before, &after] {
        hosts.aggregator.take(1, late);
    }
    for _ in 0..3 {
        hosts.round(&[1]);
    }
    assert_eq!(hosts.unready, BTreeSet::new());
}

#[test]
fn reordered_responses_cause_no_resend() {
    let (mut reporter, mut aggregator) = (HealthReporter::new(1), HealthAggregator::new(LEADER));
    reporter.see(&sights(&[("a", CheckResult::Up)]));
    let first = reporter.news(LEADER);
    reporter.see(&sights(&[("a", CheckResult::Down)]));
    let second = reporter.news(LEADER);
    let answers = [&first, &second].map(|report| (report, aggregator.take(1, report)));
    for (report, number) in answers.into_iter().rev() {
        reporter.heard(report, number);
    }
    assert_eq!(reporter.news(LEADER).changes, BTreeMap::new());
}

#[test]
fn ten_thousand_backends_are_reported_in_small_messages() {
    let names: Vec<_> =
        (0..10_000).map(|n| format!("tcp://10.0.{}.{}:80", n / 256, n % 256)).collect();
    let all = |result| names.iter().map(|name| (name.clone(), result)).collect();
    let mut hosts = Hosts::new(1);
    hosts.reporters.get_mut(&1).unwrap().see(&all(CheckResult::Down));
    let mut rounds = 0;
    let request = |hosts: &mut Hosts| {
        let report = hosts.reporters.get_mut(&1).unwrap().news(LEADER);
        serde_json::to_vec(&report).unwrap().len()
    };
    while hosts.unready.len() < names.len() {
        let size = request(&mut hosts);
        assert!(size < 20_000, "{size} bytes with one question");
        hosts.round(&[1]);
        rounds += 1;
    }
    assert_eq!(rounds, 10_000_usize.div_ceil(256));
    let idle = request(&mut hosts);
    assert!(idle < 100, "{idle} bytes when nothing has changed");
}

#[derive(Clone, Debug)]
enum Step {
    /// The host's health check results change.
    See(BTreeMap<String, CheckResult>),
    /// The host sends a report, which stays in flight.
    Ask,
    /// A report arrives, possibly as a duplicate. The flag says whether the response is delivered.
    Arrive(prop::sample::Index, bool),
    Restart,
    /// A new leader is elected.
    Elect,
}

fn step() -> impl Strategy<Value = Step> {
    let result =
        prop::sample::select(vec![CheckResult::Up, CheckResult::Unsure, CheckResult::Down]);
    let sights = prop::collection::btree_map("[a-e]", result, 0..5);
    prop_oneof![
        3 => sights.prop_map(Step::See),
        3 => Just(Step::Ask),
        6 => (any::<prop::sample::Index>(), any::<bool>()).prop_map(|(at, back)| Step::Arrive(at, back)),
        1 => Just(Step::Restart),
        1 => Just(Step::Elect),
    ]
}

proptest! {
    #[test]
    fn the_leader_converges_despite_loss_and_reordering(
        steps in prop::collection::vec(step(), 0..60),
    ) {
        let (mut reporter, mut aggregator) = (HealthReporter::new(1), HealthAggregator::new(LEADER));
        let (mut sees, mut on_their_way, mut life) = (BTreeMap::new(), Vec::<HealthReport>::new(), 1);
        for step in steps {
            match step {
                Step::See(now) => {
                    prop_assert_eq!(reporter.see(&now), now != sees);
                    sees = now;
                }
                Step::Ask => on_their_way.push(reporter.news(aggregator.tenure())),
                Step::Arrive(at, back) if !on_their_way.is_empty() => {
                    let report = at.get(&on_their_way);
                    let number = aggregator.take(1, report);
                    if back {
                        reporter.heard(report, number);
                    }
                }
                Step::Arrive(..) => {}
                Step::Restart => {
                    life += 1;
                    reporter = HealthReporter::new(life);
                    reporter.see(&sees);
                }
                Step::Elect => {
                    let LeaderTerm { term, leader } = aggregator.tenure();
                    aggregator = HealthAggregator::new(LeaderTerm { term: term + 1, leader });
                    // Reports in flight to the old leader are lost.
                    on_their_way.clear();
                }
            }
        }
        // The network recovers. Send three reports, since the first may hit a stale session.
        for _ in 0..3 {
            let report = reporter.news(aggregator.tenure());
            reporter.heard(&report, aggregator.take(1, &report));
        }
        let mut again = aggregator.clone();
        let down = sees.iter().filter(|(_, result)| **result == CheckResult::Down);
        let down: Verdicts = down.map(|(backend, _)| (backend.clone(), false)).collect();
        prop_assert_eq!(aggregator.judge([1].into(), &BTreeSet::new()), down);
        // Backends that are up or no longer checked become ready again.
        let all: BTreeSet<_> = ["a", "b", "c", "d", "e"].map(str::to_owned).into();
        let back = again.judge([1].into(), &all);
        for backend in &all {
            let up = matches!(sees.get(backend), None | Some(CheckResult::Up));
            prop_assert_eq!(back.contains_key(backend), up, "{}", backend);
        }
    }

    #[test]
    fn the_verdict_follows_the_majority_and_never_a_minority(
        up in 0usize..6, down in 0usize..6, unsure in 0usize..6, was: bool,
    ) {
        let is = Count { up, down, unsure }.is_ready(was);
        if is != was {
            // The result must hold however the undecided hosts decide.
            for later in 0..=unsure {
                let decided = Count { up: up + unsure - later, down: down + later, unsure: 0 };
                prop_assert_eq!(decided.is_ready(was), is);
            }
        }
        if unsure == 0 {
            prop_assert_eq!(is, 2 * down <= up + down);
        }
    }
}
