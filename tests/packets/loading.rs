//! Programs that are loaded ahead of the configuration, and again for IPv6.

use std::net::SocketAddr;

use aya::maps::{HashMap, Map, MapData, PerCpuArray};
use kube_vip::config::Limits;
use kube_vip::dataplane::{Driver, Flow, Ipv6Upgrade, Object, PreloadTask, Recorded};
use kube_vip_common::LAYOUT_VERSION;
use kube_vip_common::flow::Tuple6;
use kube_vip_common::stats::BackendTraffic;
use kube_vip_common::stray::Stray;
use tokio::runtime::Builder;

use super::dry_run::pins;

#[test]
fn a_program_loads_after_the_readers_of_its_maps_have_ended() {
    let mut object = Object::load(&Limits::default(), None).expect("programs load (root needed)");
    (object.maps.events, object.maps.travels, object.maps.clock) = (None, None, None);
    object.tc().expect("the TC program loads");
}

#[test]
fn preloaded_programs_are_complete_and_follow_the_final_limits() {
    let path = pins().join(format!("kube-vip/large/v{LAYOUT_VERSION}/BACKEND_STATS"));
    let counters = || {
        let map = Map::PerCpuArray(MapData::from_pin(&path).expect("it is pinned"));
        PerCpuArray::<_, BackendTraffic>::try_from(map).expect("an array").len()
    };
    Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
        let likely = Limits::default();
        let limits = Limits { frontends: 8192, backends: 40_000, ..likely.clone() };
        let first = PreloadTask::begin("large", &likely).expect("nothing is there yet");
        let started = first.resize(&limits).finish().await;
        assert!(started.is_some(), "the kernel takes them");
        let driver = Driver::open("large", &limits, started);
        assert!(!driver.lacks(true));
        assert_eq!(counters(), 40_000);
        driver.close();
    });
}

#[test]
fn ipv6_flow_tables_are_allocated_with_the_first_ipv6_vip() {
    let path = pins().join(format!("kube-vip/later/v{LAYOUT_VERSION}/STRAYS6"));
    let strays = || {
        let map = Map::LruHashMap(MapData::from_pin(&path).expect("it is pinned"));
        HashMap::<_, Tuple6, Stray>::try_from(map).expect("a hash").keys().count()
    };
    let of = |port: u16| Recorded {
        flow: Flow {
            client: SocketAddr::new("fd00::1".parse().expect("an address"), port),
            vip: "[fd00::100]:80".parse().expect("an address"),
            protocol: 6,
        },
        since: 1,
    };
    let reported: Vec<_> = (1..=100).map(of).collect();
    Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(async {
        let limits = Limits { ipv6: false, ..Limits::default() };
        let started =
            PreloadTask::begin("later", &limits).expect("nothing is there yet").finish().await;
        let mut driver = Driver::open("later", &limits, started);
        let records = driver.travels().expect("the kernel takes them").records;
        records.put_strays(&reported, 2).expect("there is a map");
        assert!(strays() < 10, "there is no room");

        let mut upgrade = Ipv6Upgrade::default();
        assert!(upgrade.is_pending(&driver, true));
        driver.take_up(upgrade.loaded().await.expect("the kernel takes them"));
        // Handles to the small maps switch to their replacements.
        records.put_strays(&reported, 2).expect("there is a map");
        assert_eq!(strays(), reported.len());
        driver.close();
    });
}
