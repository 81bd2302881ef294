//! Tests of the Lease candidate state machine.

use std::ops::Range;
use std::time::Duration;

use proptest::prelude::*;

use super::{
    Action, Answer, Candidate, Event, Group, LeaseId, LeaseName, Now, ObservedLease, Record,
    Request, Standing, Succession, Term, Timing,
};

const SECOND: Duration = Duration::from_secs(1);
const START: Duration = Duration::from_secs(1000);

fn at(seconds: f64) -> Now {
    let boot = START + Duration::from_secs_f64(seconds);
    Now { boot, wall: 1_700_000_000_000_000 + (seconds * 1e6) as i64 }
}

fn candidate() -> Candidate {
    Candidate::new("n1".to_owned(), Timing::default(), true, 7)
}

fn sight(version: u32, record: &Record) -> ObservedLease {
    ObservedLease { lease: Some((version.to_string(), record.clone())) }
}

fn held_by(name: &str) -> Record {
    Record { holder: name.to_owned(), seconds: 15, acquired: 5, renewed: 6, transitions: 3 }
}

fn look() -> Vec<Action> {
    vec![Action::Ask(Request::Look)]
}

/// Asserts that the only action is a write, and returns it.
#[track_caller]
fn written(actions: &[Action]) -> (Option<&str>, &Record) {
    match actions {
        [Action::Ask(Request::Write { over, record })] => (over.as_deref(), record),
        other => panic!("{other:?}"),
    }
}

/// A candidate that has just acquired a free Lease.
fn owner() -> (Candidate, Record) {
    let mut it = candidate();
    assert_eq!(it.step(at(0.0), Event::Wake), look());
    let free = Record { holder: String::new(), ..held_by("") };
    let actions = it.step(at(0.1), Event::Answered(Answer::Is(sight(1, &free))));
    let actions = if actions.is_empty() { it.step(at(0.2), Event::Wake) } else { actions };
    let record = written(&actions).1.clone();
    let offered = it.step(at(0.3), Event::Answered(Answer::Written("2".to_owned())));
    assert!(matches!(offered[..], [Action::Offer(_)]), "{offered:?}");
    (it, record)
}

#[test]
fn creates_a_missing_lease() {
    let mut it = candidate();
    it.step(at(0.0), Event::Wake);
    it.step(at(0.1), Event::Answered(Answer::Is(ObservedLease { lease: None })));
    let actions = it.step(at(0.2), Event::Wake);
    let (over, record) = written(&actions);
    assert_eq!((over, record.transitions, record.seconds), (None, 0, 15));
    assert_eq!((&*record.holder, record.acquired), ("n1", record.renewed));
}

#[test]
fn a_watching_candidate_does_not_poll() {
    let mut it = candidate().told_by(at(2.0).boot);
    assert_eq!((it.step(at(0.0), Event::Wake), it.wake()), (vec![], at(2.0).boot));
    let mut alone = it.clone();
    assert_eq!(alone.step(at(2.0), Event::Wake), look(), "no watch event arrived");

    it.step(at(0.1), Event::Heard(ObservedLease { lease: None }));
    let actions = it.step(at(0.2), Event::Wake);
    assert_eq!(written(&actions).0, None, "creates the Lease");
    // Another host wins, and its watch event arrives before the conflict response.
    it.step(at(0.3), Event::Heard(sight(1, &held_by("n2"))));
    assert_eq!(it.step(at(0.4), Event::Answered(Answer::Conflict)), []);
    let holder = Some("n2".to_owned());
    assert_eq!(it.standing(at(0.4).boot), Standing::Follower { holder });
    assert!(it.wake() > at(2.0).boot);
}

#[test]
fn the_deadline_counts_from_before_the_request() {
    let (it, record) = owner();
    assert_eq!(record.transitions, 4, "one more than before");
    assert_eq!(it.standing(at(14.7).boot), Standing::Owner { epoch: 4 });
    let until = at(14.95).boot;
    assert_eq!(it.standing(until), Standing::Follower { holder: Some("n1".to_owned()) });
}

