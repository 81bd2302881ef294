//! Finds the TCP or UDP header. As a global function, the option and extension header parsing is verified only once.

use network_types::eth::EthHdr;

use super::NO_ARGUMENT;
use super::transport::{self, Headers};
use crate::family::{Family, protocol};
use crate::frame::Cursor;
use crate::hook::{Frame, Hook, Raw};
use crate::packet::Packet;

stage!(run[locate4, locate6, tc_locate4, tc_locate6] = raw(stage));

/// The location of a TCP, UDP or SCTP header.
#[derive(Clone, Copy)]
pub struct TransportOffset {
    /// IP protocol number.
    protocol: u8,
    /// Bytes of options or extension headers before it.
    offset: u64,
}

/// Exclusive upper bound of the offsets that [`Family::skip_to_payload`] can reach.
const OFFSET_LIMIT: u64 = 1 << 14;

/// Bit offset of the protocol in a packed [`TransportOffset`].
const PROTOCOL_SHIFT: u32 = 32;

impl TransportOffset {
    /// Locates the transport header at the cursor. The stored offset is the length of the IP options or extension
    /// headers.
    #[inline(always)]
    pub(super) fn of<F: Family>(protocol: u8, cursor: &Cursor<'_>, ctx: impl Hook) -> Self {
        let fixed_headers_length = size_of::<EthHdr>() + size_of::<F::Header>();
        Self { protocol, offset: (cursor.offset(ctx) - fixed_headers_length) as u64 }
    }

    /// The location in a [plain](crate::plain) packet.
    #[inline(always)]
    pub(super) const fn plain(protocol: u8) -> Self {
        Self { protocol, offset: 0 }
    }

    /// Packs the location into a non-zero word.
    #[inline(always)]
    pub const fn to_bits(self) -> u64 {
        (self.protocol as u64) << PROTOCOL_SHIFT | self.offset
    }

    #[inline(always)]
    pub const fn from_bits(word: u64) -> Self {
        Self { protocol: (word >> PROTOCOL_SHIFT) as u8, offset: word & (OFFSET_LIMIT - 1) }
    }

    #[inline(always)]
    pub(super) const fn is_sctp(self) -> bool {
        self.protocol == protocol::SCTP
    }

    /// Parses all headers; `None` if the packet is truncated.
    #[inline(always)]
    pub(super) fn headers<'a, F: Family>(
        self,
        packet: &'a mut Packet<'_, impl Hook>,
    ) -> Option<Headers<'a, F>> {
        let mut cursor = Cursor::new(packet);
        let ethernet = cursor.take()?;
        let ip = cursor.take()?;

        cursor.skip(self.offset as usize);
        Some((ethernet, ip, transport::parse(&mut cursor, self.protocol)?))
    }
}

/// A frame whose extension headers are walked in place: one more call would exceed the stack.
#[derive(Clone, Copy)]
struct InlineExtensions<H>(H);

impl<H: Hook> Frame for InlineExtensions<H> {
    const INLINES_EXTENSIONS: bool = true;

    #[inline(always)]
    fn raw(self) -> Raw {
        self.0.raw()
    }
}

/// Finds the TCP or UDP header, and returns its packed [`TransportOffset`], or 0 if there is none. The stage needs no
/// argument.
#[inline(always)]
fn stage<F: Family>(packet: &mut Packet<'_, impl Hook>, _: u64) -> u64 {
    find::<F>(packet).map_or(0, TransportOffset::to_bits)
}

/// Skips IP options and extension headers, and returns the location of the TCP or UDP header, also in a first fragment.
/// Returns `None` if there is no such header.
#[inline(always)]
fn find<F: Family>(packet: &mut Packet<'_, impl Hook>) -> Option<TransportOffset> {
    let ctx = packet.context();
    let mut cursor = Cursor::new(packet);
    let _ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;

    // `InlineExtensions` avoids a function call for IPv6 extension headers, for which there is no stack left.
    match F::skip_to_payload(InlineExtensions(ctx), ip, &mut cursor).protocol() {
        Some(protocol @ (protocol::TCP | protocol::UDP)) => {
            Some(TransportOffset::of::<F>(protocol, &cursor, ctx))
        }
        _ => None,
    }
}

/// Parses the Ethernet, IP and transport headers of a TCP or UDP packet.
#[inline(always)]
pub(super) fn headers<'a, F: Family>(
    packet: &'a mut Packet<'_, impl Hook>,
) -> Option<Headers<'a, F>> {
    // This module's global function skips options and extension headers. It returns the transport header's protocol and
    // offset in one word.
    let packed_offset = run::<F>(packet, NO_ARGUMENT);
    headers_at::<F>(packet, packed_offset)
}

/// Parses the headers of a TCP or UDP packet. `packed_offset` has the protocol and offset of its transport header, as
/// [`run`] returns them. The value 0 means that there is no such header, and whatever is parsed for it is discarded.
#[inline(always)]
pub(super) fn headers_at<'a, F: Family>(
    packet: &'a mut Packet<'_, impl Hook>,
    packed_offset: u64,
) -> Option<Headers<'a, F>> {
    TransportOffset::from_bits(packed_offset).headers::<F>(packet).filter(|_| packed_offset != 0)
}
