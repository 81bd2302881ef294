//! Lets the agent send a packet that this host then receives on the same device, as if a client had sent it and the
//! balancer had passed it on.

use core::mem::offset_of;

use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::helpers::generated::bpf_skb_vlan_push;
use aya_ebpf::programs::TcContext;
use kube_vip_common::handshake::LOOPBACK_ETHERTYPE;
use kube_vip_common::mark::AGENT_PRIORITY;
use network_types::eth::EthHdr;

use crate::egress::Action;
use crate::ethertype;
use crate::hook::{Hook as _, Tc};

pub(crate) const ETHERTYPE: u16 = LOOPBACK_ETHERTYPE.to_be();

/// The `tc_index` of a returned packet. No other host can set it, and unlike the mark it survives the redirect.
const RETURNED_TC_INDEX: u32 = 0x6b00;

/// Loops a frame that the agent has sent back to the ingress of the same device, so that this host receives it as if
/// from a client. A copy is redirected, and the original is dropped. Frames without the agent's socket priority pass
/// unchanged.
#[inline(always)]
pub(crate) fn redirect_to_ingress(ctx: &TcContext) -> Action {
    let skb = ctx.skb.skb;
    // SAFETY: the context is valid for the program's whole run.
    if unsafe { (&raw const (*skb).priority).read_volatile() } != AGENT_PRIORITY {
        return Action::Next;
    }

    // Replace the agent's EtherType with that of the IP version in the payload.
    let is_v4 = ctx.load::<u8>(size_of::<EthHdr>()).is_ok_and(|first_byte| first_byte >> 4 == 4);
    let ether_type = if is_v4 { ethertype::IPV4 } else { ethertype::IPV6 };
    // A failure shows up as a packet that does not arrive.
    let _ = ctx.store(offset_of!(EthHdr, ether_type), &ether_type, 0);

    // Mark the frame, so that the ingress program recognises it and does not balance it.
    // SAFETY: TC may write this field, and no reference into the frame is held.
    unsafe {
        (&raw mut (*skb).tc_index).write_volatile(RETURNED_TC_INDEX);
        // Ingress looks for that index only in tagged frames, so that ordinary packets need no test. This tag
        // belongs to no VLAN.
        bpf_skb_vlan_push(skb, ethertype::CUSTOMER_TAG, 0);
    }

    let _ = ctx.clone_redirect(Tc(skb).ifindex(), BPF_F_INGRESS.into());
    Action::Drop
}

/// Whether the agent has sent this packet to its own host, through [`redirect_to_ingress`], which marks it by
/// `tc_index`.
#[inline(always)]
pub(crate) fn is_looped_back(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the program's whole run.
    unsafe { (&raw const (*ctx.skb.skb).tc_index).read_volatile() == RETURNED_TC_INDEX }
}
