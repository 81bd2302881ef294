//! Benchmark variants of the eBPF programs, which `cargo xtask bench` runs repeatedly on one frame.
//!
//! The frame must be restored between runs. `run_*` is the real program plus the restore, `null_*` is the restore
//! alone, and `floor_*` does nothing. The restore comes last: reading freshly stored bytes at a different width would
//! cause store-forwarding stalls that real frames do not.
#![no_std]
#![no_main]
#![expect(clippy::needless_pass_by_value, reason = "aya's macros hand the context over by value")]
#![expect(
    missing_docs,
    unreachable_pub,
    reason = "aya's macros make the entry points public and undocumented"
)]

use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_TX};
use aya_ebpf::btf_maps::{Array, PerCpuArray};
use aya_ebpf::macros::{btf_map, classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};
use kube_vip_common::stats::Count;
use kube_vip_ebpf as programs;
use network_types::arp::ArpHdr;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use network_types::tcp::TcpHdr;
use programs::egress::{Action, clamp, error, slow_path};
use programs::family::{V4, V6};
use programs::frame::Cursor;
use programs::hook::{Headroom, Hook};
use programs::packet::Packet;
use programs::{count, ingress};

/// The template from which the frame is restored.
#[repr(C)]
pub struct Original {
    /// The number of flows, a power of two, minus one.
    mask: u32,
    /// 4, 6, or 0 for ARP.
    family: u32,
    ethernet: EthHdr,
    v4: Ipv4Hdr,
    v6: Ipv6Hdr,
    tcp: TcpHdr,
    arp: ArpHdr,
    /// Bytes that the program removes from the frame's head; negative if it adds some.
    missing: i32,
    /// Non-zero if the packet is encapsulated.
    tunnelled: u32,
    outer4: Ipv4Hdr,
    outer6: Ipv6Hdr,
}

#[btf_map]
static ORIGINAL: Array<Original, 1> = Array::new();

/// Counters of generated and received frames.
#[btf_map]
static LIVE: PerCpuArray<Count, 2> = PerCpuArray::new();
const MADE: u32 = 0;
const ARRIVED: u32 = 1;

/// Values of `Original::family`. Any other means IPv6.
const FAMILY_ARP: u32 = 0;
const FAMILY_IPV4: u32 = 4;

/// The offset of the IP header in the benchmark's frames.
const IP_OFFSET: u64 = size_of::<EthHdr>() as u64;

/// Which address and port are the client's, and so vary between flows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Client {
    Source,
    Destination,
}

/// Restores the frame as a packet of flow `number`. With `None`, a flow counter is kept in the TCP sequence number,
/// which the measured paths ignore.
#[inline(always)]
fn restore(frame: Packet<'_, impl Hook>, client: Client, number: Option<u32>) -> Option<()> {
    restore_headers::<false>(frame, client, number)
}

