use super::*;
use crate::plan::Mode;
use crate::plan::sequence::{Family, Node, Place, Sequence};
use crate::plan::surroundings::Surroundings;
use crate::record::{AddressEvent, Change, Exchange, Outage, PodId, Reply, Traffic};

const STEADY: &str = "0000000000";
const DENIED: &str = "xxxxxxxxxx";

/// A record of Pod 0 on n1 and further `steps`. Each side has one flow, with a character for each
/// second: the Pod that answered, `x` for an error or `-` for nothing.
fn record(steps: &str, traffic: Traffic, ours: &str, reference: &str) -> Record {
    let sequence: Sequence = format!("link/v4; 0 start n1/a blue; {steps}").parse().unwrap();
    let target = sequence.scenario.targets().pop_first().unwrap();

    let mut changes = Vec::new();
    for (planned, state) in sequence.scenario.states() {
        changes.push(Change { planned, applied: Span::at(planned), state });
    }
    let mut outages = Vec::new();
    for step in sequence.faults {
        let span = Span::new(step.at, step.end());
        outages.push(Outage { fault: step.action, length: span.length(), span, proxy_backoff: 0 });
    }

    Record {
        mode: Mode::Tc,
        surroundings: Surroundings::default(),
        scenario: 0,
        span: Span::new(0, 1000 * (reference.len() as Millis - 1)),
        is_strict: false,
        has_capped_backoff: true,
        shares_lease_with_proxy: false,
        longest_pause: 0,
        changes,
        outages,
        address_events: Vec::new(),
        ours: vec![Flow { target, traffic, exchanges: exchanges(ours) }],
        reference: vec![Flow { target, traffic, exchanges: exchanges(reference) }],
        undiagnosed: Vec::new(),
    }
}

fn exchanges(text: &str) -> Vec<Exchange> {
    let mut exchanges = Vec::new();
    for (second, character) in (0..).zip(text.bytes()) {
        let outcome = match character {
            b'-' => continue,
            b'x' => Err("ConnectionReset".to_owned()),
            digit => {
                let pod = PodId { scenario: 0, serial: digit - b'0' };
                Ok(Reply { pod, is_masqueraded: false })
            }
        };
        exchanges.push(Exchange { span: Span::at(1000 * second), outcome });
    }
    exchanges
}

fn summary(record: &Record) -> Vec<(Symptom, Class)> {
    let mut all: Vec<_> = judge(record).iter().map(|it| (it.symptom, it.class)).collect();
    all.dedup();
    all
}

fn verdict(steps: &str, traffic: Traffic, ours: &str, reference: &str) -> Vec<(Symptom, Class)> {
    summary(&record(steps, traffic, ours, reference))
}

#[test]
fn a_reset_fails_only_if_the_reference_keeps_its_connection() {
    let steps = "2+2 unready n1/a";
    let lost = [(Symptom::TcpLost, Class::Failure)];
    assert_eq!(verdict(steps, Traffic::BusyTcp, "000x", STEADY), lost);
    assert_eq!(verdict(steps, Traffic::BusyTcp, "000x", "0000x-----"), []);
}

#[test]
fn a_connection_may_end_with_its_pod() {
    assert_eq!(verdict("0 scale 2; 2.5 crash n1/a", Traffic::BusyTcp, "000x", "1111111111"), []);
}

#[test]
fn only_a_pod_in_the_same_condition_is_comparable() {
    let alike = verdict("0 scale 2", Traffic::BusyTcp, "000x", "1111111111");
    let unlike = verdict("0 scale 2; 2 unready n1/a", Traffic::BusyTcp, "000x", "1111111111");
    assert_eq!(alike, [(Symptom::TcpLost, Class::Failure)]);
    assert_eq!(unlike, [(Symptom::TcpLost, Class::Uncompared)]);
}

#[test]
fn stalls_and_hangs_are_found() {
    let stalled = verdict("2 scale 2", Traffic::BusyTcp, "00-----000", STEADY);
    let hung = verdict("2 scale 2", Traffic::IdleTcp, "0", STEADY);
    assert_eq!(stalled, [(Symptom::Stalled, Class::Timing)]);
    assert_eq!(hung, [(Symptom::Hung, Class::Timing)]);
}

#[test]
fn a_udp_session_moves_only_when_its_pod_stops_serving() {
    let ours = "0001111111";
    let moved = [(Symptom::UdpMoved, Class::Failure)];
    assert_eq!(verdict("2 scale 2; 2 terminate n1/a", Traffic::BusyUdp, ours, STEADY), moved);
    assert_eq!(verdict("2 scale 2; 2+1 unready n1/a", Traffic::BusyUdp, ours, STEADY), []);
}

