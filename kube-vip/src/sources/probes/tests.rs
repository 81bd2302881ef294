//! Tests of the peer state machine with simulated time, and of two probers on loopback.

use std::time::Duration;

use kube_vip_base::cadence::LAPSE;
use kube_vip_common::probe::STILL_FORWARDS;
use tokio::net::UdpSocket;

use super::peer_state::{GOODBYE_DELAY, INITIAL_TIMEOUT, LivenessProbe, PeerState};
use super::*;
use crate::view::{Probe, ProbeReply, Served, Target};

fn follow(targets: watch::Receiver<Targets>) -> (watch::Receiver<Probes>, Notifier) {
    let links = watch::Sender::default().subscribe();
    let hops = watch::Sender::default().subscribe();
    start(Inputs::new(targets), Results::default(), links, hops)
}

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

/// A peer that has answered several probes.
fn answered() -> (PeerState, Instant) {
    let mut now = Instant::now();
    let mut state = PeerState::new(now);
    for _ in 0..5 {
        let probes = state.poll_probes(now, false);
        for LivenessProbe { nonce, .. } in probes {
            state.record_answer(now, &answer_to(nonce));
        }
        now = state.due();
    }
    (state, now)
}

#[test]
fn first_probes_are_quick_and_peers_are_pending_until_then() {
    let start = Instant::now();
    let mut state = PeerState::new(start);
    let mut count = 0;
    while state.due() < start + INITIAL_TIMEOUT {
        let now = state.due();
        count += state.poll_probes(now, true).len();
        assert_eq!(state.status(), Probe::Pending);
    }
    assert_eq!(count, 5);
    state.poll_probes(state.due(), true);
    assert_eq!(state.status(), Probe::Silent);
    // Fast probing ends after a while.
    while state.due() < start + Duration::from_secs(10) {
        state.poll_probes(state.due(), true);
    }
    let now = state.due();
    assert!(state.poll_probes(now - Duration::from_millis(1), true).is_empty());
    assert_eq!(state.poll_probes(now, true).len(), 1);
    assert!(state.due() - now > Duration::from_millis(800));
}

#[test]
fn probes_are_about_a_second_apart_with_jitter() {
    let (mut state, mut now) = answered();
    let mut gaps = Vec::new();
    for _ in 0..50 {
        state.poll_probes(now, false);
        gaps.push(state.due() - now);
        now = state.due();
    }
    let about = Duration::from_millis(900)..Duration::from_millis(1100);
    assert!(gaps.iter().all(|gap| about.contains(gap)), "{gaps:?}");
    gaps.sort();
    gaps.dedup();
    assert!(gaps.len() > 10, "{gaps:?}");
}

/// Sends the due probes until `end`, and returns their number.
fn run_until(state: &mut PeerState, end: Instant, answers: bool) -> usize {
    let mut count = 0;
    while state.due() < end {
        let now = state.due();
        for LivenessProbe { nonce, .. } in state.poll_probes(now, false) {
            count += 1;
            if answers {
                state.record_answer(now, &answer_to(nonce));
            }
        }
    }
    count
}

#[test]
fn a_rarely_probed_peer_is_silent_only_after_three_quick_retries() {
    let (mut state, start) = answered();
    state.set_slowdown(start, 50);
    let count = run_until(&mut state, start + Duration::from_secs(1000), true);
    assert!((19..=23).contains(&count), "{count} probes");
    let first_loss = state.due();
    assert_eq!(run_until(&mut state, first_loss + Duration::from_millis(2400), false), 3);
    assert!(matches!(state.status(), Probe::Answered(_)));
    run_until(&mut state, first_loss + Duration::from_secs(4), false);
    assert_eq!(state.status(), Probe::Silent);
    let count = run_until(&mut state, first_loss + Duration::from_secs(1000), false);
    assert!((25..60).contains(&count), "{count} probes");
}

#[test]
fn a_new_owner_probes_at_once_without_blaming_its_peers_for_the_pause() {
    let (mut state, start) = answered();
    state.set_slowdown(start, 50);
    run_until(&mut state, start + Duration::from_millis(1), true);
    let takeover = start + Duration::from_secs(30);
    assert!(state.set_slowdown(takeover, 1));
    assert_eq!(run_until(&mut state, takeover + Duration::from_millis(1), false), 1);
    assert!(matches!(state.status(), Probe::Answered(_)));
    run_until(&mut state, takeover + Duration::from_secs(5), false);
    assert_eq!(state.status(), Probe::Silent);
}

