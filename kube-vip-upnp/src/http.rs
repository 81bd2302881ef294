//! HTTP requests to a gateway, bounded in size and time. Redirects are not followed.
//!
//! Some routers compare header names case-sensitively, and hyper cannot spell `SOAPAction`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use httparse::Status::{Complete, Partial};
use hyper::{StatusCode, Uri};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::Error;

const MAX_REPLY: usize = 64 << 10;
const TIMEOUT: Duration = Duration::from_secs(5);

/// A URL on the host that answered the search.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Url {
    pub(crate) server: SocketAddr,
    pub(crate) path: String,
}

impl Url {
    /// Parses an `http` URL that a device has sent. It must point to the IP address of that `responder`, so that a
    /// reply cannot direct requests to other hosts.
    pub(crate) fn parse(text: &str, mut responder: SocketAddr) -> Result<Self, Error> {
        let uri: Uri = text.parse().map_err(Error::invalid)?;
        let host = uri.host().and_then(|host| host.trim_matches(['[', ']']).parse::<IpAddr>().ok());
        if uri.scheme_str() != Some("http") || host != Some(responder.ip()) {
            return Err(Error::invalid(format!(
                "{} points to another host: {text}",
                responder.ip()
            )));
        }

        responder.set_port(uri.port_u16().unwrap_or(80));
        let path = uri.path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string);
        Ok(Self { server: responder, path })
    }

    /// Resolves a URL reference against this URL (RFC 3986 §5.2). An absolute one must stay on the same host.
    pub(crate) fn join(&self, reference: &str) -> Result<Self, Error> {
        if reference.contains("://") {
            return Self::parse(reference, self.server);
        }

        let (directory, _) = self.path.rsplit_once('/').unwrap_or_default();
        let path = if reference.starts_with('/') {
            reference.to_owned()
        } else {
            format!("{directory}/{reference}")
        };
        Ok(Self { server: self.server, path })
    }
}

/// Sends an HTTP request from the address `source`, and returns the status and body of the reply. It is a POST if
/// `soap` has an action and its body, and otherwise a GET.
pub(crate) async fn send(
    source: IpAddr,
    url: &Url,
    soap: Option<(&str, &str)>,
) -> Result<(StatusCode, String), Error> {
    let request = format_request(url, soap)?;
    let reply = timeout(TIMEOUT, exchange(source, url.server, &request)).await;
    reply.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// Sends `request` over a new connection from `source`, and reads the status and body of the reply.
async fn exchange(
    source: IpAddr,
    server: SocketAddr,
    request: &str,
) -> Result<(StatusCode, String), Error> {
    let socket = if source.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind((source, 0).into())?;
    let mut stream = socket.connect(server).await?;
    stream.write_all(request.as_bytes()).await?;

    let mut bytes = Vec::with_capacity(4096);
    loop {
        let is_closed = stream.read_buf(&mut bytes).await? == 0;
        let reply = parse_reply(&bytes, is_closed)?;

        if bytes.len() > MAX_REPLY {
            return Err(Error::invalid("length limit exceeded"));
        }
        if let Some(reply) = reply {
            return Ok(reply);
        }
        if is_closed {
            return Err(Error::invalid("it is truncated"));
        }
    }
}

/// Formats an HTTP request for `url`: a POST if `soap` has an action and its body, and otherwise a GET.
fn format_request(url: &Url, soap: Option<(&str, &str)>) -> Result<String, Error> {
    let path: Uri = url.path.parse().map_err(Error::invalid)?;
    // Rebuilding the address drops an IPv6 scope ID.
    let host = SocketAddr::new(url.server.ip(), url.server.port());
    let head = format!("{path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n");
    Ok(match soap {
        None => format!("GET {head}\r\n"),
        Some((action, body)) => format!(
            "POST {head}Content-Type: text/xml; charset=\"utf-8\"\r\nSOAPAction: \"{action}\"\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        ),
    })
}

/// Parses the bytes received so far into an HTTP status and body. Returns `None` until the reply is complete (RFC 9112
/// §6.3). `is_closed` tells that the server has closed the connection, which ends a body of unspecified length.
pub(crate) fn parse_reply(
    bytes: &[u8],
    is_closed: bool,
) -> Result<Option<(StatusCode, String)>, Error> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut headers);
    let rest = match head.parse(bytes).map_err(Error::invalid)? {
        Complete(length) => &bytes[length..],
        Partial => return Ok(None),
    };
    let status = StatusCode::from_u16(head.code.unwrap_or(0)).map_err(Error::invalid)?;

    let body = if header(&head, "Transfer-Encoding").is_some() {
        join_chunks(rest)
    } else if let Some(length) = header(&head, "Content-Length") {
        let length: usize = String::from_utf8_lossy(length).parse().map_err(Error::invalid)?;
        rest.get(..length).map(<[u8]>::to_vec)
    } else {
        is_closed.then(|| rest.to_vec())
    };
    Ok(body.map(|body| (status, String::from_utf8_lossy(&body).into_owned())))
}

