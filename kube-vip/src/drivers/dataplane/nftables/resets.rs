//! Resets the segments that the eBPF programs deliver to the closed port, where the host's firewall would drop them.
//!
//! The rule admits nothing. It matches the TTL instead of the port, which another socket may get after the agent's
//! exit.

use kube_vip_common::mark::REFUSED_TTL;
use tracing::warn;

use super::balance::tables;
use crate::config::Protocol;
use crate::linux::netfilter::{
    Batch, Comparison, Expression, Family, Filter, Hook, NetfilterError, Register, RejectWith,
    Table, match_protocol,
};

const CHAIN: &str = "refuse";

pub(crate) struct ResetRules {
    name: String,
    /// Closing a socket after a change waits for the kernel to free the old rules.
    filter: Filter,
    /// The families whose rule the kernel has refused.
    unsupported: Vec<Family>,
}

pub(super) fn table_name(instance: &str) -> String {
    format!("{}.resets", super::name(instance))
}

impl ResetRules {
    /// `None` without nftables.
    pub(crate) fn open(instance: &str) -> Option<Self> {
        let filter = Filter::open().ok()?;
        Some(Self { name: table_name(instance), filter, unsupported: Vec::new() })
    }

    /// Writes the nftables rule for TCP resets for each IP version in use, if it is missing, as it is after a firewall
    /// has flushed the ruleset. An IP version whose rule the kernel refuses is not tried again.
    pub(crate) fn ensure(&mut self, has_ipv6: bool) {
        for table in tables(&self.name) {
            let is_in_use = table.family == Family::Ipv4 || has_ipv6;
            if !is_in_use || self.unsupported.contains(&table.family) {
                continue;
            }

            let rule_count = self.filter.identity(table).map(|identity| identity.rule_count);
            let is_intact = rule_count == Some(1);
            if !is_intact && let Err(error) = write_reset_table(&self.filter, table) {
                warn!(
                    %error,
                    "failed to write the rule that resets unknown connections, so their clients may \
                     wait for a timeout; load nft_reject_ipv4 and nft_reject_ipv6, and restart the agent"
                );
                self.unsupported.push(table.family);
            }
        }
    }
}

/// Recreates an nftables table with one rule, which resets TCP segments whose TTL is `REFUSED_TTL`. The eBPF programs
/// mark a segment with that TTL to have it reset. The rule runs before the host's firewall, which might drop the
/// segment before the kernel could send a reset.
fn write_reset_table(filter: &Filter, table: Table<'_>) -> Result<(), NetfilterError> {
    const IPV4_TTL_OFFSET: u32 = 8;
    const IPV6_HOP_LIMIT_OFFSET: u32 = 7;

    let offset = if table.family == Family::Ipv4 { IPV4_TTL_OFFSET } else { IPV6_HOP_LIMIT_OFFSET };
    let has_refused_ttl = [
        Expression::Packet { offset, length: 1, to: Register::One },
        Expression::Compare(Register::One, Comparison::Equal, &[REFUSED_TTL]),
    ];
    let is_tcp = match_protocol(Protocol::Tcp);
    let reset = [Expression::Reject(RejectWith::Reset)];

    let mut batch = Batch::new();
    // The table is not reserved for our netlink socket, so other processes can change or remove it.
    let is_owned_by_socket = false;
    batch.recreate_table(table, is_owned_by_socket);
    batch.add_chain(table, CHAIN, Some(Hook::InputFirst));
    batch.add_rule(table, CHAIN, &[&has_refused_ttl[..], &is_tcp, &reset].concat());
    filter.change(batch)
}