#[test]
fn unsolicited_replies_are_ignored() {
    let now = Instant::now();
    let mut state = PeerState::new(now);
    let [LivenessProbe { nonce, is_full_size: false }] = state.poll_probes(now, true)[..] else {
        panic!("one short question")
    };
    state.record_answer(now, &answer_to(nonce ^ 1));
    assert_eq!(state.status(), Probe::Pending);
    state.record_answer(now, &answer_to(nonce));
    let Probe::Answered(ProbeReply { at, version, digest, age, narrow, .. }) = state.status()
    else {
        panic!("{:?}", state.status());
    };
    assert_eq!((at, version, digest, age, narrow), (now, [1, 2, 3], 7, 3, false));
    // A replayed reply is ignored.
    let proof = state.issue_challenge(now);
    state.handle_goodbye(now, proof);
    state.record_answer(now, &answer_to(nonce));
    assert_eq!(state.status(), Probe::Left);
}

#[test]
fn a_peer_is_silent_after_three_unanswered_probes() {
    let (mut state, mut now) = answered();
    let last = state.poll_probes(now, false)[0].nonce;
    state.record_answer(now, &answer_to(last));
    let end = now + LAPSE;
    while now < end {
        assert!(matches!(state.status(), Probe::Answered(_)));
        now = state.due();
        state.poll_probes(now, false);
    }
    assert_eq!(state.status(), Probe::Silent);
    // A late answer counts, and so does the next one.
    let nonce = state.poll_probes(state.due(), false)[0].nonce;
    state.record_answer(state.due(), &answer_to(nonce));
    assert!(matches!(state.status(), Probe::Answered(_)));
}

#[test]
fn a_departed_peer_is_unused_until_it_answers_again() {
    let (mut state, now) = answered();
    let earlier = state.poll_probes(now, false)[0].nonce;
    let proof = state.issue_challenge(now);
    state.handle_goodbye(now, proof);
    assert_eq!(state.status(), Probe::Left);
    // A late reply from the departing peer's programs is ignored.
    state.record_answer(now, &answer_to(earlier));
    assert_eq!(state.status(), Probe::Left);
    assert_eq!(state.due(), now + GOODBYE_DELAY);
    // The peer restarts.
    state.handle_hello(now + Duration::from_millis(10));
    assert_eq!(state.due(), now + Duration::from_millis(10));
    let nonce = state.poll_probes(state.due(), false)[0].nonce;
    state.record_answer(state.due(), &answer_to(nonce));
    assert!(matches!(state.status(), Probe::Answered(_)));
}

#[test]
fn a_peer_that_returns_in_time_stays_up() {
    let (mut state, now) = answered();
    let back = now + LAPSE;
    state.handle_hello(back);
    assert_eq!(state.due(), back);
    let nonce = state.poll_probes(back, false)[0].nonce;
    assert!(matches!(state.status(), Probe::Answered(_)));
    state.record_answer(back, &answer_to(nonce));
    assert!(matches!(state.status(), Probe::Answered(ProbeReply { at, .. }) if at == back));
    // A `Hello` without a probe reply does not keep the peer alive.
    let later = back + LAPSE;
    state.handle_hello(later);
    state.poll_probes(later, false);
    state.poll_probes(later + INITIAL_TIMEOUT + Duration::from_secs(1), false);
    assert_eq!(state.status(), Probe::Silent);
}

#[test]
fn loss_of_full_size_probes_is_detected() {
    let (mut state, mut now) = answered();
    let narrow = |state: &PeerState| {
        matches!(state.status(), Probe::Answered(ProbeReply { narrow: true, .. }))
    };
    let mut turn = |state: &mut PeerState, answer: fn(bool) -> bool| {
        for LivenessProbe { nonce, is_full_size } in state.poll_probes(now, true) {
            if answer(is_full_size) {
                state.record_answer(now, &answer_to(nonce));
            }
        }
        now = state.due();
    };
    for lost in 0..4 {
        assert!(!narrow(&state), "{lost} are no proof");
        turn(&mut state, |wide| !wide);
    }
    assert!(narrow(&state));
    turn(&mut state, |_| true);
    assert!(!narrow(&state));
}

