//! Probes an address with ARP or ND every 10 ms. Each request uses a different sender address, so that replies can be
//! matched to requests.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::net::if_::if_nametoindex;
use socket2::Socket;

use crate::background::Background;
use crate::frame::{FramePayload, Mac, Seen, arp_request, solicitation};
use crate::host::Host;
use crate::observer::listen_until;
use crate::{overlap, sys};

const PERIOD: Duration = Duration::from_millis(10);

/// The number of sender addresses in rotation, and thus how many periods late a reply may be.
const SENDERS: usize = 78;

/// How long [`OwnerPoller::finish_answered`] waits.
const TIMEOUT: Duration = Duration::from_secs(20);

/// One request and the hosts that replied.
#[derive(Clone, Debug)]
pub struct OwnerProbe {
    pub at: Instant,
    pub answered: BTreeSet<Mac>,
}

/// Probes until finished. Two replies to one request fail the test.
#[derive(Debug)]
pub struct OwnerPoller {
    work: Background<Vec<OwnerProbe>>,
    /// If set, it goes on until a later request is answered.
    awaited: Arc<OnceLock<Instant>>,
}

impl OwnerPoller {
    pub fn start(host: &Host, target: IpAddr) -> Result<Self> {
        let host = host.clone();
        let awaited = Arc::new(OnceLock::new());
        let since = Arc::clone(&awaited);
        let work = move |stopped: &AtomicBool| {
            host.enter_net()?;
            let mut prober = Prober::new(&host, target)?;
            let mut next = Instant::now();
            while !stopped.load(Ordering::Relaxed)
                || since.get().is_some_and(|it| prober.awaits(*it))
            {
                prober.ask()?;
                next = (next + PERIOD).max(Instant::now());
                prober.listen_until(next)?;
            }
            prober.listen_until(Instant::now() + 5 * PERIOD)?;
            Ok(prober.asked)
        };
        Background::observe(format!("questions for {target}"), work)
            .map(|work| Self { work, awaited })
    }

    pub fn finish(self) -> Result<Vec<OwnerProbe>> {
        self.work.finish()
    }

    /// Like [`finish`](Self::finish), but waits for a current gap to end, so that [`outage`] can measure it.
    pub fn finish_answered(self) -> Result<Vec<OwnerProbe>> {
        self.awaited.get_or_init(Instant::now);
        self.finish()
    }
}

/// An error if no request was answered; [`OwnerPoller`] itself rules out two answers.
pub fn expect_one_answer(questions: &[OwnerProbe]) -> Result<()> {
    ensure!(questions.iter().any(|it| !it.answered.is_empty()), "no request was answered");
    Ok(())
}

/// The longest gap between answered requests that overlaps `from..to`.
pub fn outage(questions: &[OwnerProbe], from: Instant, to: Instant) -> Result<Duration> {
    let answered: Vec<Instant> =
        questions.iter().filter(|it| !it.answered.is_empty()).map(|it| it.at).collect();
    let pairs = answered.windows(2).filter(|pair| pair[1] >= from && pair[0] <= to);
    let longest = pairs.map(|pair| pair[1] - pair[0]).max();
    let after = answered.last().is_some_and(|last| *last >= to);
    longest.filter(|_| after).context("the outage did not end")
}

struct Prober {
    socket: Socket,
    me: Mac,
    target: IpAddr,
    asked: Vec<OwnerProbe>,
}

impl Prober {
    fn new(host: &Host, target: IpAddr) -> Result<Self> {
        let index = if_nametoindex("eth0").context("looking for eth0")?;
        let socket = sys::packet_socket(index).context("opening a packet socket on eth0")?;
        Ok(Self { socket, me: host.mac(), target, asked: Vec::new() })
    }

    /// Unused addresses inside the lab's subnet, because the kernel does not reply to off-link senders.
    fn sender(number: usize) -> (Ipv4Addr, Ipv6Addr) {
        let low = (number % SENDERS) as u8;
        let v6 = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0xa5c, low.into());
        (Ipv4Addr::new(10, 77, 0, low + 21), v6)
    }

    fn awaits(&self, since: Instant) -> bool {
        let mut later = self.asked.iter().rev().take_while(|it| it.at >= since);
        since.elapsed() < TIMEOUT && later.all(|it| it.answered.is_empty())
    }

    fn ask(&mut self) -> Result<()> {
        let (v4, v6) = Self::sender(self.asked.len());
        let request = match self.target {
            IpAddr::V4(target) => arp_request(self.me, v4, target),
            IpAddr::V6(target) => solicitation(self.me, v6, target),
        };
        (&self.socket).write_all(&request).context("asking")?;
        self.asked.push(OwnerProbe { at: Instant::now(), answered: BTreeSet::new() });
        Ok(())
    }

    fn listen_until(&mut self, end: Instant) -> Result<()> {
        let Self { socket, me, target, asked } = self;
        listen_until(socket, end, |seen| note(seen, *me, *target, asked))
    }
}

/// Matches a reply to its request.
fn note(seen: &Seen, me: Mac, target: IpAddr, asked: &mut [OwnerProbe]) {
    let (claimed, at, to) = match seen.what {
        FramePayload::Arp { operation: 2, sender, at, target: to } => {
            (IpAddr::V4(sender), at, IpAddr::V4(to))
        }
        FramePayload::Neighbour { kind: 136, target: claimed, at, receiver, .. } => {
            (IpAddr::V6(claimed), at.unwrap_or(seen.from), IpAddr::V6(receiver))
        }
        _ => return,
    };
    if claimed != target || seen.to != me {
        return;
    }
    let newest = (0..asked.len()).rev().take(SENDERS);
    let mut newest = newest.filter(|number| {
        let (v4, v6) = Prober::sender(*number);
        to == IpAddr::V4(v4) || to == IpAddr::V6(v6)
    });
    if let Some(number) = newest.next() {
        asked[number].answered.insert(at);
        overlap::check(target, &asked[number].answered);
    }
}
