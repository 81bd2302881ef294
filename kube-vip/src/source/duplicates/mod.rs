//! Whether anybody has an address already that a Service is to get: duplicate address detection (RFC 5227 §2.1, RFC 4862
//! §5.4). Routers and name servers are on no list, but whoever has an address answers for it.

mod probe;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

pub(crate) use self::probe::ask;
use self::state::Heard;
use crate::config::is_network;
use crate::view::{Link, Mac};

/// Where an address would be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    /// The interface's number.
    pub interface: u32,
    /// Its Ethernet address.
    pub mac: Mac,
    /// Its network that the address is in.
    pub network: IpNet,
}

impl Segment {
    /// `None` if the address is behind a router, or the link is not Ethernet.
    pub(crate) fn of(address: IpAddr, link: &Link) -> Option<Self> {
        let network =
            link.addresses.iter().find(|it| is_network(it) && it.contains(&address))?.trunc();
        (link.mac != Mac::default()).then_some(Self {
            interface: link.index,
            mac: link.mac,
            network,
        })
    }
}

/// What is asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Questions {
    /// Addresses that Services are to get.
    pub addresses: BTreeMap<IpAddr, Segment>,
    /// Those of other nodes, to know these by their answers.
    pub nodes: BTreeSet<IpAddr>,
}

/// Who has an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Nobody.
    Nobody,
    /// Somebody who answers for it at this Ethernet address, and is no node: among those an agent may have been
    /// faster.
    Somebody(Mac),
}

/// What is known of the addresses; of one that is being asked for nothing is.
pub type Answers = BTreeMap<IpAddr, Answer>;

/// Asks for addresses until every receiver is gone. One that was free is asked for once, one that was not until it has
/// been silent for long enough.
pub fn follow(mut asked: watch::Receiver<Questions>) -> watch::Receiver<Answers> {
    let (sender, receiver) = watch::channel(Answers::new());
    tokio::spawn(async move {
        let mut known: BTreeMap<IpAddr, Heard> = BTreeMap::new();
        loop {
            let questions = asked.borrow_and_update().clone();
            known.retain(|address, _| questions.addresses.contains_key(address));
            let now = Instant::now();
            let is_due = |address: &IpAddr| known.get(address).is_none_or(|it| it.is_due(now));
            let due = questions.addresses.iter().filter(|(address, _)| is_due(address));
            let due: BTreeMap<IpAddr, Segment> = due.map(|(address, at)| (*address, *at)).collect();
            if !due.is_empty() {
                let answers = ask(due.clone(), questions.nodes.clone()).await;
                let mut answers = answers.unwrap_or_else(|error| {
                    warn!("cannot ask who has addresses that Services are to get: {error}");
                    BTreeMap::new()
                });
                let now = Instant::now();
                for address in due.into_keys() {
                    let answer = answers.remove(&address).map_or(Answer::Nobody, Answer::Somebody);
                    known.entry(address).or_default().note(answer, now);
                }
            }
            let answers = known.iter().map(|(address, it)| (*address, it.answer().clone()));
            let answers: Answers = answers.collect();
            sender.send_if_modified(|old| {
                let changed = *old != answers;
                *old = answers;
                changed
            });
            let next = known.values().filter_map(Heard::due).min();
            tokio::select! {
                () = sender.closed() => return,
                changed = asked.changed() => if changed.is_err() { return },
                () = sleep_until(next.unwrap_or(now)), if next.is_some() => {}
            }
        }
    });
    receiver
}
