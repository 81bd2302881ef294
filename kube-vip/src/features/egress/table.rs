//! Writes a pair of nftables tables, IPv4 and IPv6, whose chains are regenerated for each change.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crate::linux::netfilter::{
    Batch, Comparison, Expression, Family, Filter, Hook, Meta, NetfilterError, Register, Set,
    Table, Verdict, address_set, expiry,
};
use crate::view::Blocks;

/// The base chain.
pub(super) const ENTRY: &str = "entry";

/// Any netlink socket may change the tables, not only the one that has created them.
const IS_OWNED_BY_SOCKET: bool = false;

/// Offsets in the transport header.
pub(super) const SOURCE_PORT: u32 = 0;
pub(super) const DESTINATION_PORT: u32 = 2;
pub(super) const ECHO_ID: u32 = 4;

pub(super) struct Tables {
    pub(super) name: String,
    hook: Hook<'static>,
    /// How long the rules behind `UNLESS_EXPIRED` apply after a write or a refresh; `None` is for ever.
    pub(super) lifetime: Option<Duration>,
    /// The chains of each table; `None` until this agent has written it.
    chains: [Option<BTreeSet<String>>; 2],
}

/// Adds rules to one table, and creates chains as rules mention them.
pub(super) struct Writer<'a> {
    batch: Batch,
    table: Table<'a>,
    chains: BTreeSet<String>,
    pub(super) v4: bool,
    /// The kernel has `dup` for this table's IP family.
    pub(super) has_dup: bool,
}

impl Tables {
    pub(super) fn new(name: String, hook: Hook<'static>) -> Self {
        Self { name, hook, lifetime: None, chains: [None, None] }
    }

    /// Whether either table exists.
    pub(super) fn exist(&self, filter: &Filter) -> bool {
        ip_tables(&self.name).iter().any(|table| filter.has(*table).unwrap_or(false))
    }

    /// Whether a table has been deleted, as by `nft flush ruleset`.
    pub(super) fn is_any_deleted(&self, filter: &Filter) -> bool {
        self.written_tables().any(|table| !filter.has(table).unwrap_or(false))
    }

    /// Those of the IPv4 and the IPv6 table that this agent has written.
    fn written_tables(&self) -> impl Iterator<Item = Table<'_>> {
        let tables = ip_tables(&self.name).into_iter().zip(&self.chains);
        tables.filter(|(_, chains)| chains.is_some()).map(|(table, _)| table)
    }

    /// Restarts the `lifetime` of the expiring rules in each table that this agent has written.
    pub(super) fn restart_expiry(&self, filter: &Filter) -> Result<(), NetfilterError> {
        for table in self.written_tables() {
            let mut batch = Batch::new();
            expiry::refresh(&mut batch, table, self.lifetime);
            filter.change(batch)?;
        }
        Ok(())
    }

    /// Deletes both tables. Returns whether either existed.
    pub(super) fn remove(&mut self, filter: &Filter) -> Result<bool, NetfilterError> {
        if !self.exist(filter) {
            return Ok(false);
        }
        // Writing no rules deletes a table.
        self.write(filter, |_| ())?;
        Ok(true)
    }

    /// Replaces the rules of the IPv4 and the IPv6 table, each atomically. The callback `write_rules` supplies the new
    /// ones. A table that gets no rules is deleted.
    pub(super) fn write(
        &mut self,
        filter: &Filter,
        write_rules: impl Fn(&mut Writer<'_>),
    ) -> Result<(), NetfilterError> {
        for (table, remembered_chains) in ip_tables(&self.name).into_iter().zip(&mut self.chains) {
            let exists = filter.has(table)?;
            // The chains are remembered again only after a successful write.
            let mut old_chains = remembered_chains.take().unwrap_or_default();
            if !exists {
                old_chains.clear();
            }

            // Recreate the table only if its chains are unknown, because a packet can slip through while a base chain
            // is being replaced. Known chains are emptied and refilled instead.
            let mut writer = Writer::new(table);
            let are_chains_unknown = old_chains.is_empty();
            if are_chains_unknown {
                if exists {
                    writer.batch.delete_table(table);
                }
                add_empty_table(&mut writer.batch, table, self.hook);
            }

            // Some rules stop matching after `lifetime`, in case the agent is gone. Restart that timer.
            expiry::refresh(&mut writer.batch, table, self.lifetime);
            for chain in &old_chains {
                writer.batch.flush_chain(table, chain);
            }

            write_rules(&mut writer);

            // The callback may have written no rules. In that case the batch is discarded and the table deleted.
            let has_rules = !writer.chains.is_empty();
            if has_rules {
                *remembered_chains = Some(writer.commit(filter, &old_chains)?);
            } else if exists {
                delete_table(filter, table)?;
            }
        }
        Ok(())
    }
}

