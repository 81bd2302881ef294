//! Reruns the packet tests at TC ingress, and tests skb-only features.
//!
//! A tap device supplies the skbs. Its output is segmented and checksummed, as by a NIC.

use std::env;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::process::Command;

use aya::programs::TcAttachType;
use kube_vip::plan::DataPlane;
use kube_vip_common::device::{Device, HAS_UPPER_UPLINK};
use kube_vip_common::stats::Reason;
use lab::Lab;
use nix::net::if_::if_nametoindex;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;
use super::tunnel::routed;

const SOURCE: u16 = 40000;

/// Modules that do not depend on the hook, or that need what only XDP has.
const SKIPPED: [&str; 8] = [
    "tc::",
    "dry_run::",
    "loading::",
    "sockets::",
    "changes::",
    "jumbo::",
    "vlan::",
    "fragments::vlan_tags_",
];

#[test]
fn the_packet_tests_pass_at_tc_too() {
    let mut tests = Command::new(env::current_exe().expect("the test program"));
    tests.env(AT_TC, "1").args(SKIPPED.iter().flat_map(|module| ["--skip", module]));
    let output = tests.output().expect("the tests start");
    let report = String::from_utf8_lossy(&output.stdout);
    // The runner must not count the inner results.
    let quoted = report.replace('\n', "\n| ");
    assert!(output.status.success() && report.contains("test forward::"), "{quoted}");
}

/// `struct virtio_net_hdr` (`include/uapi/linux/virtio_net.h`) in words: flags and GSO type, linear length, segment
/// size, start and offset of the checksum.
type VirtioHeader = [u16; 5];

/// The balancer on a tap device.
struct Tap {
    kernel: Kernel,
    file: File,
    ifindex: u32,
    lab: Lab,
}

impl Tap {
    /// `desired` gets the device's index.
    fn new(desired: impl FnOnce(u32) -> DataPlane) -> Self {
        let lab = Lab::bridge(1, 0).expect("a lab");
        let host = lab.host("n1");
        let file = host.tun("tap0", libc::IFF_TAP | libc::IFF_VNET_HDR).expect("a tap");
        host.sysctl(&[("net.ipv6.conf.tap0.disable_ipv6", "1")]).expect("a quiet link");
        host.shell(&format!("ip link set tap0 address {HOST} mtu 9000 up")).expect("a link");
        let ifindex = host.in_net(|| Ok(if_nametoindex("tap0")?)).expect("an index");
        let mut kernel = Kernel::owning(&desired(ifindex));
        let program = kernel.object.tc().expect("the program");
        host.in_net(|| Ok(program.attach(c"tap0", TcAttachType::Ingress)?)).expect("attached");
        Self { kernel, file, ifindex, lab }
    }

    /// Returns the frames that the balancer sends out for this one.
    fn exchange(&mut self, header: VirtioHeader, frame: &[u8]) -> Vec<Vec<u8>> {
        let header = header.map(u16::to_le_bytes).concat();
        self.file.write_all(&[&header, frame].concat()).expect("the tap takes the frame");
        let mut buffer = vec![0; 1 << 16];
        let next =
            || self.file.read(&mut buffer).ok().map(|length| buffer[header.len()..length].to_vec());
        std::iter::from_fn(next).collect()
    }

    /// Like `exchange`, for an [`offloaded`] packet.
    fn exchange_offloaded(&mut self, packet: &Packet, segment: u16) -> Vec<Vec<u8>> {
        let (header, frame) = offloaded(packet, segment);
        self.exchange(header, &frame)
    }
}

/// The packet with a partial checksum, and as a GSO packet unless `segment` is 0.
fn offloaded(packet: &Packet, segment: u16) -> (VirtioHeader, Vec<u8>) {
    let (mut frame, length) = (packet.frame(), packet.transport().len());
    let (start, offset) = (frame.len() - length, if packet.protocol() == TCP { 16 } else { 6 });
    let (addresses, gso) = if packet.source.is_ipv6() { (22..54, 4) } else { (26..34, 1) };
    let pseudo =
        !checksum(&[&frame[addresses], &[0, packet.protocol()], &(length as u16).to_be_bytes()]);
    frame[start + offset..][..2].copy_from_slice(&pseudo.to_be_bytes());
    let flags = if segment == 0 { 1 } else { 1 | gso << 8 };
    ([flags, 0, segment, start as u16, offset as u16], frame)
}

