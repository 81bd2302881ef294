//! IPv6 extension headers.

use aya_ebpf::bindings::{__sk_buff, xdp_md};

use super::Payload;
use crate::frame::{Cursor, Word};
use crate::hook::{Frame, Raw, Tc, Xdp};

/// Extension headers (RFC 8200 §4).
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const DESTINATION_OPTIONS: u8 = 60;

/// Maximum number of extension headers to skip: each once, destination options twice (RFC 8200 §4.1). The rest of a
/// longer chain is treated as an unknown protocol.
const MAX_EXTENSIONS: usize = 5;

/// Parts of the fragment header's first word (RFC 8200 §4.5).
const FRAGMENT_OFFSET_MASK: u16 = !7;
const MORE_FRAGMENTS: u16 = 1;

#[inline(always)]
const fn is_extension(protocol: u8) -> bool {
    matches!(protocol, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION_OPTIONS)
}

/// A parsed extension header chain, packed into one word: length, upper-layer protocol, fragment kind and fragment
/// id.
struct Chain(u64);

const LENGTH_MASK: u64 = 0x3fff;
const PROTOCOL_SHIFT: u32 = 16;
const KIND_SHIFT: u32 = 24;
const ID_SHIFT: u32 = 32;

const UNFRAGMENTED: u8 = 0;
const FIRST_FRAGMENT: u8 = 1;
const LATER_FRAGMENT: u8 = 2;
const MALFORMED: u8 = 3;

impl Chain {
    #[inline(always)]
    fn length(&self) -> usize {
        (self.0 & LENGTH_MASK) as usize
    }

    #[inline(always)]
    fn fragment_id(&self) -> u32 {
        (self.0 >> ID_SHIFT) as u32
    }

    /// Unpacks the upper-layer protocol behind the extension headers, and whether the packet is a fragment.
    #[inline(always)]
    fn payload(&self) -> Payload {
        let protocol = (self.0 >> PROTOCOL_SHIFT) as u8;
        match (self.0 >> KIND_SHIFT) as u8 {
            UNFRAGMENTED => Payload::Protocol(protocol),
            FIRST_FRAGMENT => Payload::FirstFragment(protocol),
            LATER_FRAGMENT => Payload::LaterFragment,
            _ => Payload::Malformed,
        }
    }
}

/// Walks the IPv6 extension headers from offset `start`, where `next_header` is the first one's type. Returns the word
/// inside a [`Chain`], which packs their total length, the upper-layer protocol, and the kind and id of a fragment.
#[inline(always)]
fn walk(frame: impl Frame, start: u64, mut next_header: u8) -> u64 {
    // SAFETY: this read-only (`false`) cursor reads only from `start` on. That is the position of the caller's own
    // cursor, so none of those bytes is borrowed yet.
    let mut cursor = unsafe { Cursor::<false>::unchecked(frame) };
    // The mask proves to the verifier that the offset is small.
    cursor.skip((start & LENGTH_MASK) as usize);

    let mut length: u64 = 0;
    let mut fragment_kind = UNFRAGMENTED;
    let mut fragment_id: u32 = 0;
    for _ in 0..MAX_EXTENSIONS {
        match next_header {
            HOP_BY_HOP | ROUTING | DESTINATION_OPTIONS => {
                // These headers are skipped without validation. Their length is in `units` of eight bytes, not counting
                // the first unit.
                let Some([protocol, units]) = cursor.peek::<[u8; 2]>() else {
                    fragment_kind = MALFORMED;
                    break;
                };
                next_header = protocol;
                length += (u64::from(units) + 1) * 8;
                cursor.skip((usize::from(units) + 1) * 8);
            }
            FRAGMENT => {
                let Some([[protocol, _, high, low], identification]) = cursor.take::<[Word; 2]>()
                else {
                    fragment_kind = MALFORMED;
                    break;
                };
                next_header = *protocol;
                length += 8;

                let offset_and_flags = u16::from_be_bytes([*high, *low]);
                if offset_and_flags & FRAGMENT_OFFSET_MASK != 0 {
                    fragment_kind = LATER_FRAGMENT;
                    fragment_id = u32::from_ne_bytes(*identification);
                    break;
                }
                // An atomic fragment (offset 0, M flag clear) is a complete packet (RFC 6946).
                if offset_and_flags & MORE_FRAGMENTS != 0 {
                    fragment_kind = FIRST_FRAGMENT;
                    fragment_id = u32::from_ne_bytes(*identification);
                }
            }
            _ => break,
        }
    }

    length
        | u64::from(next_header) << PROTOCOL_SHIFT
        | u64::from(fragment_kind) << KIND_SHIFT
        | u64::from(fragment_id) << ID_SHIFT
}

/// Walks the IPv6 extension headers from offset `start` at XDP, as a global function that is verified only once. The
/// result packs their total length, the upper-layer protocol, and the kind and id of a fragment.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn extensions(ctx: *mut xdp_md, start: u64, next_header: u64) -> u64 {
    walk(Xdp(ctx), start, next_header as u8)
}

/// Walks the IPv6 extension headers from offset `start` at TC, as a global function that is verified only once. The
/// result packs their total length, the upper-layer protocol, and the kind and id of a fragment.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn tc_extensions(ctx: *mut __sk_buff, start: u64, next_header: u64) -> u64 {
    walk(Tc(ctx), start, next_header as u8)
}

/// Moves the cursor past any IPv6 extension headers, and returns what follows them. `next_header` is the type of the
/// header at the cursor. A fragment's id is stored in the cursor.
#[inline(always)]
pub(super) fn skip<F: Frame, const W: bool>(
    frame: F,
    next_header: u8,
    cursor: &mut Cursor<'_, W>,
) -> Payload {
    if !is_extension(next_header) {
        return Payload::Protocol(next_header);
    }

    let start = cursor.offset(frame) as u64;
    // `walk` normally runs in a global function for XDP or for TC, which the verifier checks only once. Callers that
    // have no stack left for that call ask for it to be inlined.
    let chain = Chain(match frame.raw() {
        _ if F::INLINES_EXTENSIONS => walk(frame, start, next_header),
        Raw::Xdp(ctx) => extensions(ctx, start, next_header.into()),
        Raw::Tc(ctx) => tc_extensions(ctx, start, next_header.into()),
    });

    cursor.skip(chain.length());
    cursor.fragment = chain.fragment_id();
    chain.payload()
}
