//! Times the programs on single TCP segments.
//!
//! Each call gets a fresh frame, because Katran's program cannot be wrapped to restore one.

pub(crate) mod caches;
pub(crate) mod katran;

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context as _, Result, ensure};
use aya::Ebpf;
use aya::programs::{Program, TestRun as _, TestRunOptions};
use kube_vip::config::Limits;
use lab::Lab;

use crate::frames::{ACK, SYN, Segment};
use crate::kernel::Kernel;
use crate::measure::Samples;
use crate::progress;
use crate::report::Row;
use crate::setup::{CLIENT, HOST, LIMITS, backend, port, vip};

const MANY: u32 = 100_000;

/// Entries of both programs' tables of established flows.
const CAPACITY: u32 = 1 << 18;

/// Calls per program and sample. LRU tables evict in batches, so a sample is their mean.
const BATCH: u32 = 1000;

/// The first flow that is never established.
const UNUSED: u32 = 1 << 20;

const XDP_PASS: u32 = 2;
const XDP_TX: u32 = 3;
const TC_NEXT: u32 = u32::MAX;
const TC_REDIRECT: u32 = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Katran,
    Xdp,
    Tc,
    Egress,
    EmptyXdp,
    EmptyTc,
}

/// A segment of a numbered flow.
#[derive(Clone, Copy)]
enum Packet {
    /// To a port of the VIP, with these flags.
    Request(u16, u8),
    /// A local ACK whose checksum looks partial, as after GRO or from a virtual machine.
    Offloaded,
    Reply(u8),
}

const FORWARD: Packet = Packet::Request(port::FORWARD, ACK);
const DELIVER: Packet = Packet::Request(port::DELIVER_ONE, ACK);
const OPEN: Packet = Packet::Request(port::DELIVER_ONE, SYN);
const HANDSHAKE: [Packet; 3] = [OPEN, Packet::Reply(SYN | ACK), DELIVER];

impl Packet {
    fn frame(self, flow: u32) -> Vec<u8> {
        let address = Ipv4Addr::from_bits(0x0a40_0000 + (flow >> 14));
        let client = (IpAddr::V4(address), 32768 + (flow & 0x3fff) as u16);
        let (link, from, to, flags) = match self {
            Self::Request(port, flags) => ((CLIENT, HOST), client, (vip(false), port), flags),
            Self::Reply(flags) => {
                ((HOST, CLIENT), (backend(false, 0).ip(), port::BACKEND), client, flags)
            }
            Self::Offloaded => return with_partial_checksum(DELIVER.frame(flow)),
        };
        Segment { link, from, to, flags, ttl: 64 }.frame()
    }

    /// The program that handles this packet on a host that uses `subject`, and its verdict.
    fn route(self, subject: Subject) -> (Subject, u32) {
        match (subject, self) {
            (Subject::EmptyXdp, _) => (subject, XDP_PASS),
            (Subject::EmptyTc, _) => (subject, TC_NEXT),
            (Subject::Katran, _)
            | (Subject::Xdp, Self::Request(port::FORWARD | port::FORWARD_STICKY, _)) => {
                (subject, XDP_TX)
            }
            (_, Self::Reply(_)) => (Subject::Egress, TC_NEXT),
            (Subject::Xdp, _) => (subject, XDP_PASS),
            (_, Self::Request(port::FORWARD | port::FORWARD_STICKY, _)) => (subject, TC_REDIRECT),
            _ => (subject, TC_NEXT),
        }
    }
}

fn with_partial_checksum(mut frame: Vec<u8>) -> Vec<u8> {
    let words = frame[26..34].chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1]));
    // The pseudo-header also has the protocol and the segment's length.
    let sum = words.sum::<u32>() + 6 + 20;
    frame[50..52].copy_from_slice(&((sum % 0xffff) as u16).to_be_bytes());
    frame
}

struct Programs {
    ours: Kernel,
    katran: Option<Ebpf>,
    /// The last flow that was used for a new connection.
    newest: u32,
    /// The established flow that was used last.
    latest: u32,
}

/// The flows that a measurement takes its packets from.
#[derive(Clone, Copy)]
enum Flows {
    /// This many established ones, in scattered order.
    Established(u32),
    New,
}

