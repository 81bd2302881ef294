//! Judges whether sticky clients keep their servers.

use std::collections::BTreeMap;

use super::{CHECK_INTERVAL, Finding, MARGIN, SETTLE_TIME, Symptom, fails_check, has_host_step};
use crate::hosts::plan::{Action, Balance, Check, HostAction, ServerAction};
use crate::hosts::record::{Kind, Record, Request};
use crate::time::{Millis, Span};

/// Without `timeout queue`, the connect timeout applies.
pub(super) const MIN_QUEUE_TIMEOUT: Millis = 1000;

/// Two successive replies to one client's short connections.
struct Revisit<'a> {
    span: Span,
    previous_server: usize,
    request: &'a Request,
}

impl Revisit<'_> {
    fn is_move(&self) -> bool {
        self.request.server() != Some(self.previous_server)
    }
}

fn revisits<'a>(requests: &[&'a Request]) -> Vec<Revisit<'a>> {
    let mut revisits = Vec::new();
    let mut last = BTreeMap::new();
    for request in requests {
        if request.kind == Kind::Short
            && let Some(server) = request.server()
            && let Some((time, previous_server)) =
                last.insert(request.client, (request.span.from, server))
        {
            revisits.push(Revisit {
                span: Span::new(time, request.span.to),
                previous_server,
                request,
            });
        }
    }
    revisits
}

/// A move counts if the reference kept all its clients of the same server.
pub(super) fn moved(record: &Record, reference: &[&Request], ours: &[&Request]) -> Vec<Finding> {
    let reference = revisits(reference);

    let mut findings = Vec::new();
    for revisit in revisits(ours) {
        let balance = record.section_at(revisit.span.from).balance;
        if !revisit.is_move() || !matches!(balance, Balance::Source | Balance::Stick) {
            continue;
        }

        if is_down(record, revisit.previous_server, revisit.span.to) {
            continue;
        }

        if balance == Balance::Source && reaches_recovered_server(record, revisit.request) {
            continue;
        }

        // Where the reference forgets its clients, those of one server may return to it by chance.
        let period = revisit.span.widen(MARGIN, MARGIN);
        let may_forget = has_host_step(record, period);

        let mut is_kept = false;
        let mut is_excused = false;
        for peer in &reference {
            let has_same_server = peer.previous_server == revisit.previous_server;
            is_kept |= has_same_server && peer.span.overlaps(revisit.span);
            is_excused |=
                peer.is_move() && peer.span.overlaps(period) && (has_same_server || may_forget);
        }

        if is_kept && !is_excused {
            let server = revisit.previous_server + 1;
            let reference = format!("it was on s{server}, whose clients the reference kept");
            findings.push(Finding::of(Symptom::StickyMoved, revisit.request, &reference));
        }
    }
    findings
}

/// Whether two checks in a row may have failed. The reference's may come up to a second later.
fn is_down(record: &Record, server: usize, time: Millis) -> bool {
    record.steps.iter().any(|step| match step.action {
        Action::Server(action, target) if target == server => {
            fails_check(record, action, step.start.from)
                && step.is_active(time - CHECK_INTERVAL)
                && step.is_active(time)
        }
        _ => false,
    })
}

/// A hash returns its clients to a server that is back, and either side's checks may notice that first.
fn reaches_recovered_server(record: &Record, request: &Request) -> bool {
    record.steps.iter().any(|step| match step.action {
        Action::Server(_, server) if Some(server) == request.server() => {
            step.end.is_some_and(|end| end.widen(0, SETTLE_TIME).contains(request.span.to))
        }
        _ => false,
    })
}

/// The first reload at which the reference lost its stick table and rebalanced its clients, while we moved none.
///
/// HAProxy passes no table on in the first seconds after its start, while it still waits for a peer's.
pub(super) fn stick_table_lost(
    record: &Record,
    reference: &[&Request],
    ours: &[&Request],
) -> Option<Millis> {
    let reference = revisits(reference);
    let ours = revisits(ours);

    for step in &record.steps {
        let is_reload =
            matches!(step.action, Action::Host(HostAction::Reload | HostAction::Upgrade));
        if !is_reload || record.section_at(step.start.from).balance != Balance::Stick {
            continue;
        }

        let moves = |revisit: &Revisit<'_>| revisit.is_move() && revisit.span.overlaps(step.start);
        if reference.iter().any(moves) && !ours.iter().any(moves) {
            return Some(step.start.from);
        }
    }
    None
}

/// Whether a request suffers from its client's server, which the reference has forgotten at `time`.
pub(super) fn is_held_by_affinity(record: &Record, request: &Request, time: Millis) -> bool {
    request.span.from >= time
        && (may_have_queued(record, request) || sticks_to_failed_server(record, request))
}

/// Whether a request may have waited in its server's queue until the timeout.
fn may_have_queued(record: &Record, request: &Request) -> bool {
    request.span.length() >= MIN_QUEUE_TIMEOUT && record.section_at(request.span.from).maxconn > 0
}

/// Whether the client's last server has failed, and neither a check nor a retry can take the client elsewhere.
fn sticks_to_failed_server(record: &Record, request: &Request) -> bool {
    let time = request.span.from;
    let section = record.section_at(time);
    if section.check != Check::None || (section.redispatches && section.retries > 0) {
        return false;
    }

    let mut last_server = None;
    for earlier in &record.ours.requests {
        if earlier.client == request.client && earlier.span.from < time {
            last_server = earlier.server().or(last_server);
        }
    }

    record.steps.iter().any(|step| match step.action {
        Action::Server(
            ServerAction::Refuse | ServerAction::Crash | ServerAction::PowerOff,
            server,
        ) => Some(server) == last_server && step.is_active(time),
        _ => false,
    })
}
