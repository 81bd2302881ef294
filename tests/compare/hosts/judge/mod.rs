//! Finds where our clients fared worse than the reference's.
//!
//! The two sides choose different servers, so a request is compared with all of the reference's at about that time.

mod affinity;
#[cfg(test)]
mod tests;

use clap::ValueEnum;

use self::affinity::{MIN_QUEUE_TIMEOUT, is_held_by_affinity, moved, stick_table_lost};
use super::plan::{Action, Balance, Check, HostAction, MAX_SERVERS, Server, ServerAction};
use super::record::{Applied, Connection, Kind, Observed, Outcome, Record, Request};
use crate::time::{Millis, Span, seconds};

/// Covers the phase of checks and advertisements, and one more retransmission.
pub(super) const MARGIN: Millis = 2000;

/// A request that starts this shortly before a fault may be under way on one side, and done on the other.
const UNDER_WAY: Millis = 100;

/// How long a former master may go on connecting for the clients in its queue.
const STRANDED_TIME: Millis = 15_000;

const CHECK_INTERVAL: Millis = 1000;

/// Two checks take a server down.
const FALL_TIME: Millis = 2 * CHECK_INTERVAL + UNDER_WAY;

/// Round robin is counted in windows of this length, once checks have had the time to notice the last step.
const WINDOW: Millis = 2000;
const SETTLE_TIME: Millis = 4500;

/// By how many requests a server's count may differ, since a window cuts through a cycle.
const MAX_IMBALANCE: f64 = 3.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Symptom {
    ConnectionLost,
    RequestFailed,
    Hung,
    StickyMoved,
    Uneven,
    WrongServer,
    Overloaded,
    Admitted,
}

#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub symptom: Symptom,
    pub time: Millis,
    pub evidence: String,
}

impl Finding {
    fn of(symptom: Symptom, request: &Request, reference: &str) -> Self {
        Self { symptom, time: request.span.from, evidence: format!("{request}; {reference}") }
    }
}

pub(super) fn judge(record: &Record) -> Vec<Finding> {
    let reference = ordinary_requests(record, &record.reference);
    let ours = ordinary_requests(record, &record.ours);

    let forgotten = stick_table_lost(record, &reference, &ours);

    let mut findings = Vec::new();
    for request in &ours {
        let peers = peers(request, &reference);
        if !peers.is_empty() {
            let is_incomparable = exceeds_limit(record, request, &peers)
                || follows_backlog(record, request)
                || forgotten.is_some_and(|time| is_held_by_affinity(record, request, time));
            if !is_incomparable && !fails_before_return(record, request, &reference) {
                findings.extend(failed(request, &peers));
                findings.extend(hung(record, request, &peers));
            }
            findings.extend(wrong_server(record, request, &peers));
            findings.extend(overloaded(record, request, &peers));
        }
    }

    for connection in &record.ours.connections {
        if !is_with_old_process(record, connection) {
            findings.extend(lost(connection, &record.reference.connections));
        }
    }
    findings.extend(moved(record, &reference, &ours));
    findings.extend(uneven(record));
    findings.extend(admitted(record));

    findings.sort_by_key(|finding| finding.time);
    findings
}

/// Leaves out the banned client, and requests that raced with a fault.
fn ordinary_requests<'a>(record: &Record, observed: &'a Observed) -> Vec<&'a Request> {
    let mut requests = Vec::new();
    for request in &observed.requests {
        let has_raced = record.steps.iter().any(|step| has_raced(request, step));
        if request.kind != Kind::Banned && !has_raced {
            requests.push(request);
        }
    }
    requests
}

fn has_raced(request: &Request, step: &Applied) -> bool {
    match step.action {
        Action::Server(ServerAction::Refuse | ServerAction::Crash | ServerAction::PowerOff, _) => {
            step.start.widen(UNDER_WAY, 0).contains(request.span.from)
        }
        Action::Host(HostAction::StopMaster | HostAction::KillMaster) => {
            waits_for_return(request, step)
                || Span::at(step.start.from).widen(0, UNDER_WAY).overlaps(request.span)
        }
        _ => false,
    }
}

/// The two masters take the VIP back at different moments, which strands the requests that are waiting.
fn waits_for_return(request: &Request, step: &Applied) -> bool {
    matches!(step.action, Action::Host(HostAction::StopMaster | HostAction::KillMaster))
        && request.span.length() >= 1000
        && step.end.is_some_and(|end| Span::at(end.to).widen(0, MARGIN).overlaps(request.span))
}

