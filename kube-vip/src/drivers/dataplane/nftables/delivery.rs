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
use crate::linux::netfilter::Comparison::{Different, Equal};
use crate::linux::netfilter::Expression::{
    Compare, Frame, In, Load, Mask, Put, SetBits, SetMark, SetPriority, Track, Translate, Value,
};
use crate::linux::netfilter::Register::{One, Word};
use crate::linux::netfilter::{
    Batch, ConntrackKey, Element, Family, Filter, Hook, Meta, NEW, NetfilterError, Set, Table,
    destination, key, octets, port_set,
};

const BACKENDS: &str = "backends";
const MARKED: &str = "marked";

/// The default of kube-proxy's `masqueradeBit`.
const PROXY_MARK: u32 = 1 << 14;

/// The priority of a packet whose mark is only lent.
const LENT_PRIORITY: u32 = 0x6b90;

/// `IPS_DST_NAT`.
const TRANSLATED: u32 = 1 << 5;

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
    written: Vec<(Family, Option<(u64, usize)>)>,
    error: Option<String>,
}

impl DeliveryTables {
    pub(crate) fn new(instance: &str) -> Self {
        Self {
            name: format!("{}.delivery", super::name(instance)),
            instance: instance.to_owned(),
            filter: None,
            ports: BTreeMap::new(),
            written: Vec::new(),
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
            let no_targets = Targets::default();
            write_targets(&mut batch, table, port, &old, new.as_ref().unwrap_or(&no_targets));

            all_tables_exist &= self.written.iter().any(|(family, _)| *family == table.family);
            if let Some(targets) = new {
                self.ports.insert(port, targets);
            }
        }

        // After a failure, the next repair writes everything.
        if self.error.is_some() {
            return;
        }

        let is_committed = all_tables_exist && self.commit(batch).is_ok();
        if !is_committed {
            self.rewrite();
        }
    }

    /// Writes the DNAT tables again if another program has flushed or replaced them, or the last write failed. Returns
    /// true if they needed that and are now restored.
    pub(crate) fn repair(&mut self) -> bool {
        let are_intact =
            self.written.iter().all(|(family, known)| is_intact(*known, self.identity(*family)));
        if are_intact && self.error.is_none() {
            return false;
        }

        self.rewrite();
        self.error.is_none()
    }

    /// Removes the tables. Also removes the tables for [resets](super::resets). Returns whether there were any tables.
    pub(crate) fn remove(self) -> Result<bool, NetfilterError> {
        let Some(filter) = Filter::open_if_supported()? else { return Ok(false) };

        let mut has_found = false;
        let resets = super::resets::table_name(&self.instance);
        for table in [tables(&self.name), tables(&resets)].concat() {
            if filter.has(table)? {
                let mut batch = Batch::new();
                batch.delete_table(table);
                filter.change(batch)?;
                has_found = true;
            }
        }
        Ok(has_found)
    }

    /// Recreates the DNAT tables for all frontends, one for each IP version in use. Records any failure in `error`, and
    /// each table's identity in `written`, by which a later flush or replacement is noticed.
    fn rewrite(&mut self) {
        let mut batch = Batch::new();
        let mut families = Vec::new();
        for (port, targets) in &self.ports {
            let table = self.table_for(port);
            if !families.contains(&table.family) {
                families.push(table.family);
                create(&mut batch, table);
            }
            write_targets(&mut batch, table, *port, &Targets::default(), targets);
        }

        self.error = self.commit(batch).err().map(|error| error.to_string());
        self.written = families.into_iter().map(|family| (family, self.identity(family))).collect();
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
    fn identity(&self, family: Family) -> Option<(u64, usize)> {
        self.filter.as_ref()?.identity(Table { family, name: &self.name })
    }

    fn table_for(&self, (address, ..): &TransportAddr) -> Table<'_> {
        let family = if address.is_ipv4() { Family::Ipv4 } else { Family::Ipv6 };
        Table { family, name: &self.name }
    }
}

