//! Times each packet path through the eBPF programs.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use aya::programs::{TestRun as _, TestRunOptions};

use crate::frames::{ACK, SYN, Segment, arp_request, tunnelled};
use crate::kernel::{Hook, Kernel, Variant, program};
use crate::measure::{Samples, pin};
use crate::progress;
use crate::report::{Row, Target};
use crate::setup::{BACKENDS, CLIENT, FAR, HERE, HOST, address, backend, client, peer, port, vip};

/// TTL that marks a frame from an agent (`kube_vip_common::mark`).
const FROM_AGENT: u8 = kube_vip_common::mark::ttl(0);

const PASS: u32 = 2;
const TRANSMIT: u32 = 3;
const NEXT: u32 = u32::MAX;

/// A packet path and its samples.
struct PacketPath {
    name: &'static str,
    family: &'static str,
    flows: u32,
    hook: Hook,
    frame: Vec<u8>,
    /// Frames that establish each flow's connection beforehand.
    open: Vec<(Hook, Vec<u8>)>,
    verdict: u32,
    /// The program modifies the frame, so it must be restored after each run.
    changes: bool,
    /// Leading bytes that the program strips; negative if it prepends bytes.
    missing: i32,
    /// Upper limit for `ratio`.
    target: Option<f64>,
    raw: Samples,
    /// Raw time as a multiple of the floor.
    ratio: Samples,
    /// `ratio` without the wrapper's overhead.
    alone: Samples,
}

const FORWARD: &str = "forward to a peer";

const FEW: u32 = 1;
const MANY: u32 = 32_768;
const VERY_MANY: u32 = 524_288;
const MAX_FLOWS: u32 = 1_048_576;

/// Number of samples, and runs per sample.
pub(crate) struct Plan {
    pub(crate) samples: u32,
    pub(crate) repeat: u32,
}

impl Plan {
    pub(crate) fn new(quick: bool) -> Self {
        if quick {
            Self { samples: 5, repeat: 200_000 }
        } else {
            Self { samples: 15, repeat: 500_000 }
        }
    }
}

/// Interleaves the samples of all paths, so that transient noise affects them equally.
pub(crate) fn measure(plan: &Plan, only: Option<&str>) -> Result<Vec<Row>> {
    let cpu = pin()?;
    let mut kernel = Kernel::load()?;
    let mut paths = all();
    paths.retain(|path| only.is_none_or(|text| path.title().contains(text)));
    for path in &paths {
        path.check(&mut kernel).with_context(|| path.title())?;
    }
    let (mut xdp, mut egress) = (Samples::default(), Samples::default());
    for sample in 1..=plan.samples {
        progress(&format!("packets: sample {sample} of {} on CPU {cpu}", plan.samples));
        for path in &mut paths {
            let floor = path.sample(&mut kernel, plan.repeat)?;
            if path.hook == Hook::Xdp { xdp.add(floor) } else { egress.add(floor) }
        }
    }
    let mut rows = vec![
        Row::of("floor: an XDP program that does nothing", "ns", &xdp),
        Row::of("floor: a TC program that does nothing", "ns", &egress),
    ];
    rows.extend(paths.iter().map(PacketPath::row));
    rows.extend(families(&paths));
    rows.extend(growth(&paths));
    Ok(rows)
}

/// Runs each single-flow path once through the production program, first calling `before` with the path's title and
/// the program's name.
pub(crate) fn run_each_once(
    kernel: &mut Kernel,
    only: &str,
    mut before: impl FnMut(&str, &str),
) -> Result<()> {
    for path in all().iter().filter(|path| path.flows == FEW && path.title().contains(only)) {
        path.check(kernel).with_context(|| path.title())?;
        before(&path.title(), program(path.hook, Variant::Plain));
        kernel.once(path.hook, Variant::Plain, &path.frame)?;
        if path.hook == Hook::Xdp && path.family == "IPv4" {
            before(&format!("{} at TC", path.title()), "kube_vip_tc");
            kernel.object.tc()?.test_run(TestRunOptions {
                data_in: Some(&path.frame),
                ..TestRunOptions::default()
            })?;
        }
    }
    // The timed path repeats one SYN, so it finds the flow's records instead of inserting them.
    for (v6, family) in [(false, "IPv4"), (true, "IPv6")] {
        let title = format!("{family} new connection from an unused port");
        let syn = |from| {
            Segment {
                link: (CLIENT, HOST),
                from: (client(v6), from),
                to: (vip(v6), port::DELIVER),
                flags: SYN,
                ttl: 64,
            }
            .frame()
        };
        if title.contains(only) {
            // The first insert on a CPU also fills its list of free entries.
            kernel.once(Hook::Xdp, Variant::Plain, &syn(50_000))?;
            before(&title, program(Hook::Xdp, Variant::Plain));
            kernel.once(Hook::Xdp, Variant::Plain, &syn(50_001))?;
        }
    }
    Ok(())
}

