//! Finds the UDP ports whose address has entered a Service's status. The service proxy writes its rules only then,
//! which may be long after the port has appeared. No I/O.

use std::net::SocketAddr;

use kube_vip_kubernetes::services::{Ingress, Service, Services};

/// Returns the UDP ports that are published in `after`, but were not in `before`.
pub(super) fn newly_published_udp_ports(before: &Services, after: &Services) -> Vec<SocketAddr> {
    let mut ports = Vec::new();
    for change in before.changes(after) {
        let Some(new) = change.new else { continue };
        let old_ports = change.old.map(|old| published_udp_ports(old)).unwrap_or_default();

        for port in published_udp_ports(new) {
            if !old_ports.contains(&port) {
                ports.push(port);
            }
        }
    }
    ports
}

fn published_udp_ports(service: &Service) -> Vec<SocketAddr> {
    let mut ports = Vec::new();
    for port in service.ports.iter().filter(|port| port.protocol == "UDP") {
        for address in service.ingress.iter().filter_map(Ingress::address) {
            ports.push(SocketAddr::new(address, port.port));
        }
    }
    ports
}
