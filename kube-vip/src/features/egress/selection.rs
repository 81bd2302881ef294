//! The rules that select a Pod's connections by a Service's annotations.

use ipnet::IpNet;

use super::table::{DESTINATION_PORT, Writer, equals, octets, transport};
use crate::config::EgressService;
use crate::linux::netfilter::Expression::{Compare, Count, Do, Load, Mask, SourceMac, Track};
use crate::linux::netfilter::Register::One;
use crate::linux::netfilter::{Comparison, ConntrackKey, Expression, Meta, Verdict};
use crate::view::Mac;

/// Accepts connections to destinations in the cluster.
pub(super) fn skip_cluster(out: &mut Writer<'_>, chain: &str, networks: &[IpNet]) {
    const CLUSTER: &str = "cluster";
    if out.declare(CLUSTER) {
        match_networks(out, CLUSTER, out.destination(), networks, Verdict::Accept);
    }
    out.add(chain, &[Do(Verdict::Jump(CLUSTER))]);
}

/// Gives `verdict` to frames from another MAC address than the Pod's `mac`: their sender has reused its IP address.
pub(super) fn match_other_mac(
    out: &mut Writer<'_>,
    chain: &str,
    mac: Option<Mac>,
    verdict: Verdict<'_>,
) {
    if let Some(Mac(mac)) = mac {
        let ethernet = libc::ARPHRD_ETHER.to_ne_bytes();
        let is_ethernet = [Load(Meta::InputType, One), equals(&ethernet)];
        let is_other = [SourceMac(One), Compare(One, Comparison::Different, &mac)];
        out.join(chain, &[&is_ethernet, &is_other, &[Count, Do(verdict)]]);
    }
}

/// Sends the selected connections to the chain `target`, and returns for the others.
pub(super) fn select(out: &mut Writer<'_>, chain: &str, service: &EgressService, target: &str) {
    // The API server is exempt. It is matched by the destination before the service proxy's NAT.
    if let Some(server) = service.api_server.filter(|address| address.is_ipv4() == out.v4) {
        let original = if out.v4 { ConntrackKey::Target4 } else { ConntrackKey::Target6 };
        out.add(chain, &[Track(original, One), equals(&octets(server)), Do(Verdict::Return)]);
    }
    match_networks(out, chain, out.destination(), &service.denied, Verdict::Return);

    let ports = &format!("{chain}.ports");
    let next = Verdict::Goto(if service.ports.is_empty() { target } else { ports });
    match_networks(out, chain, out.destination(), &service.allowed, next);
    if service.allowed.is_empty() {
        out.add(chain, &[Do(next)]);
    }

    for (protocol, port) in &service.ports {
        let protocol = [*protocol as u8];
        let port = port.to_be_bytes();
        let matches = [
            Load(Meta::Transport, One),
            equals(&protocol),
            transport(DESTINATION_PORT, 2),
            equals(&port),
        ];
        out.join(ports, &[&matches, &[Do(Verdict::Goto(target))]]);
    }
}

pub(super) fn match_networks(
    out: &mut Writer<'_>,
    chain: &str,
    field: Expression<'_>,
    networks: &[IpNet],
    verdict: Verdict<'_>,
) {
    let v4 = out.v4;
    for network in networks.iter().filter(|network| network.addr().is_ipv4() == v4) {
        let [mask, address] = [network.netmask(), network.network()].map(octets);
        out.add(chain, &[field, Mask(One, &mask), equals(&address), Do(verdict)]);
    }
}
