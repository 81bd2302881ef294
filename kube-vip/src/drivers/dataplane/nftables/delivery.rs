//! Writes the tables that translate the packets which the eBPF programs have only [labelled](label).
//!
//! ```text
//! chain translate  DNAT by frontend and label, ahead of kube-proxy
//! chain lend-mark  set kube-proxy's mark just before the chain FORWARD, which may accept nothing else
//! chain clear-mark clear it just after, so that the connection is not masqueraded
//! ```
//!
//! The tables have no owner, since that would make a saved ruleset fail to load. They stay even when they are empty,
//! because the kernel translates open connections only while some NAT chain exists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use kube_vip_common::label;

use super::balance::tables;
use crate::config::{Protocol, TransportAddr};
use crate::linux::netfilter::{
    Batch, Comparison, ConntrackKey, Expression, Family, Filter, Hook, Meta, NetfilterError,
    Register, Table, TableIdentity, add_endpoint_map, address_words, destination, encode_endpoint,
    key, load_original_destination, match_conntrack_bits, match_meta, match_new_connection,
    match_protocol, port_set,
};

const BACKENDS: &str = "backends";
const MARKED: &str = "marked";

/// The default of kube-proxy's `masqueradeBit`.
const PROXY_MARK_BIT: u32 = 1 << 14;
const PROXY_MARK: [u8; 4] = PROXY_MARK_BIT.to_ne_bytes();
const ALL_BUT_PROXY_MARK: [u8; 4] = (!PROXY_MARK_BIT).to_ne_bytes();

/// The priority of a packet that has kube-proxy's mark only temporarily.
const TEMPORARY_MARK_PRIORITY: [u8; 4] = 0x6b90_u32.to_ne_bytes();

/// The conntrack status bit `IPS_DST_NAT`.
const STATUS_DNAT: [u8; 4] = (1_u32 << 5).to_ne_bytes();

/// What the tables hold for one frontend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Targets {
    pub(crate) backends: BTreeSet<SocketAddr>,
    pub(crate) needs_mark: bool,
}

pub(crate) struct DeliveryTables {
    name: String,
    instance: String,
    /// Closing a socket after a change waits for the kernel to free the old rules.
    filter: Option<Filter>,
    ports: BTreeMap<TransportAddr, Targets>,
    /// The identity of each written table.
    written_tables: Vec<(Family, Option<TableIdentity>)>,
    error: Option<String>,
}

impl DeliveryTables {
    pub(crate) fn new(instance: &str) -> Self {
        Self {
            name: format!("{}.delivery", super::name(instance)),
            instance: instance.to_owned(),
            filter: None,
            ports: BTreeMap::new(),
            written_tables: Vec::new(),
            error: None,
        }
    }

    pub(crate) fn ports(&self) -> &BTreeMap<TransportAddr, Targets> {
        &self.ports
    }

    /// Why the tables are out of date.
    pub(crate) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Updates the DNAT rules of the frontends in `changes` to lead to their new local backends (targets). `None`
    /// removes a frontend. If a table is missing or the incremental change fails, all tables are written anew.
    pub(crate) fn update(&mut self, changes: Vec<(TransportAddr, Option<Targets>)>) {
        let mut batch = Batch::new();
        let mut all_tables_exist = true;
        for (port, new) in changes {
            let old = self.ports.remove(&port).unwrap_or_default();
            let table = self.table_for(&port);
            all_tables_exist &= self.has_written_table(table.family);

            if let Some(new) = new {
                write_target_changes(&mut batch, table, port, &old, &new);
                self.ports.insert(port, new);
            } else {
                write_target_changes(&mut batch, table, port, &old, &Targets::default());
            }
        }

        // If an earlier write has failed, the tables are out of date anyway, and `repair` will write them anew.
        if self.error.is_some() {
            return;
        }

        let is_committed = all_tables_exist && self.commit(batch).is_ok();
        if !is_committed {
            self.rewrite();
        }
    }

