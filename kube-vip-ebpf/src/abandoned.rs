//! What the programs do without an agent: they outlive it, so that a restart costs no connection, and must never
//! leave a host worse off than it would be without them.
//!
//! The agent moves `CLOCK` once a second. How old that is decides what is left of each job:
//!
//! | job | ends |
//! |---|---|
//! | to answer for a VIP, to deliver what an owner gets | with the lease, by its own deadline |
//! | to judge what others say of a VIP: whose it is may have changed since | [`ALONE`] |
//! | to keep the kernel silent about a VIP, whose address the agent may have left on this host | [`GONE`], or when a process here announces it |
//! | to lead sockets of this host to backends: the owner knows better which are alive | [`ALONE`] |
//! | to deliver and forward by the last tables | when somebody else here speaks for a VIP, or after `abandoned_after` |
//!
//! Packets are not asked what time it is. ARP and neighbour discovery are, on every network every few
//! seconds; the first of them that finds the clock too old does what all others go by. An agent that comes
//! back writes it anew.

use kube_vip_common::clock::{EXPIRY, SILENCE};
use kube_vip_common::settings::{ADDRESSES_EXPIRE, ALL_CLIENTS, LEADS_ALONE, Settings};
use kube_vip_common::vip::Vip;

use crate::helpers::boot_time;
use crate::maps::{self, SETTINGS};
use crate::ownership;

const NANOSECONDS: u64 = 1_000_000_000;

/// There is an agent.
const MINDED: u8 = 0;
/// There is none, and may be one again in a moment.
const ALONE: u8 = 1;
/// The same, and no address of its is on this host any more: a VIP that is here is another program's.
const GONE: u8 = 2;
/// There is none, and nothing is ours any more.
const OVER: u8 = 3;

/// No network namespace has this number.
const NOWHERE: u64 = u64::MAX;

/// The state of the agent, as a global function that the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn abandoned() -> u32 {
    check().into()
}

#[inline(always)]
fn check() -> u8 {
    let touched = maps::clock();
    let Some(settings) = SETTINGS.get_ptr_mut(0) else {
        return MINDED;
    };
    // SAFETY: the element stays allocated, and only an agent that is back writes it meanwhile: as a whole, and again.
    let settings = unsafe { &mut *settings };
    // Without an agent yet there is nothing that could be abandoned.
    if touched == 0 {
        return MINDED;
    }
    let now = (boot_time() / NANOSECONDS) as u32;
    let silent = now.saturating_sub(touched);
    if silent < SILENCE {
        return MINDED;
    }
    if settings.abandoned_after != 0 && silent >= settings.abandoned_after {
        maps::empty_filters();
        return OVER;
    }
    if settings.flags & LEADS_ALONE == 0 {
        lead_nobody(settings);
    }
    if settings.flags & ADDRESSES_EXPIRE != 0 && silent >= EXPIRY {
        return GONE;
    }
    ALONE
}

/// Sockets go where they ask to from now on.
#[inline(always)]
fn lead_nobody(settings: &mut Settings) {
    if settings.namespace != NOWHERE {
        settings.flags &= !ALL_CLIENTS;
        settings.namespace = NOWHERE;
    }
}

/// Whether others may say whose a VIP is.
#[inline(always)]
pub(crate) fn believes_all() -> bool {
    abandoned() != MINDED.into()
}

/// Whether the kernel is to answer who asks for a VIP.
#[inline(always)]
pub(crate) fn leaves_answers(vip: &Vip) -> bool {
    match abandoned() as u8 {
        MINDED | ALONE => false,
        GONE => !ownership::owned(vip),
        _ => true,
    }
}

/// Who speaks for a VIP, on the way out.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Speaker {
    /// Our agent: the one that minds these programs, or did before it stood still.
    Agent,
    /// Some process, of its own accord.
    Process,
    /// The kernel, about whatever addresses it has.
    Kernel,
}

/// Whether that one may speak for a VIP.
#[inline(always)]
pub(crate) fn lets_speak(vip: &Vip, speaker: Speaker) -> bool {
    let owned = ownership::owned(vip);
    if speaker == Speaker::Agent {
        return owned;
    }
    match abandoned() as u8 {
        MINDED => owned,
        ALONE | GONE if speaker == Speaker::Kernel && owned => true,
        ALONE if speaker == Speaker::Kernel => false,
        ALONE | GONE => {
            step_aside();
            true
        }
        _ => true,
    }
}

/// Another program on this host has taken the agent's place: nothing is ours any more, until an agent is back.
#[inline(always)]
fn step_aside() {
    if let Some(settings) = SETTINGS.get_ptr_mut(0) {
        // SAFETY: as in `check`.
        unsafe { (*settings).abandoned_after = SILENCE };
    }
    // That is how long it has been by now.
    abandoned();
}
