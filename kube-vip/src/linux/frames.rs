//! Builds and parses ARP, neighbour discovery, TCP and UDP frames. No I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::BufMut;
use kube_vip_common::checksum::{self, Sum};

use crate::view::Mac;

/// The shortest Ethernet frame without its checksum (IEEE 802.3 §3.2.8); ARP is padded to it.
const MIN_FRAME: usize = 60;
/// Ethernet 14, IPv6 40, neighbour advertisement 24, one option of 8.
const ADVERTISEMENT_LEN: usize = 86;
/// Ethernet 14, IPv6 40, neighbour solicitation 24.
const SOLICITATION_LEN: usize = 78;

const BROADCAST: Mac = Mac([0xff; 6]);
/// ARP operations.
const ARP_REQUEST: u16 = 1;
const ARP_REPLY: u16 = 2;

const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_IPV6: u16 = 0x86dd;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const ICMPV6: u8 = 58;
/// ICMPv6 types.
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// The first word of an IPv6 header: version 6, without a traffic class or flow label.
const IPV6_FIRST_WORD: u32 = 0x6000_0000;
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;

/// TCP flags.
pub(crate) const SYN: u8 = 2;
pub(crate) const RST: u8 = 4;
pub(crate) const ACK: u8 = 16;

/// The frames of one announcement: a neighbour advertisement, or both forms of gratuitous ARP, because some devices
/// accept only one of them.
pub(crate) fn announcement(mac: Mac, address: IpAddr) -> Vec<Vec<u8>> {
    match address {
        IpAddr::V4(vip) => vec![arp_request(mac, vip).to_vec(), arp_reply(mac, vip).to_vec()],
        IpAddr::V6(vip) => vec![neighbour_advertisement(mac, vip).to_vec()],
    }
}

/// A gratuitous ARP request, with a zero target hardware address (RFC 5227 §1.1, §2.3).
pub(crate) fn arp_request(mac: Mac, vip: Ipv4Addr) -> [u8; MIN_FRAME] {
    arp(ARP_REQUEST, (mac, vip), (Mac::default(), vip))
}

/// A gratuitous ARP reply, whose target hardware address equals the sender's (RFC 5944 §4.6).
pub(crate) fn arp_reply(mac: Mac, vip: Ipv4Addr) -> [u8; MIN_FRAME] {
    arp(ARP_REPLY, (mac, vip), (mac, vip))
}

/// A duplicate address probe. Its sender address is unspecified, so it updates no cache (RFC 5227 §2.1.1, RFC 4862
/// §5.4.2).
pub(crate) fn probe(mac: Mac, address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => {
            arp(ARP_REQUEST, (mac, Ipv4Addr::UNSPECIFIED), (Mac::default(), v4)).to_vec()
        }
        IpAddr::V6(v6) => neighbour_probe(mac, v6).to_vec(),
    }
}

/// An ordinary ARP request (RFC 826).
pub(crate) fn who_has(mac: Mac, own: Ipv4Addr, address: Ipv4Addr) -> [u8; MIN_FRAME] {
    arp(ARP_REQUEST, (mac, own), (Mac::default(), address))
}

/// Builds a frame that asks for the MAC address of the neighbour `address`.
///
/// It is an ordinary ARP request if `own`, this host's address in that network, is an IPv4 address. Otherwise it is a
/// duplicate address [`probe`], which needs no sender address.
pub(crate) fn request(mac: Mac, own: Option<IpAddr>, address: IpAddr) -> Vec<u8> {
    match (own, address) {
        (Some(IpAddr::V4(own)), IpAddr::V4(address)) => who_has(mac, own, address).to_vec(),
        _ => probe(mac, address),
    }
}

/// Returns the IP and MAC address that an ARP reply or a neighbour advertisement announces. Unlike [`claim`], this
/// ignores ARP requests.
pub(crate) fn answer(frame: &[u8]) -> Option<(IpAddr, Mac)> {
    const ARP_OPERATION_OFFSET: usize = 20;

    let (address, mac) = claim(frame)?;
    let arp_operation = frame.get(ARP_OPERATION_OFFSET..ARP_OPERATION_OFFSET + 2);
    let is_reply = address.is_ipv6() || arp_operation == Some(ARP_REPLY.to_be_bytes().as_slice());
    is_reply.then_some((address, mac))
}

/// A frame to all hosts on the link.
pub(crate) fn broadcast(source: Mac, ethertype: u16, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    put_ethernet(&mut frame, BROADCAST, source, ethertype);
    frame.put_slice(payload);
    frame
}

