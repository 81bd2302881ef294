//! A TCP proxy that can go silent while its kernel keeps acknowledging data and keepalives.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use tokio::io::{copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::host::Host;
use crate::net::NetRuntime;

/// Forwards connections until it is dropped.
#[derive(Debug)]
pub struct Relay {
    silent: watch::Sender<bool>,
    _runtime: NetRuntime,
}

impl Relay {
    /// Listens at `address` in `host`.
    pub fn start(host: &Host, address: SocketAddr, server: SocketAddr) -> Result<Self> {
        let (runtime, silent) = (NetRuntime::start(Some(host))?, watch::Sender::new(false));
        let state = silent.clone();
        runtime.run(async move {
            let listener = TcpListener::bind(address).await;
            let listener = listener.with_context(|| format!("failed to listen at {address}"))?;
            tokio::spawn(async move {
                while let Ok((client, _)) = listener.accept().await {
                    tokio::spawn(forward(client, server, state.subscribe()));
                }
            });
            Ok(())
        })?;
        Ok(Self { silent, _runtime: runtime })
    }

    /// Silences the open connections for good. New ones work.
    pub fn silence_open(&self) {
        self.silent.send_replace(false);
    }

    /// Silences new connections too, until [`silence_open`](Self::silence_open).
    pub fn silence_all(&self) {
        self.silent.send_replace(true);
    }
}

async fn forward(
    mut client: TcpStream,
    server: SocketAddr,
    mut silent: watch::Receiver<bool>,
) -> Result<()> {
    if !*silent.borrow() {
        let mut server = TcpStream::connect(server).await?;
        tokio::select! {
            result = copy_bidirectional(&mut client, &mut server) => return Ok(result.map(drop)?),
            _ = silent.changed() => {}
        }
    }
    copy(&mut client, &mut sink()).await?;
    Ok(())
}
