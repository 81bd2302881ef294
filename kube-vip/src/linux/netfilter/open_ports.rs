//! The chain that accepts what must still reach a VIP whose other ports are closed.

use super::{
    Batch, ConntrackKey, Expression, Family, Meta, Table, Verdict, match_conntrack_bits,
    match_destination_in, match_meta,
};

const LOOPBACK_INDEX: [u8; 4] = 1_u32.to_ne_bytes();
/// `NF_CT_STATE_BIT` of `IP_CT_ESTABLISHED` and `IP_CT_RELATED`.
const ESTABLISHED_OR_RELATED: [u8; 4] = 6_u32.to_ne_bytes();
const ICMP: &[u8] = &[1];
const ICMPV6: &[u8] = &[58];

/// Adds a chain that accepts the ports in the set `ports`, known connections, ICMP and loopback traffic.
pub(crate) fn add_chain(batch: &mut Batch, table: Table<'_>, chain: &str, ports: &str) {
    let v4 = table.family == Family::Ipv4;
    let exceptions: [&[Expression<'_>]; 4] = [
        &match_destination_in(ports, v4),
        &match_conntrack_bits(ConntrackKey::State, &ESTABLISHED_OR_RELATED),
        &match_meta(Meta::Transport, if v4 { ICMP } else { ICMPV6 }),
        &match_meta(Meta::InputInterface, &LOOPBACK_INDEX),
    ];

    batch.add_chain(table, chain, None);
    for exception in exceptions {
        batch.add_rule(table, chain, &[exception, &[Expression::Do(Verdict::Accept)]].concat());
    }
}
