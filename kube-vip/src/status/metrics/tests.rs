//! Tests of the metrics page.

use std::collections::BTreeSet;

use super::super::model::tests::example;
use super::super::routing::{RouterStatus, RoutingStatus};
use super::*;

#[test]
fn the_page_has_the_prometheus_format() {
    let page = page(&example(), true).unwrap();
    for line in [
        "# HELP kube_vip_is_leader Whether this host owns a VIP.",
        "# TYPE kube_vip_is_leader gauge",
        "kube_vip_is_leader{lease_name=\"10.77.0.100\",node=\"n1\"} 1",
        "kube_vip_is_leader{lease_name=\"fd77::100\",node=\"n1\"} 0",
        "# TYPE kube_vip_leader_election_transitions_total counter",
        "kube_vip_leader_election_transitions_total{lease_name=\"10.77.0.100\"} 3",
        "kube_vip_takeovers_total{vip=\"10.77.0.100\"} 2",
        "kube_vip_owned_vips 1",
        "kube_vip_lease_remaining_seconds{vip=\"10.77.0.100\"} 2.5",
        "kube_vip_address_conflict{interface=\"eth0\",mac=\"02:00:00:00:00:09\",\
             vip=\"10.77.0.100\"} 1",
        "kube_vip_frontend_packets_total{address=\"10.77.0.100\",frontend=\"web\",port=\"80\",\
             protocol=\"tcp\"} 1204",
        "kube_vip_backends{address=\"10.77.0.100\",frontend=\"web\",port=\"80\",\
             protocol=\"tcp\"} 2",
        "kube_vip_backends_ready{address=\"10.77.0.100\",frontend=\"web\",port=\"80\",\
             protocol=\"tcp\"} 1",
        "kube_vip_backend_bytes_total{backend=\"10.77.0.11:8080\",node=\"n1\",\
             protocol=\"tcp\"} 45000",
        "kube_vip_active_services{namespace=\"shop\"} 0",
        "kube_vip_service_trouble{name=\"db\",namespace=\"shop\",reason=\"NoAddress\"} 1",
        "kube_vip_packets_total{reason=\"arp_answered\"} 1",
        "kube_vip_packets_total{reason=\"malformed\"} 0",
        "kube_vip_uplink_info{egress=\"tcx\",interface=\"eth0\",xdp=\"native\"} 1",
        "kube_vip_data_plane{kind=\"programs\"} 1",
        "kube_vip_data_plane{kind=\"nftables\"} 0",
        "kube_vip_quorum_role{role=\"voter\"} 1",
        "kube_vip_quorum_role{role=\"leader\"} 0",
        "kube_vip_quorum_term 7",
        "kube_vip_replication_lag_seconds{host=\"n2\"} 0.012",
        "kube_vip_proxy_requests_total{address=\"10.77.0.100:8000\",proxy=\"app\"} 1000",
        "kube_vip_api_requests_total{code=\"200\",resource=\"leases\",verb=\"update\"} 30",
        "kube_vip_api_requests_total{code=\"none\",resource=\"leases\",verb=\"get\"} 1",
        "# TYPE process_cpu_seconds_total counter",
        "process_cpu_seconds_total 1.5",
        "process_resident_memory_bytes 14336000",
    ] {
        assert!(page.lines().any(|it| it == line), "{line}\n{page}");
    }
    let build = page.lines().find(|line| line.starts_with("kube_vip_build_info{")).unwrap();
    assert!(build.contains("version=\"0.1.0\"") && build.ends_with(" 1"), "{build}");
}

fn names(page: &str) -> BTreeSet<&str> {
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    types.filter_map(|line| line.split(' ').next()).collect()
}