/// Rewrites the benchmark's frame from the template in `ORIGINAL`, and varies the client's address and port so that it
/// belongs to the next flow. With `TUNNEL`, the outer IP header is restored too.
///
/// `frame_number` selects the flow. With `None`, a counter is kept in the TCP sequence number instead.
#[inline(always)]
fn restore_headers<const TUNNEL: bool>(
    mut frame: Packet<'_, impl Hook>,
    client: Client,
    frame_number: Option<u32>,
) -> Option<()> {
    let original = ORIGINAL.get(0)?;
    let mut cursor = Cursor::new(&mut frame);
    *cursor.take()? = original.ethernet;
    if original.family == FAMILY_ARP {
        *cursor.take()? = original.arp;
        return Some(());
    }

    if TUNNEL && original.tunnelled != 0 {
        if original.family == FAMILY_IPV4 {
            *cursor.take()? = original.outer4;
        } else {
            *cursor.take()? = original.outer6;
        }
    }

    // Restore the IP header, and keep a reference to the last byte of the client's address.
    let client_address_byte = if original.family == FAMILY_IPV4 {
        let ip = cursor.take::<Ipv4Hdr>()?;
        *ip = original.v4;
        match client {
            Client::Source => &mut ip.src_addr[3],
            Client::Destination => &mut ip.dst_addr[3],
        }
    } else {
        let ip = cursor.take::<Ipv6Hdr>()?;
        *ip = original.v6;
        match client {
            Client::Source => &mut ip.src_addr[15],
            Client::Destination => &mut ip.dst_addr[15],
        }
    };

    // Restore the TCP header.
    let tcp = cursor.take::<TcpHdr>()?;
    let count = frame_number.unwrap_or_else(|| u32::from_ne_bytes(tcp.seq).wrapping_add(1));
    *tcp = original.tcp;
    // A frame with a `frame_number` may be UDP, whose length and checksum the sequence number would overwrite.
    if frame_number.is_none() {
        tcp.seq = count.to_ne_bytes();
        // Acknowledges the corresponding packet of the opposite direction.
        tcp.ack_seq = u32::from_be_bytes(tcp.seq).wrapping_add(1).to_be_bytes();
    }

    vary_client(client_address_byte, tcp, client, scatter(count) & original.mask);
    Some(())
}

/// Maps consecutive frame numbers to distant flows, so that flow records are not read in memory order.
#[inline(always)]
const fn scatter(frame_number: u32) -> u32 {
    /// Any odd stride visits all flows.
    const STRIDE: u32 = 0x9e37_79b1;

    frame_number.wrapping_mul(STRIDE)
}

/// Gives a frame the client of flow number `flow`. The low 16 bits of that number change the client's port, and the
/// next 8 bits change one byte of its address.
#[inline(always)]
fn vary_client(address_byte: &mut u8, tcp: &mut TcpHdr, client: Client, flow: u32) {
    *address_byte ^= (flow >> 16) as u8;

    let port = match client {
        Client::Source => &mut tcp.source,
        Client::Destination => &mut tcp.dest,
    };
    *port = (u16::from_ne_bytes(*port) ^ flow as u16).to_ne_bytes();
}

#[xdp]
pub fn floor_xdp(_: XdpContext) -> u32 {
    XDP_PASS
}

#[xdp]
pub fn null_xdp(mut ctx: XdpContext) -> u32 {
    restore(Packet::xdp(&mut ctx), Client::Source, None);
    XDP_PASS
}

/// Benchmarks the XDP balancer: runs it, and then restores the frame for the next run.
#[xdp]
pub fn run_xdp(mut ctx: XdpContext) -> u32 {
    let action = ingress::handle(&mut Packet::xdp(&mut ctx));
    restore(Packet::xdp(&mut ctx), Client::Source, None);
    xdp_return_code(action)
}

/// The XDP return code, without the tail call, which would skip the restore.
#[inline(always)]
fn xdp_return_code(action: ingress::Action) -> u32 {
    if action == ingress::Action::Next { XDP_PASS } else { action as u32 }
}

/// Benchmarks the XDP balancer on a path that adds or removes a tunnel header. It then restores the frame's length and
/// headers for the next run.
#[xdp]
pub fn resized_xdp(mut ctx: XdpContext) -> u32 {
    const WITH_TUNNEL: bool = true;

    let action = ingress::handle(&mut Packet::xdp(&mut ctx));

    if let Some(original) = ORIGINAL.get(0) {
        Packet::xdp(&mut ctx).adjust_head(Headroom::Bytes(original.missing));
    }
    restore_headers::<WITH_TUNNEL>(Packet::xdp(&mut ctx), Client::Source, None);
    xdp_return_code(action)
}

/// The production XDP program.
#[xdp(frags)]
pub fn kube_vip_xdp(mut ctx: XdpContext) -> u32 {
    let action = ingress::handle(&mut Packet::xdp(&mut ctx));
    programs::next::return_or_chain(&ctx, action)
}

