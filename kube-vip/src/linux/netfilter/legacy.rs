//! Reads legacy iptables, which nftables can neither list nor trace.
//!
//! Formats are those of `include/uapi/linux/netfilter_ipv4/ip_tables.h` and its IPv6 counterpart.

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::fs;
use std::os::fd::AsRawFd as _;

use socket2::{Domain, Socket, Type};

use super::selector::{ParsedRule, parse_entry};
use crate::view::firewall::Action;

/// A `getsockopt` request of legacy iptables.
#[derive(Clone, Copy)]
struct Query {
    option: i32,
    /// The size of the structure with which the request and its reply begin.
    header_size: usize,
}

/// `IPT_SO_GET_INFO`, with `struct ipt_getinfo`.
const GET_INFO: Query = Query { option: 64, header_size: 84 };
/// `IPT_SO_GET_ENTRIES`, with `struct ipt_get_entries`.
const GET_ENTRIES: Query = Query { option: 65, header_size: 40 };

/// Offsets in `ipt_getinfo`.
const VALID_HOOKS_OFFSET: usize = 32;
const HOOK_ENTRIES_OFFSET: usize = 36;
const TABLE_SIZE_OFFSET: usize = 80;

/// The built-in chains, by hook number.
const CHAINS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];

/// `-NF_DROP - 1` and `-NF_ACCEPT - 1`. A jump is the offset of its target.
const DROP: i32 = -1;
const ACCEPT: i32 = -2;

/// The tables that filter. `nat` has nearly all of kube-proxy's rules.
const TABLES: [&str; 3] = ["raw", "mangle", "filter"];

/// A table in use. Two values differ if rules were added or removed in between.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LegacyTable {
    pub(crate) name: &'static str,
    pub(crate) is_ipv4: bool,
    info: Vec<u8>,
}

/// A rule, or the policy of a built-in chain.
#[derive(Clone, Debug)]
pub(crate) struct LegacyRule {
    pub(crate) chain: String,
    pub(crate) rule: ParsedRule,
    pub(crate) packets: u64,
}

/// The rules of the filter table that drop or reject. `None` if it is not loaded, or changes meanwhile.
pub(crate) fn legacy_drops(is_ipv4: bool) -> Option<Vec<LegacyRule>> {
    let table = LegacyTable::list(is_ipv4).into_iter().find(|table| table.name == "filter")?;
    let mut rules = table.rules()?;
    rules.retain(|entry| entry.rule.selector.action == Action::Deny);
    Some(rules)
}

impl LegacyTable {
    /// Lists those of the legacy iptables tables `raw`, `mangle` and `filter` that are loaded for one IP version, each
    /// with its `ipt_getinfo` summary.
    pub(crate) fn list(is_ipv4: bool) -> Vec<Self> {
        let family = if is_ipv4 { "ip" } else { "ip6" };
        let path = format!("/proc/thread-self/net/{family}_tables_names");
        let loaded = fs::read_to_string(path).unwrap_or_default();

        let mut tables = Vec::new();
        for name in TABLES {
            // Skip the tables that are not loaded, because a query would load them.
            if !loaded.lines().any(|line| line == name) {
                continue;
            }

            let mut table = Self { name, is_ipv4, info: Vec::new() };
            let entries_size = 0;
            table.info = table.query(GET_INFO, entries_size).unwrap_or_default();
            tables.push(table);
        }
        tables
    }

    /// Reads all rules and chain policies of this legacy iptables table from the kernel. Returns `None` if the table
    /// has changed since it was listed.
    pub(crate) fn rules(&self) -> Option<Vec<LegacyRule>> {
        let table_size = u32_at(&self.info, TABLE_SIZE_OFFSET)?;
        let reply = self.query(GET_ENTRIES, table_size)?;
        let entries = split_entries(&reply[GET_ENTRIES.header_size..], self.is_ipv4)?;

        // A user-defined chain begins after a marker entry that holds its name.
        let mut chains_by_offset = self.built_in_chains()?;
        for entry in &entries {
            if let Some(name) = entry.chain_name() {
                chains_by_offset.insert(entry.end, name);
            }
        }

        let mut rules = Vec::new();
        for entry in &entries {
            let is_marker = entry.chain_name().is_some();
            if is_marker {
                continue;
            }

            // An entry belongs to the last chain that starts before its end.
            let (_, chain) = chains_by_offset.range(..entry.end).next_back()?;
            let rule = entry.parse(&chains_by_offset, self.is_ipv4)?;
            rules.push(LegacyRule { chain: (*chain).to_owned(), rule, packets: entry.packets });
        }
        Some(rules)
    }

    /// Returns the names of the table's built-in chains, such as `INPUT`, by the byte offset of their first entry.
    ///
    /// `self.info` is a `struct ipt_getinfo`, which has a bit for each hook that the table uses, and an offset for each
    /// hook.
    fn built_in_chains(&self) -> Option<BTreeMap<usize, &str>> {
        let mut starts = BTreeMap::new();
        for (hook, name) in CHAINS.into_iter().enumerate() {
            let is_used = u32_at(&self.info, VALID_HOOKS_OFFSET)? & (1 << hook) != 0;
            if is_used {
                let first_entry =
                    u32_at(&self.info, HOOK_ENTRIES_OFFSET + size_of::<u32>() * hook)?;
                starts.insert(first_entry as usize, name);
            }
        }
        Some(starts)
    }