/// The reference's requests that were in the same situation.
fn peers<'a>(request: &Request, reference: &[&'a Request]) -> Vec<&'a Request> {
    let mut peers = reference.to_vec();
    peers.retain(|peer| peer.pinned_to == request.pinned_to && is_near(peer, request));
    peers
}

fn is_near(one: &Request, other: &Request) -> bool {
    (one.span.from - other.span.from).abs() <= MARGIN
}

/// Whether the reference has a shorter queue because it overloads a server: it forgets its connections at a reload.
fn exceeds_limit(record: &Record, request: &Request, peers: &[&Request]) -> bool {
    let maxconn = record.section_at(request.span.from).maxconn;
    let exceeds = |peer: &&Request| load(peer) + open_beside(peer, &record.reference) > maxconn;
    maxconn > 0 && peers.iter().any(exceeds)
}

/// Whether the request may have queued behind those that were waiting at a reload, on both sides. HAProxy leaves these
/// to its old process, and gives the new one another `maxconn`.
fn follows_backlog(record: &Record, request: &Request) -> bool {
    let section = record.section_at(request.span.from);
    let queue_timeout = MIN_QUEUE_TIMEOUT.max(1000 * Millis::from(section.queue_timeout));
    if section.maxconn == 0 || request.span.length() < MIN_QUEUE_TIMEOUT {
        return false;
    }

    record.steps.iter().any(|step| {
        let waits = |other: &Request| {
            other.span.contains(step.start.from) && other.span.length() >= queue_timeout
        };
        matches!(step.action, Action::Host(HostAction::Reload))
            && step.start.widen(0, queue_timeout + MARGIN).contains(request.span.from)
            && record.reference.requests.iter().any(waits)
            && record.ours.requests.iter().any(waits)
    })
}

/// The long connections to a slow request's server, which count for `maxconn` in `mode tcp`.
fn open_beside(request: &Request, observed: &Observed) -> usize {
    if load(request) == 0 {
        return 0;
    }

    let is_beside = |connection: &&Connection| {
        connection.pinned_to == request.server()
            && connection.replies.contains(request.span.from)
            && connection.replies.contains(request.span.to)
    };
    observed.connections.iter().filter(is_beside).count()
}

/// Whether a server has just failed again, before the reference's checks had taken it back from its last fault.
fn fails_before_return(record: &Record, request: &Request, reference: &[&Request]) -> bool {
    record.steps.iter().any(|step| {
        let Action::Server(action, server) = step.action else { return false };
        let is_undetected = step.start.widen(0, FALL_TIME).contains(request.span.from);
        if !is_undetected || !fails_check(record, action, step.start.from) {
            return false;
        }

        let before = Span::at(step.start.from).widen(MARGIN, 0);
        let has_just_returned = record.steps.iter().any(|earlier| {
            matches!(earlier.action, Action::Server(_, other) if other == server)
                && earlier.end.is_some_and(|end| end.widen(0, MARGIN).overlaps(before))
        });
        let is_used = |peer: &&Request| {
            peer.pinned_to.is_none() && peer.server() == Some(server) && before.overlaps(peer.span)
        };
        has_just_returned && !reference.iter().any(is_used)
    })
}

fn fails_check(record: &Record, action: ServerAction, time: Millis) -> bool {
    let check = record.section_at(time).check;
    match action {
        ServerAction::Refuse | ServerAction::Crash | ServerAction::PowerOff => check != Check::None,
        ServerAction::FailCheck => check == Check::Http,
        ServerAction::Drain | ServerAction::Disable => false,
    }
}

fn failed(request: &Request, peers: &[&Request]) -> Option<Finding> {
    // A failure on an open TCP connection counts as its loss.
    if request.server().is_some() || request.pinned_to.is_some() {
        return None;
    }
    if peers.iter().any(|peer| peer.server().is_none()) {
        return None;
    }
    let reference = format!("the reference served all {}", peers.len());
    Some(Finding::of(Symptom::RequestFailed, request, &reference))
}

fn hung(record: &Record, request: &Request, peers: &[&Request]) -> Option<Finding> {
    let longest = peers.iter().map(|peer| peer.span.length()).max()?;
    let longest = longest.max(longest_wait_before_failover(record, request));
    if request.span.length() <= longest + MARGIN {
        return None;
    }
    let reference = format!("the reference took at most {longest} ms");
    Some(Finding::of(Symptom::Hung, request, &reference))
}

