//! A minimal HTTP/1.1 client for health checks: sends one request, and reads the status and body (RFC 9112).

use std::io;
use std::net::SocketAddr;

use tokio::io::AsyncWriteExt as _;

use super::dialogue::{compile, read_until};
use super::probe::Stream;
use crate::config::{HttpProbe, HttpTest};
use crate::text::quote;

/// Maximum number of response bytes read while looking for the status line.
const MAX_STATUS_LINE: usize = 256;

/// With keep-alive if `held`. All texts have been validated as visible ASCII.
pub(super) fn request(
    probe: &HttpProbe,
    test: &HttpTest,
    address: SocketAddr,
    held: bool,
) -> String {
    let mut lines =
        vec![format!("{} {} HTTP/1.1", test.method.as_deref().unwrap_or("GET"), probe.path)];
    for (name, value) in [
        ("Host:", &*probe.host.clone().unwrap_or_else(|| address.to_string())),
        ("User-Agent:", concat!("kube-vip/", env!("CARGO_PKG_VERSION"))),
        ("Accept:", "*/*"),
        ("Connection:", if held { "keep-alive" } else { "close" }),
    ] {
        if !test.headers.iter().any(|line| line.to_lowercase().starts_with(&name.to_lowercase())) {
            lines.push(format!("{name} {value}"));
        }
    }
    [&lines[..], &test.headers].concat().join("\r\n") + "\r\n\r\n"
}

/// Returns the status of a healthy response.
pub(super) async fn perform(
    stream: &mut Stream,
    request: &str,
    probe: &HttpProbe,
    test: &HttpTest,
) -> io::Result<u16> {
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    read_until(stream, &mut response, |it| it.contains(&b'\n') || it.len() >= MAX_STATUS_LINE)
        .await?;
    let is_healthy = |status| {
        test.statuses.iter().chain([&probe.status]).any(|it| (it.0..=it.1).contains(&status))
    };
    let status = match status(&response) {
        Some(status) if is_healthy(status) => status,
        Some(status) => return Err(io::Error::other(format!("status {status}"))),
        None if response.is_empty() => {
            return Err(io::Error::other("connection closed without a response"));
        }
        None => return Err(io::Error::other("invalid HTTP response")),
    };

    let Some(pattern) = &test.body else { return Ok(status) };
    let regex = compile(pattern)?;
    read_until(stream, &mut response, |it| {
        body(it).is_some_and(|(body, is_whole)| is_whole || regex.is_match(&body))
    })
    .await?;
    if regex.is_match(&body(&response).unwrap_or_default().0) == pattern.is_forbidden {
        let verb = if pattern.is_forbidden { "matches" } else { "does not match" };
        return Err(io::Error::other(format!("the body {verb} {}", quote(&pattern.regex))));
    }
    Ok(status)
}

/// The body so far, and whether it is known to be whole (§6.3, §7.1).
fn body(mut rest: &[u8]) -> Option<(Vec<u8>, bool)> {
    let line = |rest: &mut &[u8]| {
        let line = rest.split_off(..=rest.iter().position(|byte| *byte == b'\n')?)?;
        Some(String::from_utf8_lossy(line).trim().to_lowercase())
    };
    let (mut length, mut is_chunked) = (None, false);
    while let Some(header) = Some(line(&mut rest)?).filter(|it| !it.is_empty()) {
        is_chunked |= header.starts_with("transfer-encoding:");
        length =
            length.or(header.strip_prefix("content-length:").and_then(|it| it.trim().parse().ok()));
    }
    if !is_chunked {
        return Some((rest.to_vec(), length.is_some_and(|length| rest.len() >= length)));
    }
    let mut body = Vec::new();
    while let Some(size) =
        line(&mut rest).and_then(|it| usize::from_str_radix(it.split(';').next()?, 16).ok())
    {
        if size == 0 {
            return Some((body, true));
        }
        body.extend(rest.split_off(..size.min(rest.len()))?);
        line(&mut rest);
    }
    Some((body, false))
}

/// Parses the status code from a response's first line.
pub(crate) fn status(answer: &[u8]) -> Option<u16> {
    let line = &answer[..answer.iter().position(|byte| *byte == b'\n')?];
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let [minor, b' ', digits @ ..] = line.strip_prefix(b"HTTP/1.")? else { return None };
    // Servers may omit the reason phrase and the space before it.
    let (digits, rest) = digits.split_at_checked(3)?;
    let all = minor.is_ascii_digit() && digits.iter().all(u8::is_ascii_digit);
    if !all || !matches!(rest, [] | [b' ', ..]) {
        return None;
    }
    Some(digits.iter().fold(0, |number, digit| number * 10 + u16::from(digit - b'0')))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_valid_status_lines_are_parsed() {
        for (line, expected) in [
            ("HTTP/1.1 200 OK\r\nServer: x\r\n", Some(200)),
            ("HTTP/1.0 503 Service Unavailable\n", Some(503)),
            ("HTTP/1.1 204 \r\n", Some(204)),
            ("HTTP/1.1 404\r\n", Some(404)),
            ("HTTP/1.1 200 OK", None),
            ("HTTP/1.1 2000 OK\r\n", None),
            ("HTTP/1.1 20 OK\r\n", None),
            ("HTTP/2 200 OK\r\n", None),
            ("SSH-2.0-OpenSSH_9.2\r\n", None),
            ("", None),
            ("\n", None),
        ] {
            assert_eq!(status(line.as_bytes()), expected, "{line:?}");
        }
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_responses_never_panics(bytes: Vec<u8>) {
            status(&bytes);
            body(&[b"Transfer-Encoding: chunked\n\n", &bytes[..]].concat());
        }

        #[test]
        fn each_status_is_read(number in 100u16..1000, reason in "[ -~]{0,40}") {
            let line = format!("HTTP/1.1 {number} {reason}\r\n");
            prop_assert_eq!(status(line.as_bytes()), Some(number));
        }
    }
}
