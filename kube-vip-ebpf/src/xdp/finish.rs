//! What few packets need, by stages of their own; each may leave the ones after it something to do.
//!
//! The stages are in groups, so that a packet is compared with few of them, and leaves once it is done with.

use aya_ebpf::programs::XdpContext;

use super::verdict::{
    ASTRAY, BEGIN, CLIENT_PORT, DECAPSULATE, ERROR, FIRST_FRAGMENT, FOLLOW, GUARDED, KIND, LEFT,
    LOCATED, LOST, NAT, NAT_BEGIN, NAT_OPEN, NAT_SEEK, OPEN, PROBE, RECORDED, REDIRECT, REFUSE,
    STRAY, TUNNEL, UNBALANCED, UNUSUAL,
};
use super::{Action, Verdict, nat_seek};
use crate::family::Family;
use crate::helpers;
use crate::stage::Stages;

#[inline(always)]
pub(super) fn finish<F: Family + Stages, const WHOLE: bool>(
    ctx: &XdpContext,
    verdict: Verdict,
) -> Action {
    let word = match verdict {
        Verdict::Done(action) => return action,
        Verdict::Redirect(ifindex) => return redirect(ifindex),
        verdict => stages::<F, WHOLE>(ctx, verdict.pack()),
    };
    if word & KIND == REDIRECT { redirect(word as u32) } else { Action::from_number(word) }
}

#[inline(always)]
fn stages<F: Family + Stages, const WHOLE: bool>(ctx: &XdpContext, mut word: u64) -> u64 {
    if word & KIND == DECAPSULATE {
        word = whole::<WHOLE>(word, |_| F::decapsulate(ctx, 0));
        if Verdict::is_final(word) {
            return word;
        }
    }
    if word & KIND == UNUSUAL {
        word = unusual::<F, WHOLE>(ctx);
    }
    if word & KIND == OPEN {
        word = open::<F, WHOLE>(ctx, word);
        if Verdict::is_final(word) {
            return word;
        }
    }
    let left = word & KIND == LEFT;
    // A stray may have been translated before its slot moved.
    if word & KIND == NAT || word & KIND == STRAY || left {
        word = F::nat(ctx, word);
        if Verdict::is_final(word) {
            return word;
        }
        if left && word & KIND == LOST {
            word = F::left(ctx, word & !KIND);
        }
    }
    if word & KIND == NAT_OPEN {
        word = nat_open::<F>(ctx, word);
    }
    if word & KIND == LOST {
        word = whole::<WHOLE>(word, |word| lost::<F>(ctx, word));
    }
    if word & KIND == UNBALANCED {
        word = F::nat_reply(ctx, word);
        if Verdict::is_final(word) {
            return word;
        }
        word = unbalanced::<F>(ctx, word);
    }
    if word & FIRST_FRAGMENT != 0 {
        word = F::remember(ctx, word);
    }
    if word & KIND == TUNNEL {
        word = F::tunnel(ctx, word & !KIND);
    }
    if word & KIND == REFUSE {
        word = F::refuse(ctx, word & !KIND);
    }
    word
}

/// No plain TCP or UDP.
#[inline(always)]
fn unusual<F: Stages, const WHOLE: bool>(ctx: &XdpContext) -> u64 {
    let mut word = F::unusual(ctx, 0);
    if word & KIND == LOCATED {
        word = whole::<WHOLE>(word, |word| F::located(ctx, word & !KIND));
    }
    if word & KIND == FOLLOW {
        word = whole::<WHOLE>(word, |_| F::follow(ctx, 0));
    }
    if word & KIND == ERROR {
        word = whole::<WHOLE>(word, |_| F::nat_error(ctx, 0));
    }
    if word & KIND == ERROR {
        word = whole::<WHOLE>(word, |_| F::error(ctx, 0));
    }
    word
}

/// A flow begins here.
#[inline(always)]
fn open<F: Stages, const WHOLE: bool>(ctx: &XdpContext, mut word: u64) -> u64 {
    word = F::open(ctx, word & !KIND);
    if word & KIND == BEGIN {
        word = F::begin(ctx, word & !KIND);
    }
    if word & KIND == CLIENT_PORT {
        word = whole::<WHOLE>(word, |word| F::client_port(ctx, word & !KIND));
        if word & KIND == BEGIN {
            word = F::begin(ctx, word & !KIND);
        }
    }
    if word & KIND == RECORDED {
        word = F::recorded(ctx, word & !KIND);
    }
    word
}

/// A translated flow begins.
#[inline(always)]
fn nat_open<F: Stages>(ctx: &XdpContext, mut word: u64) -> u64 {
    word = F::nat_open(ctx, word & !KIND);
    for _ in 0..nat_seek::TURNS {
        if word & KIND != NAT_SEEK {
            break;
        }
        word = F::nat_seek(ctx, word & !KIND);
    }
    if word & KIND == NAT_BEGIN {
        word = F::nat_begin(ctx, word & !KIND);
    }
    word
}

/// A connection goes on that has no record here.
#[inline(always)]
fn lost<F: Stages>(ctx: &XdpContext, mut word: u64) -> u64 {
    word = F::stray(ctx, word & !KIND);
    if word & KIND == ASTRAY {
        word = F::uncopied(ctx, word & !KIND);
    }
    if word & KIND == ASTRAY {
        word = F::second(ctx, word & !KIND);
    }
    word
}

/// No frontend's, and no reply to a translated flow unless `word` says so.
#[inline(always)]
fn unbalanced<F: Stages>(ctx: &XdpContext, mut word: u64) -> u64 {
    if word & KIND == UNBALANCED {
        word = F::unbalanced(ctx, word);
    }
    if word & KIND == GUARDED {
        word = F::guarded(ctx, word);
    }
    if word & KIND == PROBE {
        word = F::probe(ctx, word);
    }
    word
}

/// What a stage says of packets that few send, where they are served: with IP options, in fragments, through tunnels,
/// ICMP errors, of connections that began elsewhere, and of those whose port another one has.
#[inline(always)]
fn whole<const WHOLE: bool>(word: u64, stage: impl FnOnce(u64) -> u64) -> u64 {
    if WHOLE { stage(word) } else { Verdict::Done(Action::Drop).pack() }
}

#[inline(always)]
fn redirect(ifindex: u32) -> Action {
    helpers::redirect(ifindex);
    Action::Redirect
}
