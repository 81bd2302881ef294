use super::{Symptom, judge};
use crate::hosts::plan::Scenario;
use crate::hosts::record::{Applied, Connection, Kind, Observed, Outcome, Record, Request};
use crate::time::{Millis, Span};

const END: Millis = 20_000;

/// Both sides serve six clients in turn, each by the same one of three servers, and keep a connection to each server.
fn record(scenario: &str) -> Record {
    let scenario: Scenario = scenario.parse().unwrap();

    let mut steps = Vec::new();
    for step in scenario.steps {
        let end = step.end.map(Span::at);
        steps.push(Applied { action: step.action, start: Span::at(step.start), end });
    }

    let mut observed = Observed::default();
    for (number, time) in (0..END).step_by(100).enumerate() {
        observed.requests.push(Request {
            kind: Kind::Short,
            client: number % 6,
            span: Span::new(time, time + 1),
            pinned_to: None,
            outcome: served(number % 3),
        });
    }
    for server in 0..3 {
        observed.connections.push(Connection {
            kind: Kind::Busy,
            pinned_to: Some(server),
            replies: Span::new(0, END),
            lost: None,
            has_error_reply: false,
        });
    }
    Record { section: scenario.section, steps, reference: observed.clone(), ours: observed }
}

fn served(server: usize) -> Outcome {
    Outcome::Served { server, load: 0 }
}

fn request_at(observed: &mut Observed, time: Millis) -> &mut Request {
    observed.requests.iter_mut().find(|request| request.span.from == time).unwrap()
}

fn fail(observed: &mut Observed, time: Millis, length: Millis) {
    let request = request_at(observed, time);
    request.outcome = Outcome::Failed("closed".into());
    request.span.to = time + length;
}

fn lose(observed: &mut Observed, server: usize, time: Millis) {
    observed.connections[server].replies.to = time - 100;
    observed.connections[server].lost = Some(time);
}

/// Gives a server's requests to another one from `time` on.
fn replace(observed: &mut Observed, server: usize, other: usize, time: Millis) {
    for request in &mut observed.requests {
        if request.span.from >= time && request.server() == Some(server) {
            request.outcome = served(other);
        }
    }
}

fn symptoms(record: &Record) -> Vec<Symptom> {
    let mut symptoms: Vec<Symptom> = judge(record).iter().map(|finding| finding.symptom).collect();
    symptoms.sort();
    symptoms.dedup();
    symptoms
}

#[test]
fn equal_sides_pass() {
    for scenario in ["", "balance=source", "servers=1,1,b maxconn=16; 5 drain s1; 6 ban"] {
        assert_eq!(symptoms(&record(scenario)), []);
    }
}

#[test]
fn a_request_may_fail_only_while_the_references_do() {
    let mut record = record("");
    fail(&mut record.ours, 10_000, 1);
    assert_eq!(symptoms(&record), [Symptom::RequestFailed]);

    fail(&mut record.reference, 7000, 1);
    assert_eq!(symptoms(&record), [Symptom::RequestFailed]);

    fail(&mut record.reference, 9000, 1);
    assert_eq!(symptoms(&record), []);
}

#[test]
fn the_banned_client_excuses_no_other() {
    let mut record = record("; 5 ban");
    fail(&mut record.ours, 10_000, 1);
    fail(&mut record.reference, 10_000, 1);
    request_at(&mut record.reference, 10_000).kind = Kind::Banned;

    assert_eq!(symptoms(&record), [Symptom::RequestFailed]);
}

#[test]
fn a_request_may_race_with_a_crash_but_not_with_an_upgrade() {
    let mut crash = record("; 10.01 crash s1");
    fail(&mut crash.ours, 10_000, 20);
    assert_eq!(symptoms(&crash), []);

    let mut upgrade = record("; 10.01 upgrade");
    fail(&mut upgrade.ours, 10_000, 20);
    assert_eq!(symptoms(&upgrade), [Symptom::RequestFailed]);
}

#[test]
fn a_hang_must_end_about_as_soon_as_the_references() {
    let mut record = record("");
    fail(&mut record.reference, 10_000, 4000);
    fail(&mut record.ours, 10_000, 5000);
    assert_eq!(symptoms(&record), []);

    fail(&mut record.ours, 10_000, 8000);
    assert_eq!(symptoms(&record), [Symptom::Hung]);
}

#[test]
fn a_hang_that_the_masters_failure_cuts_off_counts_until_then() {
    let mut record = record("; 12.55 stop-master");
    request_at(&mut record.ours, 10_000).span.to = 12_100;
    assert_eq!(symptoms(&record), [Symptom::Hung]);

    fail(&mut record.reference, 10_000, 8000);
    assert_eq!(symptoms(&record), []);
}

