//! Tests of the candidate state machine, alone and competing against a model of etcd.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;

use super::{Action, Answer, Candidate, Entry, Event, KeyPrefix, Request};
use crate::lease::{Standing, Term, Timing};

const TTL: Duration = Duration::from_secs(15);

fn at(seconds: f64) -> Duration {
    Duration::from_secs_f64(1000.0 + seconds)
}

fn entry(revision: u64, name: &str, fenced: bool) -> Answer {
    Answer::First(Some(Entry { revision, name: name.to_owned(), fenced }))
}

/// Answers one request after the other, each a tenth of a second later, and returns all actions.
fn play(it: &mut Candidate, start: f64, answers: &[Answer]) -> Vec<Action> {
    let mut actions = Vec::new();
    for (answer, turn) in answers.iter().zip(1u8..) {
        let now = at(start + f64::from(turn) / 10.0);
        actions.extend(it.step(now, Event::Answered(answer.clone())));
    }
    actions
}

/// A candidate that started at time 0, created its key at revision 5, and read the oldest key.
fn entered(first: Answer) -> (Candidate, Vec<Action>) {
    let mut it = Candidate::new("n1".to_owned(), Timing::default(), 7);
    let asked = it.step(at(0.0), Event::Wake);
    assert!(matches!(asked[..], [Action::Ask(Request::Grant(_))]), "{asked:?}");
    let actions = play(&mut it, 0.0, &[Answer::Alive(TTL), Answer::Entered(5), first]);
    (it, actions)
}

fn owner() -> (Candidate, Term) {
    let (it, actions) = entered(entry(5, "n1", true));
    match actions[..] {
        [Action::Ask(Request::Enter(_)), Action::Ask(Request::Look), Action::Offer(term)] => {
            (it, term)
        }
        _ => panic!("{actions:?}"),
    }
}

#[test]
fn the_oldest_key_owns_until_its_lease_could_end() {
    let (mut it, term) = owner();
    // Counted from before the lease was asked for.
    assert!(term.until > at(14.6) && term.until < at(14.9), "{term:?}");
    assert_eq!(it.standing(at(1.0)), Standing::Owner { epoch: 5 });
    // The next poll, then a renewal, which counts from its send time.
    assert_eq!(it.step(at(2.4), Event::Wake), [Action::Ask(Request::Look)]);
    it.step(at(2.5), Event::Answered(entry(5, "n1", true)));
    it.step(at(4.6), Event::Wake);
    it.step(at(4.7), Event::Answered(entry(5, "n1", true)));
    let asked = it.step(at(5.0), Event::Wake);
    assert!(matches!(asked[..], [Action::Ask(Request::Renew(_))]), "{asked:?}");
    let actions = it.step(at(7.0), Event::Answered(Answer::Alive(TTL)));
    let until = at(5.0) + Timing::usable(TTL);
    assert_eq!(actions[0], Action::Offer(Term { epoch: 5, until }));
}

#[test]
fn without_etcd_ownership_lasts_until_its_deadline_and_resumes_with_the_first_reply() {
    let (mut it, term) = owner();
    let mut now = at(1.0);
    while now < term.until {
        let actions = it.step(now, Event::Answered(Answer::Lost));
        assert!(!actions.contains(&Action::Withdraw), "{now:?}");
        now += Duration::from_millis(300);
        it.step(now, Event::Wake);
    }
    assert_eq!(it.standing(now), Standing::Follower { holder: Some("n1".to_owned()) });
    it.step(now, Event::Answered(Answer::Lost));
    let asked = it.step(now + TTL, Event::Wake);
    assert!(matches!(asked[..], [Action::Ask(Request::Renew(_))]), "{asked:?}");
    let actions = it.step(now + TTL, Event::Answered(Answer::Alive(TTL)));
    assert!(matches!(actions[0], Action::Offer(Term { epoch: 6, .. })), "{actions:?}");
}

