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
        found.extend(findings_for_vip(servers_of_vip, &listeners));
    }
    Ok(found)
}

/// Collects the findings of all `servers` at one VIP. `listeners` are the addresses of this host's listening sockets.
///
/// A server that listens at every address may not be meant for the VIP's clients. Its finding is therefore only a note,
/// unless all servers at the VIP are blocked.
fn findings_for_vip(
    servers: &[(SocketAddr, Option<Condition>)],
    listeners: &BTreeSet<SocketAddr>,
) -> Vec<Condition> {
    let are_all_blocked = servers.iter().all(|(_, finding)| finding.is_some());

    let mut found = Vec::new();
    for (address, finding) in servers {
        let Some(finding) = finding else { continue };
        let is_bound_to_vip = listeners.contains(address);
        let affects_clients = are_all_blocked || is_bound_to_vip;
        let severity = if affects_clients { finding.severity } else { Severity::Note };
        found.push(Condition { severity, ..finding.clone() });
    }
    found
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
    // Frontends are sorted by address, port and protocol, so this is the lowest key that the VIP can have.
    let lowest_key = (vip, 0, Protocol::Tcp);
    let next_frontend = inputs.frontends.starting_at(&lowest_key).next();
    let has_frontend = next_frontend.is_some_and(|((address, ..), _)| *address == vip);
    config.vips.get(&vip).is_some_and(|vip| !vip.of_service) && !has_frontend
}

/// The TCP ports at which this host's servers listen for `vip`: that of the configured local server, or else those of
/// all `listeners` except the agent's own.
fn server_ports(config: &Config, listeners: &BTreeSet<SocketAddr>, vip: IpAddr) -> BTreeSet<u16> {
    if let Some((server, _health_check)) = &config.local_server {
        return [server.port()].into();
    }

    let agent_ports = [
        Some(config.local_peer.port),
        config.prometheus_server.map(|address| address.port()),
        config.health_check_port,
    ];

    let mut ports = BTreeSet::new();
    for listener in listeners {
        if accepts_connections_to(listener.ip(), vip)
            && !agent_ports.contains(&Some(listener.port()))
        {
            ports.insert(listener.port());
        }
    }
    ports
}

/// Whether a socket that is bound to `bound` accepts connections to `vip`.
fn accepts_connections_to(bound: IpAddr, vip: IpAddr) -> bool {
    // The wildcard `0.0.0.0` covers only IPv4, while `::` is taken to cover both IP versions.
    let covers_ip_version = vip.is_ipv4() || bound.is_ipv6();
    bound == vip || (bound.is_unspecified() && covers_ip_version)
}
