//! Test harness that runs the real eBPF programs with `BPF_PROG_TEST_RUN`.
//!
//! Test runs cannot produce partial checksums or GSO packets; the lab tests cover those.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use aya::maps::{HashMap, Map, MapData, RingBuf};
use aya::programs::{TestRun as _, TestRunOptions};
use kube_vip::boot_time;
use kube_vip::config::{Config, Limits, TransportAddr};
use kube_vip::dataplane::{
    ClockWriter, Fence, Hook, Key, MapSnapshot, MapSync, Records, ReplicationMaps, Session, Term,
    counters, event, server,
};
use kube_vip::file::SAMPLE;
use kube_vip::plan::DataPlane;
use kube_vip::view::Mac;
use kube_vip_common::address::MacAddress;
use kube_vip_common::affinity::Affinity;
use kube_vip_common::backend::{DOWN, IN_USE};
use kube_vip_common::clock::Clock;
use kube_vip_common::event::Event;
use kube_vip_common::filter::{self, Bit};
use kube_vip_common::flow::{Endpoint4, Endpoint6, Tuple4, Tuple6};
use kube_vip_common::frontend::Protocol;
use kube_vip_common::mark::AGENT_PRIORITY;
use kube_vip_common::node::Uplink;
use kube_vip_common::rate::Client;
use kube_vip_common::settings::{LIMITS_ERRORS, Settings};
use kube_vip_common::stats::{BackendTraffic, Reason, Traffic};
use kube_vip_common::vip::SERVED;

use super::frames::{HOST, vip};
use super::pool::Programs;

/// Interface index that test runs arrive on: the loopback of the namespace.
pub(crate) const IFINDEX: u32 = 1;

/// Makes the tests send arriving frames into the TC program; see [`super::tc`].
pub(crate) const AT_TC: &str = "KUBE_VIP_PACKETS_AT_TC";

/// The hook under test.
pub(crate) fn hook() -> Hook {
    if std::env::var_os(AT_TC).is_some() { Hook::Tc } else { Hook::Xdp }
}

/// An XDP or TC verdict, in XDP's terms.
#[derive(Clone, Copy, Debug, Eq)]
pub(crate) enum Verdict {
    Drop,
    Pass,
    Transmit,
    Redirect,
}

/// TC has one verdict for transmit and redirect, and a test run does not show the interface.
impl PartialEq for Verdict {
    fn eq(&self, other: &Self) -> bool {
        let leaves = |verdict: &Self| matches!(verdict, Self::Transmit | Self::Redirect);
        *self as u8 == *other as u8 || leaves(self) && leaves(other) && hook() == Hook::Tc
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub(crate) verdict: Verdict,
    pub(crate) frame: Vec<u8>,
    /// Counters that went up, with by how much.
    pub(crate) counted: BTreeMap<Reason, u64>,
}

/// A frame, short enough to be read in a failed test.
fn hex(bytes: &[u8]) -> String {
    bytes.chunks(16).map(|line| format!("\n    {line:02x?}")).collect()
}

impl Outcome {
    #[track_caller]
    pub(crate) fn is(&self, verdict: Verdict, frame: &[u8], counted: &[Reason]) {
        let expected = counted.iter().map(|reason| (*reason, 1)).collect();
        assert_eq!((self.verdict, &self.counted), (verdict, &expected));
        assert!(self.frame == frame, "{}\n  is not{}", hex(&self.frame), hex(frame));
    }

    /// Asserts that the frame passed unmodified and uncounted.
    #[track_caller]
    pub(crate) fn untouched(&self, frame: &[u8]) {
        self.is(Verdict::Pass, frame, &[]);
    }

    /// Asserts a pass with this output and these counters.
    #[track_caller]
    pub(crate) fn passed(&self, frame: &[u8], counted: &[Reason]) {
        self.is(Verdict::Pass, frame, counted);
    }

    /// Asserts a drop with these counters.
    #[track_caller]
    pub(crate) fn dropped(&self, reasons: &[Reason]) {
        let expected = reasons.iter().map(|reason| (*reason, 1)).collect();
        assert_eq!((self.verdict, &self.counted), (Verdict::Drop, &expected));
    }

    /// Asserts a transmit with this output and these counters.
    #[track_caller]
    pub(crate) fn transmitted(&self, frame: &[u8], counted: &[Reason]) {
        self.is(Verdict::Transmit, frame, counted);
    }
}

/// A loaded set of programs and maps.
pub(crate) struct Kernel {
    pub(crate) object: Programs,
    changes: Option<[RingBuf<MapData>; 2]>,
    mirror: MapSync,
    fence: Fence,
}

pub(crate) const LIMITS: Limits = Limits {
    frontends: 264,
    backends: 300,
    flows: 1024,
    half_open: 1024,
    nat: 1024,
    ipv6: true,
    grows: false,
};

/// The closed port used for TCP resets.
pub(crate) const CLOSED: u16 = 65000;

impl Kernel {
    /// Programs with that configuration in their maps; no lease is held.
    pub(crate) fn new(desired: &DataPlane) -> Self {
        Self::load(desired, Programs::get(None), &LIMITS)
    }

