//! Tests that a dry run predicts the live program's result without side effects.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aya::Pod;
use aya::maps::{Array, HashMap, Map, MapData, PerCpuArray};
use kube_vip::dataplane::{Action, DryRun, Flow, Outcome};
use kube_vip::plan::DataPlane;
use kube_vip_common::event::EventTime;
use kube_vip_common::flow::{Endpoint4, Endpoint6, Tuple4, Tuple6};
use kube_vip_common::nat::{Nat4, Nat6};
use kube_vip_common::rate::{Allowance, Client};
use kube_vip_common::stats::{BackendTraffic, Count, Reason, Traffic};
use lab::SeededRng;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::cluster::*;
use super::frames::*;
use super::kernel::*;
use super::nat::{SERVER, answer};

const FLOWS: usize = 100_000;

/// A place for pins that only this thread sees.
pub(crate) fn pins() -> PathBuf {
    const NONE: Option<&str> = None;
    let directory = "/sys/fs/bpf";
    unshare(CloneFlags::CLONE_NEWNS).expect("mounts of its own (root needed)");
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).expect("private mounts");
    mount(Some("bpf"), directory, Some("bpf"), MsFlags::empty(), NONE).expect("bpffs is mounted");
    directory.into()
}

fn open_pinned(directory: &Path, name: &str) -> MapData {
    MapData::from_pin(directory.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn hash<K: Pod + Debug, V: Pod + Debug>(directory: &Path, names: &[&str]) -> String {
    let read = |name: &&str| {
        let map = HashMap::<_, K, V>::try_from(Map::LruHashMap(open_pinned(directory, name)));
        let mut all: Vec<_> = map.expect("a hash").iter().map(|it| format!("{it:?}")).collect();
        all.sort();
        format!("{name}: {all:#?}\n")
    };
    names.iter().map(read).collect()
}

fn array<V: Pod + Debug>(directory: &Path, name: &str) -> String {
    let map = Array::<_, V>::try_from(Map::Array(open_pinned(directory, name))).expect("an array");
    format!("{name}: {:?}\n", map.iter().collect::<Vec<_>>())
}

fn per_cpu<V: Pod + Debug>(directory: &Path, name: &str) -> String {
    let map = PerCpuArray::<_, V>::try_from(Map::PerCpuArray(open_pinned(directory, name)));
    format!("{name}: {:?}\n", map.expect("an array").iter().collect::<Vec<_>>())
}

/// A snapshot of all state that the programs write.
fn written(directory: &Path, kernel: &mut Kernel) -> String {
    let rings = format!("{:?} {:?}", kernel.events().len(), kernel.changes().len());
    [
        rings,
        hash::<Tuple4, Endpoint4>(directory, &["FLOWS4", "REVERSE4", "HALF4"]),
        hash::<Tuple6, Endpoint6>(directory, &["FLOWS6", "REVERSE6", "HALF6"]),
        hash::<Tuple4, Nat4>(directory, &["NAT4"]),
        hash::<Tuple6, Nat6>(directory, &["NAT6"]),
        hash::<Client, Allowance>(directory, &["RATES"]),
        array::<u32>(directory, "NAT_PORTS"),
        array::<EventTime>(directory, "EVENT_TIMES"),
        per_cpu::<Count>(directory, "STATS"),
        per_cpu::<Traffic>(directory, "FRONTEND_STATS"),
        per_cpu::<BackendTraffic>(directory, "BACKEND_STATS"),
    ]
    .concat()
}

/// A random client or server packet. Few ports are used, so that flows recur.
fn packet(dice: &mut SeededRng) -> Packet {
    let (v6, source) = (dice.below(2) == 1, 30000 + dice.below(600) as u16);
    let port = *dice.pick(&[PORT, PORT, PORT, PORT, PORT, PORT, PORT, SSH]);
    let flags = *dice.pick(&[SYN, SYN, ACK, ACK, ACK | FIN, RST, SYN | ACK]);
    let packet = match dice.below(3) {
        0 => Packet::udp(v6, (source, port), b"data"),
        _ => Packet::tcp(v6, (source, port), flags, b"data"),
    };
    match dice.below(10) {
        0 => answer(packet, source),
        // On the peer's own host: translated, if its backend is there.
        1 => packet.link(PEER, HOST).between(peer(v6), vip(v6)),
        _ => packet,
    }
}

fn agree(directory: &Path, desired: &DataPlane, seed: u64) {
    fs::create_dir(directory).expect("a directory for pins");
    let mut kernel = Kernel::with_pins(desired, directory);
    kernel.own_for(Duration::from_secs(3600));
    kernel.send_all_errors();
    let mut dry_runs = [false, true].map(|v6| DryRun::load(directory, v6).expect("a dry run"));
    let (mut dice, mut counted) = (SeededRng::new(seed), BTreeMap::new());
    for round in (0..FLOWS / 4).step_by(lab::brief_or(5, 1)) {
        // Ten minutes in all: UDP goes idle.
        kernel.set_clock(1000 + round as u32 / 40);
        let packet = packet(&mut dice);
        let (frame, dry_run) =
            (packet.frame(), &mut dry_runs[usize::from(packet.source.is_ipv6())]);
        let before = (round % 500 == 0).then(|| {
            // Drain the live program's ring buffer entries.
            written(directory, &mut kernel);
            written(directory, &mut kernel)
        });
        let prediction = dry_run.run(&frame, &flow(&packet), IFINDEX).expect("a dry run");
        if let Some(before) = before {
            let now = written(directory, &mut kernel);
            assert!(now == before, "a dry run of {packet:?} left a trace");
        }
        for reason in &prediction.counted {
            *counted.entry(*reason).or_default() += 1;
        }
        let (verdict, out) = kernel.run_xdp(&frame);
        assert_eq!(verdict_of(&prediction), verdict, "{round}: {packet:?}");
        assert!(verdict == Verdict::Drop || prediction.frame == out, "{round}: {packet:?}");
    }
    assert_eq!(kernel.counts(), counted);
}

fn flow(packet: &Packet) -> Flow {
    Flow {
        client: SocketAddr::new(packet.source, packet.ports.0),
        vip: SocketAddr::new(packet.destination, packet.ports.1),
        protocol: packet.protocol(),
    }
}

fn verdict_of(prediction: &Outcome) -> Verdict {
    match prediction.action {
        Action::Drop => Verdict::Drop,
        Action::Pass => Verdict::Pass,
        Action::Transmit => Verdict::Transmit,
        Action::Redirect => Verdict::Redirect,
    }
}

#[test]
fn a_dry_run_predicts_the_verdict_without_side_effects() {
    let directory = pins();
    let all = || everywhere(&[At::Pod(1), At::Host, At::Peer, SERVER]);
    let none = || everywhere(&[]);
    for (name, desired, seed) in [
        ("owner", held(all()), 1),
        ("other", elsewhere(all()), 2),
        ("translates", held(everywhere(&[SERVER])), 3),
        ("nobody", held(none()), 4),
    ] {
        agree(&directory.join(name), &desired, seed);
    }
}

#[test]
fn a_dry_run_respects_used_rate_limits() {
    let directory = pins().join("limited");
    fs::create_dir(&directory).expect("a directory for pins");
    let mut desired = held(everywhere(&[At::Pod(1)]));
    let frontend = desired.frontends.get_mut(&tcp(false)).expect("frontend");
    Arc::make_mut(frontend).rate_limit = Some(1);
    let mut kernel = Kernel::with_pins(&desired, &directory);
    let mut dry_run = DryRun::load(&directory, false).expect("a dry run");
    let mut say = |source| {
        let packet = Packet::tcp(false, (source, PORT), SYN, b"");
        dry_run.run(&packet.frame(), &flow(&packet), IFINDEX).expect("a dry run")
    };
    assert_eq!([1, 2, 3].map(|source| say(source).action), [Action::Pass; 3]);
    let syn = Packet::tcp(false, (4, PORT), SYN, b"");
    assert_eq!(kernel.run_xdp(&syn.frame()).0, Verdict::Pass);
    let prediction = say(5);
    assert_eq!((prediction.action, prediction.counted), (Action::Drop, vec![Reason::RateLimited]));
}

#[test]
fn a_directory_without_maps_is_refused_and_stays_empty() {
    let directory = pins().join("nothing");
    fs::create_dir(&directory).expect("a directory for pins");
    let error = DryRun::load(&directory, false).err().expect("there is nothing").to_string();
    assert!(error.contains("/sys/fs/bpf/nothing"), "{error}");
    assert_eq!(fs::read_dir(&directory).expect("the directory").count(), 0);
}