    fn has_written_table(&self, family: Family) -> bool {
        self.written_tables.iter().any(|(written, _)| *written == family)
    }

    /// Writes the DNAT tables again if another program has flushed or replaced them, or the last write failed. Returns
    /// true if they needed that and are now restored.
    pub(crate) fn repair(&mut self) -> bool {
        let are_intact = self
            .written_tables
            .iter()
            .all(|(family, written)| is_intact(*written, self.identity(*family)));
        if are_intact && self.error.is_none() {
            return false;
        }

        self.rewrite();
        self.error.is_none()
    }

    /// Removes the tables. Also removes the tables for [resets](super::resets). Returns whether there were any tables.
    pub(crate) fn remove(self) -> Result<bool, NetfilterError> {
        let Some(filter) = Filter::open_if_supported()? else { return Ok(false) };
        let resets_name = super::resets::table_name(&self.instance);
        filter.delete_existing_tables([tables(&self.name), tables(&resets_name)].concat())
    }

    /// Recreates the DNAT tables for all frontends, one for each IP version in use. Records any failure in `error`, and
    /// each table's identity in `written_tables`, by which a later flush or replacement is noticed.
    fn rewrite(&mut self) {
        let mut batch = Batch::new();
        let mut families = Vec::new();
        for (port, targets) in &self.ports {
            let table = self.table_for(port);
            if !families.contains(&table.family) {
                families.push(table.family);
                recreate_empty_table(&mut batch, table);
            }
            write_target_changes(&mut batch, table, *port, &Targets::default(), targets);
        }

        self.error = self.commit(batch).err().map(|error| error.to_string());
        self.written_tables =
            families.into_iter().map(|family| (family, self.identity(family))).collect();
    }

    /// Applies a batch to nftables. The netlink socket is kept for the next batch, unless this one fails.
    fn commit(&mut self, batch: Batch) -> Result<(), NetfilterError> {
        if batch.is_empty() {
            return Ok(());
        }

        let filter = match self.filter.take() {
            Some(filter) => filter,
            None => Filter::open()?,
        };
        filter.change(batch)?;
        self.filter = Some(filter);
        Ok(())
    }

    /// The kernel's handle of our table in this family, and its number of rules; `None` if it cannot be read. One of
    /// the two changes if another program replaces or flushes the table.
    fn identity(&self, family: Family) -> Option<TableIdentity> {
        self.filter.as_ref()?.identity(Table { family, name: &self.name })
    }

    fn table_for(&self, (address, ..): &TransportAddr) -> Table<'_> {
        let family = if address.is_ipv4() { Family::Ipv4 } else { Family::Ipv6 };
        Table { family, name: &self.name }
    }
}

/// Whether a table is as this agent wrote it. `written` is its [identity](DeliveryTables::identity) just after the
/// write, and `present` the current one.
fn is_intact(written: Option<TableIdentity>, present: Option<TableIdentity>) -> bool {
    // Equal identities are not enough: another program may have flushed or deleted the table before `written` was read.
    let has_rules = present.is_some_and(|identity| identity.rule_count > 0);
    has_rules && present == written
}

pub(crate) fn label_of(backend: SocketAddr) -> u32 {
    label::of(&backend.ip().into(), backend.port())
}

/// Keeps one backend for each label, because two would fail the whole batch.
fn backends_by_label(targets: &Targets) -> BTreeMap<u32, SocketAddr> {
    targets.backends.iter().map(|backend| (label_of(*backend), *backend)).collect()
}

