use super::*;
use crate::view::PathState::{Blocked, Open, Unknown};
use crate::view::{PathReport, Paths};

fn with_paths(paths: Paths) -> View {
    let mut view = view(1, &[1, 2], &[(1, 80), (2, 80)], true);
    view.probes = [(address(2), Probe::Answered(ProbeReply { paths, ..answer(&view) }))].into();
    view
}

#[test]
fn the_path_is_direct_then_tunnel_then_nat() {
    for (direct, tunnel, replies_blocked, expected) in [
        (Unknown, Unknown, false, HopKind::Link),
        (Open, Unknown, false, HopKind::Link),
        (Blocked, Unknown, false, HopKind::Tunnel),
        (Blocked, Open, false, HopKind::Tunnel),
        (Blocked, Blocked, false, HopKind::Nat),
        (Blocked, Open, true, HopKind::Nat),
        (Open, Unknown, true, HopKind::Nat),
    ] {
        let report = Some(PathReport { needs_tunnel: false, replies_blocked });
        let paths = Paths { direct, tunnel, report, ..Paths::default() };
        let view = with_paths(paths);
        let through = match path_of(&view, "10.0.0.2:80") {
            ForwardingPath::Peer => plan(&view).dataplane.nodes["n2"].hop(true).unwrap().through,
            ForwardingPath::Nat(_) => HopKind::Nat,
            other => panic!("{paths:?}: {other:?}"),
        };
        assert_eq!(through, expected, "{paths:?}");
        let degraded = degradation(&view.probes, &view.config.remote_peers[0], true);
        assert_eq!(degraded.is_some(), expected != HopKind::Link, "{paths:?}");
        let healthy = with_paths(Paths::default());
        let probed = |view: &View| targets(view, &plan(view).dataplane).paths;
        assert_eq!(probed(&view), probed(&healthy), "a blocked path is still probed");
    }
}

#[test]
fn a_tunnel_on_the_link_is_accepted_only_on_request() {
    for needs_tunnel in [false, true] {
        let report = Some(PathReport { needs_tunnel, replies_blocked: false });
        let view = with_paths(Paths { direct: Open, report, ..Paths::default() });
        assert_eq!(plan(&view).dataplane.nodes["n2"].linked, !needs_tunnel);
    }
}

#[test]
fn a_family_without_tunnel_endpoints_is_not_forwarded() {
    let view = with_paths(Paths { direct: Blocked, tunnel: Open, ..Paths::default() });
    let digest = plan(&view).dataplane.digest;
    let peer = &view.config.remote_peers[0];
    assert_eq!(peers::unusable_reason(&view, digest, peer, true), None);
    assert!(peers::unusable_reason(&view, digest, peer, false).is_some());
}

#[test]
fn only_hosts_that_reply_from_a_vip_probe_from_it() {
    let vips = |view: &View| {
        let target = targets(view, &plan(view).dataplane).paths.remove(&address(2))?;
        Some(target.vips.iter().map(|it| it.0).collect::<Vec<_>>())
    };
    assert_eq!(vips(&view(1, &[1, 2], &[(2, 80)], false)), Some(vec![]));
    let mut follower = view(1, &[1, 2], &[(1, 80)], false);
    assert_eq!(vips(&follower), Some(vec![address(100)]));
    Arc::make_mut(&mut follower.config).load_balancers[0].forwarding = Forwarding::Masquerade;
    assert_eq!(vips(&follower), None);
}

#[test]
fn only_a_host_that_balances_attaches_native_xdp() {
    let mut view = view(1, &[1, 2], &[(1, 80)], true);
    Arc::make_mut(&mut view.config).xdp_mode = config::XdpMode::Auto;
    for link in view.links.values_mut() {
        link.kind.clear();
        link.driver = "ice".to_owned();
    }
    assert_eq!(plan(&view).dataplane.uplinks["eth0"].xdp, config::XdpMode::Auto);

    Arc::make_mut(&mut view.config).load_balancers.clear();
    let uplink = &plan(&view).dataplane.uplinks["eth0"];
    assert!(uplink.xdp == config::XdpMode::Tc && uplink.keeps_native, "{uplink:?}");

    view.set_expects_services(true);
    assert_eq!(plan(&view).dataplane.uplinks["eth0"].xdp, config::XdpMode::Auto);
}