/// Whether a table is as this agent wrote it, given its [identity](DeliveryTables::identity) then and now.
///
/// The former is read after the write, so it may already show another program's flush or deletion.
fn is_intact(written: Option<(u64, usize)>, present: Option<(u64, usize)>) -> bool {
    let has_rules = present.is_some_and(|(_handle, rules)| rules > 0);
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
fn write_targets(
    batch: &mut Batch,
    table: Table<'_>,
    port: TransportAddr,
    old: &Targets,
    new: &Targets,
) {
    let (address, number, protocol) = port;
    let frontend = key(address, number, protocol);

    let old_backends = backends_by_label(old);
    let new_backends = backends_by_label(new);
    let key_of = |label: &u32| [&frontend[..], &label.to_ne_bytes()].concat();

    for (label, backend) in &old_backends {
        if new_backends.get(label) != Some(backend) {
            batch.delete_element(table, BACKENDS, &key_of(label));
        }
    }
    for (label, backend) in &new_backends {
        if old_backends.get(label) != Some(backend) {
            // The address and the port, which is padded to 32 bits.
            let value =
                [&octets(&backend.ip())[..], &backend.port().to_be_bytes(), &[0, 0]].concat();
            batch.add_value(table, BACKENDS, &key_of(label), &value);
        }
    }

    // The set `MARKED` lists the frontends whose connections need kube-proxy's mark to pass the firewall.
    if new.needs_mark && !old.needs_mark {
        batch.add_element(table, MARKED, Element { key: &frontend, verdict: None, lifetime: None });
    } else if old.needs_mark && !new.needs_mark {
        batch.delete_element(table, MARKED, &frontend);
    }
}

/// Adds commands to the batch that recreate a DNAT table with its chains, but without any frontend.
fn create(batch: &mut Batch, table: Table<'_>) {
    // Add the table first, because deleting a missing one would fail the batch.
    let owned = false;
    batch.add_table(table, owned);
    batch.delete_table(table);
    batch.add_table(table, owned);

    add_translation(batch, table);
    add_marking(batch, table);
}

/// Adds the nftables map from frontend and label to backend, and the chain that applies DNAT from it. A label is the
/// hash of a backend, with which the eBPF programs tag a packet to say which backend they have selected.
fn add_translation(batch: &mut Batch, table: Table<'_>) {
    const CHAIN: &str = "translate";
    /// `nft` encodes the type of a concatenation as one number, with this many bits for the type of each part.
    const TYPE_BITS: u32 = 6;
    /// Types of `nft`.
    const CLASS_ID: u32 = 23;
    const INET_SERVICE: u32 = 13;

    let v4 = table.family == Family::Ipv4;
    let address_words = if v4 { 1 } else { 4 };

    // A key is the address, protocol and port of a frontend, followed by a label of four bytes. Shifting the type left
    // makes room for the label's type.
    let ports = port_set(BACKENDS, v4);
    let keys = Set { kind: ports.kind << TYPE_BITS | CLASS_ID, length: ports.length + 4, ..ports };

    // A value is the address and port of a backend. The address's type is the first of the three in `ports.kind`.
    let address_type = ports.kind >> (2 * TYPE_BITS);
    let value_type = address_type << TYPE_BITS | INET_SERVICE;
    let value_length = 4 * (address_words + 1);
    batch.add_value_map(table, keys, value_type, value_length);
    batch.add_chain(table, CHAIN, Some(Hook::TranslateArrivingFirst));

    // A label may arrive in the source MAC address. It is moved to the packet's priority, where the next rule reads it.
    let label_from_mac = [
        Frame { offset: 6, length: 2, to: One },
        Compare(One, Equal, &label::MAC_PREFIX),
        Frame { offset: 8, length: 4, to: One },
        SetPriority(One),
    ];
    batch.add_rule(table, CHAIN, &label_from_mac);

    // The key is assembled in consecutive 32-bit registers, starting at `One`: the destination address, then a word
    // each for protocol, port and label. The lookup overwrites it with the backend's address and port.
    let label_register = Word(address_words + 2);
    let backend_port_register = Word(address_words);
    let translation = [
        Load(Meta::Priority, label_register),
        Value(One, BACKENDS),
        Translate { v4, address: One, port: backend_port_register },
    ];
    batch.add_rule(table, CHAIN, &[destination(v4), translation].concat());
}

/// Adds two chains that set kube-proxy's firewall mark on new connections of the frontends in `MARKED` just before the
/// chain FORWARD, and clear it just after.
///
/// FORWARD may accept only marked connections, but a mark that stayed would make kube-proxy masquerade them. The first
/// chain also sets the packet's priority to [`LENT_PRIORITY`], so that the second clears only the marks that were
/// "lent" in this way.
fn add_marking(batch: &mut Batch, table: Table<'_>) {
    let v4 = table.family == Family::Ipv4;
    let address_words = if v4 { 1 } else { 4 };
    let new = NEW.to_ne_bytes();
    let translated = TRANSLATED.to_ne_bytes();
    let mark = PROXY_MARK.to_ne_bytes();
    let other_marks = (!PROXY_MARK).to_ne_bytes();
    let lent = LENT_PRIORITY.to_ne_bytes();
    let zero = [0; 4];

    batch.add_set(table, port_set(MARKED, v4));

    // Each match loads a value into the nftables register `One` and tests it. `Track` loads a conntrack field.
    let is_new = [Track(ConntrackKey::State, One), Mask(One, &new), Compare(One, Different, &zero)];
    let is_translated =
        [Track(ConntrackKey::Status, One), Mask(One, &translated), Compare(One, Different, &zero)];
    // kube-proxy's own connections have the mark already, and keep it.
    let is_unmarked = [Load(Meta::Mark, One), Mask(One, &mark), Compare(One, Equal, &zero)];
    // Assemble the original destination address, protocol and port in consecutive registers, and look them up.
    let is_listed = [
        Track(if v4 { ConntrackKey::Target4 } else { ConntrackKey::Target6 }, One),
        Load(Meta::Transport, Word(address_words)),
        Track(ConntrackKey::TargetPort, Word(address_words + 1)),
        In(One, MARKED),
    ];
    let set_mark_and_priority = [
        Load(Meta::Mark, One),
        SetBits(One, &mark),
        SetMark(One),
        Put(One, &lent),
        SetPriority(One),
    ];

    // `nft` parses a connection's port only after a match on its protocol.
    batch.add_chain(table, "lend-mark", Some(Hook::BeforeForward));
    for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
        let number = [protocol as u8];
        let has_protocol = [Load(Meta::Transport, One), Compare(One, Equal, &number)];
        let rule = [
            &has_protocol[..],
            &is_new,
            &is_translated,
            &is_unmarked,
            &is_listed,
            &set_mark_and_priority,
        ];
        batch.add_rule(table, "lend-mark", &rule.concat());
    }

    let is_lent = [Load(Meta::Priority, One), Compare(One, Equal, &lent)];
    let clear = [Load(Meta::Mark, One), Mask(One, &other_marks), SetMark(One)];
    batch.add_chain(table, "clear-mark", Some(Hook::AfterForward));
    batch.add_rule(table, "clear-mark", &[&is_lent[..], &clear].concat());
}

#[cfg(test)]
mod tests {
    use super::is_intact;

    #[test]
    fn a_table_that_was_flushed_right_after_its_write_is_not_intact() {
        assert!(is_intact(Some((7, 3)), Some((7, 3))));
        assert!(!is_intact(Some((7, 3)), Some((8, 3))));
        assert!(!is_intact(Some((7, 0)), Some((7, 0))));
        assert!(!is_intact(None, None));
    }
}
