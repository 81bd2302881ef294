//! Real frames through real interfaces, on one core.
//!
//! A generator sends frames from one end of a veth (`BPF_F_TEST_XDP_LIVE_FRAMES`, Linux 5.18), and the device under
//! test sends them back. Everything runs on one CPU, so rates include generating and receiving, and their ratios
//! understate the differences between the programs.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use aya::maps::{Array, MapData, PerCpuArray};
use aya::programs::tc::{TcAttachType, qdisc_add_clsact};
use aya::programs::xdp::XdpMode;
use aya::programs::{TestRun as _, TestRunAttrs, TestRunOptions, Xdp};
use kube_vip::dataplane::{MapSync, Object};
use kube_vip_common::address::MacAddress;
use kube_vip_common::node::Uplink;
use kube_vip_common::stats::Count;
use lab::{Host, Lab};
use nix::net::if_::if_nametoindex;

use crate::frames::{Original, datagram, original};
use crate::kernel::object_bytes;
use crate::measure::pin;
use crate::progress;
use crate::report::Row;
use crate::setup::{CLIENT, HOST, LIMITS, client, configuration_on, forwarded, port, vip};

/// Frames per batch: a quarter of a veth's ring.
const BATCH: u32 = 64;
/// Minimum and maximum frames per system call.
const CALL: u32 = 64 * BATCH;
const MAX_PER_CALL: u32 = 1 << 24;

/// The generator's host.
const GENERATOR: &str = "n1";

const FEW: u32 = 1;
const MANY: u32 = 65_536;
const MAX_FLOWS: u32 = 1_048_576;

/// The device under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Device {
    /// `XDP_TX` and nothing else.
    Bounce,
    Native,
    Generic,
    Tc,
    Nftables,
    IpvsNat,
    IpvsDirect,
}

impl Device {
    const ALL: [Self; 7] = [
        Self::Bounce,
        Self::Native,
        Self::Generic,
        Self::Tc,
        Self::Nftables,
        Self::IpvsNat,
        Self::IpvsDirect,
    ];

    fn host(self) -> &'static str {
        match self {
            Self::Nftables => "n3",
            Self::IpvsNat => "n4",
            Self::IpvsDirect => "n5",
            _ => "n2",
        }
    }

    /// The ends of its veth: the generator's and its own.
    fn ends(self) -> (&'static str, &'static str) {
        match self {
            Self::Bounce => ("make0", "bounce"),
            Self::Native => ("make1", "native"),
            Self::Generic => ("make2", "generic"),
            Self::Nftables => ("make3", "nft"),
            Self::Tc => ("make4", "tc"),
            Self::IpvsNat => ("make5", "nat"),
            Self::IpvsDirect => ("make6", "direct"),
        }
    }
}

/// One measurement.
struct Line {
    what: &'static str,
    device: Device,
    flows: u32,
    /// Millions of frames a second, round by round.
    rates: Vec<f64>,
}

/// Number and duration of samples.
pub(crate) struct Plan {
    pub(crate) samples: u32,
    pub(crate) each: Duration,
}

impl Plan {
    pub(crate) fn new(quick: bool) -> Self {
        if quick {
            Self { samples: 3, each: Duration::from_millis(60) }
        } else {
            Self { samples: 9, each: Duration::from_millis(250) }
        }
    }
}