#[test]
fn only_a_new_udp_session_may_leave_a_silent_node() {
    let new = verdict("0 scale 2; 1+1 silence n1", Traffic::BusyUdp, "0010000000", STEADY);
    let reported = verdict("0 scale 2; 6+1 silence n1", Traffic::BusyUdp, "0000000100", STEADY);
    assert_eq!(new, [(Symptom::UdpMoved, Class::Listed(Difference::NewSession))]);
    assert_eq!(reported, [(Symptom::UdpMoved, Class::Failure)]);
}

#[test]
fn a_udp_session_that_had_to_move_must_settle() {
    let steps = "0 scale 2; 1+0.5 unready n1/a";
    let moved = [(Symptom::UdpMoved, Class::Failure)];
    assert_eq!(verdict(steps, Traffic::BusyUdp, "0010000000", STEADY), []);
    assert_eq!(verdict(steps, Traffic::BusyUdp, "0011111110", STEADY), moved);
}

#[test]
fn datagrams_stay_within_their_service() {
    let reselect = "0 start n1/b green; 2 set selector=green";
    let stale = verdict(reselect, Traffic::BusyUdp, STEADY, "0001111111");
    let foreign = verdict("2 start n1/a green", Traffic::QuietUdp, "0------1-1", "0---------");
    assert_eq!(stale, [(Symptom::StalePod, Class::Timing)]);
    assert_eq!(foreign, [(Symptom::ForeignPod, Class::Timing)]);
}

#[test]
fn only_kube_proxy_may_lead_an_unanswered_port_to_the_next_pod_at_that_address() {
    let steps = "1+0 crash n1/a; 5 start n1/a green";
    let mut record = record(steps, Traffic::FixedPortTcp, "0xxxxxxx1-", "0xxxxxxxx-");
    assert_eq!(summary(&record), [(Symptom::ForeignPod, Class::Timing)]);

    record.mode = Mode::NoBpf;
    assert_eq!(summary(&record), [(Symptom::ForeignPod, Class::Uncompared)]);
}

#[test]
fn requests_recover_within_the_margin() {
    let steps = "1+1 unready n1/a";
    let late = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(verdict(steps, Traffic::TcpRequests, "0xxxx00000", "0x00000000"), []);
    assert_eq!(verdict(steps, Traffic::TcpRequests, "0xxxxxx000", "0x00000000"), late);
    assert_eq!(verdict("2 scale 2", Traffic::UdpRequests, "00x0000000", STEADY), late);
}

#[test]
fn only_with_announce_only_must_a_udp_session_outlast_its_service() {
    let steps = "0 start n2/a blue; 2+3 set deleted=true";
    let announced = format!("0 set announce-only=true; {steps}");
    let moved = (Symptom::UdpMoved, Class::Failure);

    assert!(!verdict(steps, Traffic::BusyUdp, "000---1111", STEADY).contains(&moved));
    assert!(verdict(&announced, Traffic::BusyUdp, "000---1111", STEADY).contains(&moved));
}

fn strict_verdict(steps: &str, ours: &str, reference: &str) -> Vec<(Symptom, Class)> {
    let mut record = record(steps, Traffic::TcpRequests, ours, reference);
    record.is_strict = true;
    summary(&record)
}

#[test]
fn a_strict_run_gives_a_table_one_second_and_a_new_address_the_margin() {
    let late = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(strict_verdict("1+1.5 unready n1/a", "0xxx000000", STEADY), []);
    assert_eq!(strict_verdict("1+1.5 unready n1/a", "0xxxx00000", STEADY), late);
    assert_eq!(strict_verdict("1+1.5 set deleted=true", "0xxxxx0000", STEADY), []);
    assert_eq!(strict_verdict("1+1.5 set deleted=true", "0xxxxxxx00", STEADY), late);
}

#[test]
fn in_a_strict_run_the_reference_excuses_only_kube_proxy() {
    let late = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(strict_verdict("2 scale 2", "00000x0000", DENIED), late);
    assert_eq!(strict_verdict("0 set announce-only=true", "00000x0000", DENIED), []);
}

#[test]
fn a_silent_nodes_old_tables_excuse_nothing_until_it_returns() {
    let steps = "0 start n2/a blue; 0 start n3/a blue; 2+0 terminate n2/a; 1+8 silence n1";
    let late = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(strict_verdict(steps, "0xxx22x22222", STEADY), late);
    assert_eq!(strict_verdict(steps, "0xxx222222x2", STEADY), []);
}

#[test]
fn requests_avoid_a_silent_node_although_the_reference_fails() {
    let steps = "0 scale 2; 0.5 set label=changed; 1+8 silence n1";
    let late = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(verdict(steps, Traffic::TcpRequests, "0xx1111111", "0xxxxxxxx0"), []);
    assert_eq!(verdict(steps, Traffic::TcpRequests, "0xxxxx1111", "0xxxxxxxx0"), late);
}