/// The production TC ingress program.
#[classifier]
pub fn kube_vip_tc(mut ctx: TcContext) -> i32 {
    programs::tc::handle(&mut ctx)
}

#[classifier]
pub fn floor_egress(_: TcContext) -> i32 {
    Action::Next as i32
}

#[classifier]
pub fn null_egress(mut ctx: TcContext) -> i32 {
    restore(Packet::tc(&mut ctx), Client::Destination, None);
    Action::Next as i32
}

/// Benchmarks the egress program: runs it, and then restores the frame for the next run.
#[classifier]
pub fn run_egress(mut ctx: TcContext) -> i32 {
    let action = programs::egress::handle(&ctx);
    restore(Packet::tc(&mut ctx), Client::Destination, None);
    action as i32
}

/// The production egress program.
#[classifier]
pub fn kube_vip_egress(ctx: TcContext) -> i32 {
    programs::egress::handle(&ctx) as i32
}

/// Traffic generator: transmits each frame as the next flow. Pages are recycled with the last receiver's changes, so
/// all headers are rewritten.
#[xdp]
pub fn generate_xdp(mut ctx: XdpContext) -> u32 {
    let number = count::fetch_increment(&LIVE, MADE) as u32;
    restore(Packet::xdp(&mut ctx), Client::Source, Some(number));
    XDP_TX
}

/// Counts and drops frames.
#[xdp]
pub fn sink_xdp(_: XdpContext) -> u32 {
    count::fetch_increment(&LIVE, ARRIVED);
    XDP_DROP
}

/// Counts frames and passes them to the kernel.
#[xdp]
pub fn seen_xdp(_: XdpContext) -> u32 {
    count::fetch_increment(&LIVE, ARRIVED);
    XDP_PASS
}

/// Baseline: the minimal program that transmits a frame.
#[xdp]
pub fn bounce_xdp(_: XdpContext) -> u32 {
    XDP_TX
}

/// Declares one program per global function, to measure each function's verifier cost.
macro_rules! alone {
    ($($name:ident: $stage:expr $(, $argument:expr)*;)+) => {
        $(#[xdp]
        pub fn $name(mut ctx: XdpContext) -> u32 {
            $stage(&mut Packet::xdp(&mut ctx), $($argument),*) as u32
        })+
    };
}

