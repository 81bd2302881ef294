//! Health checks that send bytes and match the answers.

use std::io;

use regex::bytes::Regex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::stream::Stream;
use crate::config::{Pattern, Step};
use crate::text::quote;

/// How much of an answer is searched.
pub(super) const MAX_BYTES: usize = 64 << 10;

/// Runs the `steps` of a health check in order: each sends bytes, or matches a pattern against what has arrived since
/// the last send. `stage` is set to a description of the current pattern, for error messages.
pub(super) async fn perform(
    stream: &mut Stream,
    steps: &[Step],
    stage: &mut String,
) -> io::Result<()> {
    let mut received = Vec::new();
    for step in steps {
        match step {
            Step::Send(bytes) => {
                received.clear();
                stream.write_all(bytes).await?;
                stream.flush().await?;
            }
            Step::Expect(pattern) => expect(stream, pattern, &mut received, stage).await?,
        }
    }
    Ok(())
}

/// Reads into `received` until `pattern` matches. A forbidden pattern must instead be absent from the first bytes that
/// arrive.
///
/// `stage` is set to a description of this step, which the caller puts into the message of an error or a timeout.
async fn expect(
    stream: &mut Stream,
    pattern: &Pattern,
    received: &mut Vec<u8>,
    stage: &mut String,
) -> io::Result<()> {
    let verb = if pattern.is_forbidden { "reject" } else { "expect" };
    *stage = format!("{verb} {}", quote(&pattern.regex));
    let regex = compile(pattern)?;

    // Read the start of the answer first, so that a later timeout can quote it. Only its first word is shown, since a
    // server may go on to repeat a password.
    read_until(stream, received, |bytes| !bytes.is_empty()).await?;
    if let Some(word) = String::from_utf8_lossy(received).split_whitespace().next() {
        *stage = format!("{stage}, got {}…", quote(word));
    }

    // An expected pattern may need more of the answer. For a forbidden one, any bytes are enough.
    read_until(stream, received, |bytes| {
        !bytes.is_empty() && (pattern.is_forbidden || regex.is_match(bytes))
    })
    .await?;

    if received.is_empty() {
        return Err(io::Error::other("no answer"));
    }
    let is_match = regex.is_match(received);
    let has_passed = if pattern.is_forbidden { !is_match } else { is_match };
    if !has_passed {
        return Err(io::Error::other("wrong answer"));
    }
    Ok(())
}

pub(super) fn compile(pattern: &Pattern) -> io::Result<Regex> {
    pattern.compile().map_err(io::Error::other)
}

/// Appends to `received` until `is_enough` holds, [`MAX_BYTES`] have arrived, or the server closes.
/// A read error counts only if nothing has arrived.
pub(super) async fn read_until(
    stream: &mut Stream,
    received: &mut Vec<u8>,
    is_enough: impl Fn(&[u8]) -> bool,
) -> io::Result<()> {
    while !is_enough(received) && received.len() < MAX_BYTES {
        received.reserve(4096);
        match stream.read_buf(received).await {
            Err(error) if received.is_empty() => return Err(error),
            Ok(0) | Err(_) => break,
            Ok(_) => {}
        }
    }
    Ok(())
}
