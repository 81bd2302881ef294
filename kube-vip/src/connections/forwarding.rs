//! Reads whether the kernel forwards packets from the uplinks to Pods.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use super::{Backend, Fault, Inputs, Port, Route};

/// The address from which this host would send to `address`; `None` without a route.
///
/// Connecting a UDP socket makes the kernel pick a route and a source address, without sending anything.
pub(super) fn source_for(address: IpAddr) -> Option<IpAddr> {
    const DISCARD_PORT: u16 = 9;
    let socket = UdpSocket::bind(unspecified(address)).ok()?;
    socket.connect((address, DISCARD_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

pub(super) fn has_route(address: IpAddr) -> bool {
    source_for(address).is_some()
}

/// Whether `address` belongs to this host. The kernel picks a destination as its own source only in that case.
pub(super) fn is_own_address(address: IpAddr) -> bool {
    source_for(address) == Some(address)
}

pub(super) fn unspecified(family: IpAddr) -> SocketAddr {
    match family {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Whether a backend is a Pod on this host with a network namespace of its own, so that the kernel must forward its
/// packets.
pub(super) fn is_forwarded(backend: &Backend) -> bool {
    let is_local_pod =
        backend.is_pod && matches!(backend.route, Route::Local | Route::LocalViaNetfilter);
    // A Pod with `hostNetwork` has one of the host's addresses.
    is_local_pod && !is_own_address(backend.address.ip())
}

/// Returns a fault that names the sysctl to enable, if IP forwarding is off for packets that arrive on the interface of
/// `vip`.
pub(super) fn sysctl_fault(inputs: &Inputs, vip: IpAddr) -> Option<Fault> {
    let interface = inputs.config.interface_of(&vip).unwrap_or(&inputs.config.interface);
    let sysctl = match vip {
        IpAddr::V4(_) => disabled_ipv4_sysctl(interface),
        IpAddr::V6(_) => disabled_ipv6_sysctl(interface),
    };
    sysctl.map(Fault::NotForwarding)
}

/// Returns the sysctl to set to 1 if IPv4 forwarding is off on `interface`: the global one if that is off too, and
/// otherwise the interface's own. Returns `None` if forwarding is on or a sysctl cannot be read.
fn disabled_ipv4_sysctl(interface: &str) -> Option<String> {
    if is_enabled(&format!("ipv4/conf/{interface}/forwarding"))? {
        None
    } else if is_enabled("ipv4/ip_forward")? {
        Some(format!("net/ipv4/conf/{interface}/forwarding"))
    } else {
        Some("net.ipv4.ip_forward".to_owned())
    }
}

/// Returns the sysctl to set to 1 if IPv6 forwarding is off on `interface`. Returns `None` if forwarding is on or the
/// global sysctl cannot be read.
fn disabled_ipv6_sysctl(interface: &str) -> Option<String> {
    if is_enabled("ipv6/conf/all/forwarding")? {
        return None;
    }
    // Linux 6.17 has added this sysctl.
    if is_enabled(&format!("ipv6/conf/{interface}/force_forwarding")) == Some(true) {
        return None;
    }
    Some("net.ipv6.conf.all.forwarding".to_owned())
}

/// Reads a boolean sysctl below `net`. `None` if it cannot be read.
fn is_enabled(path: &str) -> Option<bool> {
    let text = std::fs::read_to_string(format!("/proc/sys/net/{path}")).ok()?;
    Some(text.trim() != "0")
}

/// If IP forwarding is off for the VIPs of all Services, returns the fault of the first VIP, which names the sysctl.
pub(super) fn sysctl_fault_of_all_vips(inputs: &Inputs) -> Option<Fault> {
    let mut checked_groups = Vec::new();
    let mut first_fault = None;
    for (vip, ..) in inputs.ports.keys() {
        // VIPs with the same IP version and interface depend on the same sysctls, which are read only once.
        let group = (vip.is_ipv4(), inputs.config.interface_of(vip));
        if checked_groups.contains(&group) {
            continue;
        }
        checked_groups.push(group);

        // If forwarding is on for this VIP, the function returns `None` here.
        let fault = sysctl_fault(inputs, *vip)?;
        first_fault.get_or_insert(fault);
    }
    first_fault
}

/// The Pods that this host can reach only if its kernel forwards packets, each with its frontend.
pub(super) fn forwarded_pods(inputs: &Inputs) -> impl Iterator<Item = (Port, Backend)> {
    inputs
        .all_ports()
        .flat_map(move |port| forwarded_pods_of(inputs, port).map(move |pod| (port, pod)))
}

/// The Pods of one frontend that this host can reach only if its kernel forwards packets.
///
/// These are the local Pods outside the host's network namespace. For a port that is left to the service proxy, they
/// also include the Pods on other nodes, to which this host forwards whenever it owns the VIP.
fn forwarded_pods_of(inputs: &Inputs, port: Port) -> impl Iterator<Item = Backend> {
    let backends = inputs.backends(port);
    // The service proxy appears as a backend at the frontend's own address.
    let is_left_to_proxy = inputs.has_service_proxy && backends.contains_key(&port.address());

    backends.into_values().filter(move |backend| {
        let is_remote = backend.route == Route::Peer;
        (is_left_to_proxy && is_remote) || is_forwarded(backend)
    })
}