/// Adds to the batch the changes that turn a frontend's `old` DNAT targets into the `new` ones.
///
/// The nftables map of backends is keyed by frontend and label, the hash with which the eBPF programs tag a packet to
/// say which backend they have selected.
fn write_target_changes(
    batch: &mut Batch,
    table: Table<'_>,
    (vip, port, protocol): TransportAddr,
    old: &Targets,
    new: &Targets,
) {
    let frontend_key = key(vip, port, protocol);

    let old_backends = backends_by_label(old);
    let new_backends = backends_by_label(new);

    for (label, backend) in &old_backends {
        if new_backends.get(label) != Some(backend) {
            batch.delete_element(table, BACKENDS, &backend_key(&frontend_key, *label));
        }
    }
    for (label, backend) in &new_backends {
        if old_backends.get(label) != Some(backend) {
            let value = encode_endpoint(*backend);
            batch.add_value(table, BACKENDS, &backend_key(&frontend_key, *label), &value);
        }
    }

    // The set `MARKED` lists the frontends whose connections need kube-proxy's mark to pass the firewall.
    if new.needs_mark && !old.needs_mark {
        batch.add_key(table, MARKED, &frontend_key);
    } else if old.needs_mark && !new.needs_mark {
        batch.delete_element(table, MARKED, &frontend_key);
    }
}

fn backend_key(frontend_key: &[u8], label: u32) -> Vec<u8> {
    [frontend_key, &label.to_ne_bytes()].concat()
}

/// Adds commands to the batch that recreate a DNAT table with its chains, but without any frontend.
fn recreate_empty_table(batch: &mut Batch, table: Table<'_>) {
    let v4 = table.family == Family::Ipv4;
    // A table that belongs to our netlink socket would make a saved ruleset fail to load.
    let is_owned_by_socket = false;
    batch.recreate_table(table, is_owned_by_socket);

    add_endpoint_map(batch, table, BACKENDS, v4);
    add_dnat_chain(batch, table, v4);

    // The firewall may forward only what has kube-proxy's mark. Connections to the frontends in `MARKED` get that mark
    // just before the chain FORWARD, and lose it just after.
    batch.add_set(table, port_set(MARKED, v4));
    add_set_mark_chain(batch, table, v4);
    add_clear_mark_chain(batch, table);
}

/// Adds the nftables chain that applies DNAT to a packet, by looking up its destination and its label in the map
/// `BACKENDS`. A label is the hash of the backend that the eBPF programs have selected. They store it as the packet's
/// priority or, at XDP, in its source MAC address.
fn add_dnat_chain(batch: &mut Batch, table: Table<'_>, v4: bool) {
    const CHAIN: &str = "translate";

    batch.add_chain(table, CHAIN, Some(Hook::DnatPreroutingFirst));
    batch.add_rule(table, CHAIN, &copy_label_from_mac_to_priority());

    // The key is assembled in consecutive 32-bit registers: the destination address, then one each for the protocol,
    // the port and the label. `Register::One` starts at `Word(0)`. The map lookup (`Value`) overwrites the key with the
    // backend's address and port.
    let load_address_protocol_and_port = destination(v4);
    let label_register = Register::Word(address_words(v4) + 2);
    let backend_port_register = Register::Word(address_words(v4));
    let look_up_and_translate = [
        Expression::Load(Meta::Priority, label_register),
        Expression::Value(Register::One, BACKENDS),
        Expression::Dnat { v4, address: Register::One, port: backend_port_register },
    ];
    batch.add_rule(table, CHAIN, &[load_address_protocol_and_port, look_up_and_translate].concat());
}

/// Builds the nftables rule for packets whose source MAC address begins with `MAC_PREFIX`. The XDP program has stored a
/// backend's label in the other four bytes, and the rule copies that to the packet's priority.
fn copy_label_from_mac_to_priority() -> [Expression<'static>; 4] {
    const SOURCE_MAC_OFFSET: u32 = 6;
    const PREFIX_LEN: u32 = 2;
    const LABEL_LEN: u32 = 4;

    [
        Expression::Frame { offset: SOURCE_MAC_OFFSET, length: PREFIX_LEN, to: Register::One },
        Expression::Compare(Register::One, Comparison::Equal, &label::MAC_PREFIX),
        Expression::Frame {
            offset: SOURCE_MAC_OFFSET + PREFIX_LEN,
            length: LABEL_LEN,
            to: Register::One,
        },
        Expression::SetPriority(Register::One),
    ]
}