#[test]
fn affinity_briefly_holds_only_the_clients_of_the_silent_node() {
    let steps = "0 scale 2; 0.5 set sessionAffinity=10800; 1+8 silence n1";
    let late = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(verdict(steps, Traffic::TcpRequests, "0xxxxx1111", "0xxxxxxxx0"), []);
    assert_eq!(verdict(steps, Traffic::TcpRequests, "0xxxxxxx11", "0xxxxxxxx0"), late);
    assert_eq!(verdict(steps, Traffic::TcpRequests, "1xxxxx1111", "0xxxxxxxx0"), late);
}

#[test]
fn a_lone_silence_may_cost_a_second_even_if_the_address_moves_later() {
    let steps = "0 scale 2; 1.1+8 silence n1";
    assert_eq!(verdict(steps, Traffic::UdpRequests, "00x1111111", "00xxxxxxxx"), []);

    let mut slow = record(steps, Traffic::UdpRequests, "00xx111111", "00xxxxxxxx");
    let ownership = Ownership::MovedFrom(Node::N1);
    slow.address_events.push(AddressEvent { address: 0, family: Family::V4, at: 3500, ownership });
    assert_eq!(summary(&slow), [(Symptom::RequestFailed, Class::Timing)]);
}

#[test]
fn only_an_earlier_fault_of_an_agent_slows_a_failover() {
    let ours = "0000000xxxxx111111111111";
    let reference = "0000000xxxxxxxxx00000000";
    let before = "0 scale 2; 1+0 kill-agent n3; 7+8 silence n1";
    let after = "0 scale 2; 7+8 silence n1; 22+0 kill-agent n3";

    let late = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(verdict(before, Traffic::UdpRequests, ours, reference), []);
    assert_eq!(verdict(after, Traffic::UdpRequests, ours, reference), late);
}

#[test]
fn the_excused_share_counts_requests_that_have_succeeded() {
    let mut excuses = Excuses::default();
    excuses.add(&record("0 scale 2", Traffic::UdpRequests, STEADY, STEADY));
    assert_eq!(excuses.to_string(), "0% of 10 requests");

    excuses.add(&record("0+20 loss n1", Traffic::UdpRequests, STEADY, STEADY));
    assert_eq!(excuses.to_string(), "50% of 20 requests, 50% in a fault's bound");

    assert_eq!(excuses.own_percent(), 50);

    // No load balancer reaches the only Pod.
    excuses.add(&record("0+20 silence n1", Traffic::UdpRequests, STEADY, STEADY));
    assert_eq!(excuses.requests, 20);
}

fn with_owner(mut record: Record, owner: Node) -> Record {
    let ownership = Ownership::HeldBy(owner);
    record.address_events.push(AddressEvent {
        address: 0,
        family: Family::V4,
        at: -2000,
        ownership,
    });
    record
}

#[test]
fn a_fault_of_a_node_without_address_pod_or_client_excuses_nothing() {
    let record = record("3+2 silence n3", Traffic::UdpRequests, "000x000000", STEADY);
    let failed = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(summary(&with_owner(record.clone(), Node::N3)), []);
    assert_eq!(summary(&with_owner(record, Node::N2)), failed);
}

#[test]
fn only_a_silent_owner_has_the_failover_delay() {
    let steps = "0 scale 2; 0.5 set label=changed; 1+8 silence n1";
    let mut record = record(steps, Traffic::UdpRequests, "0xxxxx1111", "0xxxxxxxx0");
    record.shares_lease_with_proxy = true;

    let late = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(summary(&with_owner(record.clone(), Node::N1)), []);
    assert_eq!(summary(&with_owner(record, Node::N3)), late);
}

#[test]
fn only_the_owners_reboot_ends_connections_to_other_nodes() {
    let mut record = record("1+2 reboot n2", Traffic::BusyTcp, "00--x", STEADY);
    record.outages[0].span.to = 5000;

    let listed = [(Symptom::TcpLost, Class::Listed(Difference::DeadNode))];
    let lost = [(Symptom::TcpLost, Class::Failure)];
    assert_eq!(summary(&with_owner(record.clone(), Node::N2)), listed);
    assert_eq!(summary(&with_owner(record.clone(), Node::N3)), lost);
    assert_eq!(summary(&record), lost);
}

#[test]
fn a_fixed_port_waits_only_for_the_node_of_its_udp_session() {
    let steps = "0 scale 2; 1+8 silence n1";
    let late = [(Symptom::RequestFailed, Class::Timing)];
    assert_eq!(verdict(steps, Traffic::FixedPortUdp, "0xxxxxxxx0", STEADY), []);
    assert_eq!(verdict(steps, Traffic::FixedPortUdp, "1xxxxxxxx1", STEADY), late);
    assert_eq!(verdict(steps, Traffic::FixedPortTcp, "0xxxxxxxx0", STEADY), late);
}

