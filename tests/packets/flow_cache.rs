//! The array in front of large flow tables. The reference model checks that it changes no result.

use std::os::fd::AsFd as _;

use aya::maps::{HashMap, Map, MapData};
use kube_vip::config::Limits;
use kube_vip_common::flow::{Endpoint4, Tuple4};
use kube_vip_common::flow_cache::Seeds;
use kube_vip_common::growth::{Budget, COUNTS_CONFIRMED, Group};

use super::budget::change;
use super::cluster::*;
use super::frames::*;
use super::halfopen::{answered, delivered};
use super::kernel::*;
use super::nat::SOURCE;
use super::replication::recorded;

const FIRST: At = At::Pod(1);
const SECOND: At = At::Pod(2);

fn kernel() -> Kernel {
    Kernel::with_limits(&held(everywhere(&[FIRST])), &Limits { flows: 1 << 17, ..LIMITS })
}

/// Starts a handshake, and returns its last ACK.
fn open(kernel: &mut Kernel, port: u16, backend: At) -> Packet {
    let syn = Packet::tcp(false, (port, PORT), SYN, b"");
    expect_delivery(kernel, &syn, backend);
    answered(kernel, &syn, backend)
}

/// Returns a segment of the new connection, which is then in the cache.
fn connect(kernel: &mut Kernel, port: u16, backend: At) -> Packet {
    let ack = open(kernel, port, backend);
    expect_delivery(kernel, &ack, backend);
    expect_delivery(kernel, &ack, backend);
    ack
}

#[track_caller]
fn expect_delivery(kernel: &mut Kernel, packet: &Packet, backend: At) {
    kernel.xdp(&packet.frame()).passed(&delivered(packet, backend).frame(), &[]);
}

/// Empties `FLOWS4` behind the cache's back, so that only cached connections are delivered.
fn empty_table(kernel: &Kernel) {
    let fd = kernel.object.maps.flows4[0].fd().as_fd().try_clone_to_owned().unwrap();
    let map = Map::LruHashMap(MapData::from_fd(fd).unwrap());
    let mut flows: HashMap<_, Tuple4, Endpoint4> = map.try_into().unwrap();

    let keys: Vec<_> = flows.keys().collect();
    for key in keys {
        flows.remove(&key.unwrap()).unwrap();
    }
}

#[test]
fn a_handshake_has_one_record_and_survives_changes() {
    let mut kernel = kernel();
    let ack = open(&mut kernel, 40000, FIRST);
    assert_eq!(kernel.flows(false), (0, 1));

    // Its backend is removed.
    kernel.apply(&held(everywhere(&[SECOND])));
    expect_delivery(&mut kernel, &ack, FIRST);
    assert_eq!(kernel.flows(false), (1, 0));

    // The cache loses it.
    let ack = open(&mut kernel, 40001, SECOND);
    change(&mut kernel, "CACHE_SEEDS", Group::Flows4, |seeds| Seeds { handshakes: 7, ..seeds });
    expect_delivery(&mut kernel, &ack, SECOND);
    assert_eq!(kernel.flows(false), (2, 0));
}

#[test]
fn a_connection_is_cached_until_it_ends_or_the_table_fills_up() {
    let mut kernel = kernel();
    connect(&mut kernel, 40000, FIRST);
    kernel.apply(&held(everywhere(&[SECOND])));

    // The client reuses its port without having closed.
    let ongoing = connect(&mut kernel, 40000, SECOND);
    let closing = connect(&mut kernel, 40001, SECOND);
    expect_delivery(&mut kernel, &Packet::tcp(false, (40001, PORT), FIN | ACK, b""), SECOND);

    empty_table(&kernel);
    expect_delivery(&mut kernel, &ongoing, SECOND);
    assert_ne!(kernel.run_xdp(&closing.frame()).0, Verdict::Pass);

    let budget = Budget { threshold: u32::MAX, limit: 100, is_limited: COUNTS_CONFIRMED };
    change(&mut kernel, "BUDGETS", Group::Flows4, |_| budget);
    connect(&mut kernel, 40002, SECOND);
    assert_ne!(kernel.run_xdp(&ongoing.frame()).0, Verdict::Pass);

    open(&mut kernel, 40003, SECOND);
    assert_eq!(kernel.flows(false), (1, 2), "a paused cache took a handshake");
}

#[test]
fn a_peers_newer_connection_ends_the_cached_one() {
    let mut kernel = kernel();
    kernel.set_clock(1000);
    let segment = connect(&mut kernel, SOURCE, FIRST);

    let peer = kernel.node(&held(everywhere(&[FIRST])), "peer");
    kernel.records().put_strays(&[recorded(false, 1400)], peer).unwrap();
    assert_eq!(kernel.run_xdp(&segment.frame()).0, Verdict::Transmit);
}
