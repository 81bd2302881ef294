//! A minimal HTTP client for the metrics and health endpoints.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result};

use crate::agent::TIMEOUT;
use crate::host::Host;

impl Host {
    /// Sends a GET from this host and returns the status and body.
    pub fn page(&self, server: SocketAddr, path: &str) -> Result<(u16, String)> {
        self.in_net(|| {
            let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)
                .with_context(|| format!("connecting to {server}"))?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            write!(stream, "GET {path} HTTP/1.1\r\nHost: {server}\r\nConnection: close\r\n\r\n")?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).with_context(|| format!("{server}{path}"))?;
            let (head, body) = answer.split_once("\r\n\r\n").context("truncated response")?;
            let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
            Ok((status.with_context(|| format!("no status: {head}"))?, body.to_owned()))
        })
    }
}
