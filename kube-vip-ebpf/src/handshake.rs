//! Counts how handshakes end. No packet of an established connection gets here.

use kube_vip_common::flow;
use kube_vip_common::handshake::Handshakes;
use kube_vip_common::nat::{ESTABLISHED, REPLIED, RESET};

use crate::family::{Family, protocol};
use crate::maps::{HANDSHAKES, NO_EXIST};

/// Events, one for each field of [`Handshakes`].
pub(crate) const OPENED: u32 = 1;
pub(crate) const ANSWERED: u32 = 1 << 1;
pub(crate) const COMPLETED: u32 = 1 << 2;
pub(crate) const REFUSED: u32 = 1 << 3;
pub(crate) const RETRIED: u32 = 1 << 4;
pub(crate) const WITHHELD: u32 = 1 << 5;

/// Counts steps of a handshake for a `backend`. `events` is a bit mask of [`OPENED`], [`ANSWERED`] and so on.
#[inline(always)]
pub(crate) fn count(backend: u32, events: u32) {
    // The result is not needed; `black_box` keeps LLVM from discarding it.
    core::hint::black_box(count_handshake(backend, events));
}

/// Increments the backend's counter for each bit in `events`. Returns 0 if the map is full. As a global function it is
/// verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_handshake(backend: u32, events: u32) -> u32 {
    // A backend's entry is created by its first event.
    let counts = HANDSHAKES.get_ptr_mut(backend).or_else(|| {
        let _ = HANDSHAKES.insert(backend, Handshakes::default(), NO_EXIST);
        HANDSHAKES.get_ptr_mut(backend)
    });
    let Some(counts) = counts else { return 0 };
    // SAFETY: the value is per-CPU, and XDP and TC run with migration and bottom halves disabled.
    let counts = unsafe { &mut *counts };

    increment_if_set(&mut counts.opened, events, OPENED);
    increment_if_set(&mut counts.answered, events, ANSWERED);
    increment_if_set(&mut counts.completed, events, COMPLETED);
    increment_if_set(&mut counts.refused, events, REFUSED);
    increment_if_set(&mut counts.retried, events, RETRIED);
    increment_if_set(&mut counts.withheld, events, WITHHELD);
    1
}

/// Increments `count` if `events` has the bit `event`. The quotient is 1 or 0, which needs no branch.
#[inline(always)]
fn increment_if_set(count: &mut u32, events: u32, event: u32) {
    *count = count.wrapping_add((events & event) / event);
}

/// Returns 1 if `flags` has the bit `flag`, and otherwise 0. Multiplying by it selects an event without a branch.
#[inline(always)]
fn one_if_set(flags: u16, flag: u16) -> u32 {
    u32::from((flags & flag) / flag)
}

/// Returns the handshake events to count, as a bit mask, for a SYN that repeats a half-open flow with these flags.
///
/// It always counts as `RETRIED`. While the backend has not answered, it counts as `OPENED` too, like the first SYN.
/// Otherwise only the backend's next answer can tell whether the SYN opens another connection.
#[inline(always)]
pub(crate) fn events_of_repeated_syn(flow_flags: u16) -> u32 {
    // This is 0 or 1, so that the multiplication selects its event without a branch.
    let is_unanswered = one_if_set(!flow_flags, flow::ANSWERED);
    RETRIED + is_unanswered * OPENED
}

/// Returns the handshake events to count, as a bit mask, when a NAT flow's state bits change from `old` to `new`. The
/// backend's first reply is `ANSWERED`, or `REFUSED` if it is a reset. The client's last ACK is `COMPLETED`.
#[inline(always)]
pub(crate) fn events_of_nat_change(old: u16, new: u16, is_reply: bool) -> u32 {
    // Each condition is 0 or 1, so that a multiplication selects its event without a branch.
    let gained = new & !old;
    let is_refused = one_if_set(gained, RESET) & one_if_set(!old, REPLIED) & u32::from(is_reply);
    let is_answered = one_if_set(gained, REPLIED);
    let is_completed = one_if_set(gained, ESTABLISHED);
    is_answered * ANSWERED + is_completed * COMPLETED + is_refused * REFUSED
}

/// Whether an ICMP error says that the port or its host is unreachable (RFC 792, RFC 4443 §3.1).
#[inline(always)]
pub(crate) fn is_unreachable<F: Family>(type_and_code: [u8; 2]) -> bool {
    match F::ICMP {
        // Destination unreachable: host (code 1) or port (code 3).
        protocol::ICMP => matches!(type_and_code, [3, 1 | 3]),
        // ICMPv6 destination unreachable: address (code 3) or port (code 4).
        _ => matches!(type_and_code, [1, 3 | 4]),
    }
}