    /// Like `new`, with the maps pinned in `place`.
    pub(crate) fn with_pins(desired: &DataPlane, directory: &Path) -> Self {
        Self::load(desired, Programs::get(Some(&directory.to_owned())), &LIMITS)
    }

    pub(crate) fn with_limits(desired: &DataPlane, limits: &Limits) -> Self {
        Self::load(desired, Programs::with_limits(limits), limits)
    }

    fn load(desired: &DataPlane, mut object: Programs, limits: &Limits) -> Self {
        let mirror = MapSync::new(&object.maps, limits).expect("maps are there");
        let own = Uplink { mac: MacAddress::new(HOST.0), pad: [0; 2] };
        object.maps.uplinks.insert(&IFINDEX, &own, 0).expect("uplink");
        let fence = object.maps.fence().expect("fence");
        let mut kernel = Self { object, changes: None, mirror, fence };
        kernel.apply(desired);
        kernel
    }

    /// As `new`, long after the hosts have reported their UDP sessions: new flows visit no other host.
    pub(crate) fn settled(desired: &DataPlane) -> Self {
        let mut kernel = Self::new(&DataPlane { replicates: true, ..desired.clone() });
        kernel.set_clock(Records::now() + 60);
        kernel
    }

    /// As `new`, with the lease held for as long as a test runs.
    pub(crate) fn owning(desired: &DataPlane) -> Self {
        let kernel = Self::new(desired);
        kernel.own_for(Duration::from_secs(3600));
        kernel
    }

    pub(crate) fn own_for(&self, term: Duration) {
        let until = boot_time() + term.as_nanos() as u64;
        // Lease indices are assigned in address order.
        for (directory, vip) in (0..).zip([vip(false), vip(true)]) {
            self.fence.offer(&vip, Term { epoch: 1, until }).expect("an offer");
            self.fence.take_up(&vip, directory, 1).expect("a lease");
        }
    }

    /// Holds the lease for a moment that is over when this returns.
    pub(crate) fn let_lease_expire(&self) {
        self.own_for(Duration::from_millis(5));
        std::thread::sleep(Duration::from_millis(10));
    }

    /// Changes the configuration.
    pub(crate) fn apply(&mut self, desired: &DataPlane) {
        self.apply_closed(desired, CLOSED);
    }

    /// Like `apply`, with a different closed port.
    pub(crate) fn apply_closed(&mut self, desired: &DataPlane, closed: u16) {
        self.mirror.apply(&mut self.object.maps, desired, closed).expect("maps are written");
    }

    /// Disables ICMP rate limiting, which would make tests depend on timing.
    pub(crate) fn send_all_errors(&mut self) {
        let settings = &mut self.object.maps.settings;
        let now = settings.get(&0, 0).expect("SETTINGS");
        let flags = now.flags & !LIMITS_ERRORS;
        settings.set(0, &Settings { flags, ..now }, 0).expect("SETTINGS is written");
    }

    /// Records client-to-backend affinity sessions.
    pub(crate) fn note(&self, came: impl IntoIterator<Item = Session>) {
        self.mirror.sessions().note(came, false);
    }

    /// How many clients have an entry in `AFFINITIES`.
    pub(crate) fn affinities(&self) -> usize {
        let fd = self.object.maps.affinities.try_clone().expect("a descriptor");
        let map = Map::HashMap(MapData::from_fd(fd).expect("a map"));
        HashMap::<_, Client, Affinity>::try_from(map).expect("a hash").keys().count()
    }

    /// Simulates an agent restart that adopts the existing maps.
    pub(crate) fn begin_anew(&mut self) {
        self.mirror = MapSync::new(&self.object.maps, &LIMITS).expect("maps are there");
        self.mirror.recover(&self.object.maps);
    }

    /// Whether packets from a backend, and to it, are looked at.
    pub(crate) fn serves(&self, backend: SocketAddr) -> bool {
        let maps = &self.object.maps;
        let vip = maps.vips.get(&backend.ip().into(), 0);
        let bit = Bit::of_ip(backend.ip());
        let bits = [(filter::ADDRESSES, bit), (filter::BACKENDS, bit.with_port(backend.port()))];
        let is_set = |(filter, bit): (u32, Bit)| {
            maps.filter.get(&filter, 0).is_ok_and(|filter| bit.is_set(&filter))
        };
        vip.is_ok_and(|vip| vip.flags & SERVED != 0) && bits.into_iter().all(is_set)
    }

