//! The TC ingress hook: socket buffers, which may have a partial checksum or stand for many segments.
//!
//! Only the kernel's helpers know a buffer's checksum state, and they invalidate every packet pointer. So
//! stages note their changes in the control block (`cb`), and [`Tc::commit`] applies them at the end.

use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{
    __sk_buff, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
    BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR,
};
use aya_ebpf::helpers::generated as raw;
use aya_ebpf::programs::TcContext;
use kube_vip_common::checksum::Sum;
use kube_vip_common::egress::RELAYED_PRIORITY;
use kube_vip_common::mark::AGENT_PRIORITY;

use super::{ChecksumChange, Frame, Headroom, Hook, Raw, field};

/// Indices of the words in the control block.
const CB_CHECKSUM_OFFSET: usize = 0;
const CB_PSEUDO_HEADER_DELTA: usize = 1;
const CB_PACKET_SUM_DELTA: usize = 2;
const CB_REPLY_LENGTH: usize = 3;
const CB_FLAGS: usize = 4;

/// Flags in [`CB_FLAGS`].
const ETHERNET_ADDED: u32 = 1;
const FROM_SIDE_DEVICE: u32 = 2;

/// Flag in [`CB_CHECKSUM_OFFSET`].
const UDP_FLAG: u32 = 1 << 16;

const ETHERNET_BYTES: u32 = 14;

/// More than the length of any reply, and than the offset of the checksum in a packet that is answered.
const REPLY_ROOM: u32 = 256;

/// Values of `pkt_type` (`include/uapi/linux/if_packet.h`).
const PACKET_HOST: u32 = 0;
const PACKET_OTHERHOST: u32 = 3;

/// The context of a TC program.
#[derive(Clone, Copy)]
pub struct Tc(pub(crate) *mut __sk_buff);

impl Frame for Tc {
    #[inline(always)]
    fn raw(self) -> Raw {
        Raw::Tc(self.0)
    }
}

impl Frame for &TcContext {
    #[inline(always)]
    fn raw(self) -> Raw {
        Raw::Tc(self.skb.skb)
    }
}

impl Hook for Tc {
    #[inline(always)]
    fn ifindex(self) -> u32 {
        field!(self.0, ifindex)
    }

    #[inline(always)]
    fn received_length(self) -> u64 {
        field!(self.0, len).into()
    }

    /// Returns the number of GSO segments in the packet, at least 1.
    #[inline(always)]
    fn segments(self) -> u64 {
        // A branch would double the paths that the verifier walks.
        let segments = u64::from(field!(self.0, gso_segs));
        // This turns 0 into 1: only then does the subtraction set the top bit.
        segments + (core::hint::black_box(segments.wrapping_sub(1)) >> 63)
    }

    #[inline(always)]
    fn segment_size(self) -> u32 {
        field!(self.0, gso_size)
    }

    /// Whether the packet has arrived on a device other than an uplink, such as a second card or a container bridge.
    #[inline(always)]
    fn is_from_side_device(self) -> bool {
        self.read_cb::<CB_FLAGS>() & FROM_SIDE_DEVICE != 0
    }

    #[inline(always)]
    fn is_for_host(self) -> bool {
        field!(self.0, pkt_type) == PACKET_HOST
    }

    /// Whether the checksum `check` may be partial: it covers only the pseudo-header, and offloading completes it
    /// later.
    #[inline(always)]
    fn may_be_partial(self, check: [u8; 2], pseudo_header: Sum) -> bool {
        // A partial checksum equals the pseudo-header's sum, without the complement that `checksum` applies. That test
        // fails for GSO packets, whose senders differ in the length that they include, so all of those count as
        // partial.
        u16::from_ne_bytes(check) == !pseudo_header.checksum() || self.segment_size() != 0
    }

