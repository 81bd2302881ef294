//! Fuzzing entry point for the server side of a connection.

use super::frame::{Assembler, Message};
use super::session::{Handshake, Side};
use super::{Hello, Protection, VERSIONS};

/// Fuzz target for a peer's unencrypted byte stream: length-prefixed blocks, of which the first is a `Hello`. Asserts
/// that the compatibility check is symmetric, and that each message survives encoding it again.
pub fn stream(mut bytes: &[u8]) {
    let lease_nanoseconds = 180_000_000;
    let own = Hello {
        versions: VERSIONS,
        cluster: None,
        node: 1,
        name: "n1".to_owned(),
        lease: lease_nanoseconds,
    };
    let handshake = Handshake::new(&Protection::Insecure, Side::Responder, own.clone());
    let mut handshake = handshake.expect("insecure mode needs no keys");

    let Some(first_block) = take_block(&mut bytes) else { return };
    let Ok(peer) = handshake.read(first_block) else { return };
    // Both sides must reach the same verdict on compatibility.
    assert_eq!(own.meet(&peer).ok(), peer.meet(&own).ok(), "{peer:?}");
    let Ok(mut session) = handshake.finish(peer) else { return };

    let mut assembler = Assembler::default();
    while let Some(sealed) = take_block(&mut bytes) {
        let chunk = session.open(sealed).expect("insecure mode does not decrypt");
        match assembler.push(&chunk) {
            Ok(Some(message)) => assert_eq!(round_trip(&message).as_ref(), Some(&message)),
            Ok(None) => {}
            Err(_) => return,
        }
    }
}

/// Takes one block, which is preceded by its length as a big-endian `u16`, from the front of `bytes`.
fn take_block<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (block, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
    *bytes = rest;
    Some(block)
}

/// Encodes a message and decodes it again.
fn round_trip(message: &Message) -> Option<Message> {
    let mut assembler = Assembler::default();
    let chunks = message.chunks().expect("a decoded message fits the size limit");
    chunks.iter().find_map(|chunk| assembler.push(chunk).expect("a chunk"))
}
