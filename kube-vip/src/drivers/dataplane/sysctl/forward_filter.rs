//! Keeps a host on which we have enabled forwarding from becoming a router: it forwards only translated connections.
//!
//! The rules never expire, because the sysctls outlast a dead agent too.

use std::collections::BTreeSet;

use crate::linux::netfilter::{
    Batch, ConntrackKey, Expression, Family, Filter, Hook, Meta, NetfilterError, Table, Verdict,
    match_conntrack_bits, match_meta,
};

const CHAIN: &str = "forward";
/// `IPS_DST_NAT`. It also marks the replies and the ICMP errors of such a connection.
const TRANSLATED: [u8; 4] = 0x20_u32.to_ne_bytes();

/// Where packets arrive that only our sysctls let the kernel forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Entry {
    Interface(u32),
    Anywhere,
}

pub(super) struct ForwardFilter {
    name: String,
    /// For IPv4 and IPv6; `None` while the kernel may have a previous agent's.
    written: [Option<BTreeSet<Entry>>; 2],
}

impl ForwardFilter {
    pub(super) fn new(instance: &str) -> Self {
        Self { name: format!("kube-vip-{instance}.forwarding"), written: [None, None] }
    }

    /// Filters at exactly these `entries`. Also restores a table that another program has removed.
    pub(super) fn apply(
        &mut self,
        family: Family,
        entries: BTreeSet<Entry>,
    ) -> Result<(), NetfilterError> {
        let table = Table { family, name: &self.name };
        let written = &mut self.written[usize::from(family == Family::Ipv6)];
        let is_unchanged = written.as_ref() == Some(&entries);

        if entries.is_empty() {
            if !is_unchanged && let Some(filter) = Filter::open_if_supported()? {
                filter.delete_existing_tables([table])?;
            }
        } else {
            let filter = Filter::open()?;
            if !is_unchanged || filter.identity(table).is_none_or(|table| table.rule_count == 0) {
                filter.change(rules(table, &entries))?;
            }
        }
        *written = Some(entries);
        Ok(())
    }
}

fn rules(table: Table<'_>, entries: &BTreeSet<Entry>) -> Batch {
    let mut batch = Batch::new();
    let is_owned_by_socket = false;
    batch.recreate_table(table, is_owned_by_socket);
    batch.add_chain(table, CHAIN, Some(Hook::AfterForward));

    let is_translated = match_conntrack_bits(ConntrackKey::Status, &TRANSLATED);
    batch.add_rule(
        table,
        CHAIN,
        &[&is_translated[..], &[Expression::Do(Verdict::Accept)]].concat(),
    );

    let drop = [Expression::Count, Expression::Do(Verdict::Drop)];
    for entry in entries {
        match entry {
            Entry::Anywhere => batch.add_rule(table, CHAIN, &drop),
            Entry::Interface(index) => {
                let index = index.to_ne_bytes();
                batch.add_rule(
                    table,
                    CHAIN,
                    &[match_meta(Meta::InputInterface, &index), drop].concat(),
                );
            }
        }
    }
    batch
}
