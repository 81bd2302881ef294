//! Time by hand, and no socket; then two hosts on one machine.

use super::peer_state::{Asked, PARTING, PATIENCE, SILENCE};
use super::*;
use crate::view::{Answer, Probe};

fn answer_to(nonce: u64) -> Message {
    Message {
        kind: Kind::Answer,
        nonce,
        digest: 7,
        age: 3,
        version: [1, 2, 3],
        ..message(Kind::Answer, 0)
    }
}

/// One that has been answered for a while.
fn answered() -> (Asked, Instant) {
    let mut now = Instant::now();
    let mut asked = Asked::new(now);
    for _ in 0..5 {
        let questions = asked.ask(now, false);
        questions.iter().for_each(|(nonce, _)| asked.answered(now, &answer_to(*nonce)));
        now = asked.due();
    }
    (asked, now)
}

#[test]
fn first_questions_are_asked_in_haste_and_nobody_is_judged_before() {
    let start = Instant::now();
    let mut asked = Asked::new(start);
    let mut count = 0;
    while asked.due() < start + PATIENCE {
        let now = asked.due();
        count += asked.ask(now, true).len();
        assert_eq!(asked.probe(), Probe::Pending);
    }
    assert_eq!(count, 5);
    asked.ask(asked.due(), true);
    assert_eq!(asked.probe(), Probe::Silent);
    // After a while there is no hurry any more.
    while asked.due() < start + Duration::from_secs(10) {
        asked.ask(asked.due(), true);
    }
    let now = asked.due();
    assert!(asked.ask(now - Duration::from_millis(1), true).is_empty());
    assert_eq!(asked.ask(now, true).len(), 1);
    assert!(asked.due() - now > Duration::from_millis(800));
}

#[test]
fn questions_are_about_a_second_apart_and_never_in_step() {
    let (mut asked, mut now) = answered();
    let mut gaps = Vec::new();
    for _ in 0..50 {
        asked.ask(now, false);
        gaps.push(asked.due() - now);
        now = asked.due();
    }
    let about = Duration::from_millis(900)..Duration::from_millis(1100);
    assert!(gaps.iter().all(|gap| about.contains(gap)), "{gaps:?}");
    gaps.sort();
    gaps.dedup();
    assert!(gaps.len() > 10, "{gaps:?}");
}

#[test]
fn only_what_was_asked_is_an_answer() {
    let now = Instant::now();
    let mut asked = Asked::new(now);
    let [(nonce, false)] = asked.ask(now, true)[..] else { panic!("one short question") };
    asked.answered(now, &answer_to(nonce ^ 1));
    assert_eq!(asked.probe(), Probe::Pending);
    asked.answered(now, &answer_to(nonce));
    let Probe::Answered(Answer { at, version, digest, age, narrow, .. }) = asked.probe() else {
        panic!("{:?}", asked.probe());
    };
    assert_eq!((at, version, digest, age, narrow), (now, [1, 2, 3], 7, 3, false));
    // Nor is it one twice.
    asked.left(now, 0);
    asked.answered(now, &answer_to(nonce));
    assert_eq!(asked.probe(), Probe::Left);
}

#[test]
fn silence_is_judged_after_three_questions() {
    let (mut asked, mut now) = answered();
    let last = asked.ask(now, false)[0].0;
    asked.answered(now, &answer_to(last));
    let end = now + SILENCE;
    while now < end {
        assert!(matches!(asked.probe(), Probe::Answered(_)));
        now = asked.due();
        asked.ask(now, false);
    }
    assert_eq!(asked.probe(), Probe::Silent);
    // A late answer counts, and so does the next one.
    let nonce = asked.ask(asked.due(), false)[0].0;
    asked.answered(asked.due(), &answer_to(nonce));
    assert!(matches!(asked.probe(), Probe::Answered(_)));
}

#[test]
fn who_has_left_is_not_relied_on_until_it_answers_anew() {
    let (mut asked, now) = answered();
    let earlier = asked.ask(now, false)[0].0;
    asked.left(now, 0);
    assert_eq!(asked.probe(), Probe::Left);
    // Its programs answer to the end.
    asked.answered(now, &answer_to(earlier));
    assert_eq!(asked.probe(), Probe::Left);
    assert_eq!(asked.due(), now + PARTING);
    // It is back.
    asked.greeted(now + Duration::from_millis(10));
    assert_eq!(asked.due(), now + Duration::from_millis(10));
    let nonce = asked.ask(asked.due(), false)[0].0;
    asked.answered(asked.due(), &answer_to(nonce));
    assert!(matches!(asked.probe(), Probe::Answered(_)));
}