    pub(crate) fn try_apply(&mut self, desired: &DataPlane) -> Result<(), String> {
        let result = self.mirror.apply(&mut self.object.maps, desired, CLOSED);
        result.map(|_| ()).map_err(|error| error.to_string())
    }

    /// Gives the uplink another address.
    pub(crate) fn set_uplink(&mut self, mac: Mac) {
        let own = Uplink { mac: MacAddress::new(mac.0), pad: [0; 2] };
        self.object.maps.uplinks.insert(&IFINDEX, &own, 0).expect("uplink");
    }

    /// Moves the clock, as an agent does.
    pub(crate) fn wind_clock(&mut self) {
        ClockWriter::new(self.object.maps.clock.take()).set().expect("clock");
    }

    pub(crate) fn set_clock(&mut self, seconds: u32) {
        let clock = self.object.maps.clock.as_mut().expect("nobody has taken the clock");
        clock.set(0, &Clock { seconds }, 0).expect("CLOCK is written");
    }

    /// Forgets that an interface is an uplink.
    pub(crate) fn remove_uplink(&mut self) {
        self.object.maps.uplinks.remove(&IFINDEX).expect("uplink");
    }

    pub(crate) fn counts(&self) -> BTreeMap<Reason, u64> {
        counters::reasons(&self.object.maps).into_iter().collect()
    }

    fn outcome(
        &mut self,
        frame: &[u8],
        run: impl FnOnce(&mut Self, &[u8]) -> (Verdict, Vec<u8>),
    ) -> Outcome {
        let before = self.counts();
        let (verdict, out) = run(self, frame);
        let mut counted = self.counts();
        counted.retain(|reason, count| {
            *count -= before.get(reason).copied().unwrap_or(0);
            *count > 0
        });
        Outcome { verdict, frame: out, counted }
    }

    /// Sends a frame into the balancer.
    pub(crate) fn xdp(&mut self, frame: &[u8]) -> Outcome {
        self.outcome(frame, Self::run_xdp)
    }

    /// Sends a frame into the balancer and reads no counters, which is faster.
    pub(crate) fn run_xdp(&mut self, frame: &[u8]) -> (Verdict, Vec<u8>) {
        // A test run refuses an skb that ends within its IP header (net/bpf/test_run.c).
        let shortest = match frame[12..] {
            [0x08, 0x00, ..] => 34,
            [0x86, 0xdd, ..] => 54,
            _ => 15,
        };
        if hook() == Hook::Tc && frame.len() >= shortest {
            let program = self.object.tc().expect("program");
            let (value, out) = run(frame, |options| program.test_run(options));
            return (tc_verdict(value), out);
        }
        let program = self.object.xdp().expect("program");
        let (value, out) = run(frame, |options| program.test_run(options));
        let verdict = match value {
            1 => Verdict::Drop,
            2 => Verdict::Pass,
            3 => Verdict::Transmit,
            4 => Verdict::Redirect,
            other => panic!("verdict {other}"),
        };
        (verdict, out)
    }

    /// Sends a frame into the TC egress program.
    pub(crate) fn egress(&mut self, frame: &[u8]) -> Outcome {
        self.outcome(frame, Self::run_egress)
    }

    /// Sends a frame into the TC egress program and reads no counters.
    pub(crate) fn run_egress(&mut self, frame: &[u8]) -> (Verdict, Vec<u8>) {
        let program = self.object.egress().expect("program");
        let (value, out) = run(frame, |options| program.test_run(options));
        (tc_verdict(value), out)
    }

    /// Sends a frame into the TC egress program, as an agent with eBPF programs sends what it announces.
    pub(crate) fn announce(&mut self, frame: &[u8]) -> Outcome {
        // `priority` in `struct __sk_buff` (include/uapi/linux/bpf.h); what follows it is zero.
        let mut context = [0; 36];
        context[32..].copy_from_slice(&AGENT_PRIORITY.to_ne_bytes());
        self.outcome(frame, |kernel, frame| {
            let program = kernel.object.egress().expect("program");
            let (value, out) = run(frame, |options| {
                program.test_run(TestRunOptions { ctx_in: Some(&context), ..options })
            });
            (if value == 2 { Verdict::Drop } else { Verdict::Pass }, out)
        })
    }

    /// The numbers of established and half-open flow entries.
    pub(crate) fn flows(&self, v6: bool) -> (usize, usize) {
        let maps = &self.object.maps;
        let [known, half] = if v6 {
            maps.flows6.each_ref().map(entries::<Tuple6, Endpoint6>)
        } else {
            maps.flows4.each_ref().map(entries::<Tuple4, Endpoint4>)
        };
        (known, half)
    }

