//! Background monitors of the VIP: an API client and an ARP prober.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{Host, OwnerPoller, OwnerProbe, expect_one_answer, outage};

use super::visits::{Visit, Visits};

/// The API server port.
const PORT: u16 = 6443;

/// Both monitors, running on a host outside the cluster.
#[derive(Debug)]
pub(crate) struct Clients {
    began: Instant,
    questions: OwnerPoller,
    visits: Visits,
}

/// The monitors' results.
#[derive(Debug)]
pub(crate) struct Observations {
    began: Instant,
    ended: Instant,
    questions: Vec<OwnerProbe>,
    visits: Vec<Visit>,
}

impl Clients {
    pub(super) fn start(host: &Host, address: IpAddr, authority: &Path) -> Result<Self> {
        Ok(Self {
            began: Instant::now(),
            questions: OwnerPoller::start(host, address)?,
            visits: Visits::start(host, SocketAddr::new(address, PORT), authority)?,
        })
    }

    /// Stops the monitors. Two simultaneous owners always fail the test.
    pub(crate) fn finish(self) -> Result<Observations> {
        let ended = Instant::now();
        // A reply after `ended` is needed to measure the last gap.
        thread::sleep(Duration::from_millis(500));
        let (questions, visits) = (self.questions.finish()?, self.visits.finish()?);
        expect_one_answer(&questions)?;
        Ok(Observations { began: self.began, ended, questions, visits })
    }
}

impl Observations {
    /// The longest gap in ARP replies.
    pub(crate) fn silence(&self) -> Result<Duration> {
        outage(&self.questions, self.began, self.ended)
    }

    /// The failed API requests and the total count.
    pub(crate) fn failures(&self) -> (Vec<&Visit>, usize) {
        let failed = self.visits.iter().filter(|visit| visit.server.is_err()).collect();
        (failed, self.visits.len())
    }

    /// The longest gap between successful API requests.
    pub(crate) fn unserved(&self) -> Result<Duration> {
        let served = self.visits.iter().filter(|visit| visit.server.is_ok()).map(|visit| visit.at);
        let times = [self.began].into_iter().chain(served).chain([self.ended]).collect::<Vec<_>>();
        let longest = times.windows(2).map(|pair| pair[1].saturating_duration_since(pair[0])).max();
        longest.context("no visits")
    }

    /// Checks that both the ARP gap and the API gap are below `most`.
    pub(crate) fn expect_outage_below(&self, most: Duration) -> Result<()> {
        let (silence, unserved) = (self.silence()?, self.unserved()?);
        let (failed, all) = self.failures();
        println!("ARP gap {silence:.1?}, API gap {unserved:.1?}, {} of {all} failed", failed.len());
        ensure!(
            silence < most && unserved < most,
            "ARP gap {silence:.1?}, API gap {unserved:.1?}, expected below {most:?}; {} of \
             {all} requests failed:{}",
            failed.len(),
            self.story()
        );
        Ok(())
    }

    /// A timeline of changes in ARP responders and API results.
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

/// Drops consecutive duplicates.
fn changes(all: impl Iterator<Item = (Instant, String)>) -> Vec<(Instant, String)> {
    let mut changes: Vec<_> = all.collect();
    changes.dedup_by(|next, last| next.1 == last.1);
    changes
}