/// Runs `measure` in a namespace of its own.
fn in_lab(measure: impl FnOnce() -> Result<Vec<Row>> + Send) -> Result<Vec<Row>> {
    let lab = Lab::bridge(1, 0)?;
    let host = lab.host("n1");
    // Test runs arrive on the loopback device, and TC treats frames for another address as unusual.
    host.shell(&format!("ip link set lo address {HOST}"))?;
    host.in_net(measure)
}

impl Programs {
    /// Loads our programs, and opens [`MANY`] connections in each balancer.
    fn with_connections(katran: Option<Ebpf>) -> Result<Self> {
        let limits = Limits { flows: CAPACITY, half_open: Limits::default().half_open, ..LIMITS };
        let mut ours = Kernel::load_with(&limits)?;
        ours.object.tc()?;
        let mut programs = Self { ours, katran, newest: UNUSED, latest: 0 };

        progress(&format!("opening {MANY} connections"));
        for flow in 0..MANY {
            if programs.katran.is_some() {
                programs.run(Subject::Katran, Packet::Request(port::FORWARD, SYN), flow)?;
            }
            for packet in HANDSHAKE {
                programs.run(Subject::Xdp, packet, flow)?;
            }
        }
        Ok(programs)
    }

    /// Nanoseconds that each subject takes for `packets`, beyond an empty program. The subjects take turns.
    fn time<const N: usize>(
        &mut self,
        subjects: [Subject; N],
        packets: &[Packet],
        flows: Flows,
        samples: u32,
    ) -> Result<[(Subject, Samples); N]> {
        /// A prime, so that the steps visit every flow.
        const STRIDE: u32 = 7919;
        let mut times = subjects.map(|subject| (subject, Samples::default()));
        for _ in 0..samples {
            for (subject, time) in &mut times {
                let mut sum = 0.0;
                for _ in 0..BATCH {
                    let flow = match flows {
                        Flows::Established(count) => {
                            self.latest = (self.latest + STRIDE) % count;
                            self.latest
                        }
                        Flows::New => {
                            self.newest += 1;
                            self.newest
                        }
                    };
                    for packet in packets {
                        let empty = match packet.route(*subject).0 {
                            Subject::Katran | Subject::Xdp => Subject::EmptyXdp,
                            _ => Subject::EmptyTc,
                        };
                        sum += self.run(*subject, *packet, flow)?;
                        sum -= self.run(empty, *packet, flow)?;
                    }
                }
                time.add(sum / f64::from(BATCH));
            }
            if let Some(katran) = &mut self.katran {
                katran::reset_flood_guard(katran)?;
            }
        }
        Ok(times)
    }

    /// Runs a program once, checks that it rewrote the packet, and returns the kernel's measurement.
    fn run(&mut self, subject: Subject, packet: Packet, flow: u32) -> Result<f64> {
        let ((subject, verdict), frame) = (packet.route(subject), packet.frame(flow));
        let ours = &self.ours.object.programs;
        let program = match subject {
            Subject::Katran => {
                self.katran.as_ref().and_then(|katran| katran.program(katran::PROGRAM))
            }
            Subject::Xdp => ours.program("kube_vip_xdp"),
            Subject::Tc => ours.program("kube_vip_tc"),
            Subject::Egress => ours.program("kube_vip_egress"),
            Subject::EmptyXdp => ours.program("floor_xdp"),
            Subject::EmptyTc => ours.program("floor_egress"),
        };
        let mut out = [0; 128];
        let options = TestRunOptions {
            data_in: Some(&frame),
            data_out: Some(&mut out),
            ..TestRunOptions::default()
        };
        let result = match program {
            Some(Program::Xdp(program)) => program.test_run(options)?,
            Some(Program::SchedClassifier(program)) => program.test_run(options)?,
            _ => anyhow::bail!("no program for {subject:?}"),
        };
        let is_empty = matches!(subject, Subject::EmptyXdp | Subject::EmptyTc);
        ensure!(
            result.return_value == verdict && out.starts_with(&frame) == is_empty,
            "{subject:?} did not handle flow {flow}: it returned {}, expected {verdict}",
            result.return_value
        );
        Ok(result.duration.as_nanos() as f64)
    }
}

fn map<'a, M>(programs: &'a mut Ebpf, name: &str) -> Result<M>
where
    M: TryFrom<&'a mut aya::maps::Map, Error = aya::maps::MapError>,
{
    let map = programs.map_mut(name).with_context(|| format!("no map {name}"))?;
    M::try_from(map).with_context(|| format!("map {name} has an unexpected type"))
}