/// How long the reference's requests had already waited when its master failed, after which they are not judged.
fn longest_wait_before_failover(record: &Record, request: &Request) -> Millis {
    let mut longest = 0;
    for step in &record.steps {
        if !matches!(step.action, Action::Host(HostAction::StopMaster | HostAction::KillMaster)) {
            continue;
        }

        for peer in &record.reference.requests {
            let is_comparable = peer.kind != Kind::Banned
                && peer.pinned_to == request.pinned_to
                && is_near(peer, request);
            if is_comparable && peer.span.contains(step.start.from) {
                longest = longest.max(step.start.from - peer.span.from);
            }
        }
    }
    longest
}

fn wrong_server(record: &Record, request: &Request, peers: &[&Request]) -> Option<Finding> {
    let server = request.server()?;
    if request.pinned_to.is_some() || !may_be_withdrawn(record, request, server) {
        return None;
    }

    // Until a removed port closes, it may use any of its servers.
    let is_removed = record.section_at(request.span.from).is_removed;
    let mut servers = peers.iter().filter_map(|peer| peer.server());
    if servers.any(|other| other == server || is_removed) {
        return None;
    }
    Some(Finding::of(Symptom::WrongServer, request, "the reference did not use that server"))
}

/// Whether the reference can have another reason than chance not to use a server.
fn may_be_withdrawn(record: &Record, request: &Request, server: usize) -> bool {
    let time = request.span.from;
    if is_under_way(record, HostAction::Reload, time) {
        return false;
    }

    let section = record.section_at(time);
    if section.is_removed {
        return request.kind == Kind::Short;
    }

    // A stick table keeps clients on a backup or a drained server, for as long as it has their entries.
    let sticks = section.balance == Balance::Stick;
    match section.server(server) {
        Server::Absent => return true,
        Server::Backup if !sticks && is_calm(record, request.span) => return true,
        _ => {}
    }

    // A retry may find the server back.
    let is_active = |step: &Applied| step.is_active(time) && step.is_active(request.span.to);
    record.steps.iter().any(|step| match step.action {
        Action::Server(action, target) if target == server && is_active(step) => match action {
            ServerAction::FailCheck => time >= step.start.to + FALL_TIME,
            ServerAction::Disable => true,
            ServerAction::Drain => !sticks,
            _ => false,
        },
        _ => false,
    })
}

/// Whether the hosts were in the middle of an action, which the two sides finish at different moments.
fn is_under_way(record: &Record, action: HostAction, time: Millis) -> bool {
    record.steps.iter().any(|step| {
        matches!(step.action, Action::Host(other) if other == action)
            && step.start.widen(UNDER_WAY, 0).contains(time)
    })
}

fn overloaded(record: &Record, request: &Request, peers: &[&Request]) -> Option<Finding> {
    let maxconn = record.section_at(request.span.from).maxconn;
    let highest = peers.iter().map(|peer| load(peer)).max()?;
    if maxconn == 0 || load(request) <= maxconn || highest > maxconn {
        return None;
    }

    // After a reload, HAProxy's old and new process count separately.
    if has_host_step(record, request.span.widen(MARGIN, 0)) {
        return None;
    }
    if load(request) <= 2 * maxconn && has_stranded_burst(record, request.span.from) {
        return None;
    }

    let reference = format!("it had {} at once, and the reference's {highest}", load(request));
    Some(Finding::of(Symptom::Overloaded, request, &reference))
}

/// Whether a burst was waiting on the backup when the master returned. The backup works off that queue under its own
/// limit, at the latest after its timeouts and retries.
fn has_stranded_burst(record: &Record, time: Millis) -> bool {
    record.ours.requests.iter().any(|request| {
        request.kind == Kind::Burst
            && Span::at(request.span.from).widen(0, STRANDED_TIME).contains(time)
            && record.steps.iter().any(|step| waits_for_return(request, step))
    })
}

fn load(request: &Request) -> usize {
    match request.outcome {
        Outcome::Served { load, .. } => load,
        Outcome::Failed(_) => 0,
    }
}