/// All backends are on a peer behind that interface.
fn to_peer(ifindex: u32) -> DataPlane {
    let mut desired = held(everywhere(&[At::Peer]));
    let peer = desired.nodes.get_mut("peer").expect("peer");
    (peer.hop4, peer.hop6) = (Some(link(PEER, ifindex)), Some(link(PEER, ifindex)));
    desired
}

#[test]
fn headers_outside_the_linear_part_are_read() {
    let mut tap = Tap::new(to_peer);
    for v6 in [false, true] {
        // A tap splits only frames larger than a page.
        let frame = Packet::tcp(v6, (SOURCE, PORT), ACK, &[7; 6000]).frame();
        let expected = [tap.kernel.xdp(&frame).frame];
        for linear in [14, 34, 40, 60] {
            assert!(
                tap.exchange([0, linear, 0, 0, 0], &frame) == expected,
                "{linear} linear bytes"
            );
        }
    }
}

#[test]
fn a_vlan_tag_stays_with_the_frame_unless_an_upper_uplink_takes_it() {
    let mut tap = Tap::new(to_peer);
    let mut frame = Packet::tcp(false, (SOURCE, PORT), SYN, b"").frame();
    frame.splice(12..12, [0x81, 0, 0, 91]);
    assert_eq!(tap.exchange([0; 5], &frame), [tap.kernel.xdp(&frame).frame]);

    let devices = &mut tap.kernel.object.maps.devices;
    devices.insert(&tap.ifindex, &Device { bond: 0, flags: HAS_UPPER_UPLINK }, 0).expect("DEVICES");
    assert!(tap.exchange([0; 5], &frame).is_empty());
    frame.drain(12..16);
    assert_eq!(tap.exchange([0; 5], &frame).len(), 1);
}

#[test]
fn refusals_of_packets_with_partial_checksums_are_intact() {
    let mut tap = Tap::new(|_| held(everywhere(&[])));
    for v6 in [false, true] {
        let mut packets = vec![
            Packet::tcp(v6, (SOURCE, PORT), SYN, b""),
            Packet::udp(v6, (SOURCE, PORT), &[7; 900]),
        ];
        packets.extend((!v6).then(|| packets[0].clone().options(&[1; 40])));
        for packet in packets {
            // An ICMP error quotes the checksum as it came.
            let (header, frame) = offloaded(&packet, 0);
            let expected = tap.kernel.xdp(&frame);
            assert_eq!(expected.verdict, Verdict::Transmit);
            assert_eq!(tap.exchange(header, &frame), [expected.frame]);
        }
    }
}

/// The kernel routes both directions back to the tap, and completes their checksums.
#[test]
fn partial_and_complete_checksums_follow_delivery_and_replies() {
    let backend = At::Pod(1);
    let mut tap = Tap::new(|_| held(everywhere(&[backend])));
    let (host, egress) = (tap.lab.host("n1"), tap.kernel.object.egress().expect("the program"));
    host.in_net(|| Ok(egress.attach(c"tap0", TcAttachType::Egress)?)).expect("attached");
    let unfiltered =
        ["all", "tap0"].map(|link| format!("net.ipv4.conf.{link}.rp_filter=0")).join(" ");
    let silent =
        ["all", "tap0"].map(|link| format!("net.ipv4.conf.{link}.send_redirects=0")).join(" ");
    let pod = backend.address(false).ip();
    host.shell(&format!(
        "sysctl -w net.ipv4.ip_forward=1 {unfiltered} {silent} && \
         for address in {pod} {CLIENT4}; do \
             ip route add $address dev tap0 && ip neigh add $address lladdr {CLIENT} dev tap0; \
         done"
    ))
    .expect("routes");

    super::halfopen::establish(&mut tap.kernel, false, backend);
    let tcp = Packet::tcp(false, (SOURCE, PORT), ACK, b"some bytes of payload");
    for request in [tcp, Packet::udp(false, (SOURCE, PORT), b"some bytes of payload")] {
        let delivered = request.clone().between(client(false), pod).ports(SOURCE, TARGET);
        let reply = request.clone().between(pod, client(false)).ports(TARGET, SOURCE);
        let restored = request.clone().between(vip(false), client(false)).ports(PORT, SOURCE);
        // The first rounds of UDP take the general path.
        for _ in 0..3 {
            for (packet, expected) in [(&request, &delivered), (&reply, &restored)] {
                let expected = [expected.clone().link(HOST, CLIENT).ttl(packet.ttl - 1).frame()];
                assert_eq!(tap.exchange_offloaded(packet, 0), expected);
                assert_eq!(tap.exchange([0; 5], &packet.frame()), expected);
            }
        }
    }
}

