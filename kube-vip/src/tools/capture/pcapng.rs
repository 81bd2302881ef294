//! The three pcapng blocks that a capture needs (draft-ietf-opsawg-pcapng §4).

use std::time::Duration;

use bytes::BufMut as _;
use kube_vip_common::capture::{CapturedFrame, SNAP_LENGTH};

const SECTION_HEADER: u32 = 0x0a0d_0d0a;
const INTERFACE_DESCRIPTION: u32 = 1;
const ENHANCED_PACKET: u32 = 6;
const BYTE_ORDER_MAGIC: u32 = 0x1a2b_3c4d;
const VERSION_1_0: u32 = 1;
const LINKTYPE_ETHERNET: u32 = 1;
const OPT_COMMENT: u16 = 1;
const OPT_END: u32 = 0;

/// Encodes the start of a pcapng file: the header of a section of unknown length, and one Ethernet interface.
pub(crate) fn header() -> Vec<u8> {
    /// Each half of the 64-bit section length -1, which means "unknown".
    const UNKNOWN_LENGTH: u32 = u32::MAX;
    const NO_OPTIONS: &[u8] = &[];

    let section_fields = [BYTE_ORDER_MAGIC, VERSION_1_0, UNKNOWN_LENGTH, UNKNOWN_LENGTH];
    let interface_fields = [LINKTYPE_ETHERNET, SNAP_LENGTH as u32];
    let section = block(SECTION_HEADER, &section_fields, NO_OPTIONS);
    let interface = block(INTERFACE_DESCRIPTION, &interface_fields, NO_OPTIONS);
    [section, interface].concat()
}

/// An enhanced packet block with a comment. `time` is since the Unix epoch.
pub(crate) fn packet(time: Duration, frame: &CapturedFrame, comment: &str) -> Vec<u8> {
    let micros = time.as_micros() as u64;
    let data = super::bytes(frame);
    let interface_id = 0;
    let time_high = (micros >> 32) as u32;
    let time_low = micros as u32;
    let captured_length = data.len() as u32;
    let fields = [interface_id, time_high, time_low, captured_length, frame.length];

    let mut body = data.to_vec();
    pad_to_32_bits(&mut body);

    body.put_u16_le(OPT_COMMENT);
    body.put_u16_le(comment.len() as u16);
    body.put_slice(comment.as_bytes());
    pad_to_32_bits(&mut body);
    body.put_u32_le(OPT_END);

    block(ENHANCED_PACKET, &fields, &body)
}

fn pad_to_32_bits(bytes: &mut Vec<u8>) {
    bytes.resize(bytes.len().next_multiple_of(4), 0);
}

/// Encodes a pcapng block: its type, its total length, the 32-bit `fields`, `rest`, and the length again. `rest` must
/// already be padded to 32 bits.
fn block(kind: u32, fields: &[u32], rest: &[u8]) -> Vec<u8> {
    /// The type and the two lengths.
    const FRAMING_BYTES: usize = 12;

    let length = (FRAMING_BYTES + 4 * fields.len() + rest.len()) as u32;
    let mut block: Vec<u8> =
        [kind, length].iter().chain(fields).flat_map(|word| word.to_le_bytes()).collect();
    block.put_slice(rest);
    block.put_u32_le(length);
    block
}
