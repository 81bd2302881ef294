//! Packet capture on a lab link.
//!
//! `XDP_TX` frames are invisible on the interface itself, so capture them at the host's bridge port.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};

use crate::background::Background;
use crate::build::Lab;
use crate::frame::Seen;
use crate::host::Host;
use crate::sys;

/// Enough for all headers tests look at.
const SNAP_LEN: usize = 192;

#[derive(Clone, Debug)]
pub struct Captured {
    /// The time of the read, slightly after the frame passed.
    pub at: Instant,
    /// Whether the captured interface sent the frame. On a bridge port, that means towards the host.
    pub sent: bool,
    pub seen: Seen,
    /// The frame, truncated to the snapshot length.
    pub bytes: Vec<u8>,
}

/// A running capture.
#[derive(Debug)]
pub struct Capture(Background<Vec<Captured>>);

impl Capture {
    /// Captures on a host's bridge port.
    pub fn of_host(lab: &Lab, host: &str) -> Result<Self> {
        Self::start(lab.wire(), host)
    }

    pub fn start(host: &Host, interface: &str) -> Result<Self> {
        let (ready, started) = mpsc::channel();
        let (host, interface) = (host.clone(), interface.to_owned());
        let name = format!("capture of {interface}");
        let work = move |stopped: &AtomicBool| {
            let socket = host.enter_net().and_then(|()| {
                let index = if_nametoindex(interface.as_str())
                    .with_context(|| format!("looking for {interface} in {}", host.name()))?;
                let socket = sys::packet_socket(index).context("opening a packet socket")?;
                setsockopt(&socket, RcvBufForce, &(32 << 20))?;
                socket.set_read_timeout(Some(Duration::from_millis(20)))?;
                Ok(socket)
            });
            let socket = match socket {
                Ok(socket) => socket,
                Err(error) => {
                    let _ = ready.send(Err(error));
                    return Ok(Vec::new());
                }
            };
            let _ = ready.send(Ok(()));
            let mut all = Vec::new();
            let mut buffer = vec![0; 1 << 16];
            // Drain queued frames before stopping.
            loop {
                match sys::receive_frame(&socket, &mut buffer) {
                    Ok((length, sent)) => {
                        let bytes = buffer[..length.min(SNAP_LEN)].to_vec();
                        let seen = Seen { length, ..Seen::of(&bytes) };
                        all.push(Captured { at: Instant::now(), sent, seen, bytes });
                    }
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {
                        if stopped.load(Ordering::Relaxed) {
                            return Ok(all);
                        }
                    }
                    Err(error) => bail!("capturing at {interface}: {error}"),
                }
            }
        };
        let running = Background::start(name, work)?;
        started.recv().context("the capture died at its start")??;
        Ok(Self(running))
    }

    pub fn finish(self) -> Result<Vec<Captured>> {
        self.0.finish()
    }
}
