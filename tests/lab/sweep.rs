//! Finds the owners of many addresses with an ARP sweep, which is fast and puts no load on the agents.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};

use crate::frame::{FramePayload, Mac, arp_request};
use crate::host::Host;
use crate::observer::listen_until;
use crate::{overlap, sys};

/// Requests per batch, few enough for the replies to fit the link and socket queues.
const BATCH_SIZE: usize = 100;

/// The time spent reading replies between batches.
const PAUSE: Duration = Duration::from_millis(4);

/// How long answers are collected after the last request.
const WINDOW: Duration = Duration::from_millis(30);

/// How often to check whether all replies have arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The result of an ARP sweep.
pub struct Sweep {
    /// Every Ethernet address that answered, for each of the targets.
    pub owners: BTreeMap<Ipv4Addr, BTreeSet<Mac>>,
    /// The time of the last reply, or the end of the sweep if there was none.
    pub heard: Instant,
}

/// Sends an ARP request for each target. Panics if several hosts answer one request.
pub fn sweep(host: &Host, targets: &[Ipv4Addr]) -> Result<Sweep> {
    ask(host, targets, false)
}

/// Like `sweep`, but returns as soon as every target has a reply.
pub fn first_answers(host: &Host, targets: &[Ipv4Addr]) -> Result<Sweep> {
    ask(host, targets, true)
}

fn ask(host: &Host, targets: &[Ipv4Addr], first_is_enough: bool) -> Result<Sweep> {
    host.in_net(|| {
        let index = if_nametoindex("eth0").context("looking for eth0")?;
        let socket = sys::packet_socket(index).context("opening a packet socket on eth0")?;
        // New owners announce all at once: forty thousand frames within a second, if there are ten thousand addresses.
        setsockopt(&socket, RcvBufForce, &(64 << 20)).context("asking for a larger buffer")?;
        let mut owners: BTreeMap<_, BTreeSet<_>> =
            targets.iter().map(|target| (*target, BTreeSet::new())).collect();
        let (mut heard, mut asked, mut answered) = (None, 0, 0);
        // Requested by the kernel too, so two replies may be a handover.
        let mut repeated = BTreeSet::new();
        let mut listen = |time: Duration, asked: usize| -> Result<()> {
            let end = Instant::now() + time;
            while Instant::now() < end && !(first_is_enough && answered == asked) {
                listen_until(&socket, end.min(Instant::now() + POLL_INTERVAL), |seen| {
                    let FramePayload::Arp { sender, at, target, .. } = seen.what else { return };
                    if seen.from == host.mac() {
                        repeated.insert(target);
                    }
                    let is_answer = seen.to == host.mac() && target == host.v4();
                    if let Some(owners) = owners.get_mut(&sender).filter(|_| is_answer)
                        && owners.insert(at)
                    {
                        if !repeated.contains(&sender) {
                            overlap::check(sender.into(), owners);
                        }
                        answered += usize::from(owners.len() == 1);
                        heard = Some(Instant::now());
                    }
                })?;
            }
            Ok(())
        };
        for some in targets.chunks(BATCH_SIZE) {
            for target in some {
                let request = arp_request(host.mac(), host.v4(), *target);
                (&socket).write_all(&request).context("sending a request")?;
            }
            asked += some.len();
            listen(PAUSE, asked)?;
        }
        listen(WINDOW, asked)?;
        Ok(Sweep { owners, heard: heard.unwrap_or_else(Instant::now) })
    })
}
