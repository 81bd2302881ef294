//! Bounds-checked access to packet headers.
//!
//! A [`Cursor`] walks a frame from its start and hands out headers that never overlap; they borrow
//! the [`Packet`], so nothing can keep one across a change of the frame's length.

use aya_ebpf::programs::TcContext;
use kube_vip_common::client::ClientKey;
use kube_vip_common::flow::{Endpoint4, Endpoint6, Tuple4, Tuple6};
use kube_vip_common::fragment::FragmentKey;
use kube_vip_common::frontend::{Frontend, FrontendKey};
use kube_vip_common::node::Hop;
use network_types::arp::ArpHdr;
use network_types::eth::EthHdr;
use network_types::ip::{Ipv4Hdr, Ipv6Hdr};
use network_types::tcp::TcpHdr;
use network_types::udp::UdpHdr;

use crate::hook::{Frame, Hook};
use crate::packet::Packet;

/// Types that can be read at any offset in a frame.
///
/// # Safety
///
/// Alignment 1, no padding, and every byte pattern is a value.
pub unsafe trait Wire: Copy {}

// SAFETY: headers made of bytes, `repr(C)` or `repr(C, packed)`.
unsafe impl Wire for EthHdr {}
// SAFETY: as above.
unsafe impl Wire for ArpHdr {}
// SAFETY: as above.
unsafe impl Wire for Ipv4Hdr {}
// SAFETY: as above.
unsafe impl Wire for Ipv6Hdr {}
// SAFETY: as above.
unsafe impl Wire for TcpHdr {}
// SAFETY: as above.
unsafe impl Wire for UdpHdr {}
// SAFETY: bytes.
unsafe impl Wire for u8 {}
// SAFETY: an array of `Wire` values has alignment 1 and no padding.
unsafe impl<T: Wire, const N: usize> Wire for [T; N] {}

// SAFETY: a `repr(C)` pair of `Wire` values has alignment 1 and no padding.
unsafe impl<A: Wire, B: Wire> Wire for HeaderPair<A, B> {}

/// Two adjacent headers.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct HeaderPair<A, B>(pub A, pub B);

/// An unaligned 32-bit word.
pub type Word = [u8; 4];

/// Reads sixteen bytes as two native-endian words.
#[inline(always)]
pub fn address_words(bytes: &[u8; 16]) -> [u64; 2] {
    // SAFETY: sixteen readable bytes; any bytes are numbers; read unaligned.
    unsafe { core::ptr::from_ref(bytes).cast::<[u64; 2]>().read_unaligned() }
}

/// Inverse of [`address_words`].
#[inline(always)]
pub fn octets(numbers: [u64; 2]) -> [u8; 16] {
    // SAFETY: the sizes match, and every bit pattern is valid.
    unsafe { core::mem::transmute(numbers) }
}

/// Destination and source MAC addresses as three words. Byte arrays would cause misaligned stack access, which the
/// verifier rejects.
pub type MacPair = [u32; 3];

/// Reads the frame's destination and source MAC addresses.
#[inline(always)]
pub fn mac_pair(ethernet: &EthHdr) -> MacPair {
    // SAFETY: the header begins with twelve readable bytes; any bytes are numbers; read unaligned.
    unsafe { core::ptr::from_ref(ethernet).cast::<MacPair>().read_unaligned() }
}

/// Overwrites the frame's destination and source MAC addresses.
#[inline(always)]
pub fn set_mac_pair(ethernet: &mut EthHdr, addresses: MacPair) {
    // SAFETY: the header begins with twelve bytes, which are borrowed for writing; written unaligned.
    unsafe { core::ptr::from_mut(ethernet).cast::<MacPair>().write_unaligned(addresses) }
}

/// The MAC addresses of a next hop, which are stored in frame order.
#[inline(always)]
pub fn hop_mac_pair(hop: &Hop) -> MacPair {
    const {
        assert!(core::mem::offset_of!(Hop, source_mac) == core::mem::offset_of!(Hop, mac) + 6);
    };
    // SAFETY: twelve readable bytes by the assertion; any bytes are numbers; read unaligned.
    unsafe { (&raw const hop.mac).cast::<MacPair>().read_unaligned() }
}

