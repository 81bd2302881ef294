//! Checks that clients reach this host's own servers at a VIP that is not balanced.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::network::MAX_TARGETS;
use super::{Running, Subject};
use crate::config::{Config, Protocol};
use crate::connections::{Inputs, Port, trace_servers};
use crate::linux::socket_table::tcp_listeners;
use crate::status::{Condition, Severity};

/// Checks the VIPs that this host owns and that have no load balancer, so that clients reach this host's own servers.
/// Traces a connection to each such server, and reports what would stop it.
pub(super) fn check(subject: &Subject) -> anyhow::Result<Vec<Condition>> {
    let Some(running) = &subject.running else { return Ok(Vec::new()) };
    let config = &subject.config;
    let inputs = running.connections.inputs();
    let listeners = tcp_listeners();

    let ports = ports_to_trace(config, running, &inputs, &listeners);
    let findings = trace_servers(&inputs, &subject.links, &ports)?;
    let servers: Vec<_> = ports.into_iter().map(Port::address).zip(findings).collect();

    let mut found = Vec::new();
    for servers_of_vip in servers.chunk_by(|(one, _), (next, _)| one.ip() == next.ip()) {
        let are_all_blocked = servers_of_vip.iter().all(|(_, finding)| finding.is_some());
        for (address, finding) in servers_of_vip {
            let Some(finding) = finding else { continue };

            // A server that listens at every address may not be meant for the VIP's clients.
            let is_bound_to_vip = listeners.contains(address);
            let affects_clients = are_all_blocked || is_bound_to_vip;
            let severity = if affects_clients { finding.severity } else { Severity::Note };
            found.push(Condition { severity, ..finding.clone() });
        }
    }
    Ok(found)
}

/// Up to [`MAX_TARGETS`] server ports at the unbalanced VIPs that this host owns, grouped by VIP.
fn ports_to_trace(
    config: &Config,
    running: &Running,
    inputs: &Inputs,
    listeners: &BTreeSet<SocketAddr>,
) -> Vec<Port> {
    let mut ports = Vec::new();
    for &vip in &running.owned {
        if !is_unbalanced(config, inputs, vip) {
            continue;
        }
        for port in server_ports(config, listeners, vip) {
            ports.push(Port::Tcp((vip, port).into()));
            if ports.len() == MAX_TARGETS {
                return ports;
            }
        }
    }
    ports
}

/// Whether a VIP belongs to no Service and has no frontend.
fn is_unbalanced(config: &Config, inputs: &Inputs, vip: IpAddr) -> bool {
    let first = inputs.frontends.starting_at(&(vip, 0, Protocol::Tcp)).next();
    let has_frontend = first.is_some_and(|((address, ..), _)| *address == vip);
    config.vips.get(&vip).is_some_and(|vip| !vip.of_service) && !has_frontend
}

/// The ports at which this host's servers listen for a VIP, without the agent's own.
fn server_ports(config: &Config, listeners: &BTreeSet<SocketAddr>, vip: IpAddr) -> BTreeSet<u16> {
    if let Some((server, _)) = &config.local_server {
        return [server.port()].into();
    }

    let own = [
        Some(config.local_peer.port),
        config.prometheus_server.map(|address| address.port()),
        config.health_check_port,
    ];
    let ports =
        listeners.iter().filter(|listener| covers(listener.ip(), vip)).map(SocketAddr::port);
    ports.filter(|port| !own.contains(&Some(*port))).collect()
}

/// Whether a socket that is bound to `bound` accepts connections to `vip`.
fn covers(bound: IpAddr, vip: IpAddr) -> bool {
    bound == vip || (bound.is_unspecified() && (vip.is_ipv4() || bound.is_ipv6()))
}