fn header<'a>(head: &httparse::Response<'_, 'a>, name: &str) -> Option<&'a [u8]> {
    let header = head.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
    Some(header.value)
}

/// Decodes an HTTP body with chunked transfer encoding; `None` if it is incomplete or malformed.
fn join_chunks(mut rest: &[u8]) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        // Each chunk is a line with its size, its data, and a line break. The last one has the size 0.
        let Ok(Complete((data_start, size))) = httparse::parse_chunk_size(rest) else {
            return None;
        };
        if size == 0 {
            return Some(body);
        }

        let size = usize::try_from(size).ok()?;
        let (data, after_data) = rest[data_start..].split_at_checked(size)?;
        body.extend(data);
        rest = after_data.strip_prefix(b"\r\n")?;
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn urls_stay_on_the_responder() {
        let base =
            Url::parse("http://192.0.2.1:5000/a/b.xml", "192.0.2.1:1900".parse().unwrap()).unwrap();
        let join = |reference| base.join(reference).map(|it| format!("{}{}", it.server, it.path));
        assert_eq!(join("c?d").unwrap(), "192.0.2.1:5000/a/c?d");
        assert_eq!(join("/c").unwrap(), "192.0.2.1:5000/c");
        assert_eq!(join("http://192.0.2.1").unwrap(), "192.0.2.1:80/");
        for other in [
            "http://192.0.2.2/",
            "http://192.0.2.1@192.0.2.2/",
            "http://router.test/",
            "ftp://192.0.2.1/",
        ] {
            assert!(join(other).is_err(), "{other}");
        }
    }

    #[test]
    fn requests_spell_the_action_header_as_routers_expect() {
        let url = |path: &str| Url { server: ([192, 0, 2, 1], 80).into(), path: path.to_owned() };
        assert!(
            format_request(&url("/a"), Some(("b#c", "")))
                .unwrap()
                .contains("\r\nSOAPAction: \"b#c\"\r\n")
        );
        assert!(format_request(&url("/a\r\nInjected: 1"), None).is_err());
    }

    #[test]
    fn replies_end_by_their_length_or_last_chunk() {
        for rest in [
            "CONTENT-LENGTH: 3\r\n\r\nabc",
            "transfer-encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n",
        ] {
            let bytes = format!("HTTP/1.1 200 OK\r\n{rest}").into_bytes();
            assert!(
                (0..bytes.len()).all(|end| parse_reply(&bytes[..end], false).unwrap().is_none())
            );
            assert_eq!(
                parse_reply(&bytes, false).unwrap(),
                Some((StatusCode::OK, "abc".to_owned()))
            );
        }
    }

    #[tokio::test]
    async fn endless_and_stalled_replies_fail() {
        for (chunks, expected) in [(usize::MAX, "length limit exceeded"), (1, "timed out")] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = Url { server: listener.local_addr().unwrap(), path: "/".to_owned() };
            tokio::spawn(async move {
                let (mut stream, _) = listener.accept().await?;
                stream.read_u8().await?;
                stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
                for _ in 0..chunks {
                    stream.write_all(&[b' '; 4096]).await?;
                }
                stream.read_to_end(&mut Vec::new()).await
            });
            let error = send(url.server.ip(), &url, None).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
