use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_common::handshake::Handshakes;
use kube_vip_quorum::transport::MAX_APP_MESSAGE;
use tokio::time::Instant;

use super::counts::{Behaviour, Counts};
use super::fault::Rule;
use super::report::{Amount, Evidence, Report, Traffic};
use super::schedule::{Reason, Schedule};
use super::{Fault, Inputs, Port, Verdict, Verdicts};
use crate::config::{Config, ServicePorts};
use crate::plan::{Backend, DataPlane, ForwardingPath, Frontend};
use crate::sources::links::Links;
use crate::view::View;

const HOSTS: [&str; 4] = ["n0", "n1", "n2", "n3"];
pub(super) const REFUSED: Verdict = Verdict::Fails(Fault::Refused);

pub(super) fn port() -> Port {
    Port::Tcp(([10, 0, 0, 9], 80).into())
}

pub(super) fn address(host: usize) -> SocketAddr {
    ([10, 0, 1, host as u8], 8080).into()
}

pub(super) fn view() -> View {
    let text = "localPeer: {id: n0, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.9\n";
    let config = Arc::new(Config::parse(text, "test", "n0").unwrap());
    View::beginning(config, ServicePorts::default(), Links::new())
}

/// As n0 sees a frontend with a backend on each host.
pub(super) fn inputs() -> Inputs {
    let backend = |(index, host): (usize, &str)| {
        let path = if index == 0 { ForwardingPath::Here } else { ForwardingPath::Peer };
        (address(index), Backend::new(Some(host.into()), 1, path))
    };
    let backends = HOSTS.into_iter().enumerate().map(backend).collect();
    let frontends = [(port().key(), Arc::new(Frontend { backends, ..Frontend::default() }))].into();
    Inputs::new(&view(), &DataPlane { frontends, ..DataPlane::default() }, true)
}

/// The backends that are excluded after reports of the form (reporting host, backend, verdict).
fn excluded<V: Clone + Into<Evidence>>(
    has_alarm: bool,
    verdicts: &[(usize, usize, V)],
) -> Vec<usize> {
    let report = |(host, backend, verdict): &(usize, usize, V)| {
        let verdicts = vec![((port(), address(*backend)), verdict.clone().into())];
        (
            HOSTS[*host],
            Report { verdicts, alarms: Vec::from_iter(has_alarm.then(port)), ..Report::default() },
        )
    };
    let (inputs, reports): (_, Vec<_>) = (inputs(), verdicts.iter().map(report).collect());
    let frontends =
        Verdicts::merge(&inputs, reports.iter().map(|(host, it)| (*host, it))).apply(&inputs);
    (0..HOSTS.len())
        .filter(|it| frontends[&port().key()].backends[&address(*it)].excluded)
        .collect()
}

#[test]
fn exclusion_needs_failing_clients_and_a_backend_that_passes_the_same_probe() {
    assert_eq!(excluded(true, &[(1, 1, REFUSED), (2, 2, Verdict::Listens)]), [1]);
    assert!(excluded(false, &[(1, 1, REFUSED), (2, 2, Verdict::Listens)]).is_empty());
    assert!(excluded(true, &[(1, 1, REFUSED)]).is_empty());
    let dropped = || (1, 1, Verdict::Fails(Fault::Lost));
    assert!(excluded(true, &[dropped(), (2, 2, Verdict::Listens)]).is_empty());
    assert_eq!(excluded(true, &[dropped(), (2, 2, Verdict::Works)]), [1]);
}

#[test]
fn a_possible_policy_is_a_fault_if_it_stops_the_clients_of_only_one_backend() {
    let restricted = |traffic| Evidence { traffic, ..Verdict::Restricted(Fault::Policy).into() };
    let failing =
        || restricted(Some(Traffic::Unanswered { amount: Amount::Many, has_real_clients: true }));
    let working = || Evidence::from(Verdict::Works);
    assert_eq!(excluded(true, &[(1, 1, failing()), (2, 2, working())]), [1]);
    assert!(excluded(true, &[(1, 1, failing()), (2, 2, failing())]).is_empty());
    assert!(excluded(true, &[(1, 1, restricted(None)), (2, 2, working())]).is_empty());
}

