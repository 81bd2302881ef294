//! Those who watch all the time: one uses the address, one asks the whole network whose it is.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Host, Question, Questions, expect_one_answer, outage};

use super::visits::{Visit, Visits};

/// Where API servers listen.
const PORT: u16 = 6443;

/// Both, from a host that is no node.
#[derive(Debug)]
pub(crate) struct Clients {
    began: Instant,
    questions: Questions,
    visits: Visits,
}

/// What they saw.
#[derive(Debug)]
pub(crate) struct Seen {
    began: Instant,
    ended: Instant,
    questions: Vec<Question>,
    visits: Vec<Visit>,
}

impl Clients {
    pub(super) fn start(host: &Host, address: IpAddr, authority: &Path) -> Result<Self> {
        Ok(Self {
            began: Instant::now(),
            questions: Questions::start(host, address)?,
            visits: Visits::start(host, SocketAddr::new(address, PORT), authority)?,
        })
    }

    /// Ends them. Two owners at once are an error whatever else was to be seen.
    pub(crate) fn finish(self) -> Result<Seen> {
        let ended = Instant::now();
        // An answer after the end shows that there was no silence at it.
        thread::sleep(Duration::from_millis(500));
        let (questions, visits) = (self.questions.finish()?, self.visits.finish()?);
        expect_one_answer(&questions)?;
        Ok(Seen { began: self.began, ended, questions, visits })
    }
}

impl Seen {
    /// For how long nobody answered for the address.
    pub(crate) fn silence(&self) -> Result<Duration> {
        outage(&self.questions, self.began, self.ended)
    }

    /// Visits that failed, of how many.
    pub(crate) fn failures(&self) -> (Vec<&Visit>, usize) {
        let failed = self.visits.iter().filter(|visit| visit.server.is_err()).collect();
        (failed, self.visits.len())
    }

    /// The longest time from one visit that succeeded to the next.
    pub(crate) fn unserved(&self) -> Result<Duration> {
        let served = self.visits.iter().filter(|visit| visit.server.is_ok()).map(|visit| visit.at);
        let times = [self.began].into_iter().chain(served).chain([self.ended]).collect::<Vec<_>>();
        let longest = times.windows(2).map(|pair| pair[1].saturating_duration_since(pair[0])).max();
        longest.context("no visits")
    }

    /// An error if nobody answered for longer than that, or nobody served.
    pub(crate) fn expect_outage_below(&self, most: Duration) -> Result<()> {
        let (silence, unserved) = (self.silence()?, self.unserved()?);
        let (failed, all) = self.failures();
        println!("ARP gap {silence:.1?}, API gap {unserved:.1?}, {} of {all} failed", failed.len());
        ensure!(
            silence < most && unserved < most,
            "nobody answered for {silence:.1?}, nobody served for {unserved:.1?}, which is to be below \
             {most:?}; {} of {all} visits failed:{}",
            failed.len(),
            self.story()
        );
        Ok(())
    }

    /// From when on who answered, and which node served or why none did, a line each.
    fn story(&self) -> String {
        let answers = self.questions.iter().map(|it| (it.at, format!("{:?} answer", it.answered)));
        let visits = self.visits.iter().map(|it| {
            let outcome = it.server.as_ref().map(|_| "served").unwrap_or_else(|error| error);
            (it.at, outcome.to_owned())
        });
        let mut all = changes(answers);
        all.extend(changes(visits));
        all.sort();
        let line = |(at, what): &(Instant, String)| {
            format!("\n{:6.1} s: {what}", at.saturating_duration_since(self.began).as_secs_f64())
        };
        all.iter().map(line).collect()
    }
}

/// Those that differ from the one before.
fn changes(all: impl Iterator<Item = (Instant, String)>) -> Vec<(Instant, String)> {
    let mut changes: Vec<_> = all.collect();
    changes.dedup_by(|next, last| next.1 == last.1);
    changes
}