#[test]
fn waits_for_the_recorded_duration_from_its_observation() {
    let mut it = candidate();
    let record = Record { seconds: 40, ..held_by("n2") };
    it.step(at(0.0), Event::Wake);
    it.step(at(0.1), Event::Answered(Answer::Is(sight(1, &record))));
    // A label change is not a renewal.
    it.step(at(30.0), Event::Heard(sight(2, &record)));
    for second in 31..40 {
        match &it.step(at(second.into()), Event::Wake)[..] {
            [] => {}
            [Action::Ask(Request::Look)] => {
                let same = Event::Answered(Answer::Is(sight(2, &record)));
                assert_eq!(it.step(at(second.into()), same), []);
            }
            other => panic!("{second} s: {other:?}"),
        }
    }
    let actions = it.step(at(40.2), Event::Wake);
    assert_eq!(written(&actions).0, Some("2"));
}

#[test]
fn a_release_is_noticed_at_once() {
    let mut it = candidate();
    it.step(at(0.0), Event::Wake);
    it.step(at(0.1), Event::Answered(Answer::Is(sight(1, &held_by("n2")))));
    it.step(at(1.0), Event::Heard(sight(2, &held_by("n2").released(7))));
    assert!(it.wake() <= at(1.05).boot, "{:?}", it.wake());
    let actions = it.step(at(1.05), Event::Wake);
    assert_eq!(written(&actions).1.transitions, 4);
}

#[test]
fn a_lease_that_was_given_back_at_the_time_of_its_taking_is_held_all_the_same() {
    let mut it = candidate();
    it.step(at(0.0), Event::Wake);
    it.step(at(0.1), Event::Answered(Answer::Is(ObservedLease { lease: None })));
    // Another host won and has since released the Lease. Both round up to the same second.
    let first = written(&it.step(at(0.2), Event::Wake)).1.renewed;
    let next = (first / 1_000_000 + 1) * 1_000_000;
    it.step(at(0.3), Event::Answered(Answer::Conflict));
    let given_back = sight(2, &held_by("n2").released(next));
    let actions = it.step(at(0.4), Event::Answered(Answer::Is(given_back)));
    let actions = if actions.is_empty() { it.step(at(0.5), Event::Wake) } else { actions };
    assert_eq!(written(&actions).1.renewed, next + 1);
    let actions = it.step(at(0.6), Event::Answered(Answer::Written("3".to_owned())));
    assert!(matches!(actions[..], [Action::Offer(_)]), "{actions:?}");
}

#[test]
fn a_delayed_candidate_yields_to_others() {
    let mut it = candidate();
    it.step(at(0.0), Event::Waits(true));
    it.step(at(0.1), Event::Answered(Answer::Is(sight(1, &held_by("n2")))));
    it.step(at(1.0), Event::Heard(sight(2, &held_by("n2").released(7))));
    assert_eq!(it.step(at(1.9), Event::Wake), []);
    assert!((at(2.0).boot..at(2.1).boot).contains(&it.wake()), "{:?}", it.wake());
    let mut hasty = it.clone();
    let actions = it.step(at(2.1), Event::Wake);
    assert_eq!(written(&actions).1.transitions, 4, "nobody else has taken it");
    // A candidate that stops waiting acquires the Lease sooner.
    let actions = hasty.step(at(1.95), Event::Waits(false));
    let actions = if actions.is_empty() { hasty.step(at(2.0), Event::Wake) } else { actions };
    written(&actions);
}

#[test]
fn a_release_by_client_go_may_be_a_mistake() {
    let mut it = candidate();
    it.step(at(0.0), Event::Wake);
    it.step(at(0.1), Event::Answered(Answer::Is(sight(1, &held_by("n2")))));
    let released = Record { acquired: 7, ..held_by("n2").released(7) };
    it.step(at(1.0), Event::Heard(sight(2, &released)));
    assert!(it.wake() >= at(3.0).boot);
}

#[test]
fn an_answer_that_was_lost_is_made_up_for_by_the_watch() {
    let (mut it, record) = owner();
    let actions = it.step(at(3.0), Event::Wake);
    let renewed = written(&actions).1.clone();
    assert_eq!(renewed.acquired, record.acquired);
    let offered = it.step(at(4.0), Event::Heard(sight(3, &renewed)));
    let [Action::Offer(term)] = offered[..] else { panic!("{offered:?}") };
    assert!(term.until < at(3.0 + 14.8).boot);
    assert_eq!(it.step(at(8.0), Event::Answered(Answer::Lost)), []);
}

