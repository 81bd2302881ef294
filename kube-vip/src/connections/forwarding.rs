//! Reads whether the kernel forwards packets from the uplinks to Pods.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use super::{Backend, Fault, Inputs, Port, Route};

/// The address from which this host would send to `address`; `None` without a route.
pub(super) fn source_for(address: IpAddr) -> Option<IpAddr> {
    const DISCARD: u16 = 9;
    let socket = UdpSocket::bind(unspecified(address)).ok()?;
    socket.connect((address, DISCARD)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

pub(super) fn has_route(address: IpAddr) -> bool {
    source_for(address).is_some()
}

pub(super) fn unspecified(family: IpAddr) -> SocketAddr {
    match family {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        IpAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// Whether a backend is on this host, but in another network namespace.
pub(super) fn is_forwarded(backend: &Backend) -> bool {
    let address = backend.address.ip();
    backend.is_pod
        && matches!(backend.route, Route::Local | Route::Translated)
        && source_for(address) != Some(address)
}

/// The sysctl that keeps a VIP's packets from being forwarded.
pub(super) fn disabled(inputs: &Inputs, vip: IpAddr) -> Option<Fault> {
    let name = inputs.config.interface_of(&vip).unwrap_or(&inputs.config.interface);
    let sysctl = match vip {
        IpAddr::V4(_) => disabled_ipv4_sysctl(name),
        IpAddr::V6(_) => disabled_ipv6_sysctl(name),
    };
    sysctl.map(Fault::NotForwarding)
}

fn disabled_ipv4_sysctl(interface: &str) -> Option<String> {
    if is_enabled(&format!("ipv4/conf/{interface}/forwarding"))? {
        None
    } else if is_enabled("ipv4/ip_forward")? {
        Some(format!("net/ipv4/conf/{interface}/forwarding"))
    } else {
        Some("net.ipv4.ip_forward".to_owned())
    }
}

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

/// A sysctl that disables forwarding, but only if no Service's VIP is forwarded.
pub(super) fn disabled_for_all(inputs: &Inputs) -> Option<Fault> {
    let mut seen = Vec::new();
    let mut first = None;
    for (vip, ..) in inputs.ports.keys() {
        let group = (vip.is_ipv4(), inputs.config.interface_of(vip));
        if !seen.contains(&group) {
            seen.push(group);
            // One VIP that is forwarded ends the search.
            let fault = disabled(inputs, *vip)?;
            first.get_or_insert(fault);
        }
    }
    first
}

/// The Pods to which this host's kernel forwards, or would as the owner.
pub(super) fn pods(inputs: &Inputs) -> impl Iterator<Item = (Port, Backend)> {
    inputs.all_ports().flat_map(move |port| {
        let backends = inputs.backends(port);
        let has_proxy = inputs.has_service_proxy && backends.contains_key(&port.address());
        let is_proxied = move |backend: &Backend| has_proxy && backend.route == Route::Peer;
        let forwarded = backends
            .into_values()
            .filter(move |backend| is_proxied(backend) || is_forwarded(backend));
        forwarded.map(move |backend| (port, backend))
    })
}
