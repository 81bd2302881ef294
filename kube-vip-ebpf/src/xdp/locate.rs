//! Where a packet's TCP or UDP header is: a function of its own, so that what lies before it makes
//! no stage longer for the verifier.

use aya_ebpf::programs::XdpContext;
use network_types::eth::EthHdr;

use super::transport::{self, Transport};
use crate::family::{Family, protocol, walk};
use crate::frame::{Cursor, Frame};
use crate::stage::Stages;

/// Where the header of a TCP, UDP or SCTP packet is.
#[derive(Clone, Copy)]
pub struct TransportOffset {
    /// Which of them.
    protocol: u8,
    /// Bytes from the frame's start.
    offset: u64,
}

/// Below this many bytes every header begins that [`Family::payload`] finds.
const OFFSETS: u64 = 1 << 14;

const PROTOCOL: u32 = 32;

impl TransportOffset {
    /// That of the cursor.
    #[inline(always)]
    pub(super) fn of(protocol: u8, cursor: &Cursor<'_>, ctx: &XdpContext) -> Self {
        Self { protocol, offset: cursor.place(ctx) }
    }

    /// As a number, which is not 0.
    #[inline(always)]
    pub const fn to_bits(self) -> u64 {
        (self.protocol as u64) << PROTOCOL | self.offset
    }

    /// Out of the number.
    #[inline(always)]
    pub const fn from_bits(word: u64) -> Self {
        Self { protocol: (word >> PROTOCOL) as u8, offset: word & (OFFSETS - 1) }
    }

    /// Whether it is SCTP's.
    #[inline(always)]
    pub(super) const fn is_sctp(self) -> bool {
        self.protocol == protocol::SCTP
    }

    /// The header, where the packet has all of it.
    #[inline(always)]
    pub(super) fn header(self, ctx: &XdpContext) -> Option<Transport<'_>> {
        let mut cursor = Cursor::new(ctx);
        cursor.skip(self.offset as usize);
        transport::parse(&mut cursor, self.protocol)
    }
}

/// A frame whose extension headers are walked where this is used: another function deeper, the stack
/// of all would be larger than 512 bytes.
struct Shallow<'a>(&'a XdpContext);

impl Frame for Shallow<'_> {
    #[inline(always)]
    fn start(&self) -> usize {
        self.0.start()
    }

    #[inline(always)]
    fn end(&self) -> usize {
        self.0.end()
    }

    #[inline(always)]
    fn extensions(&self, start: usize, next: u8) -> u64 {
        walk(self, start as u64, next)
    }
}

#[inline(always)]
pub(crate) fn stage<F: Family>(ctx: XdpContext, _: u64) -> u64 {
    find::<F>(&ctx).map_or(0, TransportOffset::to_bits)
}

/// Of a first fragment too; nothing where there is no such header.
#[inline(always)]
fn find<F: Family>(ctx: &XdpContext) -> Option<TransportOffset> {
    let mut cursor = Cursor::new(ctx);
    let _ethernet = cursor.take::<EthHdr>()?;
    let ip = cursor.take::<F::Header>()?;
    match F::payload(&Shallow(ctx), ip, &mut cursor).protocol() {
        Some(protocol @ (protocol::TCP | protocol::UDP)) => {
            Some(TransportOffset::of(protocol, &cursor, ctx))
        }
        _ => None,
    }
}

/// The header, where the packet is TCP or UDP and has it.
#[inline(always)]
pub(super) fn transport<F: Family + Stages>(ctx: &XdpContext) -> Option<Transport<'_>> {
    located(ctx, F::locate(ctx, 0))
}

/// The header, given the number that [`Stages::locate`] says.
#[inline(always)]
pub(super) fn located(ctx: &XdpContext, word: u64) -> Option<Transport<'_>> {
    TransportOffset::from_bits(word).header(ctx).filter(|_| word != 0)
}
