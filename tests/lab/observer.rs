//! Sends ARP and ND requests and collects every reply.
//!
//! An ordinary resolver stops at the first reply, which would hide a second owner.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write as _};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::net::if_::if_nametoindex;
use socket2::Socket;

use crate::background::Background;
use crate::frame::{FramePayload, Mac, Seen, arp_request, solicitation};
use crate::host::Host;
use crate::{overlap, sys};

/// How long answers are collected after one request.
pub const WINDOW: Duration = Duration::from_millis(150);

/// Limits the frames read after a deadline, in case the link is flooded.
const MAX_BACKLOG: usize = 1024;

/// Broadcasts one request for `target` from `host` and returns the MAC address that answers within
/// [`WINDOW`], if any. Panics if several do.
#[track_caller]
pub fn who_has(host: &Host, target: IpAddr) -> Result<BTreeSet<Mac>> {
    let answers = responders(host, target)?;
    overlap::check(target, &answers);
    Ok(answers)
}

/// Like [`who_has`], for tests that deliberately put an address on several hosts.
pub fn responders(host: &Host, target: IpAddr) -> Result<BTreeSet<Mac>> {
    host.in_net(|| Ok(Prober::new(host, target)?.ask(WINDOW)?.answered))
}

/// The reply window of the retry, allowing for a busy machine.
const RETRY_WINDOW: Duration = Duration::from_secs(1);

/// The one host that answers for `target`; an error if none does. Panics if several do.
#[track_caller]
pub fn owner(host: &Host, target: IpAddr) -> Result<Mac> {
    let answers = host.in_net(|| {
        let prober = Prober::new(host, target)?;
        let heard = prober.ask(WINDOW)?;
        let heard = if heard.answered.is_empty() { prober.ask(RETRY_WINDOW)? } else { heard };
        Ok(heard.answered)
    })?;
    overlap::check(target, &answers);
    answers.first().copied().with_context(|| format!("no host answers for {target}"))
}

/// The replies and announcements received after one request.
#[derive(Clone, Debug)]
pub struct ProbeResult {
    /// When the request was sent.
    pub at: Instant,
    pub answered: BTreeSet<Mac>,
    /// Senders of gratuitous ARP or unsolicited advertisements.
    pub announced: BTreeSet<Mac>,
}

struct Prober {
    socket: Socket,
    me: Mac,
    /// The source address of requests. Replies to other addresses are ignored.
    own: IpAddr,
    target: IpAddr,
    request: Vec<u8>,
}

impl Prober {
    /// To be called inside the host's network.
    fn new(host: &Host, target: IpAddr) -> Result<Self> {
        let index = if_nametoindex("eth0").context("looking for eth0")?;
        let socket = sys::packet_socket(index).context("opening a packet socket on eth0")?;
        let (me, own) = (host.mac(), host.address_like(target));
        let request = match target {
            IpAddr::V4(target) => arp_request(me, host.v4(), target),
            IpAddr::V6(target) => solicitation(me, host.v6(), target),
        };
        Ok(Self { socket, me, own, target, request })
    }

    fn ask(&self, window: Duration) -> Result<ProbeResult> {
        let mut heard = ProbeResult {
            at: Instant::now(),
            answered: BTreeSet::new(),
            announced: BTreeSet::new(),
        };
        (&self.socket).write_all(&self.request).context("sending a request")?;
        // The kernel or another observer may send the same request within the window. After a handover,
        // a different host rightly answers that one, so replies are grouped by the request they follow.
        let mut replies = BTreeSet::new();
        listen_until(&self.socket, heard.at + window, |seen| {
            if seen.from != self.me {
                self.note(seen, &mut replies, &mut heard.announced);
            } else if is_request(seen, self.own, self.target) {
                replies.clear();
            }
            if replies.len() >= heard.answered.len() {
                heard.answered.clone_from(&replies);
            }
        })?;
        Ok(heard)
    }

    fn note(&self, seen: &Seen, replies: &mut BTreeSet<Mac>, announced: &mut BTreeSet<Mac>) {
        let (claimed, at, to) = match seen.what {
            // An ARP frame only makes a claim about its sender address.
            FramePayload::Arp { sender, at, target: to, .. } => {
                (IpAddr::V4(sender), at, IpAddr::V4(to))
            }
            FramePayload::Neighbour { kind: 136, target, at, receiver, .. } => {
                (IpAddr::V6(target), at.unwrap_or(seen.from), IpAddr::V6(receiver))
            }
            _ => return,
        };
        if claimed != self.target {
            return;
        }
        if seen.to != self.me {
            announced.insert(at);
        } else if to == self.own && !matches!(seen.what, FramePayload::Arp { operation: 1, .. }) {
            replies.insert(at);
        }
    }
}

/// Whether a frame requests `target` and may be answered to `own`.
fn is_request(seen: &Seen, own: IpAddr, target: IpAddr) -> bool {
    match seen.what {
        FramePayload::Arp { operation: 1, sender, target: wanted, .. } => {
            sender == own && wanted == target
        }
        FramePayload::Neighbour { kind: 135, target: wanted, .. } => wanted == target,
        _ => false,
    }
}

/// Polls an address until finished. Two replies to one request fail the test.
#[derive(Debug)]
pub struct Watch(Background<Vec<ProbeResult>>);

impl Watch {
    /// Probes `target` from `host` about twenty times per second.
    pub fn start(host: &Host, target: IpAddr) -> Result<Self> {
        let host = host.clone();
        let work = move |stopped: &AtomicBool| {
            host.enter_net()?;
            let prober = Prober::new(&host, target)?;
            let mut all = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                let heard = prober.ask(Duration::from_millis(50))?;
                overlap::check(target, &heard.answered);
                all.push(heard);
            }
            Ok(all)
        };
        Background::observe(format!("watch of {target}"), work).map(Self)
    }

    pub fn finish(self) -> Result<Vec<ProbeResult>> {
        self.0.finish()
    }
}

/// Reads the frames of both directions until `end`.
pub(crate) fn listen_until(
    socket: &Socket,
    end: Instant,
    mut note: impl FnMut(&Seen),
) -> Result<()> {
    let mut buffer = [0; 2048];
    while let Some(left) = end.checked_duration_since(Instant::now()) {
        socket.set_read_timeout(Some(left.max(Duration::from_micros(100))))?;
        match sys::receive_frame(socket, &mut buffer) {
            Ok((length, _)) => note(&Seen::of(&buffer[..length])),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
                ) => {}
            Err(error) => bail!("listening for answers: {error}"),
        }
    }
    // If this thread was descheduled, unread replies would be attributed to the next request.
    socket.set_nonblocking(true)?;
    for _ in 0..MAX_BACKLOG {
        let Ok((length, _)) = sys::receive_frame(socket, &mut buffer) else { break };
        note(&Seen::of(&buffer[..length]));
    }
    socket.set_nonblocking(false)?;
    Ok(())
}