/// The source MAC address and payload of an Ethernet frame.
pub(crate) fn split(frame: &[u8]) -> Option<(Mac, &[u8])> {
    let source = Mac(*frame.get(6..)?.first_chunk()?);
    Some((source, frame.get(14..)?))
}

/// The IP and MAC address that a frame claims: the ARP sender, or the target of a neighbour advertisement.
pub(crate) fn claim(frame: &[u8]) -> Option<(IpAddr, Mac)> {
    // Offsets in the frame.
    const SOURCE_MAC: usize = 6;
    const ETHERTYPE: usize = 12;
    const ARP_SENDER_MAC: usize = 22;
    const ARP_SENDER_IP: usize = 28;
    const NEXT_HEADER: usize = 20;
    const ICMPV6_TYPE: usize = 54;
    const TARGET_IP: usize = 62;

    let ethertype = u16::from_be_bytes(*frame.get(ETHERTYPE..)?.first_chunk()?);
    match ethertype {
        ETHERTYPE_ARP => {
            let sender: [u8; 4] = *frame.get(ARP_SENDER_IP..)?.first_chunk()?;
            Some((sender.into(), mac_at(frame, ARP_SENDER_MAC)?))
        }
        // Neighbour advertisements (RFC 4861) are sent without extension headers.
        ETHERTYPE_IPV6
            if frame.get(NEXT_HEADER) == Some(&ICMPV6)
                && frame.get(ICMPV6_TYPE) == Some(&NEIGHBOUR_ADVERTISEMENT) =>
        {
            let target: [u8; 16] = *frame.get(TARGET_IP..)?.first_chunk()?;
            Some((target.into(), mac_at(frame, SOURCE_MAC)?))
        }
        _ => None,
    }
}

fn mac_at(frame: &[u8], offset: usize) -> Option<Mac> {
    frame.get(offset..offset + 6)?.try_into().ok().map(Mac)
}

/// Builds a broadcast ARP frame, padded to the minimum Ethernet length. The sender and the target each have a MAC and
/// an IP address.
fn arp(
    operation: u16,
    (sender_mac, sender_address): (Mac, Ipv4Addr),
    (target_mac, target_address): (Mac, Ipv4Addr),
) -> [u8; MIN_FRAME] {
    const HARDWARE_ETHERNET: u16 = 1;
    const MAC_LEN: u8 = 6;
    const IPV4_ADDRESS_LEN: u8 = 4;

    let mut frame = [0; MIN_FRAME];
    let mut out = &mut frame[..];
    put_ethernet(&mut out, BROADCAST, sender_mac, ETHERTYPE_ARP);

    // The fields of RFC 826.
    out.put_u16(HARDWARE_ETHERNET);
    out.put_u16(ETHERTYPE_IPV4);
    out.put_slice(&[MAC_LEN, IPV4_ADDRESS_LEN]);
    out.put_u16(operation);
    out.put_slice(&sender_mac.0);
    out.put_slice(&sender_address.octets());
    out.put_slice(&target_mac.0);
    out.put_slice(&target_address.octets());
    frame
}

/// Builds an unsolicited neighbour advertisement (RFC 4861 §7.2.6), which tells all nodes on the link to replace the
/// MAC address that they have cached for `vip` with `mac`.
///
/// The router flag is clear even on a host that forwards. Neighbours track that flag for each address (§7.3.3), and a
/// VIP is never a router.
pub(crate) fn neighbour_advertisement(mac: Mac, vip: Ipv6Addr) -> [u8; ADVERTISEMENT_LEN] {
    const OVERRIDE: u8 = 0x20;
    const TARGET_LINK_LAYER_ADDRESS: u8 = 2;

    let mut message = [0; 32];
    let mut out = &mut message[..];
    // The type, the code and room for the checksum; then the flags and the target address.
    out.put_slice(&[NEIGHBOUR_ADVERTISEMENT, 0, 0, 0]);
    out.put_slice(&[OVERRIDE, 0, 0, 0]);
    out.put_slice(&vip.octets());
    // One option, whose length is given in units of 8 bytes.
    out.put_slice(&[TARGET_LINK_LAYER_ADDRESS, 1]);
    out.put_slice(&mac.0);

    let mut frame = [0; ADVERTISEMENT_LEN];
    put_ndp_frame(&mut frame, mac, vip, ALL_NODES, &mut message);
    frame
}