/// Whether an HTTP connection began during an upgrade, and was closed after its next reply. HAProxy's old process does
/// the same, but may have stopped accepting a moment earlier.
fn is_with_old_process(record: &Record, connection: &Connection) -> bool {
    let is_closed_with_reply = record.ours.requests.iter().any(|request| {
        request.kind == connection.kind
            && request.server().is_some()
            && connection.lost.is_some_and(|time| request.span.widen(0, UNDER_WAY).contains(time))
    });

    record.section.is_http
        && is_closed_with_reply
        && is_under_way(record, HostAction::Upgrade, connection.replies.from)
}

/// A loss counts if the reference kept a connection of the same kind to the same server, and lost none.
fn lost(connection: &Connection, reference: &[Connection]) -> Option<Finding> {
    let silence = Span::new(connection.replies.to, connection.lost?);
    if connection.has_error_reply {
        return None;
    }

    let mut is_outlived = false;
    for peer in reference {
        if peer.kind != connection.kind || peer.pinned_to != connection.pinned_to {
            continue;
        }
        // A client notices a loss only with its next request, which may be seconds later.
        let peer_silence = peer.lost.map(|time| Span::new(peer.replies.to, time));
        if peer_silence.is_some_and(|span| silence.widen(MARGIN, MARGIN).overlaps(span)) {
            return None;
        }
        // The first replies on the two sides are not quite simultaneous.
        is_outlived |=
            peer.replies.from <= silence.from + UNDER_WAY && peer.replies.to > silence.to;
    }

    is_outlived.then(|| Finding {
        symptom: Symptom::ConnectionLost,
        time: silence.to,
        evidence: format!("{connection}; the reference kept its own"),
    })
}

fn has_host_step(record: &Record, period: Span) -> bool {
    record.steps.iter().any(|step| {
        // A master that starts again takes over after some advertisements.
        let has_returned = step.end.is_some_and(|end| end.widen(0, MARGIN).overlaps(period));
        matches!(step.action, Action::Host(_)) && (step.start.overlaps(period) || has_returned)
    })
}

fn uneven(record: &Record) -> Vec<Finding> {
    let end = record.reference.requests.last().map_or(0, |request| request.span.from);

    let mut findings = Vec::new();
    for time in (0..=end - WINDOW).step_by(WINDOW as usize / 2) {
        let window = Span::new(time, time + WINDOW);
        let section = record.section_at(time);
        if section.balance != Balance::Roundrobin || section.maxconn > 0 || !is_calm(record, window)
        {
            continue;
        }

        let Some(reference) = counts(&record.reference, window) else { continue };
        let Some(ours) = counts(&record.ours, window) else { continue };
        let scale = ours.iter().sum::<f64>() / reference.iter().sum::<f64>();

        if (0..MAX_SERVERS).any(|at| (ours[at] - reference[at] * scale).abs() > MAX_IMBALANCE) {
            let evidence = format!(
                "{:.2} s: the servers got {ours:?} requests in {WINDOW} ms, and the reference's {reference:?}",
                seconds(time)
            );
            findings.push(Finding { symptom: Symptom::Uneven, time, evidence });
        }
    }
    findings
}

fn is_calm(record: &Record, window: Span) -> bool {
    for step in &record.steps {
        for span in [Some(step.start), step.end].into_iter().flatten() {
            if span.widen(UNDER_WAY, SETTLE_TIME).overlaps(window) {
                return false;
            }
        }
    }
    true
}

/// The balanced requests of each server. Returns `None` if one failed or was retried, which takes a turn too.
fn counts(observed: &Observed, window: Span) -> Option<[f64; MAX_SERVERS]> {
    let mut counts = [0.0; MAX_SERVERS];
    for request in &observed.requests {
        if request.pinned_to.is_some() || !window.overlaps(request.span) {
            continue;
        }
        if request.span.length() >= 500 {
            return None;
        }
        if request.kind != Kind::Banned || request.server().is_some() {
            counts[request.server()?] += 1.0;
        }
    }
    Some(counts)
}

fn admitted(record: &Record) -> Vec<Finding> {
    let is_admitted =
        |request: &Request| request.kind == Kind::Banned && request.server().is_some();

    let mut findings = Vec::new();
    for request in &record.ours.requests {
        let is_banned = record
            .steps
            .iter()
            .any(|step| matches!(step.action, Action::Ban) && step.is_active(request.span.from));
        if !is_banned || !is_admitted(request) {
            continue;
        }

        let peers = &record.reference.requests;
        if !peers.iter().any(|peer| is_admitted(peer) && is_near(peer, request)) {
            findings.push(Finding::of(Symptom::Admitted, request, "the reference kept it out"));
        }
    }
    findings
}
