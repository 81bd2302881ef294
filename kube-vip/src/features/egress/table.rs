//! Writes a pair of nftables tables, IPv4 and IPv6, whose chains are regenerated for each change.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::linux::netfilter::{
    Batch, Comparison, Expression, Family, Filter, Hook, NetfilterError, Register, Table, Verdict,
};
use crate::view::Blocks;

/// The base chain.
pub(super) const ENTRY: &str = "entry";

pub(super) struct Tables {
    name: String,
    hook: Hook<'static>,
    /// The chains of each table; `None` until this agent has written it.
    chains: [Option<BTreeSet<String>>; 2],
}

/// Adds rules to one table, and creates chains as rules mention them.
pub(super) struct Writer<'a> {
    batch: Batch,
    table: Table<'a>,
    chains: BTreeSet<String>,
    pub(super) v4: bool,
}

impl Tables {
    pub(super) fn new(name: String, hook: Hook<'static>) -> Self {
        Self { name, hook, chains: [None, None] }
    }

    /// Whether either table exists.
    pub(super) fn exist(&self, filter: &Filter) -> bool {
        both(&self.name).iter().any(|it| filter.has(*it).unwrap_or(false))
    }

    /// Whether a table has been deleted, as by `nft flush ruleset`.
    pub(super) fn are_lost(&self, filter: &Filter) -> bool {
        both(&self.name)
            .iter()
            .zip(&self.chains)
            .any(|(table, chains)| chains.is_some() && !filter.has(*table).unwrap_or(false))
    }

    /// Replaces all rules atomically. A table without rules is deleted.
    pub(super) fn write(
        &mut self,
        filter: &Filter,
        rules: impl Fn(&mut Writer<'_>),
    ) -> Result<(), NetfilterError> {
        for (table, known) in both(&self.name).into_iter().zip(&mut self.chains) {
            let (exists, mut batch) = (filter.has(table)?, Batch::new());
            let old = known.take().filter(|_| exists).unwrap_or_default();
            // The base chain stays where possible, since a packet can miss both an old and a new one.
            if old.is_empty() {
                if exists {
                    batch.delete_table(table);
                }
                batch.add_table(table, false);
                batch.add_chain(table, ENTRY, Some(self.hook));
            }
            old.iter().for_each(|chain| batch.empty_chain(table, chain));
            let mut writer =
                Writer { batch, table, chains: BTreeSet::new(), v4: table.family == Family::Ipv4 };
            rules(&mut writer);
            let Writer { mut batch, chains, .. } = writer;
            if !chains.is_empty() {
                old.difference(&chains).for_each(|chain| batch.delete_chain(table, chain));
                filter.change(batch)?;
                *known = Some(chains);
            } else if exists {
                let mut batch = Batch::new();
                batch.delete_table(table);
                filter.change(batch)?;
            }
        }
        Ok(())
    }
}

fn both(name: &str) -> [Table<'_>; 2] {
    [Family::Ipv4, Family::Ipv6].map(|family| Table { family, name })
}

impl Writer<'_> {
    /// Creates a chain. Returns false if it has been mentioned before.
    pub(super) fn declare(&mut self, chain: &str) -> bool {
        let is_new = self.chains.insert(chain.to_owned());
        if is_new && chain != ENTRY {
            self.batch.add_chain(self.table, chain, None);
        }
        is_new
    }

    pub(super) fn add(&mut self, chain: &str, rule: &[Expression<'_>]) {
        self.declare(chain);
        if let Some(Expression::Do(Verdict::Goto(target) | Verdict::Jump(target))) = rule.last() {
            self.declare(target);
        }
        self.batch.add_rule(self.table, chain, rule);
    }

    pub(super) fn source(&self) -> Expression<'static> {
        if self.v4 { header(12, 4) } else { header(8, 16) }
    }

    pub(super) fn destination(&self) -> Expression<'static> {
        if self.v4 { header(16, 4) } else { header(24, 16) }
    }
}

pub(super) fn header(offset: u32, length: u32) -> Expression<'static> {
    Expression::Packet { offset, length, to: Register::One }
}

pub(super) fn transport(offset: u32, length: u32) -> Expression<'static> {
    Expression::Segment { offset, length, to: Register::One }
}

pub(super) fn is(value: &[u8]) -> Expression<'_> {
    Expression::Compare(Register::One, Comparison::Equal, value)
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(it) => it.octets().to_vec(),
        IpAddr::V6(it) => it.octets().to_vec(),
    }
}

/// `nft` cannot parse a colon in a name.
pub(super) fn chain_name(prefix: &str, address: IpAddr) -> String {
    format!("{prefix}-{address}").replace(':', "_")
}

/// The first and last block of each consecutive run.
pub(super) fn runs(blocks: &Blocks) -> Vec<(u8, u8)> {
    let sorted: Vec<u8> = blocks.iter().copied().collect();
    sorted.chunk_by(|one, next| next - one == 1).map(|run| (run[0], run[run.len() - 1])).collect()
}
