//! Runs the slow-path stages in order. Each stage's verdict selects the next.
//!
//! Stages are grouped to minimise comparisons, and a final verdict returns early.

use kube_vip_common::stats::Reason;

use super::verdict::{
    BEGIN, CLASSIFY, CLIENT_PORT, DECAPSULATE, DIRECT, DIRECT_PORT, ERROR, FIRST_FRAGMENT, FOLLOW,
    GUARDED, KIND, LOCATED, MAYBE_NAT, NAT, NAT_BEGIN, NAT_OPEN, NAT_PORT, OPEN, PROBE, PROXY,
    REDIRECT, REFUSE, RESUME, SLOW_PATH, STRAY, TUNNEL, UNBALANCED, UNESTABLISHED, UNKNOWN,
};
use super::{
    Action, Verdict, classify, client_port, create_flow, decapsulate, direct, direct_port,
    egress_reply, error, fragments, guarded, located, loops, nat, nat_begin, nat_error, nat_miss,
    nat_open, nat_port, nat_reply, netfilter, open, probe, refuse, resume, second_chance,
    slow_path, stray, tunnel, unbalanced, uncopied, unrecorded, unrouted, visit,
};
use crate::family::Family;
use crate::hook::Hook;
use crate::packet::Packet;
use crate::{budget, count, helpers};

/// Runs the stages from the one that the packed verdict `word` names, and returns the final action.
#[inline(always)]
pub(super) fn finish<F: Family>(packet: &mut Packet<'_, impl Hook>, word: u64) -> Action {
    let word = stages::<F>(packet, word);
    if word & KIND == REDIRECT { redirect(word as u32) } else { Action::from_number(word) }
}

/// Runs each stage that the packed verdict `word` names, and returns the last verdict. The stages are listed in the
/// order in which they can follow each other.
#[inline(always)]
fn stages<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    // The fast path may have admitted a new flow already, which then skips this group.
    if word & KIND != BEGIN {
        if word & KIND == CLASSIFY {
            word = loops::run::<F>(packet, word);
            if Verdict::is_final(word) {
                return word;
            }
            word = classify::run::<F>(packet, 0);
            if Verdict::is_final(word) {
                return word;
            }
        }

        if word & KIND == DECAPSULATE {
            word = tunnelled::<F>(packet);
            if Verdict::is_final(word) {
                return word;
            }
        }
        if word & KIND == SLOW_PATH {
            word = unusual::<F>(packet);
        }
        if word & KIND == LOCATED {
            word = located::run::<F>(packet, word & !KIND);
            if Verdict::is_final(word) {
                return word;
            }
        }

        // Before a flow starts here, it may have to return to the owner, or for UDP to visit other hosts.
        if word & KIND == RESUME {
            word = resume::run::<F>(packet, word & !KIND);
            if word & KIND == OPEN {
                word = unrouted::steer::<F>(packet, word);
            }
            if word & KIND == OPEN {
                word = visit::run::<F>(packet, word);
            }
        } else if word & KIND == OPEN {
            word = unrouted::steer::<F>(packet, word);
        }

        if word & KIND == PROXY {
            word = unrouted::proxy::<F>(packet, word & !KIND);
        }
        if word & KIND == OPEN {
            word = open::run::<F>(packet, word & !KIND);
        }
    }

    if word & KIND == BEGIN {
        word = begin::<F>(packet, word);
        if Verdict::is_final(word) {
            return word;
        }
    }

    let maybe_nat = word & KIND == MAYBE_NAT;
    // A connection without a flow record may have used NAT before its slot moved.
    if word & KIND == NAT || word & KIND == STRAY || maybe_nat {
        word = nat::run::<F>(packet, word);
        if Verdict::is_final(word) {
            return word;
        }
        if maybe_nat && word & KIND == UNESTABLISHED {
            word = nat_miss::run::<F>(packet, word & !KIND);
        }
    }

    if word & KIND == NAT_OPEN {
        word = nat_open::<F>(packet, word);
    }
    if word & KIND == UNESTABLISHED {
        word = unknown_connection::<F>(packet, word);
    }

    // A packet without a frontend may be the reply of a NAT flow.
    if word & KIND == UNBALANCED {
        word = nat_reply::run::<F>(packet, word);
        if Verdict::is_final(word) {
            return word;
        }
        word = unbalanced::<F>(packet, word);
    }

    // Later fragments repeat the first one's verdict, so it is recorded before a tunnel header is added.
    if word & FIRST_FRAGMENT != 0 {
        word = fragments::remember::<F>(packet, word);
    }
    if word & KIND == TUNNEL {
        word = tunnel::run::<F>(packet, word & !KIND);
    }
    if word & KIND == REFUSE {
        word = refuse::run::<F>(packet, word & !KIND);
    }
    word
}