/// Adds a table with only its base chain and its expiry set.
fn add_empty_table(batch: &mut Batch, table: Table<'_>, hook: Hook<'_>) {
    batch.add_table(table, IS_OWNED_BY_SOCKET);
    batch.add_chain(table, ENTRY, Some(hook));
    expiry::add_set(batch, table);
}

fn delete_table(filter: &Filter, table: Table<'_>) -> Result<(), NetfilterError> {
    let mut batch = Batch::new();
    batch.delete_table(table);
    filter.change(batch)
}

/// Replaces the netdev table `name`, which is hooked at the ingress of `devices`, with the rules that `rules` writes.
/// Without devices, it deletes the table.
pub(super) fn write_ingress(
    filter: &Filter,
    name: &str,
    devices: &BTreeSet<String>,
    rules: impl FnOnce(&mut Writer<'_>),
) -> Result<(), NetfilterError> {
    let table = Table { family: Family::Device, name };
    let exists = filter.has(table).unwrap_or(false);
    if !exists && devices.is_empty() {
        return Ok(());
    }

    let mut writer = Writer::new(table);
    if exists {
        writer.batch.delete_table(table);
    }
    if !devices.is_empty() {
        let devices: Vec<&str> = devices.iter().map(String::as_str).collect();
        writer.batch.add_table(table, IS_OWNED_BY_SOCKET);
        writer.declare_base_chain(ENTRY, Hook::Ingress(&devices));
        rules(&mut writer);
    }
    filter.change(writer.batch)
}

/// Deletes the table that [`write_ingress`] has written, if it exists.
pub(super) fn remove_netdev_table(filter: &Filter, name: &str) -> Result<(), NetfilterError> {
    let no_devices = BTreeSet::new();
    write_ingress(filter, name, &no_devices, |_| ())
}

fn ip_tables(name: &str) -> [Table<'_>; 2] {
    [Family::Ipv4, Family::Ipv6].map(|family| Table { family, name })
}

impl<'a> Writer<'a> {
    /// Starts an empty batch for `table`. A netdev table serves both IP families: its writer starts with IPv4, and the
    /// caller switches `v4` later. The caller also sets `has_dup` if the kernel has the nftables `dup` statement.
    fn new(table: Table<'a>) -> Self {
        let v4 = table.family != Family::Ipv6;
        Self { batch: Batch::new(), table, chains: BTreeSet::new(), v4, has_dup: false }
    }

    /// Sends the batch to the kernel, together with the deletion of the `old_chains` that it has not declared again.
    /// Returns the chains that the table then has.
    fn commit(
        mut self,
        filter: &Filter,
        old_chains: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>, NetfilterError> {
        for chain in old_chains.difference(&self.chains) {
            self.batch.delete_chain(self.table, chain);
        }
        filter.change(self.batch)?;
        Ok(self.chains)
    }

    /// Creates a set that rules fill with addresses. An existing one keeps its elements.
    pub(super) fn declare_expiring_addresses(&mut self, name: &str) {
        self.batch.add_set(self.table, Set { timeout: true, ..address_set(name, self.v4) });
    }

    /// Creates a chain unless it has been declared before. Returns whether it is new, so that the caller fills it only
    /// once.
    pub(super) fn declare_chain(&mut self, chain: &str) -> bool {
        let is_new = self.chains.insert(chain.to_owned());
        // The base chain `ENTRY` is created together with the table.
        if is_new && chain != ENTRY {
            self.batch.add_chain(self.table, chain, None);
        }
        is_new
    }

    /// Creates a base chain at a netfilter `hook`, unless it has been declared before. Returns whether it is new.
    pub(super) fn declare_base_chain(&mut self, chain: &str, hook: Hook<'_>) -> bool {
        let is_new = self.chains.insert(chain.to_owned());
        if is_new {
            self.batch.add_chain(self.table, chain, Some(hook));
        }
        is_new
    }

    /// Adds a rule that consists of these parts.
    pub(super) fn add_rule_from_parts(&mut self, chain: &str, parts: &[&[Expression<'_>]]) {
        self.add_rule(chain, &parts.concat());
    }

    /// Appends a rule to `chain`. That chain, and the one that the rule jumps to, are created if they are new.
    pub(super) fn add_rule(&mut self, chain: &str, rule: &[Expression<'_>]) {
        self.declare_chain(chain);
        if let Some(Expression::Do(Verdict::Goto(target) | Verdict::Jump(target))) = rule.last() {
            self.declare_chain(target);
        }
        self.batch.add_rule(self.table, chain, rule);
    }

    /// Whether the table is of the netdev family, whose rules run at a device's ingress, before conntrack.
    pub(super) fn is_netdev_table(&self) -> bool {
        self.table.family == Family::Device
    }

    /// The expression that loads the IP header's source address.
    pub(super) fn source(&self) -> Expression<'static> {
        let (offset, length) = if self.v4 { (12, 4) } else { (8, 16) };
        header(offset, length)
    }

    /// The expression that loads the IP header's destination address.
    pub(super) fn destination(&self) -> Expression<'static> {
        let (offset, length) = if self.v4 { (16, 4) } else { (24, 16) };
        header(offset, length)
    }
}

/// The expression that loads `length` bytes at `offset` in the IP header into the first register.
pub(super) fn header(offset: u32, length: u32) -> Expression<'static> {
    Expression::Packet { offset, length, to: Register::One }
}

/// The expression that loads `length` bytes at `offset` in the transport header into the first register.
pub(super) const fn load_transport_bytes(offset: u32, length: u32) -> Expression<'static> {
    Expression::Segment { offset, length, to: Register::One }
}

pub(super) const fn equals(value: &[u8]) -> Expression<'_> {
    Expression::Compare(Register::One, Comparison::Equal, value)
}

