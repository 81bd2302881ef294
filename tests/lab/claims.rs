//! Records which hosts claim each of many addresses, by ARP and neighbour discovery.

use std::io::Write as _;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{setsockopt, sockopt::RcvBufForce};

use crate::background::Background;
use crate::frame::{FramePayload, Mac, Seen, arp_request, solicitation};
use crate::host::Host;
use crate::observer::listen_until;
use crate::sys;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An answer or an announcement.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    pub address: IpAddr,
    pub by: Mac,
    pub at: Instant,
    /// The number of the poll that it answers, unless it is an announcement.
    pub poll: Option<usize>,
}

/// Polls in the background. Unlike other observers, it leaves two owners to the caller.
#[derive(Debug)]
pub struct ClaimLog(Background<Vec<Claim>>);

impl ClaimLog {
    pub fn start(host: &Host, addresses: Vec<IpAddr>) -> Result<Self> {
        let host = host.clone();
        let name = "claims".to_owned();
        Background::start(name, move |stopped| record(&host, &addresses, stopped)).map(Self)
    }

    pub fn finish(self) -> Result<Vec<Claim>> {
        self.0.finish()
    }
}

fn record(host: &Host, addresses: &[IpAddr], stopped: &AtomicBool) -> Result<Vec<Claim>> {
    host.enter_net()?;
    let socket = sys::packet_socket(if_nametoindex("eth0")?)?;
    setsockopt(&socket, RcvBufForce, &(8 << 20))?;

    let mut claims = Vec::new();
    let mut poll = 0;
    while !stopped.load(Ordering::Relaxed) {
        for address in addresses {
            let request = match *address {
                IpAddr::V4(address) => arp_request(host.mac(), host.v4(), address),
                IpAddr::V6(address) => solicitation(host.mac(), host.v6(), address),
            };
            (&socket).write_all(&request)?;
        }

        listen_until(&socket, Instant::now() + POLL_INTERVAL, |seen| {
            if let Some(address) = claimed_address(seen) {
                let poll = (seen.to == host.mac()).then_some(poll);
                claims.push(Claim { address, by: seen.from, at: Instant::now(), poll });
            }
        })?;
        poll += 1;
    }
    Ok(claims)
}

fn claimed_address(seen: &Seen) -> Option<IpAddr> {
    match seen.what {
        FramePayload::Arp { operation, sender, target, .. }
            if operation == 2 || sender == target =>
        {
            Some(sender.into())
        }
        FramePayload::Neighbour { kind: 136, target, .. } => Some(target.into()),
        _ => None,
    }
}
