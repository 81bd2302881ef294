//! Serves clients on devices other than uplinks, such as a second card or a bridge of containers.
//!
//! Only packets for a VIP that this host holds are balanced, since the kernel would refuse those. It routes the others.
//! Direct connections to a local backend are seen too, because their ports may collide with balanced ones.

use aya_ebpf::programs::TcContext;
use kube_vip_common::device::{NO_ETHERNET, SIDE_DEVICE};
use kube_vip_common::filter::BACKENDS;
use kube_vip_common::settings::HAS_SIDE_DEVICES;
use kube_vip_common::vip::{GUARDED, HELD, SERVED, VIRTUAL};
use network_types::eth::EthHdr;

use crate::ethertype;
use crate::family::{Family, Ports, V4, V6, protocol};
use crate::hook::{Hook as _, Tc};
use crate::maps::{self, FILTER, SETTINGS};

/// Whether the balancer also runs on devices other than uplinks, such as a second card or a container bridge. If it
/// does not, packets need no lookup of their device.
#[inline(always)]
pub(crate) fn exists() -> bool {
    SETTINGS.get(0).is_some_and(|settings| settings.flags & HAS_SIDE_DEVICES != 0)
}

/// Whether the balancer may handle a frame from this interface. It always may on an uplink. On a side device, such as a
/// second card or a container bridge, the frame must be for a VIP that is assigned to this host, or for a local
/// backend. The packet is then flagged as coming from such a device.
#[inline(always)]
pub(crate) fn admit(ctx: &TcContext) -> bool {
    let tc = Tc(ctx.skb.skb);
    let flags = maps::device_flags(tc.ifindex());
    if flags & SIDE_DEVICE == 0 {
        return true;
    }
    // A frame for another MAC address, or with a VLAN tag, is left to the kernel.
    if !tc.is_for_host() || tc.has_tag() {
        return false;
    }

    tc.note_side_device();
    let ip_offset = if flags & NO_ETHERNET == 0 { size_of::<EthHdr>() } else { 0 };
    match tc.protocol() {
        ethertype::IPV4 => is_ours::<V4>(ctx, ip_offset),
        ethertype::IPV6 => is_ours::<V6>(ctx, ip_offset),
        _ => false,
    }
}

/// Whether the IP packet at `ip_offset` is for a VIP that this host holds, or directly for a local backend.
#[inline(never)]
fn is_ours<F: Family>(ctx: &TcContext, ip_offset: usize) -> bool {
    let Ok(ip) = ctx.load::<F::Header>(ip_offset) else { return false };
    let destination = F::destination(&ip);
    // This map has all addresses that the programs handle, not only VIPs.
    let Some(address_entry) = maps::vip(&F::address(destination)) else { return false };

    // A `VIRTUAL` address moves between hosts, and is `HELD` while it is assigned to this one.
    if address_entry.flags & VIRTUAL != 0 {
        return address_entry.flags & HELD != 0;
    }
    // Any other address needs the flag `SERVED`, which says that local backends listen on it. It must not have the flag
    // `GUARDED`, which closes all but its balanced ports.
    if address_entry.flags & (SERVED | GUARDED) != SERVED {
        return false;
    }

    let Some(protocol @ (protocol::TCP | protocol::UDP)) = F::protocol_if_no_options(&ip) else {
        return false;
    };
    let Ok([_, destination_port]) = ctx.load::<[u16; 2]>(ip_offset + size_of::<F::Header>()) else {
        return false;
    };
    let ports = Ports { source: 0, destination: u16::from_be(destination_port), protocol };
    is_backend::<F>(destination, ports)
}

/// Whether a local backend has this address and destination port.
///
/// The bitmap of backends has false positives. So the port for peers' probes and the balanced ports are ruled out
/// explicitly, because they must not be opened to devices other than uplinks.
#[inline(always)]
fn is_backend<F: Family>(address: F::Bytes, ports: Ports) -> bool {
    let bit = F::filter_bit(address).with_port(ports.destination);
    if !FILTER.get(BACKENDS).is_some_and(|filter| bit.is_set(filter)) {
        return false;
    }

    let is_probe = SETTINGS.get(0).is_some_and(|settings| settings.probe_port == ports.destination);
    !is_probe && maps::frontend(F::frontend_key(address, ports)).is_none()
}
