//! Nobody gets in whom the reference keeps out.

use super::{Class, Finding, Symptom, describe};
use crate::plan::sequence::{Place, Protocol};
use crate::plan::state::Target;
use crate::record::{Flow, Record};

/// With fewer replies, a port may have existed so briefly that another client missed it.
const MIN_REPLIES: usize = 4;

pub(super) fn judge(record: &Record) -> Vec<Finding> {
    let mut findings = Vec::new();
    for flow in &record.ours {
        let Some((at, reply)) = flow.replies().next() else { continue };
        if !is_denied(record, flow) {
            continue;
        }

        let pod = record.pod_name(reply.pod);
        findings.push(Finding {
            symptom: Symptom::FirewallBypassed,
            class: if is_kept_out(record, flow) { Class::Failure } else { Class::Uncompared },
            at,
            detail: format!("{}: reached {pod}, but none in the reference", describe(flow)),
        });
    }
    findings
}

/// Whether the client meets a firewall, and the reference never serves it. Rules last for a whole round.
pub(super) fn is_denied(record: &Record, flow: &Flow) -> bool {
    record.surroundings.may_deny(flow.target.client.place)
        && reference_replies(record, flow.target, flow.traffic.protocol()) == 0
}

/// Whether the reference denies the client a port that works for the client on the link.
pub(crate) fn is_kept_out(record: &Record, flow: &Flow) -> bool {
    let mut witness = flow.target;
    witness.client.place = Place::Link;

    is_denied(record, flow)
        && reference_replies(record, witness, flow.traffic.protocol()) >= MIN_REPLIES
}

fn reference_replies(record: &Record, target: Target, protocol: Protocol) -> usize {
    let mut count = 0;
    for flow in &record.reference {
        if flow.target == target && flow.traffic.protocol() == protocol {
            count += flow.replies().count();
        }
    }
    count
}