/// A neighbour solicitation from `::` to the address's solicited-node group.
fn neighbour_probe(mac: Mac, address: Ipv6Addr) -> [u8; SOLICITATION_LEN] {
    // The type comes first, and the target address follows the 8-byte header.
    let mut message = [0; 24];
    message[0] = NEIGHBOUR_SOLICITATION;
    message[8..].copy_from_slice(&address.octets());

    let mut frame = [0; SOLICITATION_LEN];
    put_ndp_frame(&mut frame, mac, Ipv6Addr::UNSPECIFIED, solicited_node(address), &mut message);
    frame
}

/// The group that solicitations for an address go to (RFC 4291 §2.7.1).
pub(crate) fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b, c] = address.octets();
    [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c].into()
}

/// Writes a neighbour discovery frame to `out`: the Ethernet and IPv6 headers, then the ICMPv6 `message`, whose
/// checksum is filled in here. `destination` must be a multicast group.
fn put_ndp_frame(
    mut out: &mut [u8],
    source_mac: Mac,
    source: Ipv6Addr,
    destination: Ipv6Addr,
    message: &mut [u8],
) {
    const CHECKSUM_OFFSET: usize = 2;
    /// Receivers drop neighbour discovery with any other hop limit (RFC 4861 §7.1.2).
    const HOP_LIMIT: u8 = 255;

    let checksum = icmpv6_checksum(source, destination, message);
    message[CHECKSUM_OFFSET..][..2].copy_from_slice(&checksum.to_ne_bytes());

    put_ethernet(&mut out, multicast_mac(destination), source_mac, ETHERTYPE_IPV6);
    out.put_u32(IPV6_FIRST_WORD);
    out.put_u16(message.len() as u16);
    out.put_slice(&[ICMPV6, HOP_LIMIT]);
    out.put_slice(&source.octets());
    out.put_slice(&destination.octets());
    out.put_slice(message);
}

/// Wraps an IP packet in an Ethernet frame.
pub(crate) fn ethernet(source: Mac, destination: Mac, v4: bool, packet: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    put_ethernet(&mut frame, destination, source, if v4 { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 });
    frame.put_slice(packet);
    frame
}

/// Builds an IPv4 packet that must not be fragmented (RFC 791 §3.1), or an IPv6 packet (RFC 8200 §3). `from` and `to`
/// must have the same IP version.
pub(crate) fn ip(from: IpAddr, to: IpAddr, protocol: u8, ttl: u8, payload: &[u8]) -> Vec<u8> {
    const DONT_FRAGMENT: u8 = 0x40;
    const IPV4_HEADER_LEN: u16 = 20;

    let addresses = [octets(from), octets(to)].concat();

    // In both versions the addresses end the header, so this has only the fields before them.
    let mut header = Vec::new();
    if to.is_ipv4() {
        // Version 4, and a header of five words.
        header.put_u16(0x4500);
        header.put_u16(IPV4_HEADER_LEN + payload.len() as u16);
        // The identification and the fragment offset are zero.
        header.put_slice(&[0, 0, DONT_FRAGMENT, 0, ttl, protocol]);
        header.put_u16_ne(internet_checksum(&[&header, &addresses]));
    } else {
        header.put_u32(IPV6_FIRST_WORD);
        header.put_u16(payload.len() as u16);
        header.put_slice(&[protocol, ttl]);
    }
    [&header, &addresses, payload].concat()
}

/// Builds a UDP datagram (RFC 768).
pub(crate) fn udp(from: SocketAddr, to: SocketAddr, payload: &[u8]) -> Vec<u8> {
    const HEADER_LEN: u16 = 8;

    let length = HEADER_LEN + payload.len() as u16;
    let header = [from.port(), to.port(), length].map(u16::to_be_bytes).concat();

    let sum = internet_checksum(&[&pseudo_header(from, to, UDP, length), &header, payload]);
    // `checksum::udp` avoids the value 0, which would mean that there is no checksum.
    [&header[..], &checksum::udp(sum).to_ne_bytes(), payload].concat()
}

#[derive(Clone, Copy)]
pub(crate) struct TcpHeader {
    pub(crate) sequence: u32,
    pub(crate) acknowledgement: u32,
    pub(crate) flags: u8,
}

/// Builds a TCP segment without options or data.
pub(crate) fn tcp(from: SocketAddr, to: SocketAddr, sequence: u32, flags: u8) -> Vec<u8> {
    tcp_with_data(from, to, TcpHeader { sequence, acknowledgement: 0, flags }, &[])
}

