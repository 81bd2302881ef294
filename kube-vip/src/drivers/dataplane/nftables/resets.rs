//! Resets the segments that the eBPF programs deliver to the closed port, where the host's firewall would drop them.
//!
//! The rule admits nothing. It matches the TTL instead of the port, which another socket may get after the agent's
//! exit.

use kube_vip_common::mark::REFUSED_TTL;
use tracing::warn;

use super::balance::tables;
use crate::config::Protocol;
use crate::linux::netfilter::Comparison::Equal;
use crate::linux::netfilter::Expression::{Compare, Load, Packet, Refuse};
use crate::linux::netfilter::Register::One;
use crate::linux::netfilter::{
    Batch, Family, Filter, Hook, Meta, NetfilterError, RejectWith, Table,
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
            let is_served = table.family == Family::Ipv4 || has_ipv6;
            if !is_served || self.unsupported.contains(&table.family) {
                continue;
            }

            let rule_count = self.filter.identity(table).map(|(_handle, rules)| rules);
            let is_intact = rule_count == Some(1);
            if !is_intact && let Err(error) = write(&self.filter, table) {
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

/// Recreates a table with one rule, which resets TCP segments whose TTL is `REFUSED_TTL`. The eBPF programs mark the
/// segments that they want reset in that way, because the host's firewall might otherwise drop them.
fn write(filter: &Filter, table: Table<'_>) -> Result<(), NetfilterError> {
    // Add the table first, because deleting a missing one would fail the batch.
    let owned = false;
    let mut batch = Batch::new();
    batch.add_table(table, owned);
    batch.delete_table(table);
    batch.add_table(table, owned);

    // The offset of the TTL or hop limit in the IP header. Each match loads a value into the register `One`.
    let ttl_offset = if table.family == Family::Ipv4 { 8 } else { 7 };
    let rule = [
        Packet { offset: ttl_offset, length: 1, to: One },
        Compare(One, Equal, &[REFUSED_TTL]),
        Load(Meta::Transport, One),
        Compare(One, Equal, &[Protocol::Tcp as u8]),
        Refuse(RejectWith::Reset),
    ];
    batch.add_chain(table, CHAIN, Some(Hook::InputFirst));
    batch.add_rule(table, CHAIN, &rule);
    filter.change(batch)
}
