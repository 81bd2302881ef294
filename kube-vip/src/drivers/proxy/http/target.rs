//! Percent-encodes the characters of a request's target that clients send and servers accept, but hyper refuses.

/// Returns `bytes` with the request's target percent-encoded. `None` unless they begin with a whole request line whose
/// target needs that.
pub(super) fn escape(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut words = bytes.splitn(3, |byte| *byte == b' ');
    let method = words.next()?;
    let target = words.next()?;
    let rest = words.next()?;

    let is_request_line = method.iter().all(u8::is_ascii_uppercase) && rest.starts_with(b"HTTP/1.");
    if !is_request_line || !target.iter().any(|byte| percent_encoding(*byte).is_some()) {
        return None;
    }

    let mut line = [method, b" "].concat();
    for &byte in target {
        match percent_encoding(byte) {
            Some(encoded) => line.extend_from_slice(encoded),
            None => line.push(byte),
        }
    }
    line.push(b' ');
    line.extend(rest);
    Some(line)
}

/// Returns the percent-encoding of a character that hyper refuses in a request target, or `None` for any other.
fn percent_encoding(byte: u8) -> Option<&'static [u8]> {
    match byte {
        b'"' => Some(b"%22"),
        b'<' => Some(b"%3C"),
        b'>' => Some(b"%3E"),
        b'`' => Some(b"%60"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_target_changes() {
        let escaped = escape(b"POST /<a>?x={\"b\"} HTTP/1.1\r\nEtag: \"c\"\r\n\r\n<d>").unwrap();
        assert_eq!(escaped, b"POST /%3Ca%3E?x={%22b%22} HTTP/1.1\r\nEtag: \"c\"\r\n\r\n<d>");

        for other in [&b"GET / HTTP/1.1\r\nEtag: \"c\""[..], b"Etag: \"c\" HTTP/1.1", b"GET /<"] {
            assert_eq!(escape(other), None);
        }
    }
}
