//! Measures the latency of single and bulk data-plane updates.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use aya::Ebpf;
use aya::programs::{TestRun as _, TestRunOptions, Xdp};
use kube_vip::config::{Affinity, Limits, Protocol, TableSize};
use kube_vip::dataplane::{MapSync, Object};
use kube_vip::plan::{Backend, DataPlane, ForwardingPath, Frontend};
use kube_vip::view::Mac;
use kube_vip_base::CowMap;

use crate::frames::{ACK, Segment};
use crate::kernel::{Hook, Variant, program};
use crate::measure::Samples;
use crate::setup::{CLIENT, HOST, LIMITS, address, client, configuration, peer, port, vip};

const TIMEOUT: Duration = Duration::from_secs(2);

/// A sample is discarded if the observer thread stalled for longer than this.
const MAX_POLL_GAP: Duration = Duration::from_millis(1);

/// Milliseconds.
#[derive(Default)]
pub(crate) struct Latency {
    /// From the call until a packet takes the new path.
    pub(crate) visible: Samples,
    /// Until the call returns.
    pub(crate) returned: Samples,
    /// Samples discarded because the observer stalled.
    pub(crate) unseen: u32,
}

/// Moves the one backend of a frontend from one peer to another and back, while another thread
/// looks where packets go.
pub(crate) fn latency(changes: u32) -> Result<Latency> {
    let Object { mut programs, mut maps, .. } = Object::load(&LIMITS, None)?;
    let mut mirror = MapSync::new(&maps, &LIMITS)?;
    let mut desired = configuration();
    move_to(&mut desired, 2)?;
    mirror.apply(&mut maps, &desired, 0)?;
    let start = Instant::now();
    let (seen, ended) = (Seen::default(), AtomicBool::new(false));
    let mut latency = Latency::default();
    thread::scope(|scope| {
        scope.spawn(|| watch(&mut programs, &seen, &ended, start));
        let result = (0..changes * 2).try_for_each(|change| {
            if change >= changes + latency.unseen {
                return Ok(());
            }
            let number = 1 + (change % 2) as u8;
            move_to(&mut desired, number)?;
            let called = start.elapsed();
            mirror.apply(&mut maps, &desired, 0)?;
            latency.returned.add(milliseconds(start.elapsed() - called));
            let (visible, unseen) = seen.wait(peer(number))?;
            if unseen > MAX_POLL_GAP {
                latency.unseen += 1;
            } else {
                latency.visible.add(milliseconds(visible.saturating_sub(called)));
            }
            Ok(())
        });
        ended.store(true, Ordering::Relaxed);
        result
    })
    .map(|()| latency)
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Replaces the frontend's backend with one on peer `number`.
fn move_to(desired: &mut DataPlane, number: u8) -> Result<()> {
    let key = (vip(false), port::FORWARD, Protocol::Tcp);
    let frontend = desired.frontends.get_mut(&key).context("the frontend is configured")?;
    let address = SocketAddr::new(address(false, 4, number.into()), port::BACKEND);
    let backend = Backend::new(Some(format!("peer{number}").into()), 1, ForwardingPath::Peer);
    Arc::make_mut(frontend).backends = BTreeMap::from([(address, backend)]);
    Ok(())
}

/// The current destination MAC, when it was first observed, and the polling gap before that (in nanoseconds).
#[derive(Default)]
struct Seen {
    to: AtomicU64,
    since: AtomicU64,
    unseen: AtomicU64,
}

impl Seen {
    fn put(&self, mac: u64, since: Duration, unseen: Duration) {
        if self.to.load(Ordering::Relaxed) != mac {
            self.since.store(since.as_nanos() as u64, Ordering::Relaxed);
            self.unseen.store(unseen.as_nanos() as u64, Ordering::Relaxed);
            self.to.store(mac, Ordering::Release);
        }
    }

    fn wait(&self, mac: Mac) -> Result<(Duration, Duration)> {
        let timeout = Instant::now() + TIMEOUT;
        while self.to.load(Ordering::Acquire) != number(&mac.0) {
            ensure!(Instant::now() < timeout, "packets do not follow the change");
            thread::sleep(Duration::from_micros(100));
        }
        let time = |time: &AtomicU64| Duration::from_nanos(time.load(Ordering::Relaxed));
        Ok((time(&self.since), time(&self.unseen)))
    }
}

fn number(mac: &[u8]) -> u64 {
    mac.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn watch(programs: &mut Ebpf, seen: &Seen, ended: &AtomicBool, start: Instant) -> Result<()> {
    let name = program(Hook::Xdp, Variant::Plain);
    let program: &mut Xdp = programs.program_mut(name).context(name)?.try_into()?;
    let to = (vip(false), port::FORWARD);
    let from = (client(false), 40_000);
    let frame = Segment { link: (CLIENT, HOST), from, to, flags: ACK, ttl: 64 }.frame();
    let mut out = vec![0; frame.len()];
    let mut looked = start.elapsed();
    while !ended.load(Ordering::Relaxed) {
        let (data_in, data_out) = (Some(frame.as_slice()), Some(out.as_mut_slice()));
        program.test_run(TestRunOptions { data_in, data_out, ..TestRunOptions::default() })?;
        let before = std::mem::replace(&mut looked, start.elapsed());
        seen.put(number(&out[..6]), looked, looked - before);
    }
    Ok(())
}

/// Times filling empty maps with `frontends` frontends of `backends` backends each.
pub(crate) fn bulk(frontends: u16, backends: u8) -> Result<Duration> {
    let total = u32::from(frontends) * u32::from(backends);
    let limits = Limits {
        frontends: u32::from(frontends).next_power_of_two(),
        backends: (total + 1).next_power_of_two(),
        ..LIMITS
    };
    let mut desired = configuration();
    desired.vips = CowMap::default();
    desired.frontends = CowMap::default();
    let vip_of = kube_vip::plan::Vip { held: true, ..kube_vip::plan::Vip::default() };
    for number in 0..frontends {
        let address_of = address(false, 2, number);
        desired.vips.insert(address_of, vip_of.clone());
        let backends = (0..backends).map(|backend| {
            let address = SocketAddr::new(address(false, 10 + backend, number), port::BACKEND);
            let node = Some(format!("peer{}", 1 + backend % 3));
            (address, Backend::new(node.map(Into::into), 1, ForwardingPath::Peer))
        });
        desired.frontends.insert(
            (address_of, port::FORWARD, Protocol::Tcp),
            Frontend {
                name: "bulk".into(),
                size: TableSize::default(),
                affinity: Affinity::None,
                seed: number.into(),
                backends: backends.collect(),
                ..Frontend::default()
            }
            .into(),
        );
    }
    let mut object = Object::load(&limits, None)?;
    let mut mirror = MapSync::new(&object.maps, &limits)?;
    let start = Instant::now();
    let changes = mirror.apply(&mut object.maps, &desired, 0)?;
    let took = start.elapsed();
    ensure!(changes.tables == usize::from(frontends), "only {} tables were made", changes.tables);
    Ok(took)
}