pub(crate) fn measure(plan: &Plan) -> Result<Vec<Row>> {
    let lab = Lab::bridge(5, 0)?;
    for device in Device::ALL {
        let (near, far) = device.ends();
        lab.cable((GENERATOR, near), (device.host(), far))?;
    }
    prepare_nftables(&lab)?;
    if has_ipvs() {
        prepare_ipvs(&lab, Device::IpvsNat, "--masquerading")?;
        prepare_ipvs(&lab, Device::IpvsDirect, "--gatewaying")?;
    }
    let _tc = Program::attach_tc(&lab)?;
    let bounce = Program::attach(&lab, Device::Bounce, "bounce_xdp", XdpMode::Driver)?;
    let native = Program::attach(&lab, Device::Native, "kube_vip_xdp", XdpMode::Driver)?;
    let generic = Program::attach(&lab, Device::Generic, "kube_vip_xdp", XdpMode::Skb)?;
    let rows = lab.host(GENERATOR).in_net(|| {
        let cpu = pin()?;
        let mut generator = Generator::new("sink_xdp", &Device::ALL.map(|one| one.ends().0))?;
        let mut lines = lines();
        for sample in 1..=plan.samples {
            progress(&format!("live frames: sample {sample} of {} on CPU {cpu}", plan.samples));
            for line in &mut lines {
                let rate = generator.rate(line.device.ends().0, line.flows, plan.each);
                line.rates.push(rate.with_context(|| line.what)?);
            }
        }
        Ok(rows(&lines))
    })?;
    drop((bounce, native, generic));
    Ok(rows)
}

fn lines() -> Vec<Line> {
    let line = |what, device, flows| Line { what, device, flows, rates: Vec::new() };
    let mut lines = vec![
        line("bare XDP_TX", Device::Bounce, MANY),
        line("forward to a peer", Device::Native, FEW),
        line("forward to a peer, 65536 flows", Device::Native, MANY),
        line("forward to a peer, 1048576 flows", Device::Native, MAX_FLOWS),
        line("forward to a peer in generic mode, 65536 flows", Device::Generic, MANY),
        line("nftables DNAT to 10 backends, 65536 flows", Device::Nftables, MANY),
        line("forward to a peer at TC, 65536 flows", Device::Tc, MANY),
    ];
    if has_ipvs() {
        lines.extend([
            line("IPVS NAT", Device::IpvsNat, FEW),
            line("IPVS NAT, 65536 flows", Device::IpvsNat, MANY),
            line("IPVS direct routing", Device::IpvsDirect, FEW),
            line("IPVS direct routing, 65536 flows", Device::IpvsDirect, MANY),
        ]);
    }
    lines
}

pub(crate) fn has_ipvs() -> bool {
    Path::new("/proc/net/ip_vs").exists()
}

fn rows(lines: &[Line]) -> Vec<Row> {
    let [bare, few, many, most, generic, nftables, tc, ipvs @ ..] = lines else {
        return Vec::new();
    };
    // Per-round ratios cancel out drift in the machine's speed.
    let ratio = |what: &str, one: &Line, other: &Line| {
        let rounds = one.rates.iter().zip(&other.rates).map(|(one, other)| one / other);
        Row::of(what, "×", &rounds.collect())
    };
    let rate = |line: &Line| Row::of(line.what, "Mpps", &line.rates.iter().copied().collect());
    let mut rows: Vec<_> = lines.iter().map(rate).collect();
    rows.extend([
        ratio("forward ÷ bare XDP_TX, 65536 flows", many, bare).at_least(0.8),
        ratio("forward ÷ nftables DNAT, 65536 flows", many, nftables).at_least(9.0),
        ratio("forward in generic mode ÷ nftables DNAT", generic, nftables).at_least(3.0),
        ratio("time of 1048576 flows ÷ time of one", few, most).at_most(1.8),
    ]);
    for line in ipvs {
        rows.push(ratio(&format!("forward ÷ {}", line.what), many, line).at_least(3.0));
        rows.push(ratio(&format!("forward at TC ÷ {}", line.what), tc, line).at_least(1.0));
    }
    rows
}