#[test]
fn at_most_half_are_excluded_regardless_of_report_order() {
    const SILENT: Verdict = Verdict::Fails(Fault::Silent);
    let mut reports = [(0, 0, Verdict::Works), (1, 1, SILENT), (2, 2, SILENT), (3, 3, SILENT)];
    for _ in 0..reports.len() {
        reports.rotate_left(1);
        assert_eq!(excluded(true, &reports), [1, 2]);
    }
}

#[test]
fn a_host_cannot_judge_the_backend_of_another() {
    assert!(excluded(true, &[(3, 1, REFUSED), (2, 2, Verdict::Works)]).is_empty());
}

#[test]
fn a_long_report_is_cut_to_one_message() {
    let report = Report {
        verdicts: vec![((port(), address(0)), REFUSED.into()); 5000],
        ..Report::default()
    };
    let json = report.encode();
    assert!(json.len() < MAX_APP_MESSAGE);
    assert!(serde_json::from_slice::<Report>(&json).unwrap().verdicts.len() > 400);
}

#[test]
fn a_failing_backend_is_probed_until_it_answers_a_probe_or_a_client() {
    let inputs = inputs();
    let mut schedule = Schedule::default();
    let mut now = Instant::now();
    let backend = inputs.backends(port())[&address(0)];
    schedule.request_probes(port(), backend, Reason::ClientsFail(Behaviour::Refuses), now);
    assert!(schedule.evidence_for_report().is_empty());
    for _ in 0..100 {
        assert_eq!(schedule.take_due_connect_probes(8).len(), 1);
        schedule.finish_connect_probe((port(), address(0)), Err(Fault::Refused), now);
        now += Duration::from_secs(61);
        schedule.prune_entries_and_retry_probes(&inputs, now);
    }
    schedule.clear_failures(|_| true, now);
    schedule.prune_entries_and_retry_probes(&inputs, now);
    assert!(schedule.evidence_for_report().is_empty());
}

/// A backend that refuses one client, and every probe.
struct ClosedPort {
    inputs: Inputs,
    schedule: Schedule,
    now: Instant,
    is_excluded: bool,
}

impl ClosedPort {
    fn new(is_excluded: bool) -> Self {
        let mut closed = Self {
            inputs: inputs(),
            schedule: Schedule::default(),
            now: Instant::now(),
            is_excluded,
        };
        closed.request(Reason::ClientsFail(Behaviour::Refuses));
        closed
    }

    fn request(&mut self, reason: Reason) {
        let backend = self.inputs.backends(port())[&address(0)];
        self.schedule.request_probes(port(), backend, reason, self.now);
    }

    fn probes_in(&mut self, seconds: u32) -> usize {
        let mut probes = 0;
        for _ in 0..4 * seconds {
            self.schedule.expire_client_failures(|_| self.is_excluded, self.now);
            self.schedule.prune_entries_and_retry_probes(&self.inputs, self.now);
            probes += self.schedule.take_due_connect_probes(8).len();
            self.schedule.finish_connect_probe((port(), address(0)), Err(Fault::Refused), self.now);
            self.now += Duration::from_millis(250);
        }
        probes
    }
}

#[test]
fn the_probes_of_a_closed_port_slow_down_and_end() {
    let mut closed = ClosedPort::new(false);
    assert!(closed.probes_in(2) >= 4);
    closed.probes_in(43);
    assert!(closed.probes_in(15) <= 1);

    // A peer's alarm, which lasts a little longer, does not renew this one.
    closed.probes_in(530);
    for _ in 0..20 {
        closed.request(Reason::SiblingFails { needs_trace: false });
        closed.probes_in(1);
    }
    assert_eq!(closed.probes_in(120), 0);
    assert!(closed.schedule.evidence_for_report().is_empty());
}

#[test]
fn an_excluded_backend_is_probed_each_minute_and_at_once_when_another_fails() {
    let mut closed = ClosedPort::new(true);
    closed.probes_in(3600);
    assert!((9..=10).contains(&closed.probes_in(600)));

    closed.schedule.reset_backoff(port(), closed.now);
    assert!(closed.probes_in(1) >= 2);
}

