use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::config::{Config, ServicePorts};
use crate::view::{Hop, Mac, Paths, Probe, ProbeReply, Silence};

/// The highest layer of the peer that answers.
#[derive(Clone, Copy, PartialEq)]
enum Answers {
    Nothing,
    Kernel,
    DataPlane,
}

fn view(answers: Answers, at: Instant) -> View {
    let text = "localPeer: {id: a, address: 10.0.0.1}\nremotePeers: [{id: b, address: 10.0.0.2}]\n\
                election: file\ninterface: eth0\nvip: 10.0.0.9\n\
                loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.2}]}]\n";
    let config = Arc::new(Config::parse(text, "test", "a").unwrap());
    let address = config.remote_peers[0].addresses[0];
    let mut view = View::beginning(config, ServicePorts::new(), BTreeMap::new());

    view.probes.insert(address, Probe::Silent);
    if answers != Answers::Nothing {
        view.hops.insert(address, Hop::Neighbour { mac: Mac([2; 6]), interface: 2 });
    }
    if answers == Answers::DataPlane {
        let reply = ProbeReply {
            at,
            version: [0; 3],
            hash: 0,
            digest: 0,
            age: 0,
            stale: false,
            narrow: false,
            paths: Paths::default(),
            served: None,
        };
        view.probes.insert(address, Probe::Answered(reply));
    }
    view
}

/// The peer falls silent at second 0, and its neighbour entry fails at second 3.
fn check(is_kubernetes: bool, steps: &[(u64, Answers, Option<Silence>)]) {
    let start = Instant::now();
    let mut hosts = Hosts::default();
    let mut previous = view(Answers::DataPlane, start);
    for &(second, answers, expected) in steps {
        let now = start + Duration::from_secs(second);
        let mut current = view(answers, now);
        let seen = Observations {
            config: &current.config,
            previous_view: &previous,
            hops: &current.hops,
            probes: &current.probes,
            down: &BTreeMap::new(),
            pings: &BTreeMap::new(),
            lacks_agent: &|_| false,
            is_absent_in_api_outage: &|_| false,
            is_kubernetes,
            probe_interval_factor: 1,
        };
        hosts.update(&seen, now);
        hosts.add_outages(&mut current);

        let silence = current.silent_hosts().get("b").map(|host| host.silence);
        assert_eq!(silence, expected, "at {second} s");

        let may_have_rebooted = current.silent_hosts().values().any(|host| host.may_have_rebooted);
        assert_eq!(may_have_rebooted, answers == Answers::Kernel, "at {second} s");
        previous = current;
    }
}

#[test]
fn a_silent_host_is_dead_after_fifteen_seconds() {
    check(
        false,
        &[
            (3, Answers::Nothing, Some(Silence::Prolonged)),
            (14, Answers::Nothing, Some(Silence::Prolonged)),
            (15, Answers::Nothing, Some(Silence::Dead)),
            (60, Answers::DataPlane, None),
        ],
    );
}

#[test]
fn a_silent_api_server_is_dead_after_three_seconds() {
    check(true, &[(3, Answers::Nothing, Some(Silence::Dead))]);
}

#[test]
fn a_kernel_that_returns_without_its_data_plane_has_rebooted() {
    check(
        false,
        &[
            (3, Answers::Nothing, Some(Silence::Prolonged)),
            (4, Answers::Kernel, Some(Silence::Prolonged)),
            (7, Answers::Kernel, Some(Silence::Rebooted)),
            (8, Answers::DataPlane, None),
        ],
    );
}

#[test]
fn each_silence_is_timed_from_its_own_start() {
    check(
        false,
        &[
            (3, Answers::Nothing, Some(Silence::Prolonged)),
            (10, Answers::Kernel, Some(Silence::Prolonged)),
            (11, Answers::Nothing, Some(Silence::Brief)),
            (20, Answers::Nothing, Some(Silence::Prolonged)),
            (26, Answers::Nothing, Some(Silence::Dead)),
        ],
    );
}

#[test]
fn a_peer_has_left_if_only_its_kernel_answers_and_its_agent_is_gone() {
    for (lacks_agent, expected) in [(true, Probe::Left), (false, Probe::Silent)] {
        let now = Instant::now();
        let mut current = view(Answers::Kernel, now);
        current.has_service_proxy = true;
        let address = current.config.remote_peers[0].addresses[0];

        let seen = Observations {
            config: &current.config,
            previous_view: &current,
            hops: &current.hops,
            probes: &current.probes,
            pings: &[(address, kube_vip_kubernetes::lease::Liveness::Up)].into(),
            down: &BTreeMap::new(),
            lacks_agent: &|_| lacks_agent,
            is_absent_in_api_outage: &|_| false,
            is_kubernetes: true,
            probe_interval_factor: 1,
        };
        let mut hosts = Hosts::default();
        assert_eq!(hosts.update(&seen, now), lacks_agent);

        hosts.mark_left(&mut current);
        assert_eq!(current.probes[&address], expected);
    }
}