#[test]
fn the_page_has_exactly_the_defined_metrics() {
    let router = RouterStatus {
        name: "10.77.0.1".to_owned(),
        address: "10.77.0.1".parse().ok(),
        port: 179,
        asn: Some(65100),
        state: SessionState::Established,
        since_seconds: 5,
        last_error: None,
        bfd: Some("up".to_owned()),
        announced: 2,
        obstacles: Vec::new(),
    };
    let routing = Some(RoutingStatus { table: None, drained: false, routers: vec![router] });
    let mut status = example();
    status.frontends[0].backends[1].connections.problem =
        Some(crate::status::Code::HandshakesFail.about("", "").error_if(true).into());
    let egress = r#"[{"service": "a/b", "address": "10.0.0.1", "pods": [], "ports": 0, "error": "no ports"}]"#;
    status.egress = serde_json::from_str(egress).unwrap();
    let servers = r#"{"queued": {"web": 0}, "servers": [
        {"balancer": "web", "address": "10.0.0.5:80", "protocol": "tcp", "state": "up", "connections": 1}]}"#;
    let page = render(
        &Status {
            routing,
            vrrp: vec![Default::default()],
            tables: vec![Default::default()],
            ..status
        },
        &[crate::status::Code::NoOwner.about("", "")],
        &serde_json::from_str(servers).unwrap(),
        true,
    )
    .unwrap();
    assert!(page.contains("kube_vip_bgp_announced_routes{peer=\"10.77.0.1:179\"} 2"), "{page}");
    assert!(page.contains("kube_vip_feature_problems{feature=\"egress\"} 1"), "{page}");
    // A feature's gauges have series only where it is used.
    let gauges = features::ALL.iter().flat_map(|feature| (feature.gauges)());
    let mut all = names(&page);
    all.extend(gauges.map(|gauge| gauge.name));
    assert_eq!(all, Definition::all().iter().map(|metric| metric.name).collect());
}

#[test]
fn without_details_only_the_metrics_of_go_kube_vip_remain() {
    let page = page(&example(), false).unwrap();
    let own = names(&page).into_iter().filter(|name| name.starts_with("kube_vip_"));
    assert_eq!(
        own.collect::<Vec<_>>(),
        [
            "kube_vip_active_services",
            "kube_vip_build_info",
            "kube_vip_is_leader",
            "kube_vip_leader_election_transitions_total",
        ]
    );
    assert!(names(&page).contains("process_cpu_seconds_total"));
    assert!(!page.contains("02:00:00:00:00:09") && !page.contains("10.77.0.11"), "{page}");
}

#[test]
fn the_addresses_of_a_kubernetes_lease_are_one_series_by_its_name() {
    let mut status = example();
    for vip in &mut status.vips {
        vip.lease_name = Some("kube-system/plndr-cp-lock".to_owned());
    }
    let page = page(&status, true).unwrap();
    let lines: Vec<_> = page.lines().filter(|line| line.contains("lease_name=")).collect();
    let expected = [
        "kube_vip_is_leader{lease_name=\"plndr-cp-lock\",node=\"n1\"} 1",
        "kube_vip_leader_election_transitions_total{lease_name=\"plndr-cp-lock\"} 3",
    ];
    assert_eq!(lines, expected);
}

#[test]
fn a_backend_behind_two_frontends_counts_once() {
    let mut status = example();
    status.frontends.push(FrontendStatus { port: 81, ..status.frontends[0].clone() });
    let page = page(&status, true).unwrap();
    let line = "kube_vip_backend_packets_total{backend=\"10.77.0.11:8080\",node=\"n1\",\
                    protocol=\"tcp\"} 602";
    assert!(page.contains(line), "{page}");
}

#[test]
fn label_values_are_escaped() {
    let mut status = example();
    status.frontends[0].name = "a \"b\"\\\n".to_owned();
    let page = page(&status, true).unwrap();
    assert!(page.contains(r#"frontend="a \"b\"\\\n""#), "{page}");
}

#[test]
fn the_build_metric_separates_version_and_commit() {
    let status = Status { version: "0.2.0+1a2b3c4d".to_owned(), ..Status::default() };
    let text = page(&status, false).unwrap();
    assert!(text.contains(r#"commit="1a2b3c4d""#) && text.contains(r#"version="0.2.0""#), "{text}");
}