#[test]
fn a_connection_may_be_lost_only_with_the_references_to_the_same_server() {
    let mut record = record("");
    lose(&mut record.ours, 0, 10_000);
    lose(&mut record.reference, 1, 10_000);
    assert_eq!(symptoms(&record), [Symptom::ConnectionLost]);

    lose(&mut record.reference, 0, 15_000);
    assert_eq!(symptoms(&record), [Symptom::ConnectionLost]);

    lose(&mut record.reference, 0, 11_000);
    assert_eq!(symptoms(&record), []);

    // A quiet client notices that loss later.
    record.reference.connections[0].lost = Some(15_000);
    assert_eq!(symptoms(&record), []);
}

#[test]
fn a_loss_is_not_judged_if_the_reference_had_no_such_connection() {
    let mut record = record("");
    lose(&mut record.ours, 0, 10_000);
    record.reference.connections.remove(0);

    assert_eq!(symptoms(&record), []);
}

#[test]
fn a_sticky_client_may_move_only_with_the_references() {
    for scenario in ["balance=source", "balance=stick"] {
        let mut record = record(scenario);
        replace(&mut record.ours, 0, 1, 10_000);
        assert_eq!(symptoms(&record), [Symptom::StickyMoved]);

        replace(&mut record.reference, 0, 2, 11_000);
        assert_eq!(symptoms(&record), []);
    }
}

#[test]
fn a_move_from_another_server_excuses_only_at_a_reload() {
    for (step, expected) in [("crash s2", &[Symptom::StickyMoved][..]), ("reload", &[])] {
        let mut record = record(&format!("balance=stick; 10 {step}"));
        replace(&mut record.reference, 1, 2, 10_000);
        replace(&mut record.ours, 0, 2, 10_000);
        assert_eq!(symptoms(&record), expected);
    }
}

#[test]
fn a_queue_may_time_out_if_only_the_reference_has_lost_its_stick_table() {
    let mut record = record("balance=stick maxconn=16; 10 reload");
    fail(&mut record.ours, 15_000, 1000);
    assert_eq!(symptoms(&record), [Symptom::RequestFailed]);

    replace(&mut record.reference, 0, 1, 10_000);
    assert_eq!(symptoms(&record), []);

    fail(&mut record.ours, 16_000, 1);
    assert_eq!(symptoms(&record), [Symptom::RequestFailed]);
}

#[test]
fn a_client_may_stay_on_an_unchecked_server_if_only_the_reference_has_lost_its_stick_table() {
    let failed = &[Symptom::RequestFailed][..];
    for (scenario, expected) in [
        ("check=none retries=0; 9 refuse s1", &[][..]),
        ("check=none retries=0; 9 refuse s3", failed),
        ("check=tcp retries=0; 9 refuse s1", failed),
        ("check=none retries=3 redispatch=yes; 9 refuse s1", failed),
    ] {
        let mut record = record(&format!("balance=stick {scenario}; 10 reload"));
        // This client is on s1.
        fail(&mut record.ours, 15_000, 1);
        assert_eq!(symptoms(&record), failed);

        replace(&mut record.reference, 0, 1, 10_000);
        assert_eq!(symptoms(&record), expected, "{scenario}");
    }
}

#[test]
fn a_sticky_client_may_leave_a_server_after_two_failed_checks() {
    for (time, expected) in [(10_200, &[Symptom::StickyMoved][..]), (11_100, &[])] {
        let mut record = record("balance=stick check=http; 10 fail-check s1");
        replace(&mut record.ours, 0, 1, time);
        assert_eq!(symptoms(&record), expected);
    }
}

#[test]
fn a_server_may_fail_again_before_the_reference_has_taken_it_back() {
    let mut record = record("balance=leastconn check=tcp; 3+6 refuse s1; 10 crash s1");
    fail(&mut record.ours, 10_500, 1);
    assert_eq!(symptoms(&record), [Symptom::RequestFailed]);

    replace(&mut record.reference, 0, 1, 3000);
    assert_eq!(symptoms(&record), []);
}

#[test]
fn round_robin_must_give_the_references_shares() {
    for (scenario, expected) in [("", &[Symptom::Uneven][..]), ("balance=leastconn", &[])] {
        let mut record = record(scenario);
        replace(&mut record.ours, 0, 1, 10_000);
        assert_eq!(symptoms(&record), expected);
    }
}

#[test]
fn a_withdrawn_server_must_get_no_requests_once_the_references_gets_none() {
    for step in ["drain s1", "disable s1", "fail-check s1", "set servers=-,1,1"] {
        let mut record = record(&format!("balance=leastconn; 10 {step}"));
        replace(&mut record.reference, 0, 1, 10_000);
        assert_eq!(symptoms(&record), [Symptom::WrongServer]);

        replace(&mut record.ours, 0, 2, 11_000);
        assert_eq!(symptoms(&record), []);
    }
}

