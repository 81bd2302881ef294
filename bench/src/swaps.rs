//! Checks that no packet is lost, corrupted or misrouted while backend tables are swapped.
//!
//! Frames of many flows are sent continuously. Each forwarded frame must equal the client's except for the MAC
//! addresses and the mark, and must go to the host that the old or the new table selects.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use aya::programs::xdp::XdpMode;
use aya::programs::{TestRun as _, TestRunOptions};
use kube_vip::config::Protocol;
use kube_vip::dataplane::{MapSync, Object};
use kube_vip::plan::{Backend, DataPlane, ForwardingPath};
use kube_vip_common::mark;
use lab::{Capture, Captured, Lab};
use nix::net::if_::if_nametoindex;

use crate::frames::seal;
use crate::live::{Generator, attached, forwarded_frame};
use crate::progress;
use crate::report::Row;
use crate::setup::{HOST, LIMITS, backend, configuration_on, port, vip};

const FLOWS: u32 = 4096;
/// Burst size and pause, chosen so that the capture keeps up.
const BURST: u32 = 64;
const PAUSE: Duration = Duration::from_millis(1);
/// Maximum wait for frames in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(300);
/// Where the source port of a frame is.
const PORT: usize = 34;

const MAKER: &str = "n1";
const SENDER: &str = "n2";

pub(crate) fn rows(swaps: u32) -> Result<Vec<Row>> {
    progress(&format!("{swaps} changes of tables under traffic"));
    let lab = Lab::bridge(2, 0)?;
    lab.cable((MAKER, "make"), (SENDER, "sendon"))?;
    let (maker, sender) = (lab.host(MAKER), lab.host(SENDER));
    let ifindex = sender.in_net(|| Ok(if_nametoindex("sendon")?))?;
    let mut object = sender.in_net(|| attached("kube_vip_xdp", ifindex, XdpMode::Driver))?;
    let tables = [0, 1].map(|which| desired(ifindex, which));
    let mut mirror = MapSync::new(&object.maps, &LIMITS)?;
    let expected = Expected::of(&mut object, &mut mirror, &tables)?;

    let done = AtomicBool::new(false);
    let capture = Capture::start(maker, "make")?;
    let traffic = thread::scope(|scope| -> Result<_> {
        let (flowing, flows) = mpsc::channel::<()>();
        let making = scope.spawn(|| maker.in_net(|| make(flowing, &done)));
        // The generator takes longer to load than all swaps do.
        let _ = flows.recv();
        let mut changes = (0..swaps).map(|change| &tables[(change % 2) as usize]);
        let swapped = changes.try_for_each(|table| {
            mirror.apply(&mut object.maps, table, 0)?;
            ensure!(!making.is_finished(), "the generator has ended early");
            Ok(())
        });
        done.store(true, Ordering::Relaxed);
        let traffic = making.join().map_err(|_| anyhow!("the generator panicked"))??;
        swapped.map(|()| traffic)
    })?;
    let found = expected.verify(&capture.finish()?);
    found.examples.iter().for_each(|wrong| eprintln!("    wrong: {wrong}"));
    ensure!(found.looked_at * 2 > traffic.sent, "too few frames were looked at: {found:?}");
    ensure!(found.by_table.iter().all(|count| *count > 0), "the tables were not used: {found:?}");
    let count = |what: &str, number: u64| Row::single(what, "", number as f64);
    Ok(vec![
        count("tables swapped under traffic", swaps.into()),
        count("frames sent meanwhile", traffic.sent),
        count("… that did not arrive", traffic.sent.saturating_sub(traffic.arrived)).at_most(0.0),
        count("… that were looked at, whole", found.looked_at),
        count("… altered, or gone where no table says", found.wrong).at_most(0.0),
    ])
}

struct Traffic {
    sent: u64,
    arrived: u64,
}