#[test]
fn an_owner_that_cannot_renew_keeps_the_lease_to_its_end_and_gets_it_back() {
    let (mut it, _) = owner();
    let mut now = at(0.3).boot;
    let mut asked = false;
    while now < at(30.0).boot {
        now = it.wake().max(now);
        let moment = Now { boot: now, wall: 0 };
        asked = !it.step(moment, Event::Wake).is_empty();
        let owns = matches!(it.standing(now), Standing::Owner { .. });
        assert_eq!(owns, now < at(14.7).boot, "at {:?}", now - START);
        if asked && now < at(30.0).boot {
            assert_eq!(it.step(moment, Event::Answered(Answer::Lost)), []);
        }
    }
    assert!(asked);
    let offered = it.step(at(33.0), Event::Answered(Answer::Written("3".to_owned())));
    assert!(matches!(offered[..], [Action::Offer(Term { epoch: 4, .. })]), "{offered:?}");
}

#[test]
fn the_kernel_knows_of_a_release_before_the_others() {
    let (mut it, record) = owner();
    let actions = it.step(at(1.0), Event::Fit(false));
    assert_eq!(actions[0], Action::Withdraw);
    let (over, released) = written(&actions[1..]);
    assert_eq!((over, &*released.holder, released.seconds), (Some("2"), "", 1));
    assert_eq!(released.transitions, record.transitions);
    assert!(!it.is_out());
    assert_eq!(it.step(at(1.1), Event::Answered(Answer::Written("3".to_owned()))), []);
    assert!(it.is_out());
}

#[test]
fn a_host_of_the_same_name_is_another_one() {
    let (mut it, record) = owner();
    let other = Record { renewed: record.renewed + 500_000, ..record };
    assert_eq!(it.step(at(1.0), Event::Heard(sight(3, &other))), look());
    let actions = it.step(at(1.1), Event::Answered(Answer::Is(sight(3, &other))));
    assert_eq!(actions, [Action::Withdraw]);
    assert!(it.has_namesake());
    assert!(it.wake() > at(2.0).boot);
}

/// An agent's election, with an API server that answers at once.
struct Election {
    succession: Succession,
    group: Group,
    version: u32,
    record: Record,
}

impl Election {
    /// The agent has restarted, and its `renewTime` is a minute ahead of the clock.
    fn owned() -> Self {
        let lease = LeaseId::of(&LeaseName::new("kube-system/lock", None, "").unwrap());
        let mut election = Self {
            succession: Succession::new(candidate(), lease),
            group: Group::new("n1".to_owned()),
            version: 1,
            record: Record { renewed: at(60.0).wall, ..held_by("n1") },
        };

        election.run(0..3);
        assert!(election.is_owner(3));
        election
    }

    fn run(&mut self, seconds: Range<u32>) {
        for tenth in seconds.start * 10..seconds.end * 10 {
            let now = at(f64::from(tenth) / 10.0);
            let mut events = vec![Event::Wake];
            while let Some(event) = events.pop() {
                for action in self.succession.step(now, event, &mut self.group) {
                    if let Action::Ask(request) = action {
                        events.push(Event::Answered(self.answer(request)));
                    }
                }
            }
        }
    }

    fn answer(&mut self, request: Request) -> Answer {
        let Request::Write { over, record } = request else {
            return Answer::Is(sight(self.version, &self.record));
        };
        if over != Some(self.version.to_string()) {
            return Answer::Conflict;
        }

        self.version += 1;
        self.record = record;
        Answer::Written(self.version.to_string())
    }

    /// Sets `renewTime` behind the agent's back, and keeps the holder's name.
    fn set_renew_time(&mut self, second: u32) {
        self.version += 1;
        self.record.renewed = at(second.into()).wall;
    }

    fn is_owner(&self, second: u32) -> bool {
        matches!(self.succession.standing(at(second.into()).boot), Standing::Owner { .. })
    }
}

/// client-go renews any Lease that has its name, and never yields it.
#[test]
fn an_owner_yields_to_a_namesake_whose_renew_time_is_behind() {
    let mut election = Election::owned();

    for second in 3..40 {
        election.set_renew_time(second);
        let version = election.version;
        election.run(second..second + 1);

        if second >= 10 {
            assert!(!election.is_owner(second + 1), "{second} s");
            assert!(election.succession.candidate().has_namesake(), "{second} s");
            assert_eq!(election.version, version, "it wrote at {second} s");
        }
    }

    election.run(40..60);
    assert!(election.is_owner(60), "the namesake has stopped");
}

