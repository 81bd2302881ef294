//! Busy and idle connections that must keep their backends.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::{BackendReply, Burst, Client, Connection};

const CONNECTIONS_PER_ADDRESS: usize = 16;
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);

type Held = Vec<(BackendReply, Connection)>;

pub struct Clients {
    /// Each thread ends when its sender is dropped.
    busy: Vec<(Sender<()>, JoinHandle<Result<()>>)>,
    idle: Held,
}

impl Clients {
    pub fn start(client: &Client, addresses: &[IpAddr], port: u16) -> Result<Self> {
        let mut busy = Vec::new();
        for (backend, mut connection) in hold(client, addresses, port)? {
            let (stop, stopped) = mpsc::channel();
            let thread = thread::spawn(move || {
                while stopped.recv_timeout(REQUEST_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    expect_backend(&mut connection, &backend)?;
                }
                expect_backend(&mut connection, &backend)
            });
            busy.push((stop, thread));
        }
        Ok(Self { busy, idle: hold(client, addresses, port)? })
    }

    pub fn expect_unbroken(self) -> Result<()> {
        let count = self.busy.len();
        let mut errors = Vec::new();
        for (stop, thread) in self.busy {
            drop(stop);
            errors.extend(thread.join().expect("a client has panicked").err());
        }
        ensure!(
            errors.is_empty(),
            "{} of {count} busy connections broke: {:#}",
            errors.len(),
            errors[0]
        );

        for (backend, mut connection) in self.idle {
            expect_backend(&mut connection, &backend).context("an idle connection broke")?;
        }
        Ok(())
    }
}

pub fn hold(client: &Client, addresses: &[IpAddr], port: u16) -> Result<Held> {
    let mut held = Vec::new();
    for address in addresses {
        let report =
            client.connect(Burst::new((*address, port), CONNECTIONS_PER_ADDRESS).hold())?;
        report.expect_all(CONNECTIONS_PER_ADDRESS)?;
        held.extend(report.held);
    }
    Ok(held)
}

/// Checks that the next request resets each connection to a backend on `node`.
pub fn expect_reset(mut held: Held, node: &str) -> Result<()> {
    held.retain(|(backend, _)| backend.host.starts_with(node));
    ensure!(!held.is_empty(), "no connection to {node}");

    let start = Instant::now();
    for (_, mut connection) in held {
        let error = connection.who().err().context("a dead host has answered")?;
        let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
        ensure!(kind == Some(ErrorKind::ConnectionReset), "no reset: {error:#}");
    }
    ensure!(start.elapsed() < Duration::from_secs(4), "reset after {:?}", start.elapsed());
    Ok(())
}

fn expect_backend(connection: &mut Connection, backend: &BackendReply) -> Result<()> {
    let reply = connection.who().with_context(|| format!("{backend:?}"))?;
    ensure!(reply == *backend, "{reply:?} instead of {backend:?}");
    Ok(())
}