    /// The backends in the maps, and whether they are down.
    pub(crate) fn backends(&self) -> BTreeMap<TransportAddr, bool> {
        let map = &self.object.maps.backends;
        let all = (1..map.len()).filter_map(|id| map.get(&id, 0).ok());
        let used = all.filter(|backend| backend.flags & IN_USE != 0);
        used.map(|backend| {
            let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
            let protocol = protocols.into_iter().find(|it| *it as u8 == backend.protocol);
            let server = (backend.address.to_ip(), backend.port, protocol.expect("a protocol"));
            (server, backend.flags & DOWN != 0)
        })
        .collect()
    }

    /// The balanced ports in the maps.
    pub(crate) fn frontends(&self) -> BTreeSet<TransportAddr> {
        let protocols = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
        let keys = self.object.maps.frontends.keys().filter_map(Result::ok);
        keys.map(|key| {
            let protocol = protocols.into_iter().find(|it| *it as u16 == key.protocol);
            (key.address.to_ip(), key.port, protocol.expect("a protocol"))
        })
        .collect()
    }

    /// A frontend's traffic counters.
    pub(crate) fn frontend(&self, port: &TransportAddr) -> Traffic {
        let id = self.mirror.frontend_id(port).expect("frontend");
        counters::frontend(&self.object.maps, id)
    }

    /// A backend's traffic counters.
    pub(crate) fn backend(&self, protocol: Protocol, backend: SocketAddr) -> BackendTraffic {
        let id = self.mirror.backend_id(&server(protocol, backend)).expect("backend");
        counters::backend(&self.object.maps, id)
    }

    /// Takes the replication maps; can be called only once.
    pub(crate) fn records(&mut self) -> Records {
        let ReplicationMaps { records, changes, .. } =
            self.object.maps.travels.take().expect("once");
        self.changes = Some(changes);
        records
    }

    /// The index into `NODES` of another host.
    pub(crate) fn node(&self, desired: &DataPlane, name: &str) -> u32 {
        self.snapshot(desired).nodes[name]
    }

    /// Takes the agent's replication handles, and a view of the same maps for the test; can be called only once.
    pub(crate) fn travels(&mut self) -> (ReplicationMaps, Records) {
        let maps = &mut self.object.maps;
        maps.travels.take().zip(maps.records.iter_mut().find_map(Option::take)).expect("once")
    }

    /// The configuration as the replication code sees it.
    pub(crate) fn snapshot(&self, desired: &DataPlane) -> MapSnapshot {
        let any = Config::parse(SAMPLE, "the sample", "host").expect("a configuration");
        self.mirror.snapshot(desired, &any)
    }

    /// Translated flows that have changed since the last call.
    pub(crate) fn changes(&mut self) -> Vec<Key> {
        if self.changes.is_none() {
            self.records();
        }
        let mut keys = Vec::new();
        for ring in self.changes.iter_mut().flatten() {
            while let Some(item) = ring.next() {
                keys.extend(Key::read(&item));
            }
        }
        keys
    }

    /// The events since the last call.
    pub(crate) fn events(&mut self) -> Vec<Event> {
        let ring = self.object.maps.events.as_mut().expect("ring buffer");
        let mut events = Vec::new();
        while let Some(item) = ring.next() {
            events.extend(event(&item));
        }
        events
    }
}

/// `TCX_NEXT`, `TCX_DROP` and `TCX_REDIRECT`.
pub(crate) fn tc_verdict(value: u32) -> Verdict {
    match value.cast_signed() {
        -1 => Verdict::Pass,
        2 => Verdict::Drop,
        7 => Verdict::Redirect,
        other => panic!("verdict {other}"),
    }
}

fn entries<K: aya::Pod, V: aya::Pod>(map: &MapData) -> usize {
    let fd = map.fd().as_fd().try_clone_to_owned().expect("another descriptor");
    let map = Map::LruHashMap(MapData::from_fd(fd).expect("a map"));
    HashMap::<_, K, V>::try_from(map).expect("a hash").keys().count()
}

fn run<E: std::fmt::Debug>(
    frame: &[u8],
    test_run: impl FnOnce(TestRunOptions<'_>) -> Result<aya::programs::TestRunResult, E>,
) -> (u32, Vec<u8>) {
    let mut out = vec![0; frame.len() + 256];
    let options =
        TestRunOptions { data_in: Some(frame), data_out: Some(&mut out), ..Default::default() };
    let result = test_run(options).expect("test run");
    out.truncate(result.data_size_out as usize);
    (result.return_value, out)
}
