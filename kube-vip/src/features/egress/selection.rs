//! The rules that select a Pod's connections by a Service's annotations.

use std::net::IpAddr;

use ipnet::IpNet;

use super::table::{DESTINATION_PORT, Writer, equals, load_transport_bytes, octets};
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
pub(super) fn add_rule_for_other_mac(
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
pub(super) fn add_selection_rules(
    out: &mut Writer<'_>,
    chain: &str,
    service: &EgressService,
    target: &str,
) {
    if let Some(api_server) = service.api_server
        && api_server.is_ipv4() == out.v4
    {
        exempt_original_destination(out, chain, api_server);
    }
    match_networks(out, chain, out.destination(), &service.denied, Verdict::Return);

    // An allowed destination goes straight to `target`, or to a further chain if the Service also restricts the ports.
    let port_chain = &format!("{chain}.ports");
    let when_allowed = Verdict::Goto(if service.ports.is_empty() { target } else { port_chain });
    if service.allowed.is_empty() {
        // Without a list of allowed networks, every destination is allowed.
        out.add_rule(chain, &[Do(when_allowed)]);
    } else {
        match_networks(out, chain, out.destination(), &service.allowed, when_allowed);
    }

    for (protocol, port) in &service.ports {
        let protocol = [*protocol as u8];
        let port = port.to_be_bytes();
        let has_protocol = [Load(Meta::Transport, Register::One), equals(&protocol)];
        let is_to_port = [load_transport_bytes(DESTINATION_PORT, 2), equals(&port)];
        out.add_rule_from_parts(
            port_chain,
            &[&has_protocol, &is_to_port, &[Do(Verdict::Goto(target))]],
        );
    }
}

/// Adds a rule that returns from `chain` if the connection's destination was `address` before any NAT, such as that of
/// the service proxy.
fn exempt_original_destination(out: &mut Writer<'_>, chain: &str, address: IpAddr) {
    let original_destination = if out.v4 {
        ConntrackKey::OriginalDestination4
    } else {
        ConntrackKey::OriginalDestination6
    };
    let load_from_conntrack = Track(original_destination, Register::One);
    out.add_rule(chain, &[load_from_conntrack, equals(&octets(address)), Do(Verdict::Return)]);
}

/// Adds a rule to `chain` for each of the `networks` of the writer's IP family. It applies `verdict` if the address
/// that `load_address` loads lies in that network.
pub(super) fn match_networks(
    out: &mut Writer<'_>,
    chain: &str,
    load_address: Expression<'_>,
    networks: &[IpNet],
    verdict: Verdict<'_>,
) {
    let v4 = out.v4;
    for network in networks.iter().filter(|network| network.addr().is_ipv4() == v4) {
        let mask = octets(network.netmask());
        let address = octets(network.network());
        out.add_rule(
            chain,
            &[load_address, Mask(Register::One, &mask), equals(&address), Do(verdict)],
        );
    }
}