/// Sends until `done`, then waits for frames in flight. Drops `flowing` to signal the start.
fn make(flowing: Sender<()>, done: &AtomicBool) -> Result<Traffic> {
    let mut generator = Generator::new("seen_xdp", &["make"])?;
    let frame = forwarded_frame()?;
    generator.set(&frame, FLOWS)?;
    let ifindex = if_nametoindex("make")?;
    drop(flowing);
    let mut sent = 0;
    while !done.load(Ordering::Relaxed) {
        generator.send(ifindex, &frame, BURST)?;
        sent += u64::from(BURST);
        thread::sleep(PAUSE);
    }
    let timeout = Instant::now() + DRAIN_TIMEOUT;
    while generator.arrived()? < sent && Instant::now() < timeout {
        thread::sleep(PAUSE);
    }
    Ok(Traffic { sent, arrived: generator.arrived()? })
}

/// The second table has half of the first one's backends and as many others.
fn desired(ifindex: u32, which: u8) -> DataPlane {
    let mut desired = configuration_on(ifindex);
    let key = (vip(false), port::FORWARD, Protocol::Udp);
    if let Some(frontend) = desired.frontends.get_mut(&key).map(Arc::make_mut) {
        let one = |number: u8| -> (SocketAddr, Backend) {
            let node = Some(format!("peer{}", 1 + (number + which) % 3));
            (
                backend(false, 100 + number),
                Backend::new(node.map(Into::into), 1, ForwardingPath::Peer),
            )
        };
        frontend.backends = (5 * which..10 + 5 * which).map(one).collect();
    }
    desired
}

/// The expected output frame for each client port, under each table.
struct Expected(BTreeMap<[u8; 2], [Vec<u8>; 2]>);

#[derive(Debug, Default)]
struct Found {
    looked_at: u64,
    wrong: u64,
    /// The first few that were wrong.
    examples: Vec<String>,
    /// Frames of flows that moved, by the table they followed.
    by_table: [u64; 2],
}

impl Expected {
    /// Records each flow's output by running the program with static tables.
    fn of(object: &mut Object, mirror: &mut MapSync, tables: &[DataPlane; 2]) -> Result<Self> {
        let mut all = BTreeMap::<[u8; 2], [Vec<u8>; 2]>::new();
        let first = forwarded_frame()?;
        for (which, table) in tables.iter().enumerate() {
            mirror.apply(&mut object.maps, table, 0)?;
            for flow in 0..FLOWS as u16 {
                let mut frame = first.clone();
                let port = u16::from_ne_bytes([frame[PORT], frame[PORT + 1]]) ^ flow;
                frame[PORT..PORT + 2].copy_from_slice(&port.to_ne_bytes());
                let mut out = vec![0; frame.len()];
                object.xdp()?.test_run(TestRunOptions {
                    data_in: Some(&frame),
                    data_out: Some(&mut out),
                    ..TestRunOptions::default()
                })?;
                let sent_on = sent_on(frame, &out[..6]);
                ensure!(out == sent_on, "{out:02x?} is not {sent_on:02x?}");
                all.entry(port.to_ne_bytes()).or_default()[which] = sent_on;
            }
        }
        Ok(Self(all))
    }

    fn verify(&self, frames: &[Captured]) -> Found {
        let mut found = Found::default();
        // Ignore the host's own traffic.
        let ours = |frame: &&Captured| !frame.sent && frame.bytes.get(12..14) == Some(&[8, 0]);
        for frame in frames.iter().filter(ours) {
            found.looked_at += 1;
            let port = frame.bytes.get(PORT..PORT + 2).and_then(|port| port.try_into().ok());
            let [one, other] = match port.and_then(|port: [u8; 2]| self.0.get(&port)) {
                Some(frames) => frames.each_ref().map(|expected| *expected == frame.bytes),
                None => [false; 2],
            };
            if !one && !other {
                found.wrong += 1;
                if found.examples.len() < 3 {
                    found.examples.push(format!("{:02x?}", frame.bytes));
                }
            }
            if one != other {
                found.by_table[usize::from(other)] += 1;
            }
        }
        found
    }
}

/// The expected forwarded frame, with updated MAC addresses, mark and header checksum.
fn sent_on(mut frame: Vec<u8>, to: &[u8]) -> Vec<u8> {
    frame[..6].copy_from_slice(to);
    frame[6..12].copy_from_slice(&HOST.0);
    frame[22] = mark::ttl(0);
    seal(&mut frame[14..34]);
    frame
}