/// Loads the type of an ICMP or ICMPv6 message.
pub(super) const ICMP_TYPE: Expression<'_> = load_transport_bytes(0, 1);

pub(super) const IS_UDP: [Expression<'_>; 2] =
    [Expression::Load(Meta::Transport, Register::One), equals(&[17])];

/// The expressions that match if the port at `offset` in the transport header lies from `first` to `last`, which are in
/// network byte order.
pub(super) fn port_within(offset: u32, [first, last]: &[[u8; 2]; 2]) -> [Expression<'_>; 3] {
    [
        load_transport_bytes(offset, 2),
        Expression::Compare(Register::One, Comparison::AtLeast, first),
        Expression::Compare(Register::One, Comparison::AtMost, last),
    ]
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

/// The name of a chain for an address. Colons are replaced, because `nft` cannot parse them in a name.
pub(super) fn chain_name(prefix: &str, address: IpAddr) -> String {
    format!("{prefix}-{address}").replace(':', "_")
}

/// The first port of the block `first` and the last port of the block `last`, in network byte order. A block is the 256
/// ports that share their high byte.
pub(super) fn ports_of_blocks(first: u8, last: u8) -> [[u8; 2]; 2] {
    [[first, 0], [last, u8::MAX]]
}

/// Groups block numbers into runs of consecutive numbers, and returns the first and last of each run.
pub(super) fn consecutive_ranges(blocks: &Blocks) -> Vec<(u8, u8)> {
    let sorted: Vec<u8> = blocks.iter().copied().collect();
    let runs = sorted.chunk_by(|one, next| next - one == 1);
    runs.map(|run| (run[0], run[run.len() - 1])).collect()
}