#[test]
fn a_removed_server_may_be_used_until_the_reload_has_ended() {
    let mut record = record("balance=leastconn; 10 set servers=-,1,1; 10 reload");
    replace(&mut record.reference, 0, 1, 5000);
    replace(&mut record.ours, 0, 1, 10_300);
    assert_eq!(symptoms(&record), [Symptom::WrongServer]);

    record.steps[1].start.to = 10_300;
    assert_eq!(symptoms(&record), []);
}

#[test]
fn a_retry_may_reach_a_server_that_was_enabled_meanwhile() {
    let mut record = record("balance=leastconn; 5+7 disable s1");
    replace(&mut record.reference, 0, 1, 5000);
    replace(&mut record.ours, 0, 1, 5000);
    request_at(&mut record.ours, 11_000).outcome = served(0);
    assert_eq!(symptoms(&record), [Symptom::WrongServer]);

    request_at(&mut record.ours, 11_000).span.to = 12_000;
    assert_eq!(symptoms(&record), []);
}

#[test]
fn long_connections_count_towards_the_references_maxconn() {
    let mut record = record("maxconn=16");
    fail(&mut record.ours, 10_000, 1000);
    request_at(&mut record.reference, 10_000).outcome = Outcome::Served { server: 0, load: 15 };
    assert_eq!(symptoms(&record), [Symptom::RequestFailed]);

    request_at(&mut record.reference, 10_000).outcome = Outcome::Served { server: 0, load: 16 };
    assert_eq!(symptoms(&record), []);
}

#[test]
fn a_queue_that_is_full_at_a_reload_may_stay_longer_than_the_references() {
    let mut record = record("maxconn=16 queue=5; 6 reload");
    fail(&mut record.ours, 10_000, 5000);
    fail(&mut record.reference, 2000, 5000);
    assert_eq!(symptoms(&record), [Symptom::RequestFailed, Symptom::Hung]);

    fail(&mut record.ours, 2000, 5000);
    assert_eq!(symptoms(&record), []);

    fail(&mut record.ours, 14_000, 5000);
    assert_eq!(symptoms(&record), [Symptom::RequestFailed, Symptom::Hung]);
}

#[test]
fn a_source_hash_may_return_a_client_to_a_recovered_server() {
    let mut recovered = record("balance=source; 2+5 drain s3");
    let mut healthy = record("balance=source");
    for record in [&mut recovered, &mut healthy] {
        for request in &mut record.ours.requests {
            if request.client == 0 && request.span.from >= 8000 {
                request.outcome = served(2);
            }
        }
    }

    assert_eq!(symptoms(&recovered), []);
    assert_eq!(symptoms(&healthy), [Symptom::StickyMoved]);
}

#[test]
fn an_http_connection_from_during_an_upgrade_may_end_with_a_reply() {
    let mut record = record("mode=http; 10 upgrade");
    record.steps[0].start.to = 10_500;
    record.ours.connections[0].replies.from = 10_200;
    lose(&mut record.ours, 0, 13_001);
    assert_eq!(symptoms(&record), [Symptom::ConnectionLost]);

    request_at(&mut record.ours, 13_000).kind = Kind::Busy;
    assert_eq!(symptoms(&record), []);
}

#[test]
fn a_former_masters_queue_may_double_the_load() {
    let mut record = record("maxconn=16; 2+3 stop-master");
    fail(&mut record.ours, 5100, 8000);
    request_at(&mut record.ours, 12_000).outcome = Outcome::Served { server: 0, load: 32 };
    assert_eq!(symptoms(&record), [Symptom::Overloaded]);

    request_at(&mut record.ours, 5100).kind = Kind::Burst;
    assert_eq!(symptoms(&record), []);

    request_at(&mut record.ours, 12_000).outcome = Outcome::Served { server: 0, load: 33 };
    assert_eq!(symptoms(&record), [Symptom::Overloaded]);
}

#[test]
fn a_server_may_exceed_maxconn_only_if_the_references_does() {
    let mut record = record("maxconn=16");
    request_at(&mut record.ours, 9000).outcome = Outcome::Served { server: 0, load: 17 };
    assert_eq!(symptoms(&record), [Symptom::Overloaded]);

    request_at(&mut record.reference, 9000).outcome = Outcome::Served { server: 0, load: 20 };
    assert_eq!(symptoms(&record), []);
}

#[test]
fn a_banned_client_must_not_be_served() {
    let mut record = record("; 5 ban");
    request_at(&mut record.ours, 10_000).kind = Kind::Banned;
    request_at(&mut record.reference, 10_000).kind = Kind::Banned;
    fail(&mut record.reference, 10_000, 1);
    assert_eq!(symptoms(&record), [Symptom::Admitted]);

    fail(&mut record.ours, 10_000, 1);
    assert_eq!(symptoms(&record), []);
}