#[test]
fn who_comes_back_within_the_time_was_never_away() {
    let (mut asked, now) = answered();
    let back = now + SILENCE;
    asked.greeted(back);
    assert_eq!(asked.due(), back);
    let nonce = asked.ask(back, false)[0].0;
    assert!(matches!(asked.probe(), Probe::Answered(_)));
    asked.answered(back, &answer_to(nonce));
    assert!(matches!(asked.probe(), Probe::Answered(Answer { at, .. }) if at == back));
    // Saying so is not enough.
    let later = back + SILENCE;
    asked.greeted(later);
    asked.ask(later, false);
    asked.ask(later + PATIENCE + Duration::from_secs(1), false);
    assert_eq!(asked.probe(), Probe::Silent);
}

#[test]
fn packets_of_full_size_that_never_arrive_are_noticed() {
    let (mut asked, mut now) = answered();
    let narrow =
        |asked: &Asked| matches!(asked.probe(), Probe::Answered(Answer { narrow: true, .. }));
    let mut turn = |asked: &mut Asked, answer: fn(bool) -> bool| {
        for (nonce, wide) in asked.ask(now, true) {
            if answer(wide) {
                asked.answered(now, &answer_to(nonce));
            }
        }
        now = asked.due();
    };
    for lost in 0..4 {
        assert!(!narrow(&asked), "{lost} are no proof");
        turn(&mut asked, |wide| !wide);
    }
    assert!(narrow(&asked));
    turn(&mut asked, |_| true);
    assert!(!narrow(&asked));
}

#[test]
fn who_serves_other_vips_than_before_is_told_at_once_what_this_host_has() {
    let served = |vip: [u8; 4]| Served::new([IpAddr::from(vip)].into_iter());
    let (mut asked, now) = answered();
    let nonce = asked.ask(now, false)[0].0;
    asked.answered(now, &answer_to(nonce));
    let known = |asked: &Asked| match asked.probe() {
        Probe::Answered(answer) => answer.served,
        other => panic!("{other:?}"),
    };
    assert_eq!(known(&asked), None);
    asked.serves(now, served([10, 0, 0, 1]), 0);
    assert_eq!((known(&asked), asked.due()), (served([10, 0, 0, 1]), now));
    // The same once more is no news, and nobody goes on answering the other for ever.
    asked.ask(now, false);
    asked.serves(now, served([10, 0, 0, 1]), 0);
    assert!(asked.due() > now);
    // Another version, which never says so, may have come in its place.
    while asked.due() < now + Duration::from_secs(45) {
        let then = asked.due();
        let nonce = asked.ask(then, false)[0].0;
        asked.answered(then, &answer_to(nonce));
    }
    assert_eq!(known(&asked), None);
}

#[test]
fn what_others_say_in_its_name_is_not_believed_once_it_has_proved_itself() {
    let served = |vip: [u8; 4]| Served::new([IpAddr::from(vip)].into_iter());
    let (mut asked, mut now) = answered();
    let known = |asked: &Asked| match asked.probe() {
        Probe::Answered(answer) => answer.served,
        other => panic!("{other:?}"),
    };
    let proof = asked.challenge(now);
    assert!(!asked.serves(now, served([10, 0, 0, 1]), proof));
    for wrong in [0, proof ^ 1] {
        assert!(asked.left(now, wrong), "it has to prove that");
        assert!(asked.serves(now, None, wrong), "and that");
        assert!(!asked.serves(now, served([10, 0, 0, 1]), wrong), "this is known");
        assert_eq!(known(&asked), served([10, 0, 0, 1]));
    }
    // What proved something once does not do so for ever.
    for _ in 0..12 {
        now = asked.due();
        let challenge = asked.challenge(now);
        asked.serves(now, served([10, 0, 0, 1]), challenge);
        let nonce = asked.ask(now, false)[0].0;
        asked.answered(now, &answer_to(nonce));
    }
    assert!(asked.left(now, proof));
    assert!(matches!(asked.probe(), Probe::Answered(_)));
    let proof = asked.challenge(now);
    assert!(!asked.left(now, proof));
    assert_eq!(asked.probe(), Probe::Left);
    // Old words do not bring it back.
    asked.serves(now, None, proof);
    assert_eq!(asked.due(), now + PARTING);
}