#[test]
fn restored_backups_are_no_namesake() {
    let mut election = Election::owned();

    for second in 3..80 {
        // The second backup is older than the first. The third is newer, but is restored much later.
        match second {
            10 => election.set_renew_time(5),
            15 => election.set_renew_time(4),
            60 => election.set_renew_time(50),
            _ => {}
        }
        election.run(second..second + 1);

        assert!(election.is_owner(second + 1), "{second} s");
        assert!(!election.succession.candidate().has_namesake(), "{second} s");
    }
}

#[test]
fn its_own_delayed_write_is_not_a_namesake() {
    let (mut it, _) = owner();
    let delayed = written(&it.step(at(3.0), Event::Wake)).1.clone();
    it.step(at(4.0), Event::Answered(Answer::Lost));
    assert_eq!(it.step(at(4.1), Event::Heard(ObservedLease { lease: None })), look());
    written(&it.step(at(4.2), Event::Answered(Answer::Is(ObservedLease { lease: None }))));
    assert_eq!(it.step(at(4.3), Event::Answered(Answer::Conflict)), look());
    it.step(at(4.4), Event::Answered(Answer::Is(sight(4, &delayed))));
    assert!(!it.has_namesake());
}

/// Simulates `kubectl edit`, which leaves `renewTime` unchanged.
#[test]
fn an_owner_repairs_an_edited_lease() {
    for (edited, silent) in [
        (Record { seconds: u32::MAX, ..Record::default() }, false),
        (Record { seconds: 1, ..Record::default() }, true),
        (Record { seconds: 15, transitions: 9, ..Record::default() }, false),
    ] {
        let (mut it, record) = owner();
        let edited = Record { seconds: edited.seconds, transitions: edited.transitions, ..record };
        assert_eq!(it.step(at(1.0), Event::Heard(sight(3, &edited))), look());
        let actions = it.step(at(1.1), Event::Answered(Answer::Is(sight(3, &edited))));
        assert_eq!(actions.contains(&Action::Withdraw), silent, "{edited:?}");
        assert!(!it.has_namesake());
        let mut asked = actions;
        asked.retain(|action| *action != Action::Withdraw);
        if asked.is_empty() {
            asked = it.step(at(3.2), Event::Wake);
        }
        let (over, renewed) = written(&asked);
        assert_eq!((over, renewed.seconds), (Some("3"), 15));
    }
}

#[test]
fn only_its_owner_takes_back_a_lease_that_was_emptied_by_hand() {
    let (mut it, record) = owner();
    let emptied = Record { holder: String::new(), ..record };
    assert_eq!(it.step(at(1.0), Event::Heard(sight(3, &emptied))), look());
    let actions = it.step(at(1.1), Event::Answered(Answer::Is(sight(3, &emptied))));
    assert_eq!(actions[0], Action::Withdraw);
    assert!(it.wake() <= at(1.2).boot);

    for emptied in [Record { holder: String::new(), ..held_by("n2") }, Record::default()] {
        let mut other = candidate();
        other.step(at(0.0), Event::Wake);
        other.step(at(0.1), Event::Answered(Answer::Is(sight(1, &held_by("n2")))));
        other.step(at(1.0), Event::Heard(sight(2, &emptied)));
        let early = other.step(at(15.9), Event::Wake);
        assert!(!matches!(early[..], [Action::Ask(Request::Write { .. })]), "{early:?}");
    }
}

#[test]
fn no_word_in_a_lease_keeps_the_address_away_for_good() {
    let stranger = Record { seconds: u32::MAX, transitions: i32::MAX as u32, ..held_by("n2") };
    assert_eq!(stranger.duration(), Timing::LONGEST);
    assert_eq!(stranger.next_transitions(), 0, "the API has no higher number");
    assert_eq!(held_by("n2").next_transitions(), 4);
}

#[test]
fn a_restarted_agent_resumes_at_once() {
    let mut it = candidate();
    it.step(at(0.0), Event::Wake);
    let actions = it.step(at(0.1), Event::Answered(Answer::Is(sight(1, &held_by("n1")))));
    let (over, record) = written(&actions);
    assert_eq!((over, record.transitions, record.acquired), (Some("1"), 3, 5));
}