#[test]
fn the_only_pods_connections_are_not_reset() {
    let steps = "1+21 silence n1";
    let waits = "00---------------------00";
    let lost = [(Symptom::TcpLost, Class::Failure)];
    assert_eq!(verdict(steps, Traffic::BusyTcp, waits, waits), []);
    assert_eq!(verdict(steps, Traffic::BusyTcp, "00--------------x", waits), lost);
}

#[test]
fn a_silent_nodes_connections_are_reset_neither_early_nor_late() {
    let steps = "0 scale 2; 1+21 silence n1";
    let waits = "00---------------------00";
    let early = verdict(steps, Traffic::BusyTcp, "00--x", waits);
    let punctual = verdict(steps, Traffic::BusyTcp, "00--------------x", waits);
    let late = verdict(steps, Traffic::BusyTcp, waits, waits);

    assert_eq!(early, [(Symptom::TcpLost, Class::Failure)]);
    assert_eq!(punctual, [(Symptom::TcpLost, Class::Listed(Difference::DeadNode))]);
    assert_eq!(late, [(Symptom::NotReset, Class::Timing)]);
}

#[test]
fn a_false_failover_needs_an_observed_move_and_a_proxied_connection() {
    let mut record = record("2+0.7 silence n2", Traffic::BusyTcp, "000x", STEADY);
    record.mode = Mode::NoBpf;
    assert_eq!(summary(&record), [(Symptom::TcpLost, Class::Failure)]);

    let ownership = Ownership::MovedFrom(Node::N2);
    record.address_events.push(AddressEvent {
        address: 0,
        family: Family::V4,
        at: 2400,
        ownership,
    });
    assert_eq!(summary(&record), [(Symptom::TcpLost, Class::FalseFailover)]);

    record.mode = Mode::Tc;
    assert_eq!(summary(&record), [(Symptom::TcpLost, Class::Failure)]);
}

#[test]
fn an_address_may_leave_an_unready_local_pod_but_not_a_terminating_one() {
    let cases = [("unready", Class::Listed(Difference::Failover)), ("terminate", Class::Timing)];
    for (operation, expected) in cases {
        let steps = format!("0 set externalTrafficPolicy=Local; 0 scale 2; 1 {operation} n1/a");
        let mut record = record(&steps, Traffic::BusyTcp, "0000000x", STEADY);
        record.mode = Mode::NoBpfElection;
        record.address_events.push(AddressEvent {
            address: 0,
            family: Family::V4,
            at: 6500,
            ownership: Ownership::MovedFrom(Node::N1),
        });

        assert_eq!(summary(&record), [(Symptom::TcpLost, expected)], "{operation}");
    }
}

/// Like `record`, for the banned client under ufw. `link` is what the reference answers the client on the link.
fn banned_record(steps: &str, ours: &str, reference: &str, link: &str) -> Record {
    let mut record = record(steps, Traffic::TcpRequests, ours, reference);
    record.surroundings = "ufw".parse().unwrap();

    let witness = Flow { exchanges: exchanges(link), ..record.reference[0].clone() };
    record.reference.push(witness);
    record.reference[0].target.client.place = Place::Banned;
    record.ours[0].target.client.place = Place::Banned;
    record
}

#[test]
fn nobody_gets_in_whom_the_reference_keeps_out() {
    let served_once = banned_record("2 scale 2", "xxxx0xxxxx", DENIED, STEADY);
    let served_by_both = banned_record("2 scale 2", STEADY, STEADY, STEADY);
    let broken_reference = banned_record("2 scale 2", STEADY, DENIED, DENIED);

    assert_eq!(summary(&served_once), [(Symptom::FirewallBypassed, Class::Failure)]);
    assert_eq!(summary(&served_by_both), []);
    assert_eq!(summary(&broken_reference), [(Symptom::FirewallBypassed, Class::Uncompared)]);
}

#[test]
fn a_firewall_excuses_only_the_failures_of_clients_that_the_reference_denies() {
    let denied = banned_record("0 scale 2; 1+8 silence n1", DENIED, DENIED, STEADY);
    assert_eq!(summary(&denied), []);
    assert_eq!(lasting_failures(&denied), []);

    let admitted = banned_record("2 scale 2", DENIED, STEADY, STEADY);
    assert_eq!(summary(&admitted), [(Symptom::RequestFailed, Class::Timing)]);
}

#[test]
fn doctor_is_asked_about_lasting_failures_only() {
    let lasting = record("2 scale 0", Traffic::TcpRequests, "00xxxxxxxx", STEADY);
    let recovered = record("2+5 scale 0", Traffic::TcpRequests, "00xxxxxx11", STEADY);
    assert_eq!(lasting_failures(&lasting).len(), 1);
    assert_eq!(lasting_failures(&recovered), []);
}
