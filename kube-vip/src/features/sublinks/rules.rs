//! nftables rules that keep the kernel's IPv6 stack quiet on sublinks.
//!
//! Any frame from a former owner's macvlan would move its MAC address back to that switch port. The fence covers ARP
//! and neighbour discovery; these rules drop the rest, chiefly MLD reports. They also drop router advertisements, which
//! would route the node's own traffic through a Service's link: `accept_ra` cannot be set by netlink.

use crate::config::LinkGroups;
use crate::linux::netfilter::{
    Batch, Comparison, Expression, Family, Filter, Hook, Meta, NetfilterError, Register, Table,
    Verdict,
};

const ICMPV6: [u8; 1] = [58];
const ROUTER_ADVERTISEMENT: [u8; 1] = [134];
const NEIGHBOUR_SOLICITATION: [u8; 1] = [135];
const NEIGHBOUR_ADVERTISEMENT: [u8; 1] = [136];

fn name(instance: &str) -> String {
    format!("kube-vip-{instance}.links")
}

/// Creates, unless it exists, the nftables table that keeps IPv6 quiet on this instance's macvlan and VLAN links.
///
/// It drops incoming router advertisements, which would route the node's own traffic through such a link. On macvlans
/// it also drops all output but neighbour discovery, because any frame would attract the MAC address to this host.
pub(super) fn ensure(instance: &str, groups: LinkGroups) -> Result<(), NetfilterError> {
    use Expression::{Do, Load, Segment};

    let filter = Filter::open()?;
    let table = Table { family: Family::Ipv6, name: &name(instance) };
    if filter.has(table)? {
        return Ok(());
    }

    let mut batch = Batch::new();
    batch.add_table(table, false);
    batch.add_chain(table, "input", Some(Hook::Input));
    batch.add_chain(table, "output", Some(Hook::Ipv6Output));

    let macvlan = groups.macvlan.to_ne_bytes();
    let vlan = groups.vlan.to_ne_bytes();
    for (chain, group_field, group, icmp_type, verdict) in [
        ("input", Meta::InputGroup, &macvlan, Some(&ROUTER_ADVERTISEMENT), Verdict::Drop),
        ("input", Meta::InputGroup, &vlan, Some(&ROUTER_ADVERTISEMENT), Verdict::Drop),
        ("output", Meta::OutputGroup, &macvlan, Some(&NEIGHBOUR_SOLICITATION), Verdict::Accept),
        ("output", Meta::OutputGroup, &macvlan, Some(&NEIGHBOUR_ADVERTISEMENT), Verdict::Accept),
        ("output", Meta::OutputGroup, &macvlan, None, Verdict::Drop),
    ] {
        let mut rule = vec![Load(group_field, Register::One), equals(group)];
        if let Some(icmp_type) = icmp_type {
            rule.extend([
                Load(Meta::Transport, Register::One),
                equals(&ICMPV6),
                Segment { offset: 0, length: 1, to: Register::One },
                equals(icmp_type),
            ]);
        }
        rule.push(Do(verdict));
        batch.add_rule(table, chain, &rule);
    }
    filter.change(batch)
}

fn equals(value: &[u8]) -> Expression<'_> {
    Expression::Compare(Register::One, Comparison::Equal, value)
}

/// Deletes this instance's nftables table for macvlan and VLAN links, if it exists.
pub(super) fn remove(instance: &str) -> Result<(), NetfilterError> {
    let table = Table { family: Family::Ipv6, name: &name(instance) };
    // A kernel without nftables has nothing to remove.
    let Ok(filter) = Filter::open() else { return Ok(()) };
    if !filter.has(table).unwrap_or(false) {
        return Ok(());
    }

    let mut batch = Batch::new();
    batch.delete_table(table);
    filter.change(batch)
}