/// An attached forwarding program; detached on drop.
struct Program(#[expect(dead_code, reason = "dropping it detaches the program")] Object);

impl Program {
    fn attach_tc(lab: &Lab) -> Result<Self> {
        let (host, (_, interface)) = (lab.host(Device::Tc.host()), Device::Tc.ends());
        host.shell(&format!("ip link set {interface} address {HOST}"))?;
        host.in_net(|| {
            let ifindex = if_nametoindex(interface)?;
            let mut object = configured(ifindex)?;
            // Only kernels before 6.6 need the qdisc.
            let _ = qdisc_add_clsact(ifindex);
            object.tc()?.attach(ifindex, TcAttachType::Ingress)?;
            Ok(Self(object))
        })
    }

    fn attach(lab: &Lab, device: Device, name: &str, mode: XdpMode) -> Result<Self> {
        let (_, interface) = device.ends();
        lab.host(device.host()).in_net(|| {
            let ifindex = if_nametoindex(interface).with_context(|| interface.to_owned())?;
            Ok(Self(attached(name, ifindex, mode)?))
        })
    }
}

/// Loads the benchmark object and attaches program `name` to `ifindex`, which all next hops use.
pub(crate) fn attached(name: &str, ifindex: u32, mode: XdpMode) -> Result<Object> {
    let mut object = configured(ifindex)?;
    let program: &mut Xdp = object.programs.program_mut(name).context("no program")?.try_into()?;
    if program.fd().is_err() {
        program.load()?;
    }
    program.attach(ifindex, mode).with_context(|| format!("attaching {name}"))?;
    Ok(object)
}

fn configured(ifindex: u32) -> Result<Object> {
    let mut object =
        Object::load_from(&object_bytes()?, &LIMITS, None).context("loading bench.o")?;
    let own = Uplink { mac: MacAddress::new(HOST.0), pad: [0; 2] };
    object.maps.uplinks.insert(&ifindex, &own, 0)?;
    MapSync::new(&object.maps, &LIMITS)?.apply(&mut object.maps, &configuration_on(ifindex), 0)?;
    Ok(object)
}

/// Makes frames, and counts those that come back.
pub(crate) struct Generator {
    programs: aya::Ebpf,
    original: Array<MapData, Original>,
    live: PerCpuArray<MapData, Count>,
}

impl Generator {
    /// Attaches the `sink` program to `interfaces` in the calling thread's network namespace.
    pub(crate) fn new(sink: &str, interfaces: &[&str]) -> Result<Self> {
        let Object { mut programs, .. } = Object::load_from(&object_bytes()?, &LIMITS, None)?;
        let program: &mut Xdp = programs.program_mut(sink).context("no sink")?.try_into()?;
        program.load()?;
        for interface in interfaces {
            let ifindex = if_nametoindex(*interface)?;
            program.attach(ifindex, XdpMode::Driver).context("attaching the sink")?;
        }
        let program: &mut Xdp = programs.program_mut("generate_xdp").context("none")?.try_into()?;
        program.load()?;
        let mut map = |name| programs.take_map(name).with_context(|| format!("no map {name}"));
        let (original, live) = (map("ORIGINAL")?.try_into()?, map("LIVE")?.try_into()?);
        Ok(Self { programs, original, live })
    }

    /// Sets the frame template and the number of flows.
    pub(crate) fn set(&mut self, frame: &[u8], flows: u32) -> Result<()> {
        Ok(self.original.set(0, &original(frame, flows, 0), 0)?)
    }

    /// Sends `count` frames from an interface in the calling thread's network namespace.
    pub(crate) fn send(&mut self, ifindex: u32, frame: &[u8], count: u32) -> Result<()> {
        let program: &mut Xdp =
            self.programs.program_mut("generate_xdp").context("none")?.try_into()?;
        let context = context(ifindex, frame.len() as u32);
        program.test_run(TestRunOptions {
            data_in: Some(frame),
            ctx_in: Some(&context),
            repeat: count,
            attrs: TestRunAttrs::new().xdp_live_frames(BATCH),
            ..TestRunOptions::default()
        })?;
        Ok(())
    }

    /// Frames that have come back so far.
    pub(crate) fn arrived(&self) -> Result<u64> {
        let per_cpu = self.live.get(&1, 0)?;
        Ok(per_cpu.iter().map(|count| count.packets).sum())
    }

    /// Millions of frames a second that come back from behind an interface.
    fn rate(&mut self, interface: &str, flows: u32, each: Duration) -> Result<f64> {
        let frame = forwarded_frame()?;
        self.set(&frame, flows)?;
        let ifindex = if_nametoindex(interface)?;
        // Only a call long enough to amortize its overhead counts; earlier ones warm flow tables and caches.
        let mut count = CALL.max(flows.min(MANY));
        let (arrived, seconds) = loop {
            let (before, start) = (self.arrived()?, Instant::now());
            self.send(ifindex, &frame, count)?;
            let time = start.elapsed();
            let arrived = self.arrived()? - before;
            ensure!(
                arrived * 10 > u64::from(count) * 9,
                "of {count} frames only {arrived} came back"
            );
            if time >= each {
                break (arrived, time.as_secs_f64());
            }
            count = count.saturating_mul(2).min(MAX_PER_CALL);
        };
        Ok(arrived as f64 / seconds / 1e6)
    }
}

/// `struct xdp_md` (linux/bpf.h) of a frame that arrives at an interface.
fn context(ifindex: u32, length: u32) -> [u8; 24] {
    let mut context = [0; 24];
    // data, data_end, data_meta, ingress_ifindex, rx_queue_index, egress_ifindex
    context[4..8].copy_from_slice(&length.to_ne_bytes());
    context[12..16].copy_from_slice(&ifindex.to_ne_bytes());
    context
}

/// A client's datagram to the port that is balanced over other hosts' backends.
pub(crate) fn forwarded_frame() -> Result<Vec<u8>> {
    let (IpAddr::V4(client), IpAddr::V4(vip)) = (client(false), vip(false)) else {
        bail!("the addresses are IPv6");
    };
    Ok(datagram((CLIENT, HOST), (client, 40_000), (vip, port::FORWARD)))
}

/// Lets the device's kernel route to the backends.
fn prepare_routes(lab: &Lab, device: Device) -> Result<&Host> {
    let (host, (_, link)) = (lab.host(device.host()), device.ends());
    let mut batch = format!(
        "link set {link} address {HOST}\nroute add 10.1.0.0/16 dev {link}\n\
         route add 10.3.0.0/16 dev {link}\n"
    );
    for (backend, mac) in forwarded(false) {
        let ip = backend.ip();
        batch += &format!("neigh replace {ip} lladdr {mac} nud permanent dev {link}\n");
    }
    host.feed(&["ip", "-batch", "-"], &batch)?;
    host.sysctl(&[
        ("net.ipv4.conf.all.send_redirects", "0"),
        (&format!("net.ipv4.conf.{link}.send_redirects"), "0"),
    ])?;
    Ok(host)
}

fn prepare_ipvs(lab: &Lab, device: Device, mode: &str) -> Result<()> {
    let (host, service) =
        (prepare_routes(lab, device)?, format!("-u {}:{}", vip(false), port::FORWARD));
    host.shell(&format!("ip address add {}/32 dev lo && ipvsadm -A {service} -s rr", vip(false)))?;
    forwarded(false).iter().try_for_each(|(backend, _)| {
        host.shell(&format!("ipvsadm -a {service} -r {backend} {mode}")).map(drop)
    })
}

fn prepare_nftables(lab: &Lab) -> Result<()> {
    let (host, backends) = (prepare_routes(lab, Device::Nftables)?, forwarded(false));
    let map: Vec<_> = (0..)
        .zip(&backends)
        .map(|(number, (to, _))| format!("{number} : {} . {}", to.ip(), to.port()))
        .collect();
    let (vip, count) = (vip(false), backends.len());
    let from = port::FORWARD;
    let rules = format!(
        "table ip bench {{\n chain balance {{\n  type nat hook prerouting priority dstnat;\n  \
         ip daddr {vip} udp dport {from} dnat ip addr . port to numgen inc mod {count} map {{ {} }}\n \
         }}\n}}\n",
        map.join(", ")
    );
    host.feed(&["nft", "-f", "-"], &rules)
}
