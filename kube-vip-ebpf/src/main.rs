//! The entry points of the eBPF programs.
#![no_std]
#![no_main]
#![expect(clippy::needless_pass_by_value, reason = "aya's macros hand the context over by value")]
#![expect(unreachable_pub, reason = "aya's macros make the entry points public")]

use aya_ebpf::bindings::TC_ACT_UNSPEC;
use aya_ebpf::macros::{cgroup_sock_addr, classifier, xdp};
use aya_ebpf::programs::{SockAddrContext, TcContext, XdpContext};
use kube_vip_ebpf as programs;
use programs::packet::Packet;

/// The balancer at XDP. It accepts multi-buffer frames (Linux 5.18), since all headers are in the first buffer.
#[xdp(frags)]
#[inline(always)]
pub fn kube_vip_xdp(mut ctx: XdpContext) -> u32 {
    let action = programs::ingress::handle(&mut Packet::xdp(&mut ctx));
    programs::next::return_or_chain(&ctx, action)
}

/// The same balancer at TC ingress.
#[classifier]
#[inline(always)]
pub fn kube_vip_tc(mut ctx: TcContext) -> i32 {
    programs::tc::handle(&mut ctx)
}

/// At TC ingress of the ports of a bridge that is an uplink.
#[classifier]
#[inline(always)]
pub fn kube_vip_port(ctx: TcContext) -> i32 {
    programs::bridge_port::handle(&ctx);
    TC_ACT_UNSPEC
}

/// A probe of kernel features, which is loaded but never attached. It shows whether the kernel supports multi-buffer
/// XDP, and tail calls in a program with subprograms. That saves verifying `kube_vip_xdp` on hosts that use TC.
#[xdp(frags)]
#[inline(always)]
pub fn kube_vip_check(mut ctx: XdpContext) -> u32 {
    // The first call only supplies a subprogram, and the second a tail call.
    programs::ingress::vlan::pop(&mut Packet::xdp(&mut ctx));
    programs::next::return_or_chain(&ctx, programs::ingress::Action::Next)
}

/// The TC egress program. It restores the VIP as the source of backends' replies, and drops ARP and neighbour discovery
/// for VIPs that this host does not own.
#[classifier]
#[inline(always)]
pub fn kube_vip_egress(ctx: TcContext) -> i32 {
    programs::egress::handle(&ctx) as i32
}

/// Declares the programs for sockets, each in both families.
macro_rules! sockets {
    ($($hook:ident: $v4:ident, $v6:ident;)+) => {
        $(
            #[cgroup_sock_addr($v4)]
            pub fn $v4(ctx: SockAddrContext) -> i32 {
                programs::cgroup::$hook::<programs::cgroup::V4>(ctx) as i32
            }

            #[cgroup_sock_addr($v6)]
            pub fn $v6(ctx: SockAddrContext) -> i32 {
                programs::cgroup::$hook::<programs::cgroup::V6>(ctx) as i32
            }
        )+
    };
}

sockets! {
    connect: connect4, connect6;
    sendmsg: sendmsg4, sendmsg6;
    recvmsg: recvmsg4, recvmsg6;
    getpeername: getpeername4, getpeername6;
}

/// The programs use no GPL-only helper.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 11] = *b"Apache-2.0\0";
