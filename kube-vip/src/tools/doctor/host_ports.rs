//! Checks that clients reach this host's own servers at a VIP that is not balanced.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::Subject;
use super::network::MAX_TARGETS;
use crate::config::Protocol;
use crate::connections::{Port, trace_servers};
use crate::linux::socket_table::tcp_listeners;
use crate::status::{Condition, Severity};

pub(super) fn check(subject: &Subject) -> anyhow::Result<Vec<Condition>> {
    let Some(running) = &subject.running else { return Ok(Vec::new()) };
    let (config, inputs) = (&subject.config, running.connections.inputs());
    let is_unbalanced = |vip: &&IpAddr| {
        let first = inputs.frontends.starting_at(&(**vip, 0, Protocol::Tcp)).next();
        config.vips.get(vip).is_some_and(|it| !it.of_service)
            && first.is_none_or(|(key, _)| key.0 != **vip)
    };
    let listeners = tcp_listeners();
    let ports_at = |vip: IpAddr| -> BTreeSet<u16> {
        if let Some((server, _)) = &config.local_server {
            return [server.port()].into();
        }
        let covers = |bound: IpAddr| {
            bound == vip || bound.is_unspecified() && (vip.is_ipv4() || bound.is_ipv6())
        };
        let own = [
            Some(config.local_peer.port),
            config.prometheus_server.map(|it| it.port()),
            config.health_check_port,
        ];
        let ports = listeners.iter().filter(|it| covers(it.ip())).map(SocketAddr::port);
        ports.filter(|port| !own.contains(&Some(*port))).collect()
    };
    let vips = running.owned.iter().filter(is_unbalanced);
    let ports =
        vips.flat_map(|vip| ports_at(*vip).into_iter().map(|port| Port::Tcp((*vip, port).into())));
    let ports: Vec<_> = ports.take(MAX_TARGETS).collect();
    let results = trace_servers(&inputs, &subject.links, &ports)?;
    let results: Vec<_> = ports.into_iter().map(Port::address).zip(results).collect();
    let mut found = Vec::new();
    for of_vip in results.chunk_by(|one, next| one.0.ip() == next.0.ip()) {
        let is_unreachable = of_vip.iter().all(|(_, finding)| finding.is_some());
        for (address, finding) in of_vip {
            // A server that listens at every address may not be meant for the VIP's clients.
            let is_selected = is_unreachable || listeners.contains(address);
            let severity = if is_selected { Severity::Error } else { Severity::Note };
            found.extend(
                finding.clone().map(|it| Condition { severity: it.severity.max(severity), ..it }),
            );
        }
    }
    Ok(found)
}
