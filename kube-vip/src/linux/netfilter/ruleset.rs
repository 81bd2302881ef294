//! Read-only queries of the ruleset.

use super::attributes::{self, Attributes};
use super::batch::{Batch, request};
use super::{Filter, NetfilterError, Table, nfta};

/// `NFNL_SUBSYS_NFTABLES` in the upper byte, then `NFT_MSG_GETTABLE`, `GETCHAIN`, `GETRULE`, `GETSETELEM` and `GETGEN`.
const GET_TABLE: u16 = 10 << 8 | 1;
const GET_CHAIN: u16 = 10 << 8 | 4;
const GET_RULE: u16 = 10 << 8 | 7;
const GET_ELEMENTS: u16 = 10 << 8 | 13;
const GET_GENERATION: u16 = 10 << 8 | 16;
/// The largest part of a dump (`netlink_recvmsg`, `net/netlink/af_netlink.c`).
const MAX_DATAGRAM: usize = 32 << 10;

/// The families that filter IP packets: `NFPROTO_…` and the name in `nft`.
const FAMILIES: [(u8, &str); 4] = [(1, "inet"), (2, "ip"), (5, "netdev"), (10, "ip6")];

/// A table in the kernel's ruleset, which may belong to another program.
#[derive(Clone, Debug)]
pub(crate) struct ListedTable {
    /// The `NFPROTO_*` number of `family`.
    family_number: u8,
    pub(crate) family: &'static str,
    pub(crate) name: String,
}

/// A rule as the kernel lists it.
pub(crate) struct ListedRule<'a> {
    pub(crate) chain: &'a str,
    pub(crate) handle: u64,
    pub(crate) expressions: &'a [u8],
}

/// A chain that is attached to a hook.
pub(crate) struct BaseChain {
    pub(crate) hook: u32,
    pub(crate) priority: i32,
    /// Its policy is `drop`.
    pub(crate) drops: bool,
    /// Its type is `nat`.
    pub(crate) translates: bool,
}

impl BaseChain {
    /// Parses the netlink attributes of an nftables chain. Returns `None` if it is not attached to a hook.
    fn read(message: &[u8]) -> Option<Self> {
        const NF_DROP: u32 = 0;

        let hook = attributes::find(message, nfta::CHAIN_HOOK)?;
        Some(Self {
            hook: attributes::number(hook, nfta::HOOK_HOOKNUM)?,
            priority: attributes::number(hook, nfta::HOOK_PRIORITY)?.cast_signed(),
            drops: attributes::number(message, nfta::CHAIN_POLICY) == Some(NF_DROP),
            translates: attributes::text(message, nfta::CHAIN_TYPE) == Some("nat"),
        })
    }
}

#[derive(Default)]
pub(crate) struct ListedSet {
    pub(super) elements: Vec<Bounds>,
    /// The chains to which a verdict map leads.
    pub(super) chains: Vec<String>,
}

impl ListedSet {
    /// Summarises the `elements` of an nftables set: the ranges of keys that it contains and, for a verdict map, the
    /// chains that it jumps to.
    pub(super) fn new(mut elements: Vec<ListedElement>) -> Self {
        let chains = elements.iter_mut().filter_map(|element| element.chain.take()).collect();
        Self { elements: join_intervals(elements), chains }
    }
}

impl ListedTable {
    pub(super) fn new(family_number: u8, name: &str) -> Option<Self> {
        let (_, family) = FAMILIES.into_iter().find(|(known, _)| *known == family_number)?;
        Some(Self { family_number, family, name: name.to_owned() })
    }
}

impl ListedRule<'_> {
    /// The name and attributes of each expression.
    fn parts(&self) -> impl Iterator<Item = (&str, &[u8])> {
        attributes::all(self.expressions).filter_map(|(_, expression)| {
            let name = attributes::text(expression, nfta::EXPR_NAME)?;
            Some((name, attributes::find(expression, nfta::EXPR_DATA)?))
        })
    }

    /// Whether the rule applies to only some packets, because it has a comparison, a set lookup, a range, or an
    /// iptables match other than a comment.
    pub(crate) fn is_conditional(&self) -> bool {
        self.parts().any(|(name, data)| match name {
            "match" => attributes::text(data, nfta::MATCH_NAME) != Some("comment"),
            _ => ["cmp", "lookup", "range"].contains(&name),
        })
    }

    /// Whether the rule mentions `interface`, by comparing something with that name.
    pub(crate) fn names(&self, interface: &str) -> bool {
        let compared = self.parts().filter(|(name, _)| *name == "cmp");
        let mut values = compared.filter_map(|(_, data)| attributes::data(data, nfta::CMP_DATA));
        // A name ends at the first NUL byte.
        values.any(|value| value.split(|byte| *byte == 0).next() == Some(interface.as_bytes()))
    }
}

