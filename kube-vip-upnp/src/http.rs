//! HTTP requests to a gateway, bounded in size and time. Redirects are not followed.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::http::request::Builder;
use hyper::{StatusCode, Uri};
use hyper_util::rt::TokioIo;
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
    pub(crate) fn parse(text: &str, mut responder: SocketAddr) -> Result<Self, Error> {
        let uri: Uri = text.parse().map_err(Error::invalid)?;
        let host = uri.host().and_then(|it| it.trim_matches(['[', ']']).parse::<IpAddr>().ok());
        if uri.scheme_str() != Some("http") || host != Some(responder.ip()) {
            return Err(Error::invalid(format!(
                "{} points to another host: {text}",
                responder.ip()
            )));
        }
        responder.set_port(uri.port_u16().unwrap_or(80));
        Ok(Self {
            server: responder,
            path: uri.path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string),
        })
    }

    /// Resolves a reference (RFC 3986 §5.2).
    pub(crate) fn join(&self, reference: &str) -> Result<Self, Error> {
        if reference.contains("://") {
            return Self::parse(reference, self.server);
        }
        let directory = self.path.rsplit_once('/').map_or("", |it| it.0);
        let path = if reference.starts_with('/') {
            reference.to_owned()
        } else {
            format!("{directory}/{reference}")
        };
        Ok(Self { server: self.server, path })
    }
}

pub(crate) async fn send(
    source: IpAddr,
    url: &Url,
    request: Builder,
    body: String,
) -> Result<(StatusCode, String), Error> {
    let host = SocketAddr::new(url.server.ip(), url.server.port()).to_string();
    let request = request.uri(&url.path).header("Host", host).header("Connection", "close");
    let request = request.body(Full::new(Bytes::from(body))).map_err(Error::invalid)?;
    let exchange = async {
        let socket = if source.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind((source, 0).into())?;
        let stream = TokioIo::new(socket.connect(url.server).await?);
        // Some embedded servers compare header names case-sensitively.
        let handshake = http1::Builder::new()
            .title_case_headers(true)
            .max_buf_size(MAX_REPLY)
            .handshake(stream);
        let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
        let reply = async move {
            let (head, body) =
                sender.send_request(request).await.map_err(Error::invalid)?.into_parts();
            let body = Limited::new(body, MAX_REPLY).collect().await.map_err(Error::invalid)?;
            Ok((head.status, String::from_utf8_lossy(&body.to_bytes()).into_owned()))
        };
        tokio::join!(reply, connection).0
    };
    timeout(TIMEOUT, exchange).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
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
            let error =
                send(url.server.ip(), &url, Builder::new(), String::new()).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
