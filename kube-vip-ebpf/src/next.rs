//! Chains several instances on one interface. XDP allows only one program, so unrelated frames go to the next
//! instance by a tail call.

use aya_ebpf::Global;
use aya_ebpf::bindings::xdp_action::XDP_PASS;
use aya_ebpf::programs::XdpContext;

use crate::ingress::Action;
use crate::maps::NEXT;

/// Set to 0 by the agent at load time if the kernel cannot combine tail calls with BPF-to-BPF calls.
///
/// Minimum kernel: 5.10 on x86-64, 6.0 on arm64. On older ones the verifier prunes the call.
#[unsafe(no_mangle)]
static HAS_TAIL_CALLS: Global<u8> = Global::new(1);

/// Converts `action` to an XDP return code. For an unrelated frame ([`Action::Next`]), it tail-calls the program of the
/// next kube-vip instance on this interface, if there is one.
#[inline(always)]
pub fn return_or_chain(ctx: &XdpContext, action: Action) -> u32 {
    if action != Action::Next {
        return action as u32;
    }
    if HAS_TAIL_CALLS.load() != 0 {
        // SAFETY: the tail call skips no cleanup.
        unsafe { NEXT.tail_call(ctx, ctx.ingress_ifindex() as u32) };
    }
    // There is no next instance.
    XDP_PASS
}
