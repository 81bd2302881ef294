//! Tests of the status tables.

use super::super::model::tests::example;
use super::super::model::{DataPlaneStatus, EgressMode, ReplyDeviceStatus};
use super::*;

#[test]
fn the_data_plane_and_its_remedy_are_shown_once() {
    let mut status = example();
    let reason = Some("capability BPF is missing".to_owned());
    status.uplinks[0].reason.clone_from(&reason);
    status.clients.reason.clone_from(&reason);
    let remedy = Some("grant it".to_owned());
    status.data_plane = Some(DataPlaneStatus { kind: DataPlaneKind::Nftables, reason, remedy });
    let text = render(&status, Style::default());
    assert_eq!(text.matches("capability BPF").count(), 1, "{text}");
    assert!(text.contains("data plane: to enable eBPF, grant it\n"), "{text}");
    assert!(!text.contains("1204"), "nobody has counted: {text}");
}

#[test]
fn the_table_has_the_expected_text() {
    let expected = "\
n1: ready (instance default, pid 1, version 0.1.0)
eth0: native XDP, tcx
fence: eBPF, at lease expiry
clients on this host: redirected to backends
Kubernetes: https://10.77.0.11:6443/
Lease kube-system/plndr-cp-lock fails over after 3 s, because a move ends connections to the control plane
quorum: leader n2; voters n1 n2; learners n3; drained n2
quorum: VIPs not configured on all hosts: 10.77.0.101
quorum: n4: membership differs from this host's configuration
flow replication: n2 3 behind, 12 ms, n3 unreachable

VIP          OWNER    HERE   INTERFACE  LEASE
10.77.0.100  n1       owned  eth0       epoch 1, 2.5 s left
fd77::100    unknown  -      eth0       -

conflict: 02:00:00:00:00:09 on eth0 claims 10.77.0.100 by ARP, last 3 s ago

PEER  ADDRESS     PATH     MTU  VERSION  ANSWERED
n2    10.77.0.12  link    1500  0.1.0    0.4 s ago
n3    10.78.0.13  tunnel  1400  -        -          the agent of n3 has been stopped

SERVICE   ADDRESS      OWNER  PORTS          POLICY   PODS              PACKETS
shop/web  10.77.0.110  n2     80/tcp 80/udp  Cluster  1 on n1, 2 on n3       40
          fd77::110
shop/db   -            -      -              Local    -                       0  it has no address yet

POOL     SOURCE     FAMILY  ASSIGNS        USED  FREE
default  ConfigMap  IPv4    automatically     1    20

FRONTEND  ADDRESS             NODE  PATH  STATE      HEALTH            SHARE  PACKETS
web       10.77.0.100:80/tcp                                                     1204
            10.77.0.11:8080   n1    here  ready      up 1h             50.0%      602
            10.77.0.12:8080   n2    -     not ready  up, here down 9s   0.0%        0  nobody answers for it

PROXY  ADDRESS                       STATE      HEALTH   SHARE  OPEN  REQUESTS  FAILED
app    10.77.0.100:8000/http         listening                     3      1000       1
         http://10.77.0.11:8080/app  ready      up 1m   100.0%

1 note: kube-vip status -o wide
";
    assert_eq!(render(&example(), Style::default()), expected);
}

#[test]
fn wide_shows_bytes_counters_and_notices() {
    let text = render(&example(), Style { wide: true, colour: false });
    assert!(text.contains("REPLY BYTES") && text.contains("1000000"), "{text}");
    assert!(text.contains("arp_answered        1"), "{text}");
    assert!(!text.contains("dropped"), "{text}");
    assert!(text.ends_with("note: vipCidr: comes with BGP\n"), "{text}");
}

#[test]
fn reply_devices_are_listed_below_the_uplinks() {
    let mut status = example();
    let name = "flannel.1".to_owned();
    let device = ReplyDeviceStatus { name, egress: EgressMode::Tcx, reason: None };
    status.reply_devices.push(device);
    let text = render(&status, Style::default());
    assert!(text.contains("\nflannel.1: replies only, tcx\n"), "{text}");
}

#[test]
fn colours_do_not_shift_columns() {
    let colour = render(&example(), Style { wide: false, colour: true });
    assert!(colour.contains("\x1b[32mready\x1b[0m"), "{colour:?}");
    let mut plain = colour;
    for code in ["\x1b[32m", "\x1b[31m", "\x1b[1m", "\x1b[0m"] {
        plain = plain.replace(code, "");
    }
    let plain: Vec<&str> = plain.lines().map(str::trim_end).collect();
    let expected = render(&example(), Style::default());
    assert_eq!(plain, expected.lines().collect::<Vec<_>>());
}

#[test]
fn a_refused_file_is_shown_at_the_top() {
    let mut status = example();
    status.config.refused = Some("config.yaml, line 3: vip: …".into());
    status.ready = false;
    let text = render(&status, Style::default());
    assert!(text.starts_with("n1: not ready"), "{text}");
    assert!(
        text.contains("\nconfiguration /etc/kube-vip/config.yaml refused: config.yaml, line 3")
    );
}