/// Adds an nftables chain that sets kube-proxy's firewall mark on new connections to the frontends in the set `MARKED`.
/// It runs just before the chain FORWARD, which may accept only marked connections.
///
/// It also gives the packet a special priority, by which [`add_clear_mark_chain`] knows which marks to remove again.
fn add_set_mark_chain(batch: &mut Batch, table: Table<'_>, v4: bool) {
    const CHAIN: &str = "lend-mark";

    // kube-proxy's own connections have the mark already, and must keep it.
    let is_unmarked = [
        Expression::Load(Meta::Mark, Register::One),
        Expression::Mask(Register::One, &PROXY_MARK),
        Expression::Compare(Register::One, Comparison::Equal, &[0; 4]),
    ];
    let set_mark_and_priority = [
        Expression::Load(Meta::Mark, Register::One),
        Expression::SetBits(Register::One, &PROXY_MARK),
        Expression::SetMark(Register::One),
        Expression::Put(Register::One, &TEMPORARY_MARK_PRIORITY),
        Expression::SetPriority(Register::One),
    ];

    batch.add_chain(table, CHAIN, Some(Hook::BeforeForward));
    // There is a rule for each protocol, because `nft` parses a connection's port only after a match on its protocol.
    for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
        let rule = [
            &match_protocol(protocol)[..],
            &match_new_connection(),
            &match_conntrack_bits(ConntrackKey::Status, &STATUS_DNAT),
            &is_unmarked,
            &match_original_destination_in(MARKED, v4),
            &set_mark_and_priority,
        ]
        .concat();
        batch.add_rule(table, CHAIN, &rule);
    }
}

/// Matches the connections whose destination address, protocol and port before NAT are in the nftables set `set`. The
/// three are loaded into consecutive 32-bit registers, which together form the key.
fn match_original_destination_in(set: &str, is_ipv4: bool) -> [Expression<'_>; 4] {
    // `Register::One` starts at `Word(0)`, so the protocol and the port follow the address.
    let protocol_register = Register::Word(address_words(is_ipv4));
    let port_register = Register::Word(address_words(is_ipv4) + 1);
    let load_port_from_conntrack =
        Expression::Track(ConntrackKey::OriginalDestinationPort, port_register);
    [
        load_original_destination(is_ipv4, Register::One),
        Expression::Load(Meta::Transport, protocol_register),
        load_port_from_conntrack,
        Expression::In(Register::One, set),
    ]
}

/// Adds an nftables chain that clears kube-proxy's firewall mark just after the chain FORWARD, because kube-proxy would
/// masquerade a connection that kept it. It applies only to the packets that [`add_set_mark_chain`] has marked, which
/// it recognises by their priority.
fn add_clear_mark_chain(batch: &mut Batch, table: Table<'_>) {
    const CHAIN: &str = "clear-mark";

    let has_temporary_mark = match_meta(Meta::Priority, &TEMPORARY_MARK_PRIORITY);
    let clear_mark = [
        Expression::Load(Meta::Mark, Register::One),
        Expression::Mask(Register::One, &ALL_BUT_PROXY_MARK),
        Expression::SetMark(Register::One),
    ];

    batch.add_chain(table, CHAIN, Some(Hook::AfterForward));
    batch.add_rule(table, CHAIN, &[&has_temporary_mark[..], &clear_mark].concat());
}

#[cfg(test)]
mod tests {
    use super::{TableIdentity, is_intact};

    fn identity(handle: u64, rule_count: usize) -> TableIdentity {
        TableIdentity { handle, rule_count }
    }

    #[test]
    fn a_table_that_was_flushed_right_after_its_write_is_not_intact() {
        assert!(is_intact(Some(identity(7, 3)), Some(identity(7, 3))));
        assert!(!is_intact(Some(identity(7, 3)), Some(identity(8, 3))));
        assert!(!is_intact(Some(identity(7, 0)), Some(identity(7, 0))));
        assert!(!is_intact(None, None));
    }
}