/// Compares two MAC addresses as a 32-bit and a 16-bit word, because LLVM would compile `==` to six byte comparisons.
#[inline(always)]
pub fn is_same_mac(one: &[u8; 6], other: &[u8; 6]) -> bool {
    let tail = |mac: &[u8; 6]| mac.last_chunk().map_or(0, |bytes| u32::from_ne_bytes(*bytes));
    let head = |mac: &[u8; 6]| mac.first_chunk().map_or(0, |bytes| u16::from_ne_bytes(*bytes));
    tail(one) == tail(other) && head(one) == head(other)
}

/// Splits the first twelve bytes of an Ethernet header, given as three native-endian words, into the 48-bit destination
/// and source MAC addresses. The middle word holds two bytes of each.
#[inline(always)]
fn split_macs([first, middle, last]: MacPair) -> (u64, u64) {
    let first = u64::from(first);
    let middle = u64::from(middle);
    let last = u64::from(last);

    if cfg!(target_endian = "little") {
        (first | (middle & 0xffff) << 32, middle >> 16 | last << 16)
    } else {
        (first << 16 | middle >> 16, (middle & 0xffff) << 32 | last)
    }
}

/// Swaps the destination and source MAC addresses. They are stored as three native-endian words, the middle one of
/// which holds two bytes of each.
#[inline(always)]
pub fn reversed(addresses: MacPair) -> MacPair {
    let (destination, source) = split_macs(addresses);

    // Pack the two 48-bit numbers again, with the source first.
    if cfg!(target_endian = "little") {
        [source as u32, (source >> 32 | destination << 16) as u32, (destination >> 16) as u32]
    } else {
        [(source >> 16) as u32, (source << 16 | destination >> 32) as u32, destination as u32]
    }
}

/// Whether the destination MAC address in the pair `frame` is the source MAC address in the pair `other`.
///
/// If `other` is a next hop, whose source is this host, this tells without a map lookup that a frame is for this host.
#[inline(always)]
pub fn is_addressed_to_sender_of(frame: MacPair, other: MacPair) -> bool {
    let (destination, _) = split_macs(frame);
    let (_, other_source) = split_macs(other);
    destination == other_source
}

/// Map keys and values that consist of 64-bit words. Handling them as words keeps stack access aligned and makes
/// hashing and comparison cheap.
///
/// # Safety
///
/// No padding, every byte pattern is a value, aligned to eight bytes.
pub unsafe trait Key<const WORDS: usize>: Copy {
    #[inline(always)]
    fn to_words(&self) -> [u64; WORDS] {
        const { assert!(size_of::<Self>() == WORDS * 8) };
        // SAFETY: same size by the assertion, no padding and aligned by the trait.
        unsafe { *core::ptr::from_ref(self).cast() }
    }

    /// Copies the value with a volatile read of each word. LLVM would otherwise regroup the used fields into stack
    /// accesses that the verifier rejects as misaligned.
    #[inline(always)]
    #[must_use]
    fn copy_by_words(&self) -> Self {
        const { assert!(size_of::<Self>() == WORDS * 8) };
        let words = core::ptr::from_ref(self).cast::<u64>();
        Self::from_words(core::array::from_fn(|index| {
            // SAFETY: by the assertion, the word is within the value. By the trait, it is aligned and initialised.
            unsafe { words.add(index).read_volatile() }
        }))
    }

    #[inline(always)]
    fn from_words(words: [u64; WORDS]) -> Self {
        const { assert!(size_of::<Self>() == WORDS * 8) };
        // SAFETY: same size by the assertion, and any bytes are a value by the trait.
        unsafe { core::mem::transmute_copy(&words) }
    }
}