#[test]
fn a_tunnel_takes_a_gso_packet_if_its_segments_fit() {
    let mut tap = Tap::new(|ifindex| routed(to_peer(ifindex), ifindex, 1500));
    for (v6, header) in [(false, 20), (true, 40)] {
        let fits = 1500 - 2 * header - 20;
        let packet = |bytes| Packet::tcp(v6, (SOURCE, PORT), ACK, &vec![7; bytes]);
        let segments = tap.exchange_offloaded(&packet(10 * fits), fits as u16);
        assert_eq!(segments.iter().map(Vec::len).collect::<Vec<_>>(), [1514; 10]);
        assert_eq!(segments[0], tap.kernel.xdp(&packet(fits).frame()).frame);

        let too_big = tap.kernel.xdp(&packet(10 * fits).frame());
        assert!(too_big.counted.contains_key(&Reason::TooBig));
        assert_eq!(tap.exchange_offloaded(&packet(10 * fits), fits as u16 + 1), [too_big.frame]);
    }
}

/// Cards such as the Raspberry Pi's report a sum of the whole packet, and the kernel logs "hw csum failure" if it is stale.
#[test]
fn checksum_complete_stays_valid_after_each_rewrite() {
    for backend in [At::Pod(1), At::Peer, At::Plain(1)] {
        let mut kernel = Kernel::owning(&held(everywhere(&[backend])));
        for v6 in [false, true] {
            let syn = Packet::tcp(v6, (SOURCE, PORT), SYN, b"odd");
            let quoted = syn.clone().between(vip(v6), client(v6)).ports(PORT, SOURCE).network();
            let error =
                Packet::icmp(v6, if v6 { 2 } else { 3 }, 0, &[&[0; 4], &quoted[..]].concat());
            let unchecked =
                Packet::new(v6, Segment::Udp { checked: false }, (SOURCE, PORT), b"hello");
            let from_peer = syn.clone().link(PEER, HOST).ttl(240);
            for packet in
                [syn, error, from_peer, unchecked, Packet::udp(v6, (SOURCE, PORT), b"hello")]
            {
                run_with_complete_checksum(&mut kernel, &packet.frame())
                    .unwrap_or_else(|error| panic!("{packet:?}: {error}"));
            }
            if backend == At::Pod(1) {
                let syn = Packet::tcp(v6, (SOURCE + 1, PORT), SYN, b"");
                kernel.run_xdp(&syn.frame());
                let ack = super::halfopen::answered(&mut kernel, &syn, backend);
                // The first one completes the handshake, and the others take the fast path.
                for packet in [ack.clone(), ack.clone(), ack.link(PEER, HOST).ttl(240)] {
                    run_with_complete_checksum(&mut kernel, &packet.frame())
                        .unwrap_or_else(|error| panic!("{packet:?}: {error}"));
                }
            }
        }
    }
}

/// Fails with `EBADMSG` if the sum is stale afterwards. aya lacks the flag. Minimum kernel: 6.11.
fn run_with_complete_checksum(kernel: &mut Kernel, frame: &[u8]) -> io::Result<()> {
    const PROG_TEST_RUN: libc::c_long = 10;
    const SKB_CHECKSUM_COMPLETE: u64 = 1 << 2;
    let program =
        kernel.object.tc().expect("the program").fd().expect("loaded").as_fd().as_raw_fd();
    let mut attr = [0; 10];
    attr[..3].copy_from_slice(&[program as u64, frame.len() as u64, frame.as_ptr() as u64]);
    attr[8] = SKB_CHECKSUM_COMPLETE;
    // SAFETY: `attr` is `union bpf_attr` in little-endian words, and the frame outlives the call.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, PROG_TEST_RUN, attr.as_mut_ptr(), size_of_val(&attr))
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