/// Feeds increments of opened, answered, completed and refused to counters that are about to wrap.
fn count(increments: &[[u32; 4]]) -> (Vec<Option<Behaviour>>, [u64; 4]) {
    let backend = port().backend_address(address(0));
    let mut counts = Counts::default();
    let mut raw = Handshakes::default();
    let mut read = |increments: &[u32; 4]| {
        let fields = [&mut raw.opened, &mut raw.answered, &mut raw.completed, &mut raw.refused];
        fields.into_iter().zip(increments).for_each(|(field, it)| *field = field.wrapping_add(*it));
        counts.update(vec![(1, raw)], |_| Some(backend), false, Instant::now()).remove(&backend)
    };
    assert_eq!(read(&[u32::MAX - 1; 4]), None);
    let behaviours = increments.iter().map(&mut read).collect();
    for _ in 0..4 {
        read(&[0; 4]);
    }
    (behaviours, counts.totals(&backend).unwrap().outcomes().map(|(_, count)| count))
}

/// The refusals that are reported for the last backend, after readings of one id as (backend, refusals).
fn refusals_after(readings: &[(usize, u32)]) -> u64 {
    let mut counts = Counts::default();
    counts.update(Vec::new(), |_| None, false, Instant::now());

    let mut totals = None;
    for &(host, refused) in readings {
        let backend = port().backend_address(address(host));
        let reading = Handshakes { opened: refused, refused, ..Handshakes::default() };
        counts.update(vec![(1, reading)], |_| Some(backend), false, Instant::now());
        totals = counts.totals(&backend);
    }
    totals.map_or(0, |totals| totals.refused)
}

#[test]
fn a_backend_does_not_inherit_the_counts_of_its_id() {
    assert_eq!(refusals_after(&[(0, 10), (1, 16)]), 0);
    assert_eq!(refusals_after(&[(0, 10), (1, 16), (1, 2)]), 2);
    assert_eq!(refusals_after(&[(0, 10), (0, 2), (0, 2)]), 2);
}

#[test]
fn a_handshake_in_flight_is_not_a_failure() {
    let (behaviours, totals) = count(&[[5, 0, 0, 0], [0, 5, 0, 0], [0, 0, 5, 0]]);
    assert_eq!((behaviours, totals), (vec![None, Some(Behaviour::Answers), None], [5, 0, 0, 0]));
}

/// Whether replies count as lost after eight answered SYNs, of which none is acknowledged.
fn loses_replies(retried: u32) -> bool {
    let backend = port().backend_address(address(0));
    let mut counts = Counts::default();
    let mut reading = Handshakes::default();

    for interval in 0..10 {
        counts.update(vec![(1, reading)], |_| Some(backend), false, Instant::now());
        reading.opened = 8;
        reading.answered = 8;
        reading.retried = if interval > 4 { retried } else { 0 };
    }
    counts.loses_replies(&backend)
}

#[test]
fn repeated_syns_tell_lost_replies_from_a_scan() {
    assert!(loses_replies(8));
    assert!(!loses_replies(1));
}

/// Whether real clients ever seem to go unanswered. Eight clients get answers that they do not acknowledge, and repeat
/// their SYNs. Then 16 SYNs get no answer, and `per_interval` more in each later interval.
fn seems_to_ignore_real_clients(per_interval: u32) -> bool {
    let backend = port().backend_address(address(0));
    let mut counts = Counts::default();
    let mut reading = Handshakes::default();

    for interval in 0..12 {
        counts.update(vec![(1, reading)], |_| Some(backend), false, Instant::now());
        if let Some(Traffic::Unanswered { has_real_clients: true, .. }) = counts.traffic(&backend) {
            return true;
        }

        reading.answered = 8;
        reading.retried = 8;
        reading.opened += match interval {
            0 => 8,
            1 => 16,
            _ => per_interval,
        };
    }
    false
}

#[test]
fn the_start_of_a_flood_is_not_taken_for_real_clients() {
    assert!(seems_to_ignore_real_clients(2));
    assert!(!seems_to_ignore_real_clients(750));
}

