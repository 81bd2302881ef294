//! Compares the packet paths with Katran's XDP program, which the user compiles.
//!
//! Each call gets a fresh frame, because Katran's program cannot be wrapped to restore one.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use aya::maps::{Array, ArrayOfMaps, HashMap, MapData, PerCpuArray, PerCpuValues};
use aya::programs::{Program, TestRun as _, TestRunOptions, Xdp};
use aya::{Ebpf, EbpfLoader};
use kube_vip::config::Limits;
use lab::Lab;

use crate::frames::{ACK, SYN, Segment};
use crate::kernel::Kernel;
use crate::measure::{Samples, pin};
use crate::progress;
use crate::report::Row;
use crate::setup::{BACKENDS, CLIENT, HOST, LIMITS, backend, port, vip};

const MANY: u32 = 100_000;

/// Entries of both programs' tables of established flows.
const CAPACITY: u32 = 1 << 18;

/// Calls per program and sample. LRU tables evict in batches, so a sample is their mean.
const BATCH: u32 = 1000;

/// The first flow that is never established.
const UNUSED: u32 = 1 << 20;

const KATRAN: &str = "balancer_ingress";
/// Slots per VIP in Katran's default build.
const RING: u32 = 65537;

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
            (Subject::Katran, _) | (Subject::Xdp, Self::Request(port::FORWARD, _)) => {
                (subject, XDP_TX)
            }
            (_, Self::Reply(_)) => (Subject::Egress, TC_NEXT),
            (Subject::Xdp, _) => (subject, XDP_PASS),
            (_, Self::Request(port::FORWARD, _)) => (subject, TC_REDIRECT),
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
    katran: Ebpf,
    /// The last flow that was used for a new connection.
    newest: u32,
}

/// The flows that a measurement takes its packets from.
#[derive(Clone, Copy)]
enum Flows {
    /// This many established ones, in scattered order.
    Established(u32),
    New,
}

pub(crate) fn measure(object: Option<&Path>, quick: bool) -> Result<Vec<Row>> {
    let object = object.context("pass Katran's compiled balancer.bpf.c with --peer")?;
    let lab = Lab::bridge(1, 0)?;
    let host = lab.host("n1");
    // Test runs arrive on the loopback device, and TC treats frames for another address as unusual.
    host.shell(&format!("ip link set lo address {HOST}"))?;
    host.in_net(|| compare(object, quick))
}

fn compare(object: &Path, quick: bool) -> Result<Vec<Row>> {
    use Subject::{Egress, Katran, Tc, Xdp};

    let cpu = pin()?;
    let limits = Limits { flows: CAPACITY, half_open: Limits::default().half_open, ..LIMITS };
    let mut ours = Kernel::load_with(&limits)?;
    ours.object.tc()?;
    let katran = load(object, cpu as u32).with_context(|| object.display().to_string())?;
    let mut programs = Programs { ours, katran, newest: UNUSED };

    progress(&format!("opening {MANY} connections"));
    for flow in 0..MANY {
        programs.run(Katran, Packet::Request(port::FORWARD, SYN), flow)?;
        HANDSHAKE.iter().try_for_each(|packet| programs.run(Xdp, *packet, flow).map(drop))?;
    }
    let samples = if quick { 21 } else { 101 };
    let (one, many) = (Flows::Established(1), Flows::Established(MANY));
    let forward = programs.time([Katran, Xdp, Tc], &[FORWARD], one, samples)?;
    // All flows are active: each has sent a packet since its handshake.
    programs.time([Katran], &[FORWARD], many, MANY / BATCH)?;
    programs.time([Xdp], &[DELIVER], many, MANY / BATCH)?;
    let forward_many = programs.time([Katran, Xdp, Tc], &[FORWARD], many, samples)?;
    let deliver = programs.time([Xdp, Tc], &[DELIVER], one, samples)?;
    let offloaded = programs.time([Xdp, Tc], &[Packet::Offloaded], one, samples)?;
    let deliver_many = programs.time([Xdp, Tc], &[DELIVER], many, samples)?;
    let reply = programs.time([Egress], &[Packet::Reply(ACK)], one, samples)?;
    let handshake = programs.time([Xdp, Tc], &HANDSHAKE, Flows::New, samples.min(41))?;
    // A flood keeps the tables full, so that each insert evicts.
    programs.time([Katran, Xdp], &[OPEN], Flows::New, CAPACITY / BATCH)?;
    let syn = programs.time([Katran, Xdp, Tc], &[OPEN], Flows::New, samples)?;

    let mut rows = Vec::new();
    for (name, times) in [
        ("forward, one flow", &forward[..]),
        ("forward, 100,000 flows", &forward_many),
        ("deliver, one flow", &deliver),
        ("deliver, one flow, partial checksum", &offloaded),
        ("deliver, 100,000 flows", &deliver_many),
        ("SYN in a flood", &syn),
        ("SYN, SYN-ACK and last ACK", &handshake),
        ("reply", &reply),
    ] {
        let row =
            |(subject, time): &(Subject, _)| Row::of(format!("{name}: {subject:?}"), "ns", time);
        rows.extend(times.iter().map(row));
    }
    for (name, (_, time), (_, base), target) in [
        ("forward, one flow: TC ÷ XDP", &forward[2], &forward[1], 1.3),
        ("forward, 100,000 flows: TC ÷ Katran", &forward_many[2], &forward_many[0], 0.2),
        ("deliver, one flow: TC ÷ XDP", &deliver[1], &deliver[0], 1.4),
        ("deliver, 100,000 flows: XDP ÷ Katran's forward", &deliver_many[0], &forward_many[0], 0.5),
        ("SYN in a flood: XDP ÷ Katran", &syn[1], &syn[0], 1.0),
        ("reply ÷ Katran's forward of one flow", &reply[0], &forward[0], 0.55),
    ] {
        rows.push(Row::single(name, "×", time.median() / base.median()).at_most(target));
    }
    Ok(rows)
}