#[test]
fn an_unfenced_owner_gets_a_grace_period() {
    for (fenced, owns) in [(true, 3.0), (false, 18.0)] {
        let (mut it, actions) = entered(entry(2, "n2", fenced));
        assert_eq!(actions.len(), 2, "{actions:?}");
        assert_eq!(it.standing(at(1.0)), Standing::Follower { holder: Some("n2".to_owned()) });
        it.step(at(2.9), Event::Wake);
        let mut actions = it.step(at(3.0), Event::Answered(entry(5, "n1", true)));
        let mut now = at(3.0);
        while !actions.iter().any(|action| matches!(action, Action::Offer(_))) {
            now = it.wake().max(now);
            actions = it.step(now, Event::Wake);
            let answer = match actions[..] {
                [.., Action::Ask(Request::Renew(_))] => Answer::Alive(TTL),
                [.., Action::Ask(_)] => entry(5, "n1", true),
                _ => continue,
            };
            actions.extend(it.step(now, Event::Answered(answer)));
        }
        assert_eq!(now, at(owns));
    }
}

#[test]
fn an_ineligible_owner_stops_answering_before_it_resigns() {
    let (mut it, _) = owner();
    let actions = it.step(at(1.0), Event::Fit(false));
    let [Action::Withdraw, Action::Ask(Request::Leave(old))] = actions[..] else {
        panic!("{actions:?}")
    };
    // The revocation may have reached etcd, so that lease must never confer ownership again.
    assert_eq!(it.step(at(1.1), Event::Answered(Answer::Lost)), []);
    assert_eq!(it.step(at(2.0), Event::Fit(true)), [Action::Ask(Request::Leave(old))]);
    let actions = it.step(at(2.1), Event::Answered(Answer::Gone));
    assert!(matches!(actions[..], [Action::Ask(Request::Grant(new))] if new != old), "{actions:?}");
    it.step(at(2.2), Event::Fit(false));
    it.step(at(2.3), Event::Answered(Answer::Lost));
    it.step(at(3.0), Event::Wake);
    assert!(it.is_out() && it.wake() == Duration::MAX);
}

#[test]
fn a_deleted_key_is_recreated_and_grants_nothing_meanwhile() {
    let (mut it, _) = owner();
    it.step(at(2.4), Event::Wake);
    let actions = it.step(at(2.5), Event::Answered(entry(7, "n2", true)));
    assert!(
        matches!(actions[..], [Action::Withdraw, Action::Ask(Request::Enter(_))]),
        "{actions:?}"
    );
}

#[test]
fn etcd_requests_and_responses_match_its_json_api() {
    let prefix = KeyPrefix::new("kube-system-plndr-cp-lock".to_owned(), "n1".to_owned());
    let (path, body) = prefix.encode(Request::Look, TTL);
    assert_eq!(path, "/v3/kv/range");
    assert_eq!(body["key"], "a3ViZS1zeXN0ZW0tcGxuZHItY3AtbG9jay8=");
    assert_eq!(body["range_end"], "a3ViZS1zeXN0ZW0tcGxuZHItY3AtbG9jazA=");
    let ours = prefix.encode(Request::Enter(77), TTL).1["compare"][0]["key"].clone();
    let kv = |key: &serde_json::Value| {
        serde_json::json!({ "header": { "revision": "9" }, "kvs": [
            { "key": key, "create_revision": "7", "mod_revision": "7", "value": "bjE=" }
        ]})
    };
    assert_eq!(prefix.parse_response(Request::Look, &kv(&ours)), Some(entry(7, "n1", true)));
    // A key of Go kube-vip, whose lease ID lacks the fence mark.
    let theirs = serde_json::json!("a3ViZS1zeXN0ZW0tcGxuZHItY3AtbG9jay8tMWE=");
    assert_eq!(prefix.parse_response(Request::Look, &kv(&theirs)), Some(entry(7, "n1", false)));
    let gone = serde_json::json!({ "result": { "header": {}, "ID": "5" } });
    assert_eq!(prefix.parse_response(Request::Renew(77), &gone), Some(Answer::Gone));
    assert_eq!(prefix.parse_response(Request::Renew(77), &serde_json::json!({})), None);
}