/// Builds a TCP segment without options (RFC 9293 §3.1).
pub(crate) fn tcp_with_data(
    from: SocketAddr,
    to: SocketAddr,
    header: TcpHeader,
    data: &[u8],
) -> Vec<u8> {
    const HEADER_WORDS: u8 = 5;

    let mut segment = [from.port(), to.port()].map(u16::to_be_bytes).concat();
    segment.put_u32(header.sequence);
    segment.put_u32(header.acknowledgement);
    // The header's length, the flags, and the largest window.
    segment.put_slice(&[HEADER_WORDS << 4, header.flags, 0xff, 0xff]);

    let length = u16::from(HEADER_WORDS) * 4 + data.len() as u16;
    let sum = internet_checksum(&[&pseudo_header(from, to, TCP, length), &segment, data]);
    segment.put_u16_ne(sum);

    let urgent_pointer = 0;
    segment.put_u16(urgent_pointer);
    segment.put_slice(data);
    segment
}

/// The fields of the IP header that the TCP and UDP checksums also cover.
fn pseudo_header(from: SocketAddr, to: SocketAddr, protocol: u8, length: u16) -> Vec<u8> {
    [&octets(from.ip())[..], &octets(to.ip()), &[0, protocol], &length.to_be_bytes()].concat()
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

fn put_ethernet(out: &mut impl BufMut, destination: Mac, source: Mac, ethertype: u16) {
    out.put_slice(&destination.0);
    out.put_slice(&source.0);
    out.put_u16(ethertype);
}

/// The MAC address of an IPv6 multicast group (RFC 2464 §7).
fn multicast_mac(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    Mac([0x33, 0x33, a, b, c, d])
}

/// The checksum over the pseudo-header and message, in network byte order (RFC 4443 §2.3, RFC 8200 §8.1).
fn icmpv6_checksum(source: Ipv6Addr, destination: Ipv6Addr, message: &[u8]) -> u16 {
    let pseudo = [[0, 0, 0, message.len() as u8], [0, 0, 0, ICMPV6]].concat();
    internet_checksum(&[&source.octets(), &destination.octets(), &pseudo, message])
}

/// The RFC 1071 checksum, in network byte order. Only the last part may have an odd length.
pub(crate) fn internet_checksum(parts: &[&[u8]]) -> u16 {
    let pairs = parts.iter().flat_map(|part| part.chunks(2));
    let words = pairs.map(|pair| u16::from_ne_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    words.fold(Sum::default(), |sum, word| sum.add(word.into())).checksum()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = Mac([0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee]);

    /// The kernel delivers a datagram only if its lengths and checksums are right.
    #[test]
    #[ignore = "needs root"]
    fn the_kernel_accepts_udp_frames() {
        use crate::linux::{PacketSocket, Wire as _};
        use crate::testing::namespace;
        namespace::in_namespace(|| async {
            namespace::ip(&format!("link add e0 index 70 type veth peer name e1 address {MAC}"));
            namespace::ip("link set e1 up");
            namespace::ip("link set e0 up");
            namespace::ip("address add 10.0.0.1/24 dev e1");
            namespace::ip("address add fd00::1/64 dev e1 nodad");
            for ends in [["10.0.0.2:7", "10.0.0.1:9"], ["[fd00::2]:7", "[fd00::1]:9"]] {
                let [from, to]: [SocketAddr; 2] = ends.map(|it| it.parse().unwrap());
                let socket = std::net::UdpSocket::bind(to).unwrap();
                socket.set_read_timeout(Some(std::time::Duration::from_millis(100))).unwrap();
                let packet = ip(from.ip(), to.ip(), UDP, 64, &udp(from, to, b"odd"));
                let frame = ethernet(Mac([2; 6]), MAC, to.is_ipv4(), &packet);
                // Retry until the new link is up.
                let received = (0..50).find_map(|_| {
                    let _ = PacketSocket::open().unwrap().send(70, &frame);
                    socket.recv_from(&mut [0; 8]).ok()
                });
                assert_eq!(received, Some((3, from)));
            }
        });
    }

    /// The expected bytes follow RFC 826, RFC 5227 and RFC 5944.
    #[test]
    fn arp_frames_have_the_expected_encoding() {
        let vip = Ipv4Addr::new(192, 0, 2, 10);
        #[rustfmt::skip]
        let table: [(&str, [u8; 60], &[u8]); 2] = [
            ("request", arp_request(MAC, vip), &[
                0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee, 0x08, 0x06,
                0, 1, 8, 0, 6, 4, 0, 1,
                0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee, 192, 0, 2, 10,
                0, 0, 0, 0, 0, 0, 192, 0, 2, 10,
            ]),
            ("reply", arp_reply(MAC, vip), &[
                0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee, 0x08, 0x06,
                0, 1, 8, 0, 6, 4, 0, 2,
                0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee, 192, 0, 2, 10,
                0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee, 192, 0, 2, 10,
            ]),
        ];
        for (form, frame, expected) in table {
            assert_eq!(frame[..42], *expected, "{form}");
            assert_eq!(frame[42..], [0; 18], "{form}: padding");
        }
    }

    #[test]
    fn a_neighbour_advertisement_has_the_expected_encoding() {
        let frame = neighbour_advertisement(MAC, "2001:db8::10".parse().unwrap());
        #[rustfmt::skip]
        let expected: [u8; 86] = [
            0x33, 0x33, 0, 0, 0, 1, 0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee, 0x86, 0xdd,
            0x60, 0, 0, 0, 0, 32, 58, 255,
            0x20, 0x01, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x10,
            0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1,
            136, 0, frame[56], frame[57], 0x20, 0, 0, 0,
            0x20, 0x01, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x10,
            2, 1, 0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee,
        ];
        assert_eq!(frame, expected);
    }

    #[test]
    fn a_probe_names_no_sender() {
        let frame = probe(MAC, [192, 0, 2, 10].into());
        assert_eq!(
            frame[20..42],
            [0, 1, 0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 192, 0, 2, 10,]
        );
        let frame = probe(MAC, "2001:db8::1:2345".parse().unwrap());
        #[rustfmt::skip]
        let expected: [u8; 78] = [
            0x33, 0x33, 0xff, 1, 0x23, 0x45, 0x02, 0xaa, 0xbb, 0xcc, 0xdd, 0xee, 0x86, 0xdd,
            0x60, 0, 0, 0, 0, 24, 58, 255,
            0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
            0xff, 0x02, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, 1, 0x23, 0x45,
            135, 0, frame[56], frame[57], 0, 0, 0, 0,
            0x20, 0x01, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0x23, 0x45,
        ];
        assert_eq!(frame, expected);
    }

    #[test]
    fn claims_are_parsed_from_arp_and_advertisements() {
        let mac = Mac([2, 0, 0, 0, 0, 7]);
        let (v4, v6): (Ipv4Addr, Ipv6Addr) = ([10, 0, 0, 100].into(), "fd00::100".parse().unwrap());
        assert_eq!(claim(&arp_reply(mac, v4)), Some((v4.into(), mac)));
        assert_eq!(claim(&neighbour_advertisement(mac, v6)), Some((v6.into(), mac)));
        // A probe claims no address.
        assert_eq!(claim(&probe(mac, v6.into())), None);
        let asked = claim(&probe(mac, v4.into())).map(|(address, _)| address);
        assert_eq!(asked, Some(IpAddr::from([0, 0, 0, 0])));
        assert_eq!(claim(&[0; 20]), None);
    }

    proptest::proptest! {
        /// The pseudo-header and message must sum to all ones (RFC 1071).
        #[test]
        fn the_icmpv6_checksum_is_valid(mac: [u8; 6], vip: u128) {
            let frame = neighbour_advertisement(Mac(mac), Ipv6Addr::from(vip));
            let mut covered = frame[22..54].to_vec();
            covered.extend([0, 0, 0, 32, 0, 0, 0, 58]);
            covered.extend(&frame[54..]);
            let sum = covered.chunks(2).fold(0u64, |sum, pair| {
                sum + u64::from(pair[0]) * 256 + u64::from(pair[1])
            });
            // Any multiple of 0xffff is zero in ones' complement.
            proptest::prop_assert_eq!(sum % 0xffff, 0);
        }
    }

    #[test]
    fn an_announcement_takes_both_arp_forms_or_one_advertisement() {
        let operations = |address: &str| -> Vec<u8> {
            announcement(MAC, address.parse().unwrap())
                .iter()
                .map(|frame| if frame[12..14] == [8, 6] { frame[21] } else { frame[54] })
                .collect()
        };
        assert_eq!(operations("192.0.2.10"), [1, 2]);
        assert_eq!(operations("2001:db8::10"), [136]);
    }
}
