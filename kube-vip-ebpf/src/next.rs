//! Several instances on one host: an interface takes one XDP program, and what is none of that one's
//! goes on to the next instance's.

use aya_ebpf::Global;
use aya_ebpf::bindings::xdp_action::XDP_PASS;
use aya_ebpf::programs::XdpContext;

use crate::ingress::Action;
use crate::maps::NEXT;

/// 0 where the kernel lets no program with functions end in another one; set by the agent when it loads
/// the programs.
///
/// Minimum kernel: 5.10 on x86-64, 6.0 on arm64. On older ones the verifier leaves the call out, because
/// the number is constant when it looks.
#[unsafe(no_mangle)]
static HAS_TAIL_CALLS: Global<u8> = Global::new(1);

/// What the kernel is to do with a frame, by this instance's answer and by the next one's.
#[inline(always)]
pub fn answer(ctx: &XdpContext, action: Action) -> u32 {
    if action != Action::Next {
        return action as u32;
    }
    if HAS_TAIL_CALLS.load() != 0 {
        // SAFETY: this program ends here, and has nothing left to clear away.
        unsafe { NEXT.tail_call(ctx, ctx.ingress_ifindex() as u32) };
    }
    // There is no other.
    XDP_PASS
}
