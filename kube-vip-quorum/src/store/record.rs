//! On-disk record format, with sequence numbers and checksums. No I/O.
//!
//! ```text
//! length (4 bytes) | number (4) | checksum of the payload (4) | checksum of these 12 (4) | payload
//! ```
//!
//! Integers are little-endian. The header has its own checksum, so that a corrupt length is not mistaken for a torn
//! write.

const HEADER_LENGTH: usize = 16;

pub(super) const MAX_PAYLOAD: usize = 16 << 20;

/// Location and kind of corruption in a file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("at byte {at}: {what}")]
pub struct Corruption {
    /// Offset in the file.
    pub at: usize,
    pub what: &'static str,
}

struct Header {
    payload_length: usize,
    /// The position of the record in its file.
    number: usize,
    payload_checksum: u32,
}

impl Header {
    /// Parses a record's header of four little-endian words. Returns `None` unless the last is the CRC-32 of the other
    /// three.
    fn decode(bytes: &[u8; HEADER_LENGTH]) -> Option<Self> {
        let (words, _) = bytes.as_chunks::<4>();
        let &[payload_length, number, payload_checksum, header_checksum] = words else {
            return None;
        };

        let checksummed = &bytes[..HEADER_LENGTH - header_checksum.len()];
        if crc32fast::hash(checksummed) != u32::from_le_bytes(header_checksum) {
            return None;
        }

        Some(Self {
            payload_length: u32::from_le_bytes(payload_length) as usize,
            number: u32::from_le_bytes(number) as usize,
            payload_checksum: u32::from_le_bytes(payload_checksum),
        })
    }
}

/// Frames `payload` as the record at position `number` in its file. The header has four little-endian words: the
/// payload's length, the number, the payload's CRC-32, and the CRC-32 of those three.
pub(super) fn encode(number: u32, payload: &[u8]) -> Vec<u8> {
    // A write that a crash has interrupted leaves zeros at the end of the file. To tell the two apart, a complete
    // payload must not end in a zero byte.
    debug_assert!(payload.len() <= MAX_PAYLOAD && payload.last() != Some(&0));
    let mut bytes = Vec::with_capacity(HEADER_LENGTH + payload.len());
    bytes.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&crc32fast::hash(payload).to_le_bytes());
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
    bytes.extend_from_slice(payload);
    bytes
}

/// Splits a file into the payloads of its records, and also returns how many bytes those take up.
///
/// A last record that a crash has left truncated or filled with zeros is ignored. A valid payload never ends with a
/// zero byte, so it does not look like that.
pub(super) fn decode(file: &[u8]) -> Result<(Vec<&[u8]>, usize), Corruption> {
    let mut payloads = Vec::new();
    let mut at = 0;
    while at < file.len() {
        let expected_number = payloads.len();
        let record = decode_one(&file[at..], expected_number)
            .map_err(|problem| Corruption { at, what: problem })?;
        let Some(payload) = record else { break };
        payloads.push(payload);
        at += HEADER_LENGTH + payload.len();
    }
    let valid_length = at.min(file.len());
    Ok((payloads, valid_length))
}

/// Verifies the record at the start of `bytes`, which reach to the end of the file, and returns its payload. Returns
/// `None` if the record is torn, that is, a crash has interrupted its writing.
fn decode_one(bytes: &[u8], expected_number: usize) -> Result<Option<&[u8]>, &'static str> {
    let Some((header, after_header)) = bytes.split_first_chunk::<HEADER_LENGTH>() else {
        return Ok(None);
    };
    let Some(header) = Header::decode(header) else {
        if is_torn(bytes, after_header) {
            return Ok(None);
        }
        return Err("header checksum mismatch");
    };

    if header.number != expected_number {
        return Err("missing or duplicate record");
    }
    if header.payload_length > MAX_PAYLOAD {
        return Err("a record is too long");
    }

    let Some((payload, after_payload)) = after_header.split_at_checked(header.payload_length)
    else {
        return Ok(None);
    };
    if crc32fast::hash(payload) != header.payload_checksum {
        if is_torn(bytes, after_payload) {
            return Ok(None);
        }
        return Err("payload checksum mismatch");
    }
    Ok(Some(payload))
}

/// Whether a wrong checksum is due to a write that a crash has interrupted, rather than to corruption. The bytes that
/// were not written read as zeros, so `file` then ends with a zero, and has only zeros after the damaged part.
fn is_torn(file: &[u8], after_damage: &[u8]) -> bool {
    file.last() == Some(&0) && after_damage.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn file(payloads: &[Vec<u8>]) -> Vec<u8> {
        (0..).zip(payloads).flat_map(|(number, payload)| encode(number, payload)).collect()
    }

    fn payloads() -> impl Strategy<Value = Vec<Vec<u8>>> {
        let payload = prop::collection::vec(any::<u8>(), 0..40).prop_map(|mut bytes| {
            bytes.push(b'}');
            bytes
        });
        prop::collection::vec(payload, 1..6)
    }

    #[test]
    fn a_record_has_the_expected_encoding() {
        let bytes = encode(1, b"{}");
        assert_eq!(bytes[..8], [2, 0, 0, 0, 1, 0, 0, 0]);
        assert_eq!(bytes[16..], *b"{}");
        assert_eq!(bytes.len(), 18);
    }

    #[test]
    fn records_out_of_order_are_refused() {
        let (first, second) = (encode(0, b"a"), encode(1, b"b"));
        for file in [[&first[..], &first].concat(), second.clone(), [&second[..], &first].concat()]
        {
            assert_eq!(decode(&file).unwrap_err().what, "missing or duplicate record");
        }
    }

    proptest! {
        #[test]
        fn a_torn_tail_is_ignored(
            payloads in payloads(),
            cut in any::<prop::sample::Index>(),
            zeros in any::<bool>(),
        ) {
            let mut file = file(&payloads);
            let ends: Vec<_> = payloads
                .iter()
                .scan(0, |end, payload| {
                    *end += HEADER_LENGTH + payload.len();
                    Some(*end)
                })
                .collect();
            let cut = cut.index(file.len() + 1);
            if zeros {
                // Simulate a crash after the file size was updated but before the data was written.
                file[cut..].fill(0);
            } else {
                file.truncate(cut);
            }
            let complete = ends.iter().filter(|end| **end <= cut).count();
            let started = complete.checked_sub(1).map_or(0, |last| ends[last]);
            let (found, whole) = decode(&file).unwrap();
            prop_assert_eq!(&found[..], &payloads[..complete]);
            prop_assert_eq!(whole, started);
        }

        #[test]
        fn damage_is_never_taken_for_a_torn_tail(
            payloads in payloads(),
            index in any::<prop::sample::Index>(),
            bit in 0u8..8,
        ) {
            let mut file = file(&payloads);
            let index = index.index(file.len());
            file[index] ^= 1 << bit;
            prop_assert!(decode(&file).is_err(), "byte {index} bit {bit}");
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            let _ = decode(&bytes);
        }
    }
}