#[test]
fn its_own_write_is_not_taken_for_another_holder() {
    let (mut it, record) = owner();
    let renewed = it.step(at(3.0), Event::Wake);
    written(&renewed);
    it.step(at(3.1), Event::Answered(Answer::Written("3".to_owned())));
    assert_eq!(it.step(at(3.2), Event::Heard(sight(2, &record))), []);
    it.step(at(4.0), Event::Fit(false));
    it.step(at(4.1), Event::Answered(Answer::Written("4".to_owned())));
    assert_eq!(it.step(at(4.2), Event::Heard(sight(2, &record))), []);
    assert!(!it.has_namesake() && it.is_out());
}

#[test]
fn a_late_watch_event_does_not_depose_the_owner() {
    let (mut it, _) = owner();
    assert_eq!(it.step(at(1.0), Event::Heard(sight(1, &held_by("n2")))), look());
    assert!(matches!(it.standing(at(1.0).boot), Standing::Owner { .. }));
}

fn record() -> impl Strategy<Value = Record> {
    let holders = prop::sample::select(vec!["", "n1", "n2"]);
    let numbers = (0..40u32, 0..9i64, 0..9i64, prop::sample::select(vec![0, 1, u32::MAX]));
    (holders, numbers).prop_map(|(holder, (seconds, acquired, renewed, transitions))| {
        let (acquired, renewed) = (acquired * 400_000, renewed * 400_000);
        Record { holder: holder.to_owned(), seconds, acquired, renewed, transitions }
    })
}

fn seen() -> impl Strategy<Value = ObservedLease> {
    let lease = prop::option::of((0..5u32, record()));
    lease.prop_map(|it| ObservedLease { lease: it.map(|(version, it)| (version.to_string(), it)) })
}

fn answer() -> impl Strategy<Value = Answer> {
    prop_oneof![
        2 => seen().prop_map(Answer::Is),
        4 => (0..99u32).prop_map(|it| Answer::Written(it.to_string())),
        1 => Just(Answer::Conflict),
        1 => Just(Answer::Lost),
    ]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => Just(Event::Wake),
        2 => seen().prop_map(Event::Heard),
        8 => answer().prop_map(Event::Answered),
        1 => any::<bool>().prop_map(Event::Fit),
        1 => any::<bool>().prop_map(Event::Waits),
    ]
}

proptest! {
    #[test]
    fn no_term_outlasts_the_wait_of_other_candidates(
        events in prop::collection::vec((0..5000u64, event()), 1..80)
    ) {
        let mut it = candidate();
        let (mut now, mut wall) = (at(0.0), 0);
        let (mut pending, mut newest, mut owns) = (false, None, false);
        for (pause, event) in events {
            now.boot += Duration::from_millis(pause);
            pending &= !matches!(event, Event::Answered(_));
            for action in it.step(now, event) {
                match action {
                    Action::Withdraw => owns = false,
                    Action::Offer(term) => {
                        let sent: Duration = newest.unwrap();
                        prop_assert!(term.until <= sent + SECOND * 15 * 99 / 101);
                        prop_assert!(term.until > now.boot);
                        owns = true;
                    }
                    Action::Ask(request) => {
                        prop_assert!(!std::mem::replace(&mut pending, true), "two at once");
                        let Request::Write { record, .. } = request else { continue };
                        newest = Some(now.boot);
                        prop_assert!(!owns || record.holder == "n1");
                        let second = record.renewed.div_euclid(1_000_000);
                        prop_assert!(second > wall, "a second written twice");
                        wall = second;
                    }
                }
            }
            owns &= matches!(it.standing(now.boot), Standing::Owner { .. });
        }
    }

    #[test]
    fn nothing_makes_it_hammer_the_api_server(answers in prop::collection::vec(answer(), 1..6)) {
        let mut it = candidate();
        let (mut boot, mut asked, mut answers) = (START, 0, answers.iter().cycle());
        while boot < START + SECOND * 100 {
            let now = Now { boot, wall: 0 };
            let mut actions = it.step(now, Event::Wake);
            while let Some(Action::Ask(request)) = actions.pop() {
                asked += 1;
                prop_assert!(asked < 400, "{:?}", boot - START);
                let looks = request == Request::Look;
                let fits = |answer: &&Answer| looks == matches!(answer, Answer::Is(_));
                let answer = answers.next().filter(fits).cloned().unwrap_or(Answer::Lost);
                actions = it.step(now, Event::Answered(answer));
            }
            prop_assert!(it.wake() > boot);
            boot = it.wake();
        }
    }
}