/// The cost of IPv6 relative to IPv4, for paths with a target.
fn families(paths: &[PacketPath]) -> Vec<Row> {
    let is_v6 = |path: &&PacketPath| path.family == "IPv6" && path.target.is_some();
    let pair = |v6: &PacketPath| {
        let is_same =
            |v4: &&PacketPath| v4.family == "IPv4" && (v4.name, v4.flows) == (v6.name, v6.flows);
        let v4 = paths.iter().find(is_same)?;
        let ratio = v6.ratio.median() / v4.ratio.median();
        let what = format!("IPv6 ÷ IPv4: {}", v6.title().replace("IPv6 ", ""));
        Some(Row::single(what, "×", ratio).at_most(1.3))
    };
    paths.iter().filter(is_v6).filter_map(pair).collect()
}

/// The cost of stateless forwarding with many flows relative to one, including the floor but not the wrapper.
fn growth(paths: &[PacketPath]) -> Vec<Row> {
    let forward = |flows| {
        let is_it = move |path: &&PacketPath| path.name == FORWARD && path.flows == flows;
        paths.iter().filter(is_it)
    };
    let pairs = forward(FEW).zip(forward(MAX_FLOWS));
    let row = |(few, every): (&PacketPath, &PacketPath)| {
        let what = format!("{MAX_FLOWS} flows ÷ one: {} {}", few.family, few.name);
        Row::single(what, "×", every.alone.median() / few.alone.median()).at_most(1.8)
    };
    pairs.map(row).collect()
}

fn all() -> Vec<PacketPath> {
    let mut paths = Vec::new();
    for v6 in [false, true] {
        let to_vip = |port, flags| Segment {
            link: (CLIENT, HOST),
            from: (client(v6), 40_000),
            to: (vip(v6), port),
            flags,
            ttl: 64,
        };
        let family = if v6 { "IPv6" } else { "IPv4" };
        let mut path = |name, flows, segment: Segment, verdict, target| {
            paths.push(PacketPath {
                name,
                family,
                flows,
                hook: Hook::Xdp,
                frame: segment.frame(),
                open: Vec::new(),
                verdict,
                changes: true,
                missing: 0,
                target,
                raw: Samples::default(),
                ratio: Samples::default(),
                alone: Samples::default(),
            });
            paths.len() - 1
        };
        for (flows, target) in
            [(FEW, Some(2.2)), (MANY, None), (VERY_MANY, Some(2.8)), (MAX_FLOWS, None)]
        {
            path(FORWARD, flows, to_vip(port::FORWARD, ACK), TRANSMIT, target);
        }
        path("forward, table of 953", FEW, to_vip(port::FORWARD_SMALL, ACK), TRANSMIT, None);
        let large = to_vip(port::FORWARD_LARGE, ACK);
        path("forward, table of 65537", VERY_MANY, large, TRANSMIT, Some(3.6));
        let mut opened = Vec::new();
        for (flows, target) in [(FEW, Some(3.4)), (MANY, Some(5.0))] {
            opened.push(path("deliver here", flows, to_vip(port::DELIVER, ACK), PASS, target));
        }
        let marked =
            Segment { link: (peer(1), HOST), ttl: FROM_AGENT, ..to_vip(port::DELIVER, ACK) };
        opened.push(path("deliver here for a peer", FEW, marked, PASS, None));
        for (flows, target) in [(FEW, 12.0), (VERY_MANY, 30.0)] {
            path("new connection here", flows, to_vip(port::DELIVER, SYN), PASS, Some(target));
        }
        let other = Segment { to: (address(v6, 0, 1), 80), ..to_vip(80, ACK) };
        let not_ours = path("not ours", FEW, other, PASS, Some(1.3));
        let reply = |from| Segment {
            link: (HOST, CLIENT),
            from,
            to: (client(v6), 40_000),
            ..to_vip(80, ACK)
        };
        let from_backend = (backend(v6, 0).ip(), port::BACKEND);
        let replies: Vec<_> = [(FEW, Some(5.0)), (MANY, None)]
            .map(|(flows, target)| path("reply", flows, reply(from_backend), NEXT, target))
            .into();
        let no_reply = path("no reply of ours", FEW, reply((address(v6, 0, 1), 22)), NEXT, None);

        let tunnel = path("into a tunnel", FEW, to_vip(port::TUNNEL, ACK), TRANSMIT, Some(3.2));
        let router =
            Segment { link: (peer(9), HOST), ttl: FROM_AGENT, ..to_vip(port::DELIVER, ACK) };
        let decapsulate = path("out of a tunnel, deliver here", FEW, router, PASS, Some(6.0));
        opened.push(decapsulate);

        let translated: Vec<_> = [(FEW, 4.6), (MANY, 8.0)]
            .map(|(flows, target)| {
                let segment = to_vip(port::NAT, ACK);
                path("translate for a host without agent", flows, segment, TRANSMIT, Some(target))
            })
            .into();

        let header = if v6 { 40 } else { 20 };
        (paths[tunnel].missing, paths[decapsulate].missing) = (-header, header);
        let (far, here) = (address(v6, 0, FAR), address(v6, 0, HERE));
        paths[decapsulate].frame = tunnelled(&paths[decapsulate].frame, far, here);
        // Send a SYN-ACK from every backend; only the selected backend's matches the flow.
        let handshake = |port, backends| {
            let answer = |number| {
                let from = (backend(v6, number).ip(), port::BACKEND);
                (Hook::Egress, Segment { flags: SYN | ACK, ..reply(from) }.frame())
            };
            let mut frames = vec![(Hook::Xdp, to_vip(port, SYN).frame())];
            frames.extend((0..backends).map(answer));
            frames.push((Hook::Xdp, to_vip(port, ACK).frame()));
            frames
        };
        for index in opened {
            paths[index].open = handshake(port::DELIVER, BACKENDS);
        }
        for index in translated {
            paths[index].open = vec![(Hook::Xdp, to_vip(port::NAT, SYN).frame())];
        }
        for index in &replies {
            paths[*index].open = handshake(port::DELIVER_ONE, 1);
        }
        for index in replies.into_iter().chain([no_reply]) {
            paths[index].hook = Hook::Egress;
        }
        for index in [not_ours, no_reply] {
            paths[index].changes = false;
        }
    }
    if let (IpAddr::V4(client), IpAddr::V4(vip)) = (client(false), vip(false)) {
        paths.push(PacketPath {
            name: "request answered",
            family: "ARP",
            flows: FEW,
            hook: Hook::Xdp,
            frame: arp_request(CLIENT, client.octets(), vip.octets()),
            open: Vec::new(),
            verdict: TRANSMIT,
            changes: true,
            missing: 0,
            target: None,
            raw: Samples::default(),
            ratio: Samples::default(),
            alone: Samples::default(),
        });
    }
    paths
}

