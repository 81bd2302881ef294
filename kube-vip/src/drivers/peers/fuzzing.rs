//! Fuzzing entry point for replication messages.

use super::message::{Message, Response};

/// Decodes the input as a message and as a response, and checks the round trip.
pub fn peer(bytes: &[u8]) {
    if let Ok(message) = Message::decode(bytes) {
        let sent = message.encode();
        // Decoding `ExcludedBackends` sorts and deduplicates its keys, so the bytes may differ.
        assert!(sent == bytes || matches!(message, Message::ExcludedBackends(_)));
        assert_eq!(Message::decode(&sent), Ok(message));
    }
    if let Some(answer) = Response::decode(bytes) {
        assert_eq!(answer.encode(), bytes);
    }
}
