use std::time::Duration;

use tokio::time::Instant;

use super::{FIRST_TIMEOUT, Segment, Step, TcpTest};

const MINUTE: Duration = Duration::from_secs(60);

/// Runs the test on a network without delay, and returns all that was sent.
fn run(test: &mut TcpTest, time: Duration, mut carries: impl FnMut(Segment) -> bool) -> Vec<Step> {
    let end = test.due + time;
    let mut sent = Vec::new();
    while test.due <= end {
        let now = test.due;
        for segment in test.poll(now, 1) {
            sent.push(segment.step);
            if carries(segment) {
                test.record_answer(now, segment.nonce());
            }
        }
    }
    sent
}

fn drops_acks(segment: Segment) -> bool {
    segment.step != Step::Ack
}

#[test]
fn a_plain_network_passes_at_once_and_sees_no_syn_ack() {
    let mut test = TcpTest::new(Instant::now());
    run(&mut test, Duration::ZERO, |_| true);
    assert!(!test.awaits_first_result() && !test.is_blocked());

    assert!(!run(&mut test, MINUTE, |_| true).contains(&Step::SynRequestingSynAck));
}

#[test]
fn a_stateful_firewall_is_found_before_the_peer_is_used() {
    let mut test = TcpTest::new(Instant::now());
    while test.awaits_first_result() {
        run(&mut test, Duration::ZERO, drops_acks);
    }
    assert!(test.is_blocked());

    run(&mut test, Duration::ZERO, |_| true);
    assert!(test.is_blocked(), "one success has reopened the path");
    run(&mut test, MINUTE, |_| true);
    assert!(!test.is_blocked());
}

#[test]
fn a_firewall_that_sees_both_hosts_blocks_nothing() {
    let mut test = TcpTest::new(Instant::now());
    let mut established = None;
    run(&mut test, MINUTE, |segment| {
        if segment.step == Step::SynRequestingSynAck {
            established = Some(segment.attempt_id);
        }
        segment.step != Step::Ack || established == Some(segment.attempt_id)
    });
    assert!(!test.is_blocked());
}

#[test]
fn a_peer_that_never_answers_keeps_its_last_result() {
    let mut test = TcpTest::new(Instant::now());
    run(&mut test, FIRST_TIMEOUT, |_| false);
    assert!(!test.awaits_first_result());

    let sent = run(&mut test, MINUTE, |_| false);
    assert!(!test.is_blocked() && sent.len() < 20, "{sent:?}");

    run(&mut test, MINUTE, drops_acks);
    run(&mut test, MINUTE, |_| false);
    assert!(test.is_blocked());
}