// SAFETY: numbers and bytes, `repr(C)`, fields fill the size asserted beside the type.
unsafe impl Key<3> for FrontendKey {}
// SAFETY: as above.
unsafe impl Key<3> for Frontend {}
// SAFETY: as above.
unsafe impl Key<2> for Tuple4 {}
// SAFETY: as above.
unsafe impl Key<5> for Tuple6 {}
// SAFETY: as above.
unsafe impl Key<5> for FragmentKey {}
// SAFETY: as above.
unsafe impl Key<3> for Endpoint4 {}
// SAFETY: as above.
unsafe impl Key<4> for Endpoint6 {}
// SAFETY: as above.
unsafe impl Key<4> for ClientKey {}

/// A position in a frame that moves towards its end.
pub struct Cursor<'a, const WRITES: bool = true> {
    at: usize,
    end: usize,
    /// The identification of a fragment, once the cursor has passed the header that holds it.
    pub fragment: u32,
    frame: core::marker::PhantomData<&'a mut [u8]>,
}

impl<'a> Cursor<'a> {
    /// Starts at the first byte. The packet stays borrowed as long as any header is.
    #[inline(always)]
    pub fn new(packet: &'a mut Packet<'_, impl Hook>) -> Self {
        // SAFETY: the packet is borrowed exclusively.
        unsafe { Self::unchecked(packet.context()) }
    }

    /// Takes the next header; `None` if the frame is too short.
    #[inline(always)]
    pub fn take<T: Wire>(&mut self) -> Option<&'a mut T> {
        // SAFETY: inside the frame; aligned and valid by `Wire`; handed out once, because the cursor moves on.
        self.advance::<T>().map(|at| unsafe { &mut *at })
    }
}

impl<'a> Cursor<'a, false> {
    /// Creates a read-only cursor at the first byte.
    #[inline(always)]
    pub fn read_only(ctx: &'a TcContext) -> Self {
        // SAFETY: writing needs a `Packet`, which borrows the context exclusively. None can exist beside this borrow.
        unsafe { Self::unchecked(ctx) }
    }

    /// Takes the next header; `None` if the frame is too short.
    #[inline(always)]
    pub fn take<T: Wire>(&mut self) -> Option<&'a T> {
        // SAFETY: inside the frame; aligned and valid by `Wire`. The verifier refuses any use after a helper has
        // changed the packet.
        self.advance::<T>().map(|at| unsafe { &*at })
    }
}

impl<const WRITES: bool> Cursor<'_, WRITES> {
    /// A cursor at the first byte that does not borrow the frame.
    ///
    /// # Safety
    ///
    /// The bytes that it will take or peek at must not be borrowed in a conflicting way.
    #[inline(always)]
    pub(crate) unsafe fn unchecked(frame: impl Frame) -> Self {
        Self { at: frame.start(), end: frame.end(), fragment: 0, frame: core::marker::PhantomData }
    }

    /// Returns a pointer to a `T` at the cursor and moves past it, or `None` if the frame is too short.
    #[inline(always)]
    fn advance<T>(&mut self) -> Option<*mut T> {
        let at = self.at;
        if at + size_of::<T>() > self.end {
            return None;
        }
        self.at = at + size_of::<T>();
        Some(at as *mut T)
    }

    /// Copies the next header without advancing.
    #[inline(always)]
    pub fn peek<T: Wire>(&self) -> Option<T> {
        if self.at + size_of::<T>() > self.end {
            return None;
        }
        // SAFETY: inside the frame by the check above; aligned and valid by `Wire`; copied.
        Some(unsafe { *(self.at as *const T) })
    }

    /// Bytes from the start of the frame.
    #[inline(always)]
    pub fn offset(&self, frame: impl Frame) -> usize {
        // Subtract immediately. LLVM treats `data` as 32 bits and would spill it as such, which the verifier rejects
        // for pointers.
        core::hint::black_box(self.at - frame.start())
    }

    /// Skips bytes. The next `take` checks the bounds.
    #[inline(always)]
    pub fn skip(&mut self, bytes: usize) {
        let at = self.at + bytes;
        // LLVM would recompute the sum at each use, and the verifier would not carry the bounds check over to the new
        // pointer.
        // SAFETY: reads a local variable.
        self.at = unsafe { core::ptr::read_volatile(&raw const at) };
    }
}
