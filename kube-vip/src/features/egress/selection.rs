//! The rules that select a Pod's connections by a Service's annotations.

use ipnet::IpNet;

use super::table::{DESTINATION_PORT, Writer, equals, octets, transport};
use crate::config::EgressService;
use crate::linux::netfilter::Expression::{Compare, Count, Do, Load, Mask, SourceMac, Track};
use crate::linux::netfilter::{Comparison, ConntrackKey, Expression, Meta, Register, Verdict};
use crate::view::Mac;

/// Adds a rule to `chain` that accepts connections to the cluster's `networks`, so that the later rules do not apply to
/// them. All callers share one chain with the list of networks.
pub(super) fn skip_cluster(out: &mut Writer<'_>, chain: &str, networks: &[IpNet]) {
    const CLUSTER: &str = "cluster";
    if out.declare_chain(CLUSTER) {
        match_networks(out, CLUSTER, out.destination(), networks, Verdict::Accept);
    }
    out.add_rule(chain, &[Do(Verdict::Jump(CLUSTER))]);
}

/// Adds a rule to `chain` that applies `verdict` to Ethernet frames whose source is not the Pod's `mac`. Their sender
/// has reused the Pod's IP address. Nothing is added if the MAC address is unknown.
pub(super) fn match_other_mac(
    out: &mut Writer<'_>,
    chain: &str,
    mac: Option<Mac>,
    verdict: Verdict<'_>,
) {
    if let Some(Mac(mac)) = mac {
        let ethernet = libc::ARPHRD_ETHER.to_ne_bytes();
        let is_ethernet = [Load(Meta::InputType, Register::One), equals(&ethernet)];
        let is_other =
            [SourceMac(Register::One), Compare(Register::One, Comparison::Different, &mac)];
        out.add_rule_from_parts(chain, &[&is_ethernet, &is_other, &[Count, Do(verdict)]]);
    }
}

/// Writes the rules of `chain` that send a connection to the chain `target` if the Service's annotations select its
/// destination. Other connections return to the calling chain.
pub(super) fn select(out: &mut Writer<'_>, chain: &str, service: &EgressService, target: &str) {
    // The API server is exempt. It is matched by the destination before the service proxy's NAT.
    if let Some(server) = service.api_server.filter(|address| address.is_ipv4() == out.v4) {
        let original_destination =
            if out.v4 { ConntrackKey::Target4 } else { ConntrackKey::Target6 };
        out.add_rule(
            chain,
            &[
                Track(original_destination, Register::One),
                equals(&octets(server)),
                Do(Verdict::Return),
            ],
        );
    }
    match_networks(out, chain, out.destination(), &service.denied, Verdict::Return);

    // An allowed destination goes straight to `target`, or to a further chain if the Service also restricts the ports.
    // Without a list of allowed networks, every destination is allowed.
    let port_chain = &format!("{chain}.ports");
    let next = Verdict::Goto(if service.ports.is_empty() { target } else { port_chain });
    match_networks(out, chain, out.destination(), &service.allowed, next);
    if service.allowed.is_empty() {
        out.add_rule(chain, &[Do(next)]);
    }

    for (protocol, port) in &service.ports {
        let protocol = [*protocol as u8];
        let port = port.to_be_bytes();
        let matches = [
            Load(Meta::Transport, Register::One),
            equals(&protocol),
            transport(DESTINATION_PORT, 2),
            equals(&port),
        ];
        out.add_rule_from_parts(port_chain, &[&matches, &[Do(Verdict::Goto(target))]]);
    }
}

/// Adds a rule to `chain` for each of the `networks` of the writer's IP family. It applies `verdict` if the address
/// that `field` loads lies in that network.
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
        out.add_rule(chain, &[field, Mask(Register::One, &mask), equals(&address), Do(verdict)]);
    }
}
