//! Records each host's VIP ownership intervals by polling its eBPF maps.
//!
//! All lab hosts share one clock, so intervals compare exactly. A map keeps the last interval until the next begins,
//! so frequent polling sees all of them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use aya::maps::{Array, HashMap, Map, MapData};
use kube_vip_common::address::Address;
use kube_vip_common::lease::Lease;
use kube_vip_common::vip::{VIRTUAL, Vip};

use crate::background::Background;
use crate::build::Lab;
use crate::overlap::two_owners;

/// Shorter than the time to regain a released VIP, which needs a consensus round.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How often to check whether an agent has created new maps.
const REOPEN_INTERVAL: Duration = Duration::from_millis(100);

/// A period during which a host owned a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interval {
    pub host: String,
    pub vip: IpAddr,
    /// Number of the grant.
    pub epoch: u64,
    /// Nanoseconds since boot.
    pub since: u64,
    /// Nanoseconds since boot.
    pub until: u64,
}

/// Polls the maps of all nodes until finished or dropped. An overlap then fails the test.
#[derive(Debug)]
pub struct Intervals(Background<Vec<Interval>>);

impl Intervals {
    pub fn start(lab: &Lab) -> Result<Self> {
        let place = |host: &crate::Host| {
            let pins = format!("/proc/{}/root/sys/fs/bpf/kube-vip/default", host.holder());
            Maps { host: host.name().to_owned(), pins: pins.into(), open: None }
        };
        let mut hosts: Vec<_> = lab.nodes().map(place).collect();
        let work = move |stopped: &AtomicBool| {
            let mut seen = Seen::default();
            let mut reopened: Option<Instant> = None;
            while !stopped.load(Ordering::Relaxed) {
                if reopened.is_none_or(|at| at.elapsed() > REOPEN_INTERVAL) {
                    hosts.iter_mut().for_each(Maps::reopen);
                    reopened = Some(Instant::now());
                }
                for host in &hosts {
                    host.look(&mut seen)?;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            // The last pass may have read an owner just before its release, and then its successor.
            let mut last = Seen::default();
            hosts.iter().try_for_each(|host| host.look(&mut last))?;
            let latest = |(key, interval)| last.0.remove(&key).unwrap_or(interval);
            let intervals: Vec<_> = seen.0.into_iter().map(latest).collect();
            if let Err(error) = expect_one_owner(&intervals) {
                two_owners("a VIP", error);
            }
            Ok(intervals)
        };
        Background::observe("intervals".to_owned(), work).map(Self)
    }

    pub fn finish(self) -> Result<Vec<Interval>> {
        self.0.finish()
    }
}

/// Fails if two hosts owned a VIP at the same time.
pub fn expect_one_owner(intervals: &[Interval]) -> Result<()> {
    for (at, one) in intervals.iter().enumerate() {
        for other in &intervals[at + 1..] {
            let apart = one.until <= other.since || other.until <= one.since;
            if one.vip == other.vip && one.host != other.host && !apart {
                let both = one.until.min(other.until) - one.since.max(other.since);
                let near = |it: &&Interval| {
                    const SECOND: u64 = 1_000_000_000;
                    it.vip == one.vip && it.since.abs_diff(one.since.max(other.since)) < 5 * SECOND
                };
                let near: Vec<_> =
                    intervals.iter().filter(near).map(|it| format!("{it:?}")).collect();
                bail!(
                    "two owners for {:?}: {one:?} and {other:?}; around it:\n{}",
                    Duration::from_nanos(both),
                    near.join("\n")
                );
            }
        }
    }
    Ok(())
}

/// Intervals by host, VIP and start time.
#[derive(Default)]
struct Seen(BTreeMap<(String, IpAddr, u64), Interval>);

impl Seen {
    fn note(&mut self, host: &str, vip: IpAddr, lease: Lease) {
        let Lease { since, until, epoch } = lease;
        // The grant had expired by the time the agent wrote it.
        if until <= since {
            return;
        }
        let interval = Interval { host: host.to_owned(), vip, epoch, since, until };
        self.0.insert((host.to_owned(), vip, since), interval);
    }
}

/// The maps of one host.
struct Maps {
    host: String,
    pins: PathBuf,
    open: Option<Open>,
}

struct Open {
    /// The map ID of `LEASES`.
    id: u32,
    leases: Array<MapData, Lease>,
    vips: BTreeMap<IpAddr, u32>,
}

impl Maps {
    /// Opens newly created maps. Those of an exited agent stay open, because they show when its last interval ended.
    fn reopen(&mut self) {
        let Ok(entries) = std::fs::read_dir(&self.pins) else { return };
        for entry in entries.flatten() {
            // Partly created or removed maps are retried on the next call.
            if let Some(open) = open(&entry.path()) {
                self.open = Some(open);
            }
        }
    }

    fn look(&self, seen: &mut Seen) -> Result<()> {
        let Some(open) = &self.open else { return Ok(()) };
        for (vip, lease) in &open.vips {
            let lease =
                open.leases.get(lease, 0).with_context(|| format!("LEASES of map {}", open.id))?;
            seen.note(&self.host, *vip, lease);
        }
        Ok(())
    }
}

fn open(directory: &Path) -> Option<Open> {
    let pinned = |name: &str| MapData::from_pin(directory.join(name)).ok();
    let leases = pinned("LEASES")?;
    let id = leases.info().ok()?.id();
    let leases = Array::try_from(Map::Array(leases)).ok()?;
    let all: HashMap<_, Address, Vip> = HashMap::try_from(Map::HashMap(pinned("VIPS")?)).ok()?;
    let mut vips = BTreeMap::new();
    for entry in &all {
        let (address, vip) = entry.ok()?;
        if vip.flags & VIRTUAL != 0 {
            vips.insert(address.to_ip(), vip.lease);
        }
    }
    // Newly created maps are still empty.
    (!vips.is_empty()).then_some(Open { id, leases, vips })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval(host: &str, since: u64, until: u64) -> Interval {
        let vip = crate::build::VIPS[0];
        Interval { host: host.to_owned(), vip, epoch: since, since, until }
    }

    #[test]
    fn an_overlap_of_two_hosts_is_found_however_short() {
        let one = interval("n1", 10, 20);
        for (other, apart) in [
            (interval("n2", 20, 30), true),
            (interval("n2", 19, 30), false),
            (interval("n2", 5, 11), false),
            (interval("n2", 5, 10), true),
            (interval("n2", 12, 13), false),
            (interval("n1", 12, 13), true),
        ] {
            let both = [one.clone(), other.clone()];
            assert_eq!(expect_one_owner(&both).is_ok(), apart, "{other:?}");
        }
        let elsewhere = Interval { vip: crate::build::VIPS[1], ..interval("n2", 12, 13) };
        assert!(expect_one_owner(&[one, elsewhere]).is_ok());
    }
}
