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

#[inline(always)]
pub(crate) fn count(backend: u32, events: u32) {
    core::hint::black_box(count_handshake(backend, events));
}

/// Increments the backend's counter for each bit in `events`. Returns 0 if the map is full. As a global function it is
/// verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn count_handshake(backend: u32, events: u32) -> u32 {
    let counts = HANDSHAKES.get_ptr_mut(backend).or_else(|| {
        let _ = HANDSHAKES.insert(backend, Handshakes::default(), NO_EXIST);
        HANDSHAKES.get_ptr_mut(backend)
    });
    let Some(counts) = counts else { return 0 };
    // SAFETY: the value is per-CPU, and XDP and TC run with migration and bottom halves disabled.
    let counts = unsafe { &mut *counts };
    // The quotient is 1 if `events` has that bit and 0 otherwise, which needs no branch.
    let add = |count: &mut u32, event| *count = count.wrapping_add((events & event) / event);
    add(&mut counts.opened, OPENED);
    add(&mut counts.answered, ANSWERED);
    add(&mut counts.completed, COMPLETED);
    add(&mut counts.refused, REFUSED);
    add(&mut counts.retried, RETRIED);
    add(&mut counts.withheld, WITHHELD);
    1
}

/// The events of a SYN whose half-open flow has these marks. If that was answered, only the next answer can tell
/// whether the SYN opens another connection.
#[inline(always)]
pub(crate) fn of_repeated_syn(marks: u16) -> u32 {
    let is_unanswered = u32::from((!marks & flow::ANSWERED) / flow::ANSWERED);
    RETRIED + is_unanswered * OPENED
}

/// Returns the handshake events to count, as a bit mask, when a NAT flow's state bits change from `old` to `new`. The
/// backend's first reply is `ANSWERED`, and also `REFUSED` if it is a reset. The client's last ACK is `COMPLETED`.
#[inline(always)]
pub(crate) fn of_nat(old: u16, new: u16, is_reply: bool) -> u32 {
    // `bit` yields 0 or 1, and a multiplication then selects the event without a branch.
    let bit = |state: u16, flag: u16| u32::from((state & flag) / flag);
    let gained = new & !old;
    let is_refused = bit(gained, RESET) & bit(!old, REPLIED) & u32::from(is_reply);
    bit(gained, REPLIED) * ANSWERED + bit(gained, ESTABLISHED) * COMPLETED + is_refused * REFUSED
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