/// What shows whether another program has replaced or flushed a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableIdentity {
    /// The kernel gives each new table another handle.
    pub(crate) handle: u64,
    pub(crate) rule_count: usize,
}

/// The inclusive bounds of a set element; equal for a single value.
pub(super) type Bounds = (Vec<u8>, Vec<u8>);

impl Filter {
    /// A number that changes with every change of the ruleset.
    pub(crate) fn generation(&self) -> Result<Option<u32>, NetfilterError> {
        let mut generation = None;
        let query = request(GET_GENERATION, libc::NLM_F_ACK as u16, 0, |_| ());
        self.dump(&query, MAX_DATAGRAM, |message| {
            generation = attributes::number(message, nfta::GEN_ID);
        })?;
        Ok(generation)
    }

    /// Lists the tables that can filter IP packets, except dormant ones.
    pub(crate) fn tables(&self) -> Result<Vec<ListedTable>, NetfilterError> {
        /// `NFT_TABLE_F_DORMANT`.
        const DORMANT: u32 = 1;

        let mut tables = Vec::new();
        for (family_number, family) in FAMILIES {
            let query = dump_request(GET_TABLE, family_number, &[]);
            self.dump(&query, MAX_DATAGRAM, |message| {
                let flags = attributes::number(message, nfta::TABLE_FLAGS).unwrap_or(0);
                let is_active = flags & DORMANT == 0;
                if is_active && let Some(name) = attributes::text(message, nfta::TABLE_NAME) {
                    tables.push(ListedTable { family_number, family, name: name.to_owned() });
                }
            })?;
        }
        Ok(tables)
    }