    /// Applies `change` to the TCP or UDP checksum at `check`.
    ///
    /// A checksum that may be partial (offloaded) needs a helper, which would invalidate packet pointers. So its offset
    /// and delta are saved in the skb's control block, and `commit` calls the helper when the program ends.
    #[inline(always)]
    fn update_checksum(self, check: &mut [u8; 2], change: ChecksumChange) {
        // A checksum that is certainly complete is updated at once.
        if !change.may_be_partial {
            *check = change.apply(*check);
            // The kernel may also hold a sum of the whole packet (`skb->csum`). The ports have risen by their delta,
            // and the checksum has fallen by both deltas. The net change is minus the address delta, which `checksum()`
            // gives.
            self.update_packet_sum(Sum::default().add(change.addresses.checksum().into()));
            return;
        }

        // Subtract in 64 bits, because the verifier loses track of pointers that are truncated to 32.
        let offset = core::hint::black_box(check.as_ptr() as usize - self.start()) as u32;
        self.write_cb::<CB_CHECKSUM_OFFSET>(if change.is_udp { offset | UDP_FLAG } else { offset });

        // A partial checksum must not change with the ports, and only the helper knows whether this one is partial.
        // `split` gives a value to store and a delta for the helper, which together are right for both kinds.
        let (check_to_store, helper_delta) = change.split(*check);
        *check = check_to_store;
        self.add_to_cb::<CB_PSEUDO_HEADER_DELTA>(helper_delta);
        // In the sum of the whole packet, the stored checksum cancels out only half of the ports' change.
        self.update_packet_sum(change.half_of_ports_delta());
    }

    /// Notes a `change` to the kernel's sum of the whole packet (`skb->csum`) in the control block. `commit` applies it
    /// when the program ends.
    #[inline(always)]
    fn update_packet_sum(self, change: Sum) {
        self.add_to_cb::<CB_PACKET_SUM_DELTA>(change);
    }

    /// Marks the packet as kube-vip's, by giving it the priority of the agent's socket. The egress program treats an
    /// ARP or neighbour discovery packet with this priority as the agent's own.
    #[inline(always)]
    fn mark_as_own(self) {
        // SAFETY: the context is valid for the program's whole run, and TC may write this field.
        unsafe { (&raw mut (*self.0).priority).write_volatile(AGENT_PRIORITY) };
    }

    #[inline(always)]
    unsafe fn pull(self, bytes: u32) {
        // SAFETY: the context is the program's own, and the caller holds no reference into the frame.
        unsafe { raw::bpf_skb_pull_data(self.0, bytes.min(self.received_length() as u32)) };
    }

    /// Prepares a packet of `packet_length` bytes to be overwritten with a reply of `reply_length` bytes. That length
    /// is only saved here. When the program ends, `commit` moves the reply by `REPLY_ROOM` bytes and cuts the buffer,
    /// so the buffer needs twice that room until then.
    ///
    /// Returns `None` if the buffer is shorter than `packet_length`, or cannot be resized. The caller must hold no
    /// reference into the frame.
    #[inline(always)]
    unsafe fn resize_for_reply(self, packet_length: u64, reply_length: u64) -> Option<()> {
        if packet_length > self.received_length() {
            return None;
        }

        self.write_cb::<CB_REPLY_LENGTH>(reply_length as u32);
        // This also makes the buffer linear and clears its GSO state.
        change_tail(&mut self.context(), ETHERNET_BYTES + 2 * REPLY_ROOM)
    }

    /// Adds or removes bytes between the Ethernet and the IP header. For a tunnel header, it also tells the kernel that
    /// the packet is encapsulated.
    #[inline(always)]
    unsafe fn adjust_head(self, room: Headroom) -> Option<()> {
        const NO_FLAGS: u32 = 0;

        let tunnel_flag = match room {
            Headroom::Bytes(bytes) => {
                // If a reply is being built, its saved length grows by the same amount.
                if bytes > 0 && self.read_cb::<CB_REPLY_LENGTH>() != 0 {
                    let reply_length = self.read_cb::<CB_REPLY_LENGTH>() + bytes as u32;
                    self.write_cb::<CB_REPLY_LENGTH>(reply_length);
                }
                return self.adjust_room(bytes, NO_FLAGS);
            }
            Headroom::Tunnel4 => BPF_F_ADJ_ROOM_ENCAP_L3_IPV4,
            Headroom::Tunnel6 => BPF_F_ADJ_ROOM_ENCAP_L3_IPV6,
        };

        // A packet out of one tunnel is still marked as encapsulated, and the kernel refuses to mark it again
        // (net/core/filter.c, `bpf_skb_net_grow`). So a failed call is repeated without the flag.
        self.adjust_room(room.bytes(), tunnel_flag)
            .or_else(|| self.adjust_room(room.bytes(), NO_FLAGS))
    }
}

impl Tc {
    /// The EtherType in network byte order. Devices without an Ethernet header have one too.
    #[inline(always)]
    pub(crate) fn protocol(self) -> u16 {
        field!(self.0, protocol) as u16
    }

