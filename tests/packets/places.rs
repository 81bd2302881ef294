//! Tests lookup and removal of frontends that collide in `FRONTEND_IDS` or share the table pool.

use std::collections::BTreeMap;
use std::os::fd::AsFd as _;

use aya::maps::{ArrayOfMaps, Map, MapData};
use kube_vip::config::TransportAddr;
use kube_vip_common::frontend::{FrontendKey, Protocol, place};
use kube_vip_common::stats::Reason;
use kube_vip_common::table::TableSize;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

/// Two TCP ports of the VIP whose keys collide.
fn colliding_ports(v6: bool) -> [u16; 2] {
    let mut taken = BTreeMap::new();
    for port in 1..=u16::MAX {
        let (address, protocol) = (vip(v6).into(), Protocol::Tcp as u16);
        let key = FrontendKey { address, port, protocol, pad: 0 };
        if let Some(other) = taken.insert(place(key.words()), port) {
            return [other, port];
        }
    }
    panic!("no two ports share a place");
}

fn port(v6: bool, port: u16) -> TransportAddr {
    (vip(v6), port, Protocol::Tcp)
}

/// The backend of a new connection to `port`; `None` if it is not balanced.
fn goes_to(kernel: &mut Kernel, v6: bool, port: u16) -> Option<At> {
    let packet = Packet::tcp(v6, (40000, port), SYN, b"");
    let (_, frame) = kernel.run_xdp(&packet.frame());
    let sent_to = |at: &At| {
        let address = at.address(v6);
        let rewritten = packet.clone().between(packet.source, address.ip());
        frame == rewritten.ports(40000, address.port()).frame()
    };
    [At::Pod(1), At::Pod(2), At::Pod(3)].into_iter().find(sent_to)
}

#[test]
fn frontends_that_share_a_bucket_are_distinguished() {
    for v6 in [false, true] {
        let [first, second] = colliding_ports(v6);
        let one = |number, at| (port(v6, number), frontend(v6, &[at]));
        let both = Frontends::from([one(first, At::Pod(1)), one(second, At::Pod(2))]);
        let mut kernel = Kernel::new(&held(both.clone()));
        let mut expect = |frontends: Frontends, expected: [Option<At>; 2]| {
            kernel.apply(&held(frontends));
            let found = [first, second].map(|port| goes_to(&mut kernel, v6, port));
            assert_eq!(found, expected, "ports {first} and {second}");
        };
        expect(both.clone(), [Some(At::Pod(1)), Some(At::Pod(2))]);
        // Remove the entry's occupant, add it back as the colliding frontend, then update it.
        expect(Frontends::from([one(second, At::Pod(2))]), [None, Some(At::Pod(2))]);
        expect(both, [Some(At::Pod(1)), Some(At::Pod(2))]);
        let mut changed = Frontends::from([one(first, At::Pod(1)), one(second, At::Pod(3))]);
        changed.entry(port(v6, second)).and_modify(|frontend| frontend.size = TableSize::S1021);
        changed.entry(port(v6, first)).and_modify(|frontend| frontend.seed += 1);
        expect(changed, [Some(At::Pod(1)), Some(At::Pod(3))]);
        expect(Frontends::from([one(first, At::Pod(1))]), [Some(At::Pod(1)), None]);
        expect(Frontends::new(), [None, None]);
    }
}

#[test]
fn another_port_in_a_frontends_bucket_does_not_match() {
    for v6 in [false, true] {
        let [first, second] = colliding_ports(v6);
        let only = Frontends::from([(port(v6, first), frontend(v6, &[At::Pod(1)]))]);
        let mut kernel = Kernel::new(&held(only));
        let frame = Packet::tcp(v6, (40000, second), SYN, b"").frame();
        kernel.xdp(&frame).passed(&frame, &[Reason::PassedUp]);
    }
}

#[test]
fn tables_move_within_and_out_of_the_pool_without_disturbing_others() {
    let small = |number, backends: &[At]| {
        let mut frontend = frontend(false, backends);
        frontend.size = TableSize::S953;
        (port(false, number), frontend)
    };
    // The first 256 ids are never pooled.
    let others: Frontends =
        (1000..1256).map(|number| (port(false, number), frontend(false, &[At::Pod(3)]))).collect();
    let with = |backends: &[At]| {
        let mut all = others.clone();
        all.extend([small(1, &[At::Pod(3)]), small(2, backends)]);
        held(all)
    };
    let own_maps = |kernel: &Kernel| {
        let fd = kernel
            .object
            .maps
            .tables_sized
            .fd()
            .as_fd()
            .try_clone_to_owned()
            .expect("a descriptor");
        let map = Map::ArrayOfMaps(MapData::from_fd(fd).expect("a map"));
        let outer = ArrayOfMaps::<_, MapData>::try_from(map).expect("an array of maps");
        (256..LIMITS.frontends).filter(|id| outer.get(id, 0).is_ok()).count()
    };
    let too_many: Vec<At> = (10..30).map(At::Pod).collect();
    let mut kernel = Kernel::new(&held(others.clone()));
    kernel.apply(&with(&[At::Pod(1)]));
    // Enough changes to reuse every cell.
    for (round, at) in (0..300).zip([At::Pod(1), At::Pod(2)].into_iter().cycle()) {
        if round % 140 == 0 {
            kernel.apply(&with(&too_many));
            assert_eq!((own_maps(&kernel), goes_to(&mut kernel, false, 2)), (1, None));
            kernel.begin_anew();
        }
        kernel.apply(&with(&[at]));
        assert_eq!(
            [1, 2].map(|port| goes_to(&mut kernel, false, port)),
            [Some(At::Pod(3)), Some(at)],
            "round {round}"
        );
        assert_eq!(own_maps(&kernel), 0);
    }
}
