//! Times the packets that a cache is meant for, with and without it.

use anyhow::{Result, ensure};
use aya::maps::Array;
use kube_vip_common::flow_cache::Seeds;

use super::{
    BATCH, CAPACITY, DELIVER, FORWARD, Flows, HANDSHAKE, MANY, OPEN, Packet, Programs, Subject,
    in_lab, map,
};
use crate::frames::ACK;
use crate::measure::{Samples, pin};
use crate::progress;
use crate::report::Row;
use crate::setup::port;

/// A cache must save this share of the time.
const MIN_GAIN: f64 = 0.1;

#[derive(Clone, Copy)]
enum Cache {
    Connections,
    Handshakes,
    Frontends,
}

/// The programs, and what their maps hold while all caches are on.
struct Switches {
    programs: Programs,
    seeds: Seeds,
    /// The buckets of `FRONTEND_IDS` that are in use.
    frontends: Vec<(u32, u32)>,
    samples: u32,
}

/// Nanoseconds per packet.
#[derive(Default)]
struct Times {
    on: Samples,
    off: Samples,
}

pub(crate) fn measure(quick: bool) -> Result<Vec<Row>> {
    in_lab(|| compare(if quick { 21 } else { 101 }))
}

fn compare(samples: u32) -> Result<Vec<Row>> {
    pin()?;
    let mut switches = Switches::new(Programs::with_connections(None)?, samples)?;
    let one = Flows::Established(1);
    let many = Flows::Established(MANY);
    let mut rows = Vec::new();

    progress("connections");
    switches.programs.time([Subject::Xdp], &[DELIVER], many, MANY / BATCH)?;
    let times = switches.compare(Cache::Connections, &[DELIVER], many)?;
    rows.extend(times.rows("connections, delivery with 100,000 flows", times.off.median()));

    // A miss also leaves the fast path. Session affinity never takes that, so it shows the lookup alone.
    progress("frontends");
    let sticky = Packet::Request(port::FORWARD_STICKY, ACK);
    let times = switches.compare(Cache::Frontends, &[sticky], one)?;
    let [(_, fast_path)] = switches.programs.time([Subject::Xdp], &[FORWARD], one, samples)?;
    let uncached = fast_path.median() + times.off.median() - times.on.median();
    rows.extend(times.rows("frontends, forwarding", uncached));

    progress("handshakes");
    let times = switches.compare(Cache::Handshakes, &HANDSHAKE, Flows::New)?;
    let [on, off, mut gain] = times.rows("handshakes, all three segments", times.off.median());
    // This half exists for floods, so the target applies to those.
    gain.target = None;
    rows.extend([on, off, gain]);

    switches.programs.time([Subject::Xdp], &[OPEN], Flows::New, CAPACITY / BATCH)?;
    let times = switches.compare(Cache::Handshakes, &[OPEN], Flows::New)?;
    rows.extend(times.rows("handshakes, SYN in a flood", times.off.median()));
    Ok(rows)
}

impl Switches {
    fn new(mut programs: Programs, samples: u32) -> Result<Self> {
        let maps = &mut programs.ours.object.programs;
        let seeds = map::<Array<_, Seeds>>(maps, "CACHE_SEEDS")?.get(&0, 0)?;
        ensure!(seeds.connections != 0 && seeds.handshakes != 0, "the flow cache is off");

        let mut frontends = Vec::new();
        for (bucket, id) in (0..).zip(map::<Array<_, u32>>(maps, "FRONTEND_IDS")?.iter()) {
            let id = id?;
            if id != 0 {
                frontends.push((bucket, id));
            }
        }
        Ok(Self { programs, seeds, frontends, samples })
    }

    fn compare(&mut self, cache: Cache, packets: &[Packet], flows: Flows) -> Result<Times> {
        // New connections must not fill the table of established flows.
        let samples = if packets.len() > 1 { self.samples.min(41) } else { self.samples };

        let mut times = Times::default();
        for _ in 0..samples {
            for (is_on, all) in [(false, &mut times.off), (true, &mut times.on)] {
                self.set(cache, is_on)?;
                let [(_, time)] = self.programs.time([Subject::Xdp], packets, flows, 1)?;
                all.add(time.median());
            }
        }
        Ok(times)
    }

    fn set(&mut self, cache: Cache, is_on: bool) -> Result<()> {
        let maps = &mut self.programs.ours.object.programs;
        let mut seeds = self.seeds;
        match cache {
            Cache::Connections if !is_on => seeds.connections = 0,
            Cache::Handshakes if !is_on => seeds.handshakes = 0,
            Cache::Connections | Cache::Handshakes => {}
            Cache::Frontends => {
                let mut ids: Array<_, u32> = map(maps, "FRONTEND_IDS")?;
                for &(bucket, id) in &self.frontends {
                    ids.set(bucket, if is_on { &id } else { &0 }, 0)?;
                }
            }
        }
        Ok(map::<Array<_, Seeds>>(maps, "CACHE_SEEDS")?.set(0, &seeds, 0)?)
    }
}

impl Times {
    /// The gain is a share of `uncached` nanoseconds.
    fn rows(&self, name: &str, uncached: f64) -> [Row; 3] {
        let gain = (self.off.median() - self.on.median()) / uncached;
        [
            Row::of(format!("{name}: on"), "ns", &self.on),
            Row::of(format!("{name}: off"), "ns", &self.off),
            Row::single(format!("{name}: time saved"), "%", 100.0 * gain)
                .at_least(100.0 * MIN_GAIN),
        ]
    }
}