    /// Whether this outgoing packet is a reply to a Pod's connection that nftables has relayed to another node. It must
    /// also leave by the interface on which it arrived, because the ingress fast path can relay such replies only that
    /// way.
    #[inline(always)]
    pub(crate) fn is_relayed(self) -> bool {
        field!(self.0, priority) == RELAYED_PRIORITY
            && field!(self.0, ingress_ifindex) == self.ifindex()
    }

    /// Whether the frame has a tag with neither a VLAN nor a priority.
    #[inline(always)]
    pub(crate) fn has_empty_tag(self) -> bool {
        self.has_tag() && field!(self.0, vlan_tci) == 0
    }

    /// Whether the frame may be meant for a VLAN or macvlan device above this one.
    #[inline(always)]
    pub(crate) fn may_be_for_upper_device(self) -> bool {
        self.has_vlan_id() || field!(self.0, pkt_type) == PACKET_OTHERHOST
    }

    /// Whether the frame is for another MAC address on this device's own VLAN.
    #[inline(always)]
    pub(crate) fn is_for_other_mac(self) -> bool {
        field!(self.0, pkt_type) == PACKET_OTHERHOST && !self.has_vlan_id()
    }

    /// Sets the packet type to `PACKET_HOST`. Returns false on failure.
    #[inline(always)]
    pub(crate) fn set_for_host(self) -> bool {
        self.context().change_type(PACKET_HOST).is_ok()
    }

    /// Whether the frame has a tag that names a VLAN. VLAN 0 only carries a priority (IEEE 802.1Q §9.6).
    #[inline(always)]
    fn has_vlan_id(self) -> bool {
        self.has_tag() && field!(self.0, vlan_tci) & 0xfff != 0
    }

    #[inline(always)]
    pub(crate) fn has_tag(self) -> bool {
        field!(self.0, vlan_present) != 0
    }

    /// Whether the frame has any tag, or is for another MAC address.
    #[inline(always)]
    pub(crate) fn has_tag_or_other_mac(self) -> bool {
        self.has_tag() || field!(self.0, pkt_type) == PACKET_OTHERHOST
    }

    /// Clears what earlier layers left in the control block.
    #[inline(always)]
    pub(crate) fn clear_control_block(self) {
        self.write_cb::<CB_CHECKSUM_OFFSET>(0);
        self.write_cb::<CB_PSEUDO_HEADER_DELTA>(0);
        self.write_cb::<CB_PACKET_SUM_DELTA>(0);
        self.write_cb::<CB_REPLY_LENGTH>(0);
        self.write_cb::<CB_FLAGS>(0);
    }

    /// Records in the control block that an Ethernet header was added. A flag in a register would make the verifier
    /// walk the balancer twice.
    #[inline(always)]
    pub(crate) fn note_added_ethernet(self) {
        self.write_cb::<CB_FLAGS>(self.read_cb::<CB_FLAGS>() | ETHERNET_ADDED);
    }

    /// Records in the control block that the packet has arrived on a device other than an uplink, such as a container
    /// bridge. The balancer reads this with [`Hook::is_from_side_device`].
    #[inline(always)]
    pub(crate) fn note_side_device(self) {
        self.write_cb::<CB_FLAGS>(self.read_cb::<CB_FLAGS>() | FROM_SIDE_DEVICE);
    }

    #[inline(always)]
    pub(crate) fn has_added_ethernet(self) -> bool {
        self.read_cb::<CB_FLAGS>() & ETHERNET_ADDED != 0
    }

    /// Applies the pending changes in the skb's control block. They were deferred until now because their helpers
    /// invalidate packet pointers.
    ///
    /// This either cuts a generated reply to its length, or updates the transport checksum and the kernel's sum of the
    /// whole packet (`skb->csum`). Returns `None` if a helper fails.
    #[inline(always)]
    pub(crate) fn commit(ctx: &mut TcContext) -> Option<()> {
        let tc = Self(ctx.skb.skb);
        if tc.read_cb::<CB_REPLY_LENGTH>() != 0 {
            core::hint::cold_path();
            return (tc_finish_reply(tc.0) != 0).then_some(());
        }

        // This is 0 unless `update_checksum` has left a transport checksum to complete.
        let offset_and_udp_flag = tc.read_cb::<CB_CHECKSUM_OFFSET>();
        if offset_and_udp_flag != 0 {
            let offset = (offset_and_udp_flag & !UDP_FLAG) as usize;
            let delta = tc.read_cb::<CB_PSEUDO_HEADER_DELTA>();
            // In UDP, a checksum of zero means none, which the helper must respect.
            let udp_flag =
                if offset_and_udp_flag & UDP_FLAG != 0 { BPF_F_MARK_MANGLED_0 } else { 0 };
            let flags = BPF_F_PSEUDO_HDR | udp_flag;
            ctx.l4_csum_replace(offset, 0, delta.into(), flags.into()).ok()?;
        }

        let packet_sum_delta = tc.read_cb::<CB_PACKET_SUM_DELTA>();
        // In one's complement, both 0 and 0xffff mean that nothing has changed.
        if packet_sum_delta != 0 && packet_sum_delta != 0xffff {
            // SAFETY: the context is the program's own. The call fails where the kernel holds no sum.
            unsafe { raw::bpf_csum_update(tc.0, packet_sum_delta) };
        }
        Some(())
    }