/// Stages for a packet that a peer may have encapsulated.
#[inline(always)]
fn tunnelled<F: Family>(packet: &mut Packet<'_, impl Hook>) -> u64 {
    let word = decapsulate::run::<F>(packet, 0);
    if word & KIND != CLASSIFY {
        return word;
    }

    // Peers never nest tunnels, and a packet that misses the filter must not reach this host's own ports.
    let word = classify::run::<F>(packet, classify::FROM_TUNNEL);
    if word & KIND == DECAPSULATE || word == Verdict::done(Action::Next).pack() {
        return Verdict::UNBALANCED.pack();
    }
    if word & KIND == LOCATED { word | located::FROM_TUNNEL } else { word }
}

/// Stages for fragments, extension headers, SCTP and ICMP errors.
#[inline(always)]
fn unusual<F: Family>(packet: &mut Packet<'_, impl Hook>) -> u64 {
    let mut word = slow_path::run::<F>(packet, 0);
    if word & KIND == FOLLOW {
        word = fragments::follow::<F>(packet, 0);
    }

    if word & KIND == ERROR {
        word = nat_error::run::<F>(packet, 0);
    }
    if word & KIND == ERROR {
        word = error::run::<F>(packet, 0);
    }
    word
}

/// Stages for a new flow to a local backend.
#[inline(always)]
fn begin<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    if !budget::spend(F::FLOW_GROUP) {
        return unrecorded::run::<F>(packet, word & !KIND);
    }

    if netfilter::is_in_use() {
        word = netfilter::run::<F>(packet, word & !KIND);
        if word & KIND != BEGIN {
            return word;
        }
    }

    word = create_flow::run::<F>(packet, word & !KIND);
    if word & KIND != CLIENT_PORT {
        return word;
    }

    // The client's port collides with another flow. Search for a substitute, and then record the flow again.
    for _ in 0..client_port::ROUNDS {
        word = client_port::run::<F>(packet, word & !KIND);
        if word & KIND != CLIENT_PORT {
            break;
        }
    }
    if word & KIND == BEGIN {
        word = create_flow::run::<F>(packet, word & !KIND);
    }
    word
}

/// Stages for a new NAT flow.
#[inline(always)]
fn nat_open<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    word = visit::run::<F>(packet, word);
    if word & KIND != NAT_OPEN {
        return word;
    }

    word = nat_open::run::<F>(packet, word & !KIND);
    if word & KIND == NAT_PORT && !budget::spend(F::NAT_GROUP) {
        return drop_over_budget(word);
    }

    for _ in 0..nat_port::MAX_ROUNDS {
        if word & KIND != NAT_PORT {
            break;
        }
        word = nat_port::run::<F>(packet, word & !KIND);
    }

    if word & KIND == NAT_BEGIN {
        word = nat_begin::run::<F>(packet, word & !KIND);
    }
    word
}

#[inline(always)]
fn drop_over_budget(word: u64) -> u64 {
    count::reason(Reason::FlowTableGrowing);
    Verdict::done(Action::Drop).pack() | word & FIRST_FRAGMENT
}

/// Stages for a packet of an unknown connection.
#[inline(always)]
fn unknown_connection<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    word = stray::run::<F>(packet, word & !KIND);
    if word & KIND == UNKNOWN {
        word = uncopied::run::<F>(packet, word & !KIND);
    }
    if word & KIND == UNKNOWN {
        word = unrouted::steer::<F>(packet, word);
    }
    if word & KIND == UNKNOWN {
        word = second_chance::run::<F>(packet, word & !KIND);
    }
    word
}

/// Stages for a packet that matches no frontend. `word` is the verdict of `nat_reply`.
#[inline(always)]
fn unbalanced<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    if word & KIND == UNBALANCED {
        word = egress_reply::run::<F>(packet, word);
    }
    if word & KIND == UNBALANCED {
        word = unbalanced::run::<F>(packet, word);
    }

    if word & KIND == DIRECT {
        word = direct::run::<F>(packet, word);
        if word & KIND == DIRECT_PORT {
            word = direct_port::run::<F>(packet, word);
        }
    }

    if word & KIND == GUARDED {
        word = guarded::run::<F>(packet, word);
    }
    if word & KIND == PROBE {
        word = probe::run::<F>(packet, word);
    }
    word
}

#[inline(always)]
fn redirect(ifindex: u32) -> Action {
    helpers::redirect(ifindex);
    Action::Redirect
}
