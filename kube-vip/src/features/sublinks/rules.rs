//! nftables rules that keep the kernel's IPv6 stack quiet on sublinks.
//!
//! Any frame from a former owner's macvlan would move its MAC address back to that switch port. The fence covers ARP
//! and neighbour discovery; these rules drop the rest, chiefly MLD reports. They also drop router advertisements, which
//! would route the node's own traffic through a Service's link: `accept_ra` cannot be set by netlink.

use crate::config::LinkGroups;
use crate::linux::netfilter::Expression::{Do, Load, Segment};
use crate::linux::netfilter::{
    Batch, Comparison, Expression, Family, Filter, Hook, Meta, NetfilterError, Register, Table,
    Verdict,
};

const ICMPV6: [u8; 1] = [58];
const ROUTER_ADVERTISEMENT: [u8; 1] = [134];
const NEIGHBOUR_SOLICITATION: [u8; 1] = [135];
const NEIGHBOUR_ADVERTISEMENT: [u8; 1] = [136];

fn table_name(instance: &str) -> String {
    format!("kube-vip-{instance}.links")
}

/// Creates, unless it exists, the nftables table that keeps IPv6 quiet on this instance's macvlan and VLAN links.
///
/// It drops incoming router advertisements, which would route the node's own traffic through such a link. It also drops
/// a macvlan's output. Its MAC address moves between hosts, and any frame from a former owner would make the switches
/// send the traffic there. Neighbour discovery is exempt, because other rules already restrict that to the VIP's owner.
pub(super) fn ensure(instance: &str, groups: LinkGroups) -> Result<(), NetfilterError> {
    let filter = Filter::open()?;
    let table = Table { family: Family::Ipv6, name: &table_name(instance) };
    if filter.has(table)? {
        return Ok(());
    }

    let mut batch = Batch::new();
    let is_owned_by_socket = false;
    batch.add_table(table, is_owned_by_socket);
    batch.add_chain(table, "input", Some(Hook::Input));
    batch.add_chain(table, "output", Some(Hook::Ipv6Output));

    // The links are recognised by their link group.
    let macvlan_group = groups.macvlan.to_ne_bytes();
    let vlan_group = groups.vlan.to_ne_bytes();

    for group in [&macvlan_group, &vlan_group] {
        let arrives_on_link = [Load(Meta::InputGroup, Register::One), equals(group)];
        let rule = icmp_rule(arrives_on_link, &ROUTER_ADVERTISEMENT, Verdict::Drop);
        batch.add_rule(table, "input", &rule);
    }

    let leaves_by_macvlan = [Load(Meta::OutputGroup, Register::One), equals(&macvlan_group)];
    for icmp_type in [&NEIGHBOUR_SOLICITATION, &NEIGHBOUR_ADVERTISEMENT] {
        let rule = icmp_rule(leaves_by_macvlan, icmp_type, Verdict::Accept);
        batch.add_rule(table, "output", &rule);
    }
    let drop_other_output = [&leaves_by_macvlan[..], &[Do(Verdict::Drop)]].concat();
    batch.add_rule(table, "output", &drop_other_output);

    filter.change(batch)
}

/// Builds an nftables rule that applies `verdict` to the ICMPv6 messages of one type on the links that `link_match`
/// selects.
fn icmp_rule<'a>(
    link_match: [Expression<'a>; 2],
    icmp_type: &'a [u8],
    verdict: Verdict<'a>,
) -> Vec<Expression<'a>> {
    let load_icmp_type = Segment { offset: 0, length: 1, to: Register::One };

    let mut rule = link_match.to_vec();
    rule.extend([Load(Meta::Transport, Register::One), equals(&ICMPV6)]);
    rule.extend([load_icmp_type, equals(icmp_type)]);
    rule.push(Do(verdict));
    rule
}

fn equals(value: &[u8]) -> Expression<'_> {
    Expression::Compare(Register::One, Comparison::Equal, value)
}

/// Deletes this instance's nftables table for macvlan and VLAN links, if it exists.
///
/// There is only an IPv6 table, because its rules only silence the kernel's IPv6 stack.
pub(super) fn remove(instance: &str) -> Result<(), NetfilterError> {
    let table = Table { family: Family::Ipv6, name: &table_name(instance) };
    // A kernel without nftables has nothing to remove.
    let Ok(filter) = Filter::open() else { return Ok(()) };
    if !filter.has(table).unwrap_or(false) {
        return Ok(());
    }

    let mut batch = Batch::new();
    batch.delete_table(table);
    filter.change(batch)
}
