//! A sample status, and tests of its serialisation.

use super::*;

pub(in crate::status) const EXAMPLE: &str = r#"{
        "instance": "default", "version": "0.1.0", "host": "n1", "pid": 1, "ready": true,
        "config": {"path": "/etc/kube-vip/config.yaml", "refused": null},
        "uplinks": [{"name": "eth0", "xdp": "native", "egress": "tcx", "reason": null}],
        "data_plane": {"kind": "programs", "reason": null, "remedy": null},
        "fence": {"strength": "programs", "reason": null},
        "reply_devices": [],
        "clients": {"processes": "host", "way": "led", "cgroup": "/sys/fs/cgroup", "reason": null},
        "peers": [
            {"id": "n2", "address": "10.77.0.12", "way": "link", "mtu": 1500, "reason": null,
             "verified": true, "degraded": null, "version": "0.1.0", "answered_ms": 400},
            {"id": "n3", "address": "10.78.0.13", "way": "tunnel", "mtu": 1400,
             "verified": false, "degraded": null,
             "reason": "the agent of n3 has been stopped", "version": null, "answered_ms": null}],
        "quorum": {"role": "voter", "term": 7, "leader": "n2", "hosts": [
            {"id": "n1", "addresses": ["10.77.0.11:10000"], "role": "voter", "weight": 1,
             "drained": false, "assigned": ["10.77.0.100"]},
            {"id": "n2", "addresses": ["10.77.0.12:10000"], "role": "leader", "weight": 1,
             "drained": true, "assigned": []},
            {"id": "n3", "addresses": ["10.78.0.13:10000"], "role": "learner", "weight": 2,
             "drained": false, "assigned": ["fd77::100"]}],
            "changing": false, "differing": ["10.77.0.101"], "strangers": ["n4"], "trouble": null},
        "replication": {"hosts": [
            {"id": "n2", "reached": true, "translations": 120, "strays": 7, "behind": 3,
             "sweeping": false, "lag_ms": 12},
            {"id": "n3", "reached": false, "translations": 0, "strays": 0, "behind": 0,
             "sweeping": true, "lag_ms": 0}],
            "translations": 40, "strays": 2, "refused": 1, "trouble": null},
        "kubernetes": {"server": "https://10.77.0.11:6443/", "lease": null, "requests": [
            {"verb": "get", "resource": "leases", "code": null, "count": 1},
            {"verb": "update", "resource": "leases", "code": 200, "count": 30}],
            "watches": [{"resource": "leases", "stale_seconds": 0, "error": null}],
            "pools": {"problems": [], "usage": [{"name": "default", "source": "ConfigMap",
                "family": "IPv4", "used": 1, "size": 21, "auto_assign": true}]},
            "outage": {"seconds": null, "kept_leases": 0,
                "failover_delays": [{"lease": "kube-system/plndr-cp-lock", "seconds": 3, "protects": "the control plane"}],
                "rule": null, "reason": null}},
        "process": {"cpu_seconds": 1.5, "resident_bytes": 14336000, "virtual_bytes": 480000000,
            "open_files": 40, "most_files": 1024, "started": 1700000000.5},
        "vips": [
            {"address": "10.77.0.100", "owned": true, "owner": "n1", "held": true,
             "interface": "eth0", "lease_name": null, "lease": {"epoch": 1, "remaining_ms": 2500},
             "transitions": 3, "takeovers": 2,
             "conflicts": [{"mac": "02:00:00:00:00:09", "peer": null, "interface": "eth0",
                "by": "ARP", "since_seconds": 60, "heard_seconds": 3}]},
            {"address": "fd77::100", "owned": false, "owner": null, "held": false,
             "interface": "eth0", "lease_name": null, "lease": null, "transitions": 0,
             "takeovers": 0, "conflicts": []}],
        "services": [
            {"namespace": "shop", "name": "web", "addresses": ["10.77.0.110", "fd77::110"],
             "owner": "n2", "ports": ["80/tcp", "80/udp"], "policy": "Cluster",
             "pods": {"n1": 1, "n3": 2}, "packets": 40, "troubles": []},
            {"namespace": "shop", "name": "db", "addresses": [], "owner": null, "ports": [],
             "policy": "Local", "pods": {}, "packets": 0,
             "troubles": [{"reason": "NoAddress", "text": "it has no address yet"}]}],
        "frontends": [{"name": "web", "address": "10.77.0.100", "port": 80, "protocol": "tcp",
            "packets": 1204, "bytes": 90000, "backends": [
            {"address": "10.77.0.11", "port": 8080, "node": "n1", "way": "here", "state": "ready",
             "reason": null, "health": {"up": true, "for_seconds": 3700, "error": null},
             "agreed": true, "weight": 1, "share": 0.5, "packets": 602, "bytes": 45000,
             "reply_packets": 600, "reply_bytes": 1000000, "connections": {"handshakes":
                {"accepted": 90, "refused": 0, "unanswered": 0, "incomplete": 0, "withheld": 0}}},
            {"address": "10.77.0.12", "port": 8080, "node": "n2", "way": "none",
             "state": "not ready", "reason": "nobody answers for it",
             "health": {"up": false, "for_seconds": 9, "error": "connect: no route to host"},
             "agreed": true, "weight": 1, "share": 0.0,
             "packets": 0, "bytes": 0, "reply_packets": 0, "reply_bytes": 0}]}],
        "proxies": [{"name": "app", "address": "10.77.0.100", "port": 8000, "listening": true,
            "connections": 3, "requests": 1000, "failed": 1, "backends": [
            {"url": "http://10.77.0.11:8080/app", "address": "10.77.0.11:8080", "state": "ready",
             "reason": null, "health": {"up": true, "for_seconds": 70, "error": null},
             "weight": 1, "share": 1.0}]}],
        "counters": {"arp_answered": 1, "dropped": 0},
        "notices": ["vipCidr: comes with BGP"]}"#;

pub(in crate::status) fn example() -> Status {
    serde_json::from_str(EXAMPLE).expect("the documented form")
}

#[test]
fn status_json_matches_the_documented_example() {
    let documented: serde_json::Value = serde_json::from_str(EXAMPLE).unwrap();
    assert_eq!(serde_json::to_value(example()).unwrap(), documented);
}

#[test]
fn yaml_matches_json() {
    let yaml = serde_saphyr::to_string(&example()).unwrap();
    assert_eq!(serde_saphyr::from_str::<Status>(&yaml).unwrap(), example());
}