/// Leases with their keys; time is true time.
#[derive(Default)]
struct Model {
    revision: u64,
    /// By name and number: when the lease ends, and the revision of its key.
    leases: BTreeMap<(&'static str, u64), (Duration, Option<u64>)>,
}

impl Model {
    fn carry_out(&mut self, name: &'static str, request: Request, now: Duration) -> Answer {
        self.leases.retain(|_, (end, _)| *end > now);
        match request {
            Request::Grant(lease) => {
                self.leases.insert((name, lease), (now + TTL, None));
                Answer::Alive(TTL)
            }
            Request::Renew(lease) => match self.leases.get_mut(&(name, lease)) {
                Some((end, _)) => {
                    *end = now + TTL;
                    Answer::Alive(TTL)
                }
                None => Answer::Gone,
            },
            Request::Enter(lease) => match self.leases.get_mut(&(name, lease)) {
                Some((_, key)) => {
                    self.revision += 1;
                    Answer::Entered(*key.get_or_insert(self.revision))
                }
                None => Answer::Gone,
            },
            Request::Leave(lease) => {
                self.leases.remove(&(name, lease));
                Answer::Gone
            }
            Request::Look => {
                let keys = self.leases.iter();
                let first = keys.filter_map(|((name, _), (_, key))| Some(((*key)?, *name))).min();
                Answer::First(first.map(|(revision, name)| Entry {
                    revision,
                    name: name.to_owned(),
                    fenced: true,
                }))
            }
        }
    }
}

/// A request in flight.
struct InFlight {
    request: Request,
    /// When etcd executes the request, possibly after the client's timeout. `None` if it is lost.
    arrives: Option<Duration>,
    returns: Duration,
    /// Whether the response reaches the client.
    heard: bool,
}

proptest! {
    /// Delayed or lost requests and ineligible hosts never cause two owners. Once the faults end, there is one.
    #[test]
    fn one_owner_at_every_moment(
        dice in proptest::collection::vec(any::<(u16, u16, u8)>(), 400),
        seeds: [u64; 3],
    ) {
        const NAMES: [&str; 3] = ["n1", "n2", "n3"];
        const FAULT_STEPS: usize = 4000;
        let mut dice = dice.into_iter().cycle();
        let mut model = Model::default();
        let mut hosts =
            seeds.map(|seed| Candidate::new("any".to_owned(), Timing::default(), seed));
        let mut kernels = [Duration::ZERO; 3];
        let mut asked: [Option<InFlight>; 3] = [None, None, None];
        let mut answers: [Option<Answer>; 3] = [None, None, None];
        let mut late: Vec<(Duration, usize, Request)> = Vec::new();
        let mut owners = 0;
        let mut now = at(0.0);
        for step in 0..FAULT_STEPS + 1600 {
            now += Duration::from_millis(50);
            let (due, rest) = late.into_iter().partition(|(at, ..)| *at <= now);
            late = rest;
            for (_, index, request) in due {
                model.carry_out(NAMES[index], request, now);
            }
            for index in 0..NAMES.len() {
                let (slow, back, chance) = dice.next().unwrap();
                let chance = if step < FAULT_STEPS { chance } else { 16 };
                let mut event = Event::Wake;
                if let Some(it) = &mut asked[index] {
                    if it.arrives.take_if(|at| *at <= now).is_some() {
                        answers[index] = Some(model.carry_out(NAMES[index], it.request, now));
                    }
                    if it.returns <= now {
                        let answer = answers[index].take().filter(|_| it.heard);
                        late.extend(it.arrives.map(|at| (at, index, it.request)));
                        event = Event::Answered(answer.unwrap_or(Answer::Lost));
                        asked[index] = None;
                    }
                }
                if event == Event::Wake && (chance < 2 || step >= FAULT_STEPS) {
                    event = Event::Fit(chance != 1);
                }
                for action in hosts[index].step(now, event) {
                    match action {
                        Action::Offer(term) => kernels[index] = term.until,
                        Action::Withdraw => kernels[index] = Duration::ZERO,
                        Action::Ask(request) => {
                            let time = |dice: u16, most| Duration::from_millis(u64::from(dice) % most);
                            let arrives = match chance % 16 {
                                3 => None,
                                4 => Some(now + time(slow, 20_000)),
                                _ => Some(now + time(slow, 500)),
                            };
                            let returns = now + time(slow, 500) + time(back, 500);
                            let heard = chance % 16 != 5;
                            asked[index] = Some(InFlight { request, arrives, returns, heard });
                        }
                    }
                }
            }
            owners = kernels.iter().filter(|until| **until > now).count();
            prop_assert!(owners <= 1, "{kernels:?} at {now:?}");
        }
        prop_assert!(owners == 1, "no owner at the end: {kernels:?} at {now:?}");
    }
}
