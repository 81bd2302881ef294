//! IPv6 extension headers.

use aya_ebpf::bindings::{__sk_buff, xdp_md};

use super::Payload;
use crate::frame::{Cursor, Word};
use crate::hook::{Frame, Raw, Tc, Xdp};

/// Extension headers (RFC 8200 §4).
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const DESTINATION: u8 = 60;

/// Maximum number of extension headers to skip: each once, destination options twice (RFC 8200 §4.1). The rest of a
/// longer chain is treated as an unknown protocol.
const MAX_EXTENSIONS: usize = 5;

/// Parts of the fragment header's first word (RFC 8200 §4.5).
const OFFSET: u16 = !7;
const MORE: u16 = 1;

#[inline(always)]
const fn is_extension(protocol: u8) -> bool {
    matches!(protocol, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION)
}

/// A parsed extension header chain, packed into one word: length, upper-layer protocol, fragment kind and fragment
/// id.
struct Chain(u64);

const LENGTH_MASK: u64 = 0x3fff;
const PROTOCOL_SHIFT: u32 = 16;
const KIND_SHIFT: u32 = 24;
const ID_SHIFT: u32 = 32;

const WHOLE: u8 = 0;
const FIRST: u8 = 1;
const LATER: u8 = 2;
const MALFORMED: u8 = 3;

impl Chain {
    #[inline(always)]
    fn length(&self) -> usize {
        (self.0 & LENGTH_MASK) as usize
    }

    #[inline(always)]
    fn id(&self) -> u32 {
        (self.0 >> ID_SHIFT) as u32
    }

    /// Unpacks the upper-layer protocol behind the extension headers, and whether the packet is a fragment.
    #[inline(always)]
    fn payload(&self) -> Payload {
        let protocol = (self.0 >> PROTOCOL_SHIFT) as u8;
        match (self.0 >> KIND_SHIFT) as u8 {
            WHOLE => Payload::Protocol(protocol),
            FIRST => Payload::FirstFragment(protocol),
            LATER => Payload::LaterFragment,
            _ => Payload::Malformed,
        }
    }
}

/// Walks the IPv6 extension headers from offset `start`, where `next` is the first one's type. Returns a [`Chain`], one
/// word that packs their total length, the upper-layer protocol, and the kind and id of a fragment.
#[inline(always)]
fn walk(frame: impl Frame, start: u64, mut next: u8) -> u64 {
    // SAFETY: `start` is the position of the cursor given to `skip`, which has handed out nothing beyond it.
    let mut cursor = unsafe { Cursor::<false>::unchecked(frame) };
    cursor.skip((start & LENGTH_MASK) as usize);

    let (mut length, mut fragment_kind, mut fragment_id) = (0, WHOLE, 0);
    for _ in 0..MAX_EXTENSIONS {
        match next {
            HOP_BY_HOP | ROUTING | DESTINATION => {
                // Skipped without validation. `units` counts eight bytes each, after the first eight.
                let Some([protocol, units]) = cursor.peek::<[u8; 2]>() else {
                    fragment_kind = MALFORMED;
                    break;
                };
                next = protocol;
                length += (u64::from(units) + 1) * 8;
                cursor.skip((usize::from(units) + 1) * 8);
            }
            FRAGMENT => {
                let Some([[protocol, _, high, low], identification]) = cursor.take::<[Word; 2]>()
                else {
                    fragment_kind = MALFORMED;
                    break;
                };
                next = *protocol;
                length += 8;

                let offset_and_flags = u16::from_be_bytes([*high, *low]);
                if offset_and_flags & OFFSET != 0 {
                    (fragment_kind, fragment_id) = (LATER, u32::from_ne_bytes(*identification));
                    break;
                }
                // An atomic fragment (offset 0, M flag clear) is a complete packet (RFC 6946).
                if offset_and_flags & MORE != 0 {
                    (fragment_kind, fragment_id) = (FIRST, u32::from_ne_bytes(*identification));
                }
            }
            _ => break,
        }
    }

    length
        | u64::from(next) << PROTOCOL_SHIFT
        | u64::from(fragment_kind) << KIND_SHIFT
        | u64::from(fragment_id) << ID_SHIFT
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn extensions(ctx: *mut xdp_md, start: u64, next: u64) -> u64 {
    walk(Xdp(ctx), start, next as u8)
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn tc_extensions(ctx: *mut __sk_buff, start: u64, next: u64) -> u64 {
    walk(Tc(ctx), start, next as u8)
}

/// Moves the cursor past any IPv6 extension headers, and returns what follows them. `next` is the type of the header at
/// the cursor.
#[inline(always)]
pub(super) fn skip<F: Frame, const W: bool>(
    frame: F,
    next: u8,
    cursor: &mut Cursor<'_, W>,
) -> Payload {
    if !is_extension(next) {
        return Payload::Protocol(next);
    }
    let start = cursor.offset(frame) as u64;
    // The walk normally runs in a global function, which the verifier checks only once. Each hook has its own.
    let chain = Chain(match frame.raw() {
        _ if F::INLINES_EXTENSIONS => walk(frame, start, next),
        Raw::Xdp(ctx) => extensions(ctx, start, next.into()),
        Raw::Tc(ctx) => tc_extensions(ctx, start, next.into()),
    });
    cursor.skip(chain.length());
    cursor.fragment = chain.id();
    chain.payload()
}