#[test]
fn who_cannot_prove_anything_yet_is_asked_again_whatever_others_go_on_saying() {
    let (mut asked, now) = answered();
    assert!(asked.left(now, 0));
    assert_eq!(asked.probe(), Probe::Left);
    let again = now + PARTING / 2;
    asked.left(again, 0);
    assert_eq!(asked.due(), now + PARTING, "not put off");
    // Its own agent says that it is there.
    let challenge = asked.challenge(again);
    asked.serves(again, None, challenge);
    assert_eq!(asked.due(), again);
    let nonce = asked.ask(again, false)[0].0;
    asked.answered(again, &answer_to(nonce));
    assert!(matches!(asked.probe(), Probe::Answered(_)));
}

#[test]
fn greetings_in_the_name_of_a_dead_host_do_not_keep_it_alive() {
    let (mut asked, start) = answered();
    let mut now = start;
    while now < start + SILENCE + PATIENCE + Duration::from_secs(2) {
        asked.greeted(now);
        now += Duration::from_millis(100);
        asked.ask(now, false);
    }
    assert_eq!(asked.probe(), Probe::Silent);
}

/// Two addresses of the loopback are two hosts; with a port that is free on the first.
fn two_hosts(net: u8) -> ([IpAddr; 2], u16) {
    let hosts = [[127, 77, net, 1], [127, 77, net, 2]].map(IpAddr::from);
    let free = std::net::UdpSocket::bind((hosts[0], 0)).expect("a socket");
    (hosts, free.local_addr().expect("its address").port())
}

fn aimed(
    from: IpAddr,
    to: IpAddr,
    port: u16,
) -> (watch::Sender<Targets>, watch::Receiver<Targets>) {
    let peers = BTreeMap::from([(to, Target { port, size: None })]);
    watch::channel(Targets { from: vec![from], port, peers, ..Targets::default() })
}

#[tokio::test]
async fn agents_ask_each_other_who_has_said_goodbye() {
    let ([one, two], port) = two_hosts(1);
    let (_aim, at_two) = aimed(one, two, port);
    let (mut known, _voice) = follow(at_two);
    let (_aim, at_one) = aimed(two, one, port);
    let (_known, notifier) = follow(at_one);
    // Where a message comes from is all that a stranger can forge.
    let stranger = tokio::net::UdpSocket::bind((two, 0)).await.expect("a socket");
    let goodbye = message(Kind::Goodbye, 0).words().concat();
    // They have met by then.
    tokio::time::sleep(Duration::from_millis(500)).await;
    for _ in 0..500 {
        stranger.send_to(&goodbye, (one, port)).await.expect("sent");
        tokio::time::sleep(Duration::from_millis(2)).await;
        assert_ne!(known.borrow_and_update().get(&two), Some(&Probe::Left));
    }
    notifier.goodbye().await;
    let left = known.wait_for(|probes| probes.get(&two) == Some(&Probe::Left));
    let left = tokio::time::timeout(Duration::from_millis(500), left);
    left.await.expect("at once").expect("still asked");
}

#[tokio::test]
async fn silence_is_noticed_and_notices_are_heard() {
    let ([one, two], port) = two_hosts(0);
    let targets = |from, to| aimed(from, to, port);
    let (_aim, aimed) = targets(one, two);
    let (mut known, _voice) = follow(aimed);
    let until = |wanted| move |probes: &Probes| probes.get(&two) == Some(&wanted);
    let long = Duration::from_secs(20);
    let silent = tokio::time::timeout(long, known.wait_for(until(Probe::Silent)));
    silent.await.expect("soon").expect("still asked");
    // Nobody answers but programs; notices go from agent to agent.
    let (_aim, aimed) = targets(two, one);
    let (_known, notifier) = follow(aimed);
    notifier.goodbye().await;
    let left = tokio::time::timeout(long, known.wait_for(until(Probe::Left)));
    left.await.expect("soon").expect("still asked");
}
