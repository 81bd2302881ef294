//! Watches our addresses from the network: their owners on the link, or their routes.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::IpAddr;
use std::process::{Child, ChildStdout, Stdio};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result};
use lab::{Claim, ClaimLog};

use super::side::{OBSERVER, Side};
use crate::names::parse;
use crate::record::Ownership;
use crate::time::{Millis, now};

pub(super) type Events = BTreeMap<IpAddr, Vec<(Millis, Ownership)>>;

pub(super) enum OwnerWatch {
    Link(ClaimLog),
    Router { monitor: Child, reader: JoinHandle<Events> },
}

impl OwnerWatch {
    pub(super) fn start(side: &Side, vips: Vec<IpAddr>) -> Result<Self> {
        if !side.is_routed {
            return Ok(Self::Link(ClaimLog::start(side.lab.host(OBSERVER), vips)?));
        }

        let mut command = side.lab.host("core").command("ip");
        command.args(["-oneline", "monitor", "route"]).stdout(Stdio::piped());
        let mut monitor = command.spawn().context("starting ip monitor")?;
        let output = monitor.stdout.take().context("no standard output")?;
        Ok(Self::Router { monitor, reader: thread::spawn(|| route_events(output)) })
    }

    pub(super) fn finish(self, side: &Side) -> Result<Events> {
        match self {
            Self::Link(log) => Ok(link_events(side, &log.finish()?)),
            Self::Router { mut monitor, reader } => {
                monitor.kill()?;
                monitor.wait()?;
                reader.join().ok().context("the reader of routes panicked")
            }
        }
    }
}

fn route_events(output: ChildStdout) -> Events {
    let mut events = Events::new();
    for line in BufReader::new(output).lines().map_while(Result::ok) {
        if let Some(address) = line.split(' ').find_map(|word| word.parse().ok()) {
            events.entry(address).or_default().push((now(), Ownership::RouteChanged));
        }
    }
    events
}

fn link_events(side: &Side, claims: &[Claim]) -> Events {
    let mut events = Events::new();
    let mut latest = BTreeMap::new();

    for claim in claims {
        let previous = latest.insert(claim.address, claim);
        if previous.is_some_and(|previous| previous.by == claim.by) {
            continue;
        }

        let at = now() - claim.at.elapsed().as_millis() as Millis;
        let events = events.entry(claim.address).or_default();
        if let Ok(node) = parse(&side.lab.name_of(claim.by)) {
            events.push((at, Ownership::HeldBy(node)));
        }

        let Some(previous) = previous else { continue };
        if let Ok(node) = parse(&side.lab.name_of(previous.by)) {
            events.push((at, Ownership::MovedFrom(node)));
        }
        if claim.poll.is_some() && claim.poll == previous.poll {
            events.push((at, Ownership::TwoOwners));
        }
    }
    events
}