impl PacketPath {
    fn title(&self) -> String {
        let flows = match self.flows {
            FEW => String::new(),
            flows => format!(", {flows} flows"),
        };
        format!("{} {}{flows}", self.family, self.name)
    }

    fn row(&self) -> Row {
        let mut row = Row::of(self.title(), "ns", &self.raw);
        row.ratio = Some(self.ratio.median());
        row.alone = Some(self.alone.median());
        row.target = self.target.map(Target::AtMost);
        row
    }

    /// The program variant that restores this path's frame.
    fn wrapped(&self) -> Variant {
        if self.missing != 0 { Variant::Resized } else { Variant::Run }
    }

    /// Verifies that the frame takes the intended path.
    fn check(&self, kernel: &mut Kernel) -> Result<()> {
        self.prepare(kernel)?;
        let plain = kernel.once(self.hook, Variant::Plain, &self.frame)?;
        ensure!(
            plain.verdict == self.verdict && (plain.frame != self.frame) == self.changes,
            "{} returned {}, expected {}, and the frame came out {}",
            program(self.hook, Variant::Plain),
            plain.verdict,
            self.verdict,
            if plain.frame == self.frame { "unchanged" } else { "changed" },
        );
        let run = kernel.once(self.hook, self.wrapped(), &self.frame)?;
        ensure!(run.verdict == self.verdict, "the wrapped program returned a different verdict");
        Ok(())
    }

    /// Opens the connections the frames belong to.
    fn prepare(&self, kernel: &mut Kernel) -> Result<()> {
        for (hook, frame) in &self.open {
            kernel.set(frame, self.flows, 0)?;
            kernel.time(*hook, Variant::Run, frame, self.flows)?;
        }
        kernel.set(&self.frame, self.flows, self.missing)
    }

    /// Takes a sample and returns the floor, measured just before and after it to cancel out drift.
    fn sample(&mut self, kernel: &mut Kernel, repeat: u32) -> Result<f64> {
        self.prepare(kernel)?;
        let mut time = |variant| kernel.time(self.hook, variant, &self.frame, repeat);
        let first = time(Variant::Floor)?;
        let wrapper = if self.changes { time(Variant::Null)? - first } else { 0.0 };
        let raw = time(if self.changes { self.wrapped() } else { Variant::Plain })?;
        let floor = f64::midpoint(first, time(Variant::Floor)?);
        self.raw.add(raw);
        self.ratio.add(raw / floor);
        self.alone.add((raw - wrapper) / floor);
        Ok(floor)
    }
}