    /// Queries this legacy iptables table with `getsockopt`, and returns the reply. It consists of a fixed
    /// header, followed by `entries_size` bytes of rules.
    fn query(&self, query: Query, entries_size: u32) -> Option<Vec<u8>> {
        const NAME_FIELD_LEN: usize = 32;

        let domain = if self.is_ipv4 { Domain::IPV4 } else { Domain::IPV6 };
        let level = if self.is_ipv4 { libc::SOL_IP } else { libc::SOL_IPV6 };
        let socket = Socket::new(domain, Type::DGRAM, None).ok()?;

        // The request begins with the table's name and the size. The kernel writes the reply into the same buffer.
        let mut buffer = vec![0_u8; query.header_size + entries_size as usize];
        buffer[..self.name.len()].copy_from_slice(self.name.as_bytes());
        buffer[NAME_FIELD_LEN..][..size_of::<u32>()].copy_from_slice(&entries_size.to_ne_bytes());

        let mut length = buffer.len() as libc::socklen_t;
        let value = buffer.as_mut_ptr().cast();
        // SAFETY: the kernel accesses at most `length` bytes, the size of `buffer`.
        let result = unsafe {
            libc::getsockopt(socket.as_raw_fd(), level, query.option, value, &raw mut length)
        };
        (result == 0).then_some(buffer)
    }
}

/// The parts of an `ipt_entry`.
struct Entry<'a> {
    /// The offset of the next entry.
    end: usize,
    ip: &'a [u8],
    /// The matches and the target.
    extensions: &'a [u8],
    target_name: &'a str,
    target_info: &'a [u8],
    packets: u64,
}

/// Splits the contents of a legacy iptables table into its entries; `None` if one is malformed.
fn split_entries(table: &[u8], is_ipv4: bool) -> Option<Vec<Entry<'_>>> {
    let mut entries = Vec::new();
    let mut offset = 0;
    while offset < table.len() {
        let entry = read_entry(table, offset, is_ipv4)?;
        offset = entry.end;
        entries.push(entry);
    }
    Some(entries)
}

/// Reads the `struct ipt_entry` or `ip6t_entry` at the byte `offset` of a legacy iptables table; `None` if it is
/// malformed.
fn read_entry(table: &[u8], offset: usize, is_ipv4: bool) -> Option<Entry<'_>> {
    // The target begins with a `struct xt_entry_target`, whose name follows a 16-bit size.
    const TARGET_NAME_OFFSET: usize = 2;
    const TARGET_HEADER_SIZE: usize = 32;

    // The entry's header begins with an `ipt_ip`, followed by `nfcache` (4 bytes), `target_offset` (2) and
    // `next_offset` (2). It ends with a packet counter and a byte counter of 8 bytes each.
    let ip_size = if is_ipv4 { 84 } else { 136 };
    let header_size = if is_ipv4 { 112 } else { 168 };
    let target_offset_position = ip_size + 4;
    let next_offset_position = target_offset_position + 2;
    let packet_counter_position = header_size - 2 * size_of::<u64>();

    let entry = &table[offset..];
    let target_offset = usize::from(u16::from_ne_bytes(bytes_at(entry, target_offset_position)?));
    let length = usize::from(u16::from_ne_bytes(bytes_at(entry, next_offset_position)?));

    Some(Entry {
        end: offset + length,
        ip: &entry[..ip_size],
        extensions: entry.get(header_size..length)?,
        target_name: c_string(entry.get(target_offset + TARGET_NAME_OFFSET..)?)?,
        target_info: entry.get(target_offset + TARGET_HEADER_SIZE..length)?,
        packets: u64::from_ne_bytes(bytes_at(entry, packet_counter_position)?),
    })
}

impl<'a> Entry<'a> {
    /// If this entry marks the start of a user-defined chain, returns the chain's name. Legacy iptables stores such a
    /// marker as an entry with the target `ERROR`, whose data is the name.
    fn chain_name(&self) -> Option<&'a str> {
        if self.target_name == "ERROR" { c_string(self.target_info) } else { None }
    }

    /// Works out which packets this legacy iptables rule matches, what it does with them, and which chain it jumps to,
    /// if any. `chains` has the names of the chains by the offset of their first entry.
    fn parse(&self, chains: &BTreeMap<usize, &str>, is_ipv4: bool) -> Option<ParsedRule> {
        let mut selector = parse_entry(self.ip, self.extensions, is_ipv4)?;
        let mut targets = Vec::new();

        // The standard target has no name. Its data is a negative verdict, or the offset of the entry to jump to.
        let has_standard_target = self.target_name.is_empty();
        if has_standard_target {
            let verdict = i32::from_ne_bytes(bytes_at(self.target_info, 0)?);
            let jump_offset = usize::try_from(verdict).ok();
            if let Some(offset) = jump_offset
                && let Some(chain) = chains.get(&offset)
            {
                targets.push((*chain).to_owned());
            }

            selector.action = match verdict {
                DROP => Action::Deny,
                ACCEPT => Action::Accept,
                // A rule without `-j` is stored as a jump to the next entry.
                _ if jump_offset == Some(self.end) => Action::None,
                _ => Action::Branch,
            };
        }
        Some(ParsedRule { selector, targets, ..ParsedRule::default() })
    }
}

fn bytes_at<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    bytes_at(bytes, offset).map(u32::from_ne_bytes)
}

fn c_string(bytes: &[u8]) -> Option<&str> {
    CStr::from_bytes_until_nul(bytes).ok()?.to_str().ok()
}