    /// Adds `bytes` behind the Ethernet header, or removes them if negative. GSO segments keep their size.
    #[inline(always)]
    fn adjust_room(self, bytes: i32, flags: u32) -> Option<()> {
        let flags = flags | BPF_F_ADJ_ROOM_FIXED_GSO;
        self.context().adjust_room(bytes, BPF_ADJ_ROOM_MAC, flags.into()).ok()
    }

    #[inline(always)]
    fn context(self) -> TcContext {
        TcContext::new(self.0)
    }

    #[inline(always)]
    fn read_cb<const WORD: usize>(self) -> u32 {
        field!(self.0, cb[WORD])
    }

    /// Writes `value` to the word with index `WORD` in the skb's control block.
    #[inline(always)]
    fn write_cb<const WORD: usize>(self, value: u32) {
        // SAFETY: the context is valid for the program's whole run, and TC may write the control block.
        unsafe { (&raw mut (*self.0).cb[WORD]).write_volatile(value) };
        // LLVM would merge the stores of two branches into one at a computed offset, which the verifier refuses.
        core::hint::black_box(());
    }

    /// Adds a checksum delta to those that have been collected in the control block's word `WORD`, for `commit` to
    /// apply.
    #[inline(always)]
    fn add_to_cb<const WORD: usize>(self, change: Sum) {
        // `checksum` folds the delta to 16 bits but also complements it, which `!` undoes. The word has room for
        // carries.
        self.write_cb::<WORD>(self.read_cb::<WORD>() + u32::from(!change.checksum()));
    }
}

/// Cuts the buffer to the length of a generated reply, which is saved in the control block. Returns 1 on success, and 0
/// if a helper fails. As a global function, this is verified only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn tc_finish_reply(skb: *mut __sk_buff) -> u32 {
    finish_reply(&mut TcContext::new(skb), Tc(skb).read_cb::<CB_REPLY_LENGTH>()).is_some().into()
}

/// Cuts the buffer to a reply of `length` bytes, whose checksums are complete.
///
/// If the request had a partial (offloaded) checksum, the device would complete it, and so overwrite two bytes of the
/// reply. The only way to cancel that is to remove the bytes at the checksum's position (include/linux/skbuff.h,
/// `skb_postpull_rcsum`). So the reply is first moved `REPLY_ROOM` bytes towards the end, and then the gap is removed.
#[inline(always)]
fn finish_reply(ctx: &mut TcContext, length: u32) -> Option<()> {
    type Chunk = [u64; 4];
    const LAST_STEP_BYTES: i32 = 4;

    // No reply is longer than `REPLY_ROOM`. Shift that many bytes, starting at the IP header, and then cut off what
    // follows the reply.
    for offset in (ETHERNET_BYTES..ETHERNET_BYTES + REPLY_ROOM).step_by(size_of::<Chunk>()) {
        let chunk: Chunk = ctx.load(offset as usize).ok()?;
        ctx.store((offset + REPLY_ROOM) as usize, &chunk, 0).ok()?;
    }
    change_tail(ctx, REPLY_ROOM + length)?;

    // Remove the gap in two steps; a negative length removes bytes. Kernels before 6.2 test the checksum's position
    // before a removal, so only the second call notices that the first has removed it.
    ctx.adjust_room(LAST_STEP_BYTES - REPLY_ROOM as i32, BPF_ADJ_ROOM_MAC, 0).ok()?;
    ctx.adjust_room(-LAST_STEP_BYTES, BPF_ADJ_ROOM_MAC, 0).ok()
}

#[inline(always)]
fn change_tail(ctx: &mut TcContext, length: u32) -> Option<()> {
    // SAFETY: the context is the program's own; `&mut` ends every borrow of the frame.
    (unsafe { raw::bpf_skb_change_tail(ctx.skb.skb, length, 0) } == 0).then_some(())
}