alone! {
    only_classify4: ingress::classify::run::<V4>, 0;
    only_classify6: ingress::classify::run::<V6>, 0;
    only_resume4: ingress::resume::run::<V4>, 0;
    only_resume6: ingress::resume::run::<V6>, 0;
    only_visit4: ingress::visit::run::<V4>, 0;
    only_visit6: ingress::visit::run::<V6>, 0;
    only_direct4: ingress::direct::run::<V4>, 0;
    only_direct6: ingress::direct::run::<V6>, 0;
    only_client_port4: ingress::client_port::run::<V4>, 0;
    only_client_port6: ingress::client_port::run::<V6>, 0;
    only_unusual4: ingress::slow_path::run::<V4>, 0;
    only_unusual6: ingress::slow_path::run::<V6>, 0;
    only_located4: ingress::located::run::<V4>, 0;
    only_located6: ingress::located::run::<V6>, 0;
    only_follow4: ingress::fragments::follow::<V4>, 0;
    only_follow6: ingress::fragments::follow::<V6>, 0;
    only_remember4: ingress::fragments::remember::<V4>, 0;
    only_remember6: ingress::fragments::remember::<V6>, 0;
    only_nat_error4: ingress::nat_error::run::<V4>, 0;
    only_nat_error6: ingress::nat_error::run::<V6>, 0;
    only_error4: ingress::error::run::<V4>, 0;
    only_error6: ingress::error::run::<V6>, 0;
    only_open4: ingress::open::run::<V4>, 0;
    only_open6: ingress::open::run::<V6>, 0;
    only_begin4: ingress::create_flow::run::<V4>, 0;
    only_begin6: ingress::create_flow::run::<V6>, 0;
    only_stray4: ingress::stray::run::<V4>, 0;
    only_stray6: ingress::stray::run::<V6>, 0;
    only_uncopied4: ingress::uncopied::run::<V4>, 0;
    only_uncopied6: ingress::uncopied::run::<V6>, 0;
    only_second4: ingress::second_chance::run::<V4>, 0;
    only_second6: ingress::second_chance::run::<V6>, 0;
    only_netfilter4: ingress::netfilter::run::<V4>, 0;
    only_netfilter6: ingress::netfilter::run::<V6>, 0;
    only_decapsulate4: ingress::decapsulate::run::<V4>, 0;
    only_decapsulate6: ingress::decapsulate::run::<V6>, 0;
    only_tunnel4: ingress::tunnel::run::<V4>, 0;
    only_tunnel6: ingress::tunnel::run::<V6>, 0;
    only_probe4: ingress::probe::run::<V4>, 0;
    only_probe6: ingress::probe::run::<V6>, 0;
    only_unbalanced4: ingress::unbalanced::run::<V4>, 0;
    only_unbalanced6: ingress::unbalanced::run::<V6>, 0;
    only_egress_reply4: ingress::egress_reply::run::<V4>, 0;
    only_egress_reply6: ingress::egress_reply::run::<V6>, 0;
    only_guarded4: ingress::guarded::run::<V4>, 0;
    only_guarded6: ingress::guarded::run::<V6>, 0;
    only_refuse4: ingress::refuse::run::<V4>, 0;
    only_refuse6: ingress::refuse::run::<V6>, 0;
    only_locate4: ingress::locate::run::<V4>, 0;
    only_locate6: ingress::locate::run::<V6>, 0;
    only_nat4: ingress::nat::run::<V4>, 0;
    only_nat6: ingress::nat::run::<V6>, 0;
    only_left4: ingress::nat_miss::run::<V4>, 0;
    only_left6: ingress::nat_miss::run::<V6>, 0;
    only_nat_open4: ingress::nat_open::run::<V4>, 0;
    only_nat_open6: ingress::nat_open::run::<V6>, 0;
    only_nat_seek4: ingress::nat_port::run::<V4>, 0;
    only_nat_seek6: ingress::nat_port::run::<V6>, 0;
    only_nat_begin4: ingress::nat_begin::run::<V4>, 0;
    only_nat_begin6: ingress::nat_begin::run::<V6>, 0;
    only_nat_reply4: ingress::nat_reply::run::<V4>, 0;
    only_nat_reply6: ingress::nat_reply::run::<V6>, 0;
    only_pop_tags: ingress::vlan::pop;
    only_push_tags: ingress::vlan::push, 0, XDP_PASS;
    only_arp: ingress::arp::run;
    only_nd: ingress::nd::run;
}

#[classifier]
pub fn only_behind_tags(ctx: TcContext) -> i32 {
    slow_path::behind_tags(ctx.skb.skb) as i32
}

#[classifier]
pub fn only_clamp4(ctx: TcContext) -> i32 {
    clamp::clamp4(ctx.skb.skb) as i32
}

#[classifier]
pub fn only_clamp6(ctx: TcContext) -> i32 {
    clamp::clamp6(ctx.skb.skb) as i32
}

#[classifier]
pub fn only_error_leaving4(ctx: TcContext) -> i32 {
    error::error_leaving4(ctx.skb.skb, IP_OFFSET)
}

#[classifier]
pub fn only_error_leaving6(ctx: TcContext) -> i32 {
    error::error_leaving6(ctx.skb.skb, IP_OFFSET)
}

#[classifier]
pub fn only_unusual_reply4(ctx: TcContext) -> i32 {
    slow_path::unusual_reply4(ctx.skb.skb, IP_OFFSET)
}

#[classifier]
pub fn only_unusual_reply6(ctx: TcContext) -> i32 {
    slow_path::unusual_reply6(ctx.skb.skb, IP_OFFSET)
}

#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 11] = *b"Apache-2.0\0";