#[test]
fn a_peer_with_changed_vips_gets_an_immediate_update() {
    let served = |vip: [u8; 4]| Served::new([IpAddr::from(vip)].into_iter());
    let (mut state, now) = answered();
    let nonce = state.poll_probes(now, false)[0].nonce;
    state.record_answer(now, &answer_to(nonce));
    let known = |state: &PeerState| match state.status() {
        Probe::Answered(answer) => answer.served,
        other => panic!("{other:?}"),
    };
    assert_eq!(known(&state), None);
    let proof = state.issue_challenge(now);
    state.handle_serves(now, served([10, 0, 0, 1]), proof);
    assert_eq!((known(&state), state.due()), (served([10, 0, 0, 1]), now));
    // An unchanged notice triggers no response, which would loop forever.
    state.poll_probes(now, false);
    state.handle_serves(now, served([10, 0, 0, 1]), proof);
    assert!(state.due() > now);
    // The VIPs expire without an agent that repeats them.
    while state.due() < now + Duration::from_secs(45) {
        let then = state.due();
        let nonce = state.poll_probes(then, false)[0].nonce;
        state.record_answer(then, &answer_to(nonce));
    }
    assert_eq!(known(&state), None);
}

#[test]
fn forged_messages_are_ignored_after_authentication() {
    let served = |vip: [u8; 4]| Served::new([IpAddr::from(vip)].into_iter());
    let (mut state, mut now) = answered();
    let known = |state: &PeerState| match state.status() {
        Probe::Answered(answer) => answer.served,
        other => panic!("{other:?}"),
    };
    let proof = state.issue_challenge(now);
    assert!(!state.handle_serves(now, served([10, 0, 0, 1]), proof));
    for wrong in [0, proof ^ 1] {
        assert!(state.handle_goodbye(now, wrong), "an unproven Goodbye is challenged");
        assert!(state.handle_serves(now, None, wrong), "an unproven change of VIPs is challenged");
        assert!(
            !state.handle_serves(now, served([10, 0, 0, 1]), wrong),
            "unchanged VIPs need no proof"
        );
        assert_eq!(known(&state), served([10, 0, 0, 1]));
    }
    // Proofs expire.
    for _ in 0..12 {
        now = state.due();
        let challenge = state.issue_challenge(now);
        state.handle_serves(now, served([10, 0, 0, 1]), challenge);
        let nonce = state.poll_probes(now, false)[0].nonce;
        state.record_answer(now, &answer_to(nonce));
    }
    assert!(state.handle_goodbye(now, proof));
    assert!(matches!(state.status(), Probe::Answered(_)));
    let proof = state.issue_challenge(now);
    assert!(!state.handle_goodbye(now, proof));
    assert_eq!(state.status(), Probe::Left);
    // A replayed notice does not revive the peer.
    state.handle_serves(now, None, proof);
    assert_eq!(state.due(), now + GOODBYE_DELAY);
}

#[test]
fn a_new_peer_must_prove_its_goodbye_and_its_return() {
    let (mut state, now) = answered();
    assert!(state.handle_goodbye(now, 0));
    assert!(matches!(state.status(), Probe::Answered(_)));

    let proof = state.issue_challenge(now);
    assert!(!state.handle_goodbye(now, proof));
    let again = now + GOODBYE_DELAY / 2;
    let proof = state.issue_challenge(again);
    state.handle_goodbye(again, proof);
    assert_eq!(state.due(), now + GOODBYE_DELAY, "not put off");

    let challenge = state.issue_challenge(again);
    state.handle_serves(again, None, challenge);
    assert_eq!(state.due(), again);
    let nonce = state.poll_probes(again, false)[0].nonce;
    state.record_answer(again, &answer_to(nonce));
    assert!(matches!(state.status(), Probe::Answered(_)));
}

#[test]
fn forged_hellos_do_not_keep_a_dead_host_alive() {
    let (mut state, start) = answered();
    let mut now = start;
    while now < start + LAPSE + INITIAL_TIMEOUT + Duration::from_secs(2) {
        state.handle_hello(now);
        now += Duration::from_millis(100);
        state.poll_probes(now, false);
    }
    assert_eq!(state.status(), Probe::Silent);
}

/// Two loopback addresses that act as hosts, and a port that is free on the first.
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
async fn a_goodbye_is_verified_by_a_probe() {
    let ([one, two], port) = two_hosts(1);
    let (_aim, at_two) = aimed(one, two, port);
    let (mut known, _voice) = follow(at_two);
    let (_aim, at_one) = aimed(two, one, port);
    let (_known, notifier) = follow(at_one);
    // An off-path sender can forge only the source address.
    let stranger = UdpSocket::bind((two, 0)).await.expect("a socket");
    let goodbye = message(Kind::Goodbye, 0).words().concat();
    // Wait for the peers to exchange challenges.
    sleep(Duration::from_millis(500)).await;
    for _ in 0..500 {
        stranger.send_to(&goodbye, (one, port)).await.expect("sent");
        sleep(Duration::from_millis(2)).await;
        assert_ne!(known.borrow_and_update().get(&two), Some(&Probe::Left));
    }
    notifier.notify(Kind::Goodbye).await;
    let left = known.wait_for(|probes| probes.get(&two) == Some(&Probe::Left));
    let left = tokio::time::timeout(Duration::from_millis(500), left);
    left.await.expect("at once").expect("the prober is running");
}