#[test]
fn only_a_majority_of_failures_raises_a_suspicion() {
    assert_eq!(count(&[[9, 6, 2, 1]]), (vec![Some(Behaviour::Answers)], [2, 1, 2, 4]));
    assert_eq!(count(&[[9, 4, 4, 5]]).0, [Some(Behaviour::Refuses)]);
    assert_eq!(count(&[[9, 1, 1, 0], [0; 4]]).0, [None, Some(Behaviour::IgnoresClients)]);
}

#[test]
fn all_refusing_backends_are_excluded_while_one_listens() {
    let reports = [(0, 0, Verdict::Listens), (1, 1, REFUSED), (2, 2, REFUSED), (3, 3, REFUSED)];
    assert_eq!(excluded(true, &reports), [1, 2, 3]);
}

#[test]
fn a_flood_of_withheld_refusals_causes_five_probes_a_second() {
    let inputs = inputs();
    let backend = inputs.backends(port())[&address(0)];
    let mut schedule = Schedule::default();
    let mut now = Instant::now();

    let mut probes = 0;
    for _ in 0..1000 {
        schedule.request_probes(port(), backend, Reason::ClientsFail(Behaviour::ResetDropped), now);
        schedule.prune_entries_and_retry_probes(&inputs, now);
        probes += schedule.take_due_connect_probes(8).len();
        schedule.finish_connect_probe((port(), address(0)), Ok(()), now);
        now += Duration::from_millis(1);
    }
    assert_eq!(probes, 5);
}

#[test]
fn a_refusing_frontend_is_released_when_outlier_detection_is_turned_off() {
    let reports = [0, 1, 2, 3].map(|host| Report {
        verdicts: vec![((port(), address(host)), REFUSED.into())],
        alarms: vec![port()],
        ..Report::default()
    });
    let mut inputs = inputs();
    let refusing = Verdicts::merge(&inputs, HOSTS.into_iter().zip(&reports));

    Arc::make_mut(&mut inputs.config).outlier_detection = false;
    let released = Verdicts::merge(&inputs, HOSTS.into_iter().zip(&reports));
    assert_ne!(released, refusing);
    assert_eq!(released.clone().keep_ports_where_all_refuse(&inputs, &refusing), released);
}

/// The verdicts that a host reports after each of these traces of a Pod whose clients fail.
fn reported_after(traces: &[Verdict]) -> Vec<Verdict> {
    let mut pod = inputs().backends(port())[&address(0)];
    pod.is_pod = true;
    let target = (port(), pod.address);
    let mut schedule = Schedule::default();
    let mut now = Instant::now();

    let mut reported = Vec::new();
    for verdict in traces {
        schedule.request_probes(port(), pod, Reason::ClientsFail(Behaviour::IgnoresClients), now);
        schedule.take_due_connect_probes(1);
        schedule.finish_connect_probe(target, Ok(()), now);

        assert_eq!(schedule.start_traces(1, now).len(), 1);
        schedule.finish_trace(target, verdict.clone().into(), now);
        reported.extend(schedule.get(port(), &pod).unwrap().verdict());
        now += Duration::from_secs(3);
    }
    reported
}

fn firewall() -> Fault {
    Fault::Firewall(Rule::legacy("FORWARD", true))
}

#[test]
fn only_a_repeated_drop_by_a_firewall_changes_the_path() {
    let dropped = || Verdict::NeedsProxy(firewall());
    assert_eq!(
        reported_after(&[dropped(), Verdict::Works, dropped(), dropped()]),
        [Verdict::Listens, Verdict::Works, Verdict::Works, dropped()]
    );
}

#[test]
fn an_allow_list_is_remembered_while_only_denied_clients_connect() {
    let allow_list = || Verdict::AllowList(firewall());
    let reported = reported_after(&[allow_list(), Verdict::Restricted(firewall())]);
    assert_eq!(reported, [allow_list(), allow_list()]);
}

#[test]
fn denied_clients_exclude_no_backend_behind_an_allow_list() {
    let traffic = Some(Traffic::Unanswered { amount: Amount::Many, has_real_clients: true });
    let denying = Evidence { traffic, ..Verdict::Restricted(firewall()).into() };
    let admitting = Verdict::AllowList(firewall()).into();
    assert!(excluded(true, &[(1, 1, denying), (2, 2, admitting)]).is_empty());
}
