//! Message framing on a byte stream. No I/O.
//!
//! ```text
//! stream   length (2 bytes) | chunk | length | chunk ...
//! chunk    as sealed by the session: flag (1 byte: 1 in the last chunk) | part of the message
//! message  kind (1 byte) | number (8 bytes) | body
//! ```

/// Longer messages are refused; a snapshot of a thousand VIPs has a few hundred kilobytes.
pub const MAX_MESSAGE: usize = 4 << 20;

/// Size limit of an application message. It bounds the CPU time by which one can delay quorum traffic.
pub const MAX_APP_MESSAGE: usize = 48 << 10;

/// Size limit of a chunk: the maximum length of a Noise message.
pub(super) const MAX_CHUNK: usize = 65535;

/// Size of the authentication tag that encryption adds to a chunk.
const OVERHEAD: usize = 16;
const MAX_PART: usize = MAX_CHUNK - OVERHEAD - 1;
const HEADER: usize = 9;

/// Values of the flag byte with which a chunk starts.
const MORE_CHUNKS: u8 = 0;
const LAST_CHUNK: u8 = 1;

/// Invalid message framing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("missing or invalid chunk flag")]
    Flag,
    #[error("a message is longer than {MAX_MESSAGE} bytes")]
    TooLong,
    #[error("missing or invalid message header")]
    Header,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A quorum request. Its response carries the same number.
    Request = 0,
    Response = 1,
    /// An application request, whose body is opaque to this crate.
    AppMessage = 2,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) kind: Kind,
    pub(super) number: u64,
    pub(super) body: Vec<u8>,
}

impl Message {
    /// Serializes the message, and splits it into chunks that are small enough to encrypt. Each starts with a flag
    /// byte that tells whether it is the last.
    pub(super) fn chunks(&self) -> Result<Vec<Vec<u8>>, FrameError> {
        let mut bytes = Vec::with_capacity(HEADER + self.body.len());
        bytes.push(self.kind as u8);
        bytes.extend_from_slice(&self.number.to_le_bytes());
        bytes.extend_from_slice(&self.body);
        if bytes.len() > MAX_MESSAGE {
            return Err(FrameError::TooLong);
        }

        let parts = bytes.chunks(MAX_PART);
        let last_index = parts.len() - 1;
        let mut chunks = Vec::with_capacity(parts.len());
        for (index, part) in parts.enumerate() {
            let flag = if index == last_index { LAST_CHUNK } else { MORE_CHUNKS };
            chunks.push([&[flag], part].concat());
        }
        Ok(chunks)
    }

    /// Parses a reassembled message: one byte for its kind, its number as a little-endian `u64`, and the body.
    fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        let (header, body) = bytes.split_at_checked(HEADER).ok_or(FrameError::Header)?;
        let (kind, number) = match header {
            [0, number @ ..] => (Kind::Request, number),
            [1, number @ ..] => (Kind::Response, number),
            [2, number @ ..] => (Kind::AppMessage, number),
            _ => return Err(FrameError::Header),
        };
        let number = number.try_into().map_err(|_| FrameError::Header)?;
        Ok(Self { kind, number: u64::from_le_bytes(number), body: body.to_vec() })
    }
}

/// Reassembles messages from decrypted chunks.
#[derive(Debug, Default)]
pub(super) struct Assembler {
    buffer: Vec<u8>,
}

impl Assembler {
    /// Adds a chunk, which is a flag byte followed by a part of a message. Returns the message if this was its last
    /// chunk.
    pub(super) fn push(&mut self, chunk: &[u8]) -> Result<Option<Message>, FrameError> {
        let (&flag, part) = chunk.split_first().ok_or(FrameError::Flag)?;
        if self.buffer.len() + part.len() > MAX_MESSAGE {
            return Err(FrameError::TooLong);
        }
        self.buffer.extend_from_slice(part);

        match flag {
            MORE_CHUNKS => Ok(None),
            LAST_CHUNK => Message::decode(&std::mem::take(&mut self.buffer)).map(Some),
            _ => Err(FrameError::Flag),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn messages_have_the_expected_encoding() {
        let cases: [(&[u8], Kind, u64, &[u8]); 4] = [
            (b"\x01\x00\x01\x00\x00\x00\x00\x00\x00\x00", Kind::Request, 1, b""),
            (b"\x01\x01\x00\x01\x00\x00\x00\x00\x00\x00ab", Kind::Response, 256, b"ab"),
            (b"\x01\x00\xff\xff\xff\xff\xff\xff\xff\xff\x00", Kind::Request, u64::MAX, b"\x00"),
            (b"\x01\x02\x03\x00\x00\x00\x00\x00\x00\x00ab", Kind::AppMessage, 3, b"ab"),
        ];
        for (bytes, kind, number, body) in cases {
            let message = Message { kind, number, body: body.to_vec() };
            assert_eq!(message.chunks().unwrap(), [bytes]);
            assert_eq!(Assembler::default().push(bytes), Ok(Some(message)));
        }
    }

    #[test]
    fn invalid_frames_are_refused() {
        let cases: [(&[u8], FrameError); 4] = [
            (b"", FrameError::Flag),
            (b"\x02\x00\x01\x00\x00\x00\x00\x00\x00\x00", FrameError::Flag),
            (b"\x01\x00\x01\x00\x00\x00\x00\x00\x00", FrameError::Header),
            (b"\x01\x03\x01\x00\x00\x00\x00\x00\x00\x00", FrameError::Header),
        ];
        for (bytes, error) in cases {
            assert_eq!(Assembler::default().push(bytes), Err(error));
        }
    }

    #[test]
    fn length_is_limited_in_both_directions() {
        let long =
            Message { kind: Kind::Request, number: 0, body: vec![0; MAX_MESSAGE - HEADER + 1] };
        assert_eq!(long.chunks(), Err(FrameError::TooLong));
        let mut assembler = Assembler::default();
        let chunk = [&[0], &[7; MAX_PART][..]].concat();
        let fitting = MAX_MESSAGE / MAX_PART;
        for _ in 0..fitting {
            assert_eq!(assembler.push(&chunk), Ok(None));
        }
        assert_eq!(assembler.push(&chunk), Err(FrameError::TooLong));
    }

    proptest! {
        #[test]
        fn chunked_messages_round_trip(
            number in any::<u64>(),
            answer in any::<bool>(),
            length in prop_oneof![0usize..100, MAX_PART - 12..MAX_PART + 12, 0usize..300_000],
            fill in any::<u8>(),
        ) {
            let kind = if answer { Kind::Response } else { Kind::Request };
            let message = Message { kind, number, body: vec![fill; length] };
            let chunks = message.chunks().unwrap();
            let mut assembler = Assembler::default();
            let (last, others) = chunks.split_last().unwrap();
            for chunk in others {
                prop_assert!(chunk.len() + OVERHEAD <= MAX_CHUNK);
                prop_assert_eq!(assembler.push(chunk), Ok(None));
            }
            prop_assert!(last.len() + OVERHEAD <= MAX_CHUNK);
            prop_assert_eq!(assembler.push(last), Ok(Some(message)));
        }

        #[test]
        fn arbitrary_chunks_never_panic(chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 0..8)) {
            let mut assembler = Assembler::default();
            for chunk in chunks {
                let _ = assembler.push(&chunk);
            }
        }
    }
}