#[tokio::test]
async fn silence_is_detected_and_notices_are_received() {
    let ([one, two], port) = two_hosts(0);
    let targets = |from, to| aimed(from, to, port);
    let (_aim, aimed) = targets(one, two);
    let (mut known, _voice) = follow(aimed);
    let until = |wanted| move |probes: &Probes| probes.get(&two) == Some(&wanted);
    let long = Duration::from_secs(20);
    let silent = tokio::time::timeout(long, known.wait_for(until(Probe::Silent)));
    silent.await.expect("soon").expect("the prober is running");
    // Probes go unanswered without eBPF programs, but notices still arrive.
    let (_aim, aimed) = targets(two, one);
    let (_known, notifier) = follow(aimed);
    notifier.notify(Kind::Goodbye).await;
    let left = tokio::time::timeout(long, known.wait_for(until(Probe::Left)));
    left.await.expect("soon").expect("the prober is running");
}

async fn receive(socket: &UdpSocket) -> Message {
    let mut words = message(Kind::Answer, 0).words();
    socket.recv(words.as_flattened_mut()).await.expect("a datagram");
    Message::read(words).expect("a message")
}

async fn send(socket: &UdpSocket, message: Message) {
    socket.send(message.words().as_flattened()).await.expect("sent");
}

/// A socket that plays the peer of the prober at `prober`.
async fn scripted_peer(address: IpAddr, prober: IpAddr, port: u16) -> UdpSocket {
    let socket = UdpSocket::bind((address, port)).await.expect("a socket");
    socket.connect((prober, port)).await.expect("a route");
    socket
}

#[tokio::test]
async fn a_leaving_host_waits_while_a_peer_still_forwards() {
    const SLOW_REPLIES: usize = 60;

    let ([one, two], port) = two_hosts(2);
    let peer = scripted_peer(two, one, port).await;
    let (_aim, targets) = aimed(one, two, port);
    let (mut probes, notifier) = follow(targets);

    let mut goodbyes = 0;
    let script = async {
        loop {
            let Message { kind, nonce, .. } = receive(&peer).await;
            if kind == Kind::Question {
                send(&peer, Message { age: 0, ..answer_to(nonce) }).await;
            } else if kind == Kind::Goodbye && nonce != 0 {
                goodbyes += 1;
                let age = if goodbyes <= SLOW_REPLIES { STILL_FORWARDS } else { 0 };
                send(&peer, Message { digest: nonce, age, ..message(Kind::Serves, 0) }).await;
            }
        }
    };
    let departure = async {
        let is_known = |probes: &Probes| matches!(probes.get(&two), Some(Probe::Answered(_)));
        drop(probes.wait_for(is_known).await.expect("the prober is running"));
        notifier.leave().await;
    };
    tokio::select! {
        () = script => {}
        () = departure => {}
    }
    assert!((SLOW_REPLIES + 1..2 * SLOW_REPLIES).contains(&goodbyes), "{goodbyes} notices");
}

#[tokio::test]
async fn a_peer_is_let_go_once_the_tables_lack_it() {
    let ([one, two], port) = two_hosts(3);
    let peer = scripted_peer(two, one, port).await;
    let (_aim, targets) = aimed(one, two, port);

    let inputs = Inputs::new(targets);
    let links = watch::Sender::default().subscribe();
    let hops = watch::Sender::default().subscribe();
    let _prober = start(inputs.clone(), Results::default(), links, hops);
    receive(&peer).await;

    for (nonce, departed, flags) in [(1, vec![], STILL_FORWARDS), (2, vec![two], 0)] {
        inputs.departed.send_replace(departed.into_iter().collect());
        send(&peer, message(Kind::Goodbye, nonce)).await;

        let mut reply = receive(&peer).await;
        while reply.digest != nonce {
            reply = receive(&peer).await;
        }
        assert_eq!(reply.age, flags);
    }
}

#[test]
fn a_pause_of_this_agent_makes_no_peer_silent() {
    let (mut state, now) = answered();
    state.poll_probes(now + 3 * LAPSE, false);
    assert!(matches!(state.status(), Probe::Answered(_)));

    state.poll_probes(state.due(), false);
    assert_eq!(state.status(), Probe::Silent);
}