    pub(crate) fn rules(
        &self,
        table: &ListedTable,
        each: impl FnMut(ListedRule<'_>),
    ) -> Result<(), NetfilterError> {
        self.rules_in(table, None, each)
    }

    /// Calls `each` for every rule that the kernel has in one `chain` of an nftables table, or with `None` in all its
    /// chains.
    pub(crate) fn rules_in(
        &self,
        table: &ListedTable,
        chain: Option<&str>,
        mut each: impl FnMut(ListedRule<'_>),
    ) -> Result<(), NetfilterError> {
        let mut table_and_chain = vec![table.name.as_str()];
        table_and_chain.extend(chain);
        let query = dump_request(GET_RULE, table.family_number, &table_and_chain);

        self.dump(&query, MAX_DATAGRAM, |message| {
            if let Some(chain) = attributes::text(message, nfta::RULE_CHAIN)
                && let Some(handle) = attributes::number64(message, nfta::RULE_HANDLE)
                && let Some(expressions) = attributes::find(message, nfta::RULE_EXPRESSIONS)
            {
                each(ListedRule { chain, handle, expressions });
            }
        })
    }

    /// Looks up the hook, priority and policy of one chain. Returns `None` if it is not attached to a hook.
    ///
    /// This asks for the single chain, because a dump would list the chains of all tables, of which kube-proxy has
    /// thousands.
    pub(crate) fn base_chain(
        &self,
        table: &ListedTable,
        chain: &str,
    ) -> Result<Option<BaseChain>, NetfilterError> {
        let query = request(GET_CHAIN, libc::NLM_F_ACK as u16, table.family_number, |out| {
            out.text(nfta::CHAIN_TABLE, &table.name).text(nfta::CHAIN_NAME, chain);
        });

        let mut found = None;
        self.dump(&query, MAX_DATAGRAM, |message| found = BaseChain::read(message))?;
        Ok(found)
    }

    /// Reads a table's handle and its number of rules, which change when it is replaced or flushed. Returns `None` if
    /// the table is missing or cannot be read.
    pub(crate) fn identity(&self, table: Table<'_>) -> Option<TableIdentity> {
        let mut handle = None;
        let result = self.dump(&Batch::query(table), MAX_DATAGRAM, |message| {
            handle = attributes::number64(message, nfta::TABLE_HANDLE);
        });
        result.ok()?;

        let mut rule_count = 0;
        let listed = ListedTable::new(table.family as u8, table.name)?;
        self.rules(&listed, |_| rule_count += 1).ok()?;
        Some(TableIdentity { handle: handle?, rule_count })
    }

    /// Reads the elements of a set or map from the kernel.
    pub(crate) fn set(&self, table: &ListedTable, set: &str) -> Result<ListedSet, NetfilterError> {
        let query = dump_request(GET_ELEMENTS, table.family_number, &[&table.name, set]);
        let mut elements = Vec::new();
        self.dump(&query, MAX_DATAGRAM, |message| elements.extend(read_elements(message)))?;
        Ok(ListedSet::new(elements))
    }
}

/// Builds a dump request of type `kind`. `names` optionally restrict it: first to a table, and then to a chain or set
/// in that table. For rules and set elements, these are the attributes 1 and 2.
fn dump_request(kind: u16, family: u8, names: &[&str]) -> Vec<u8> {
    request(kind, libc::NLM_F_DUMP as u16, family, |out: &mut Attributes<'_>| {
        for (attribute, name) in (1..).zip(names) {
            out.text(attribute, name);
        }
    })
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ListedElement {
    key: Vec<u8>,
    /// False for the first key behind an interval (`NFT_SET_ELEM_INTERVAL_END`).
    is_member: bool,
    /// `NFTA_SET_ELEM_KEY_END`, which intervals of concatenations use instead.
    last_key: Option<Vec<u8>>,
    chain: Option<String>,
}

pub(super) fn read_elements(message: &[u8]) -> impl Iterator<Item = ListedElement> {
    let elements = attributes::find(message, nfta::SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    attributes::all(elements).filter_map(|(_, element)| read_element(element))
}

/// Parses one element of an nftables set. It may mark the end of an interval instead of being a member, and in a
/// verdict map it may name a chain to jump to.
fn read_element(element: &[u8]) -> Option<ListedElement> {
    const INTERVAL_END: u32 = 1;

    let chain = attributes::find(element, nfta::SET_ELEM_DATA)
        .and_then(|data| attributes::find(data, nfta::DATA_VERDICT))
        .and_then(|verdict| attributes::text(verdict, nfta::VERDICT_CHAIN));
    let flags = attributes::number(element, nfta::SET_ELEM_FLAGS).unwrap_or(0);

    Some(ListedElement {
        key: attributes::data(element, nfta::SET_ELEM_KEY)?.to_vec(),
        is_member: flags & INTERVAL_END == 0,
        last_key: attributes::data(element, nfta::SET_ELEM_KEY_END).map(<[u8]>::to_vec),
        chain: chain.map(str::to_owned),
    })
}

/// Converts the elements of an nftables set into inclusive ranges of keys.
///
/// The kernel lists most intervals as two elements: the first key, and a marker that is no member, with the key after
/// the last. In a set without intervals, each key is a range of its own.
fn join_intervals(mut elements: Vec<ListedElement>) -> Vec<Bounds> {
    elements.sort_unstable();
    let has_intervals = elements.iter().any(|element| !element.is_member);

    let mut bounds = Vec::new();
    for (index, element) in elements.iter().enumerate() {
        if !element.is_member {
            continue;
        }

        let last_key = if let Some(last_key) = &element.last_key {
            // An interval of concatenated keys is a single element, which names its own end.
            last_key.clone()
        } else if !has_intervals {
            element.key.clone()
        } else if let Some(next) = elements.get(index + 1) {
            minus_one(&next.key)
        } else {
            // An interval that reaches the largest key has no end element.
            vec![u8::MAX; element.key.len()]
        };
        bounds.push((element.key.clone(), last_key));
    }
    bounds
}

/// Subtracts one from a big-endian number.
fn minus_one(key: &[u8]) -> Vec<u8> {
    let mut key = key.to_vec();
    for byte in key.iter_mut().rev() {
        *byte = byte.wrapping_sub(1);
        let has_borrowed = *byte == u8::MAX;
        if !has_borrowed {
            break;
        }
    }
    key
}
