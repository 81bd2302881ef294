//! Copies handled frames and their verdicts to `kube-vip capture`.

use kube_vip_common::capture::{CaptureControl, CapturedFrame, CapturedPacket, SNAP_LENGTH};
use kube_vip_common::stats::Reason;

use super::Action;
use crate::frame::Cursor;
use crate::helpers::boot_time;
use crate::hook::Hook;
use crate::maps::{CAPTURE_DRAFT, CAPTURED, STATS};
use crate::packet::Packet;

/// Switches capturing on. It is a global variable, because that is read without a map lookup.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".data.capture")]
static mut CAPTURE: CaptureControl = CaptureControl { until: 0, pattern: 0, pad: 0 };

/// The moments at which a frame is copied, which are also the indices of the copies in `CapturedPacket::frames`.
const ARRIVED: u64 = 0;
const REWRITTEN: u64 = 1;

/// Takes a copy of the frame as it arrives, if `kube-vip capture` is running.
#[inline(always)]
pub(super) fn arrival(packet: &mut Packet<'_, impl Hook>) {
    if is_on() {
        snapshot(packet, ARRIVED);
    }
}

/// Copies the frame after rewriting, and sends it to a running `kube-vip capture`, together with the copy that was
/// taken on arrival. Unrelated frames (`Action::Next`) are left out.
#[inline(always)]
pub(super) fn finish(packet: &mut Packet<'_, impl Hook>, action: Action) {
    if action != Action::Next && is_on() {
        snapshot(packet, REWRITTEN);
        submit(packet, action as u64);
    }
}

#[inline(always)]
pub(super) fn is_on() -> bool {
    deadline() != 0
}

#[inline(always)]
fn deadline() -> u64 {
    // SAFETY: one word, which user space replaces as a whole.
    unsafe { (&raw const CAPTURE.until).read_volatile() }
}

global!(fn snapshot[capture_copy, tc_capture_copy](packet, moment) { copy(packet, moment).is_some().into() });
global!(fn submit[capture, tc_capture](packet, action) { send(packet.context(), action).is_some().into() });

/// Returns this CPU's scratch buffer, in which the capture record of the current packet is built.
#[inline(always)]
fn scratch_record() -> Option<&'static mut CapturedPacket> {
    // SAFETY: the value is per-CPU, the program cannot be preempted by itself, and callers do not keep the reference.
    CAPTURE_DRAFT.get_ptr_mut(0).map(|draft| unsafe { &mut *draft })
}

/// Copies the start of the frame into this CPU's draft of a capture record, and notes which event counters the frame
/// has incremented. `moment` says whether the frame has just [`ARRIVED`] or has been [`REWRITTEN`]. Switches capturing
/// off once its deadline has passed.
///
/// Callers ignore the result. `None` need not be a failure: it also ends the copy of a short frame.
#[inline(always)]
fn copy(packet: &mut Packet<'_, impl Hook>, moment: u64) -> Option<()> {
    // Comparing the lowest bit of each counter before and after shows which counters the packet has incremented.
    let parities = counter_parities()?;
    let draft = scratch_record()?;

    let frame = if moment == ARRIVED {
        draft.time = boot_time();
        // `reasons` keeps these bits until the second call compares them.
        draft.reasons = parities;
        if draft.time > deadline() {
            // SAFETY: one word, written as a whole. This may overwrite a new deadline from user space, but a running
            // capture extends its deadline again and again.
            unsafe { (&raw mut CAPTURE.until).write_volatile(0) };
        }
        &mut draft.frames[ARRIVED as usize]
    } else {
        // This leaves the bits of the counters that have changed since the arrival.
        draft.reasons ^= parities;
        &mut draft.frames[REWRITTEN as usize]
    };

    frame.length = packet.context().received_length() as u32;
    frame.captured = 0;

    let mut cursor = Cursor::new(packet);
    // Copy overlapping pairs of bytes; `peek` ends the function at the end of the frame. Single bytes would not verify:
    // LLVM compiles their bounds check to `data < end`, from which Linux 5.10 learns no range (kernel/bpf/verifier.c,
    // `find_good_pkt_pointers`).
    for offset in 0..SNAP_LENGTH - 1 {
        *frame.bytes.get_mut(offset..)?.first_chunk_mut()? = cursor.peek::<[u8; 2]>()?;
        frame.captured = offset as u32 + 2;
        cursor.skip(1);
    }
    Some(())
}

/// Returns a word with the lowest bit of each of this CPU's event counters. The bits that flip while a packet is
/// processed show what happened to it, so counting needs no extra work while nothing is captured.
#[inline(always)]
fn counter_parities() -> Option<u64> {
    let mut bits = 0;
    for index in 0..Reason::ALL.len() as u32 {
        bits |= (STATS.get(index)?.packets & 1) << index;
    }
    Some(bits)
}

/// Completes this CPU's draft of a capture record, and sends it to `kube-vip capture`, or counts it as lost if the ring
/// buffer is full. If a filter pattern is set, the frame must contain it before or after rewriting. Returns `None` if
/// the draft cannot be looked up.
#[inline(always)]
fn send(ctx: impl Hook, action: u64) -> Option<()> {
    // SAFETY: the pattern is one word, which user space replaces as a whole.
    let pattern = unsafe { (&raw const CAPTURE.pattern).read_volatile() };
    let draft = scratch_record()?;
    draft.ifindex = ctx.ifindex();
    draft.action = action as u32;

    let is_wanted = pattern == 0
        || contains(&draft.frames[ARRIVED as usize], pattern)
        || contains(&draft.frames[REWRITTEN as usize], pattern);
    // `output` gets a reference, because a value would be copied to the stack.
    let record: &CapturedPacket = draft;
    if is_wanted && CAPTURED.output(record, 0).is_err() {
        draft.lost += 1;
    }
    Some(())
}

/// Whether the captured bytes contain the four bytes of `pattern` at an even offset.
#[inline(always)]
fn contains(frame: &CapturedFrame, pattern: u32) -> bool {
    (0..SNAP_LENGTH / 2 - 1).any(|index| {
        let word = frame.bytes.get(2 * index..).and_then(<[u8]>::first_chunk);
        word.is_some_and(|word| u32::from_ne_bytes(*word) == pattern)
    })
}