impl Programs {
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
        let mut flow = 0;
        for _ in 0..samples {
            for (subject, time) in &mut times {
                let mut sum = 0.0;
                for _ in 0..BATCH {
                    flow = match flows {
                        Flows::Established(count) => (flow + STRIDE) % count,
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
            self.reset_flood_guard()?;
        }
        Ok(times)
    }

    /// Runs a program once, checks that it rewrote the packet, and returns the kernel's measurement.
    fn run(&mut self, subject: Subject, packet: Packet, flow: u32) -> Result<f64> {
        let ((subject, verdict), frame) = (packet.route(subject), packet.frame(flow));
        let ours = &self.ours.object.programs;
        let program = match subject {
            Subject::Katran => self.katran.program(KATRAN),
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

    /// Katran stops recording flows beyond 125,000 a second, which it counts among its statistics.
    fn reset_flood_guard(&mut self) -> Result<()> {
        let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
        let mut stats: PerCpuArray<_, [u64; 2]> = map(&mut self.katran, "stats")?;
        for index in 0..stats.len() {
            stats.set(index, PerCpuValues::try_from(vec![[0; 2]; cpus])?, 0)?;
        }
        Ok(())
    }
}

/// Loads Katran with two ports of the VIP, ten backends, and a flow table for `cpu`.
fn load(object: &Path, cpu: u32) -> Result<Ebpf> {
    let ports = [port::FORWARD, port::DELIVER_ONE];
    let mut katran = EbpfLoader::new()
        .map_max_entries("ch_rings", ports.len() as u32 * RING)
        .map_max_entries("server_id_map", 1)
        .map_max_entries("fallback_cache", CAPACITY)
        .load_file(object)?;
    let program: &mut Xdp = katran.program_mut(KATRAN).context(KATRAN)?.try_into()?;
    program.load()?;

    let padded = |address: IpAddr| {
        let mut bytes = [0; 20];
        if let IpAddr::V4(address) = address {
            bytes[..4].copy_from_slice(&address.octets());
        }
        bytes
    };
    let mut vips: HashMap<_, [u8; 20], [u32; 2]> = map(&mut katran, "vip_map")?;
    for (number, port) in (0..).zip(ports) {
        let (mut key, [high, low]) = (padded(vip(false)), port.to_be_bytes());
        key[16..19].copy_from_slice(&[high, low, 6]);
        vips.insert(key, [0, number], 0)?;
    }
    let mut backends: Array<_, [u8; 20]> = map(&mut katran, "reals")?;
    for number in 1..=BACKENDS {
        backends.set(number.into(), padded(backend(false, number).ip()), 0)?;
    }
    let mut rings: Array<_, u32> = map(&mut katran, "ch_rings")?;
    for slot in 0..rings.len() {
        rings.set(slot, 1 + slot % u32::from(BACKENDS), 0)?;
    }
    let flows = katran.take_map("fallback_cache").context("no map fallback_cache")?;
    let flows: HashMap<MapData, [u8; 40], [u64; 2]> = flows.try_into()?;
    map::<ArrayOfMaps<_, _>>(&mut katran, "lru_mapping")?.set(cpu, &flows, 0)?;
    Ok(katran)
}

fn map<'a, M>(programs: &'a mut Ebpf, name: &str) -> Result<M>
where
    M: TryFrom<&'a mut aya::maps::Map, Error = aya::maps::MapError>,
{
    let map = programs.map_mut(name).with_context(|| format!("no map {name}"))?;
    M::try_from(map).with_context(|| format!("map {name} has an unexpected type"))
}
