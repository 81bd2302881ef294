//! What few packets need, by stages of their own; each may leave the ones after it something to do.
//!
//! The stages are in groups, so that a packet is compared with few of them, and leaves once it is done with.

use super::verdict::{
    ASTRAY, BEGIN, CLIENT_PORT, DECAPSULATE, ERROR, FIRST_FRAGMENT, FOLLOW, GUARDED, KIND, LEFT,
    LOCATED, LOST, NAT, NAT_BEGIN, NAT_OPEN, NAT_SEEK, OPEN, PROBE, RECORDED, REDIRECT, REFUSE,
    STRAY, TUNNEL, UNBALANCED, UNUSUAL,
};
use super::{
    Action, Verdict, client_port, create_flow, decapsulate, egress_reply, error, fragments,
    guarded, located, nat, nat_begin, nat_error, nat_miss, nat_open, nat_port, nat_reply, open,
    probe, recorded, refuse, second_chance, slow_path, stray, tunnel, unbalanced, uncopied,
};
use crate::family::Family;
use crate::helpers;
use crate::hook::Hook;
use crate::packet::Packet;

#[inline(always)]
pub(super) fn finish<F: Family>(packet: &mut Packet<'_, impl Hook>, verdict: Verdict) -> Action {
    let word = match verdict {
        Verdict::Done(action) => return action,
        Verdict::Redirect(ifindex) => return redirect(ifindex),
        verdict => stages::<F>(packet, verdict.pack()),
    };
    if word & KIND == REDIRECT { redirect(word as u32) } else { Action::from_number(word) }
}

#[inline(always)]
fn stages<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    if word & KIND == DECAPSULATE {
        word = decapsulate::run::<F>(packet, 0);
        if Verdict::is_final(word) {
            return word;
        }
    }
    if word & KIND == UNUSUAL {
        word = unusual::<F>(packet);
    }
    if word & KIND == OPEN {
        word = open::<F>(packet, word);
        if Verdict::is_final(word) {
            return word;
        }
    }
    let left = word & KIND == LEFT;
    // A stray may have been translated before its slot moved.
    if word & KIND == NAT || word & KIND == STRAY || left {
        word = nat::run::<F>(packet, word);
        if Verdict::is_final(word) {
            return word;
        }
        if left && word & KIND == LOST {
            word = nat_miss::run::<F>(packet, word & !KIND);
        }
    }
    if word & KIND == NAT_OPEN {
        word = nat_open::<F>(packet, word);
    }
    if word & KIND == LOST {
        word = lost::<F>(packet, word);
    }
    if word & KIND == UNBALANCED {
        word = nat_reply::run::<F>(packet, word);
        if Verdict::is_final(word) {
            return word;
        }
        word = unbalanced::<F>(packet, word);
    }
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

/// No plain TCP or UDP.
#[inline(always)]
fn unusual<F: Family>(packet: &mut Packet<'_, impl Hook>) -> u64 {
    let mut word = slow_path::run::<F>(packet, 0);
    if word & KIND == LOCATED {
        word = located::run::<F>(packet, word & !KIND);
    }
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

/// A flow begins here.
#[inline(always)]
fn open<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    word = open::run::<F>(packet, word & !KIND);
    if word & KIND == BEGIN {
        word = create_flow::run::<F>(packet, word & !KIND);
    }
    if word & KIND == CLIENT_PORT {
        word = client_port::run::<F>(packet, word & !KIND);
        if word & KIND == BEGIN {
            word = create_flow::run::<F>(packet, word & !KIND);
        }
    }
    if word & KIND == RECORDED {
        word = recorded::run::<F>(packet, word & !KIND);
    }
    word
}

/// A translated flow begins.
#[inline(always)]
fn nat_open<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    word = nat_open::run::<F>(packet, word & !KIND);
    for _ in 0..nat_seek::TURNS {
        if word & KIND != NAT_SEEK {
            break;
        }
        word = nat_port::run::<F>(packet, word & !KIND);
    }
    if word & KIND == NAT_BEGIN {
        word = nat_begin::run::<F>(packet, word & !KIND);
    }
    word
}

/// A connection goes on that has no record here.
#[inline(always)]
fn lost<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    word = stray::run::<F>(packet, word & !KIND);
    if word & KIND == ASTRAY {
        word = uncopied::run::<F>(packet, word & !KIND);
    }
    if word & KIND == ASTRAY {
        word = second_chance::run::<F>(packet, word & !KIND);
    }
    word
}

/// No frontend's, and no reply to a translated flow unless `word` says so.
#[inline(always)]
fn unbalanced<F: Family>(packet: &mut Packet<'_, impl Hook>, mut word: u64) -> u64 {
    if word & KIND == UNBALANCED {
        word = egress_reply::run::<F>(packet, word);
    }
    if word & KIND == UNBALANCED {
        word = unbalanced::run::<F>(packet, word);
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
