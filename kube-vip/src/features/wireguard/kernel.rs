//! Configures the kernel's WireGuard by generic netlink.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use ipnet::IpNet;
use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
    ParseableParametrized,
};
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily as Family, WireguardAllowedIp, WireguardAllowedIpAttr as Allowed,
    WireguardAttribute as Device, WireguardCmd, WireguardDeviceFlags, WireguardMessage,
    WireguardPeer, WireguardPeerAttribute as Peer,
};
use rtnetlink::sys::{Socket, SocketAddr};

use super::device::PeerStats;
use crate::config::{Tunnel, TunnelKey, TunnelOptions};

/// Replaces the private key, listen port and peer of the kernel's WireGuard device `index` with those of `tunnel`. If
/// that is `None`, they are erased.
pub(super) fn configure(
    index: u32,
    tunnel: Option<&(Arc<Tunnel>, TunnelOptions)>,
) -> io::Result<()> {
    // A key of zeros erases the device's key.
    let mut private_key = [0; 32];
    let mut listen_port = 0;
    let mut peers = Vec::new();
    if let Some((tunnel, options)) = tunnel {
        private_key = tunnel.private_key.0;
        listen_port = tunnel.listen_port;
        peers.push(peer_attributes(tunnel, options));
    }

    let attributes = vec![
        Device::IfIndex(index),
        Device::Flags(WireguardDeviceFlags::ReplacePeers),
        Device::Fwmark(Tunnel::MARK),
        Device::PrivateKey(private_key),
        Device::ListenPort(listen_port),
        Device::Peers(peers),
    ];
    request(WireguardCmd::SetDevice, attributes, NLM_F_ACK).map(drop)
}

/// Sets the private `key` of the kernel's WireGuard device `index`, and the `keepalive` interval of its `peer` in
/// seconds. The other settings stay.
pub(super) fn set_key(
    index: u32,
    key: TunnelKey,
    peer: TunnelKey,
    keepalive: u16,
) -> io::Result<()> {
    let peer = WireguardPeer(vec![Peer::PublicKey(peer.0), Peer::PersistentKeepalive(keepalive)]);
    let attributes =
        vec![Device::IfIndex(index), Device::PrivateKey(key.0), Device::Peers(vec![peer])];
    request(WireguardCmd::SetDevice, attributes, NLM_F_ACK).map(drop)
}

/// The netlink attributes that describe a tunnel's peer.
fn peer_attributes(tunnel: &Tunnel, options: &TunnelOptions) -> WireguardPeer {
    let mut attributes = vec![
        Peer::PublicKey(tunnel.peer_public_key.0),
        Peer::PersistentKeepalive(options.keepalive),
        Peer::AllowedIps(tunnel.allowed_ips.iter().map(allowed_ip).collect()),
    ];
    if let Some(endpoint) = tunnel.endpoint {
        attributes.push(Peer::Endpoint(endpoint));
    }
    if let Some(TunnelKey(key)) = options.preshared_key {
        attributes.push(Peer::PresharedKey(key));
    }
    WireguardPeer(attributes)
}

fn allowed_ip(network: &IpNet) -> WireguardAllowedIp {
    WireguardAllowedIp(vec![
        Allowed::Family(if network.addr().is_ipv4() { Family::Ipv4 } else { Family::Ipv6 }),
        Allowed::IpAddr(network.addr()),
        Allowed::Cidr(network.prefix_len()),
    ])
}

/// Reads the handshake time and byte counters of the peer of the kernel's WireGuard device `index`. Returns `None` if
/// it has no peer.
pub(super) fn stats(index: u32) -> io::Result<Option<PeerStats>> {
    let reply = request(WireguardCmd::GetDevice, vec![Device::IfIndex(index)], NLM_F_DUMP)?;
    let peer = reply.iter().find_map(|attribute| match attribute {
        Device::Peers(peers) => peers.first(),
        _ => None,
    });
    let Some(WireguardPeer(attributes)) = peer else { return Ok(None) };

    let mut stats = PeerStats::default();
    for attribute in attributes {
        match attribute {
            Peer::LastHandshake(time) => stats.handshake = time.seconds.try_into().unwrap_or(0),
            Peer::RxBytes(bytes) => stats.received = *bytes,
            Peer::TxBytes(bytes) => stats.sent = *bytes,
            _ => {}
        }
    }
    Ok(Some(stats))
}

/// Sends a WireGuard command to the kernel over generic netlink, and returns the attributes of the reply, if any.
fn request(cmd: WireguardCmd, attributes: Vec<Device>, flags: u16) -> io::Result<Vec<Device>> {
    let socket = Socket::new(libc::NETLINK_GENERIC)?;
    let kernel_address = SocketAddr::new(0, 0);
    socket.connect(&kernel_address)?;

    let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
    message.set_resolved_family_id(family_id(&socket)?);

    let reply = exchange(&socket, message, flags)?;
    Ok(reply.map(|reply| reply.attributes).unwrap_or_default())
}

/// Asks the kernel for the numeric ID of WireGuard's generic netlink family.
fn family_id(socket: &Socket) -> io::Result<u16> {
    let nlas = vec![GenlCtrlAttrs::FamilyName(WireguardMessage::family_name().to_owned())];
    let query = GenlMessage::from_payload(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas });
    let reply = exchange(socket, query, 0)?.ok_or(io::ErrorKind::Unsupported)?;

    for attribute in reply.nlas {
        if let GenlCtrlAttrs::FamilyId(id) = attribute {
            return Ok(id);
        }
    }
    Err(io::ErrorKind::Unsupported.into())
}

/// Sends a generic netlink request, and returns the first reply, or `None` if that is only an acknowledgement. The
/// later parts of a dump are not read, since they only continue a WireGuard peer's list of allowed IPs.
fn exchange<F>(socket: &Socket, message: GenlMessage<F>, flags: u16) -> io::Result<Option<F>>
where
    F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + Debug,
{
    let mut request = NetlinkMessage::from(message);
    request.header.flags = NLM_F_REQUEST | flags;
    request.finalize();

    let mut bytes = vec![0; request.buffer_len()];
    request.serialize(&mut bytes);
    socket.send(&bytes, 0)?;

    let (bytes, _) = socket.recv_from_full()?;
    // The text of a decoding error is discarded: it may quote the reply, which contains the private key.
    let reply = NetlinkMessage::<GenlMessage<F>>::deserialize(&bytes)
        .map_err(|_| io::ErrorKind::InvalidData)?;
    match reply.payload {
        NetlinkPayload::InnerMessage(message) => Ok(Some(message.payload)),
        // Netlink also uses the error message, without a code, as its acknowledgement.
        NetlinkPayload::Error(error) if error.code.is_some() => Err(error.to_io()),
        _ => Ok(None),
    }
}
