//! Encodes nftables transactions as netlink batches.

use std::time::Duration;

use super::attributes::{Attributes, pad};
use super::expression::{self, ANONYMOUS_NAME, AnonymousSet, Expression, Verdict};
use super::nfta;

/// The subsystem's number in the upper byte of each message's type (`NFNL_SUBSYS_NFTABLES`).
const NF_TABLES: u16 = 10;
/// `NFNL_MSG_BATCH_BEGIN` and `NFNL_MSG_BATCH_END`.
const BEGIN: u16 = 16;
const END: u16 = 17;
/// The `res_id` of all messages but those two.
const NO_RESOURCE: u16 = 0;

/// Message types (`enum nf_tables_msg_types`).
const NEW_TABLE: u16 = 0;
const GET_TABLE: u16 = 1;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const DELETE_CHAIN: u16 = 5;
const NEW_RULE: u16 = 6;
const DELETE_RULE: u16 = 8;
const NEW_SET: u16 = 9;
const NEW_ELEMENTS: u16 = 12;
const DELETE_ELEMENTS: u16 = 14;

/// The offset of `nlmsg_flags`.
const FLAGS_OFFSET: usize = 6;
const REQUEST: u16 = libc::NLM_F_REQUEST as u16;
const ACK: u8 = libc::NLM_F_ACK as u8;
const CREATE: u16 = libc::NLM_F_CREATE as u16;
const APPEND: u16 = libc::NLM_F_APPEND as u16;

/// Flags of sets (`enum nft_set_flags`).
const ANONYMOUS: u32 = 0x1;
const CONSTANT: u32 = 0x2;
const MAP: u32 = 0x8;
const TIMEOUT: u32 = 0x10;

/// Hook numbers of the IP families (`enum nf_inet_hooks`).
const PRE_ROUTING: u32 = 0;
const LOCAL_IN: u32 = 1;
const FORWARD: u32 = 2;
const LOCAL_OUT: u32 = 3;
const POST_ROUTING: u32 = 4;
/// Hook numbers of the `netdev` family (`enum nf_dev_hooks`).
const INGRESS: u32 = 0;
const EGRESS: u32 = 1;
/// `NF_ARP_OUT`.
const ARP_OUT: u32 = 1;

/// An nftables address family (`NFPROTO_*`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Family {
    Ipv4 = 2,
    /// The `arp` family, which sees only the kernel's own ARP.
    Arp = 3,
    /// The `netdev` family, which sees all frames of a device.
    Device = 5,
    Ipv6 = 10,
}

/// Identifies an nftables table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Table<'n> {
    /// Table names are unique only within a family.
    pub(crate) family: Family,
    /// Up to 255 bytes.
    pub(crate) name: &'n str,
}

/// The hook and priority of a base chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hook<'n> {
    /// Egress of these devices, just before TC (Linux 5.16).
    Egress(&'n [&'n str]),
    /// Frames that these devices receive, after TC.
    Ingress(&'n [&'n str]),
    /// ARP sent by the kernel (`NF_ARP_OUT`).
    ArpOutput,
    /// Locally generated IPv6 packets (`NF_INET_LOCAL_OUT`).
    Ipv6Output,
    /// Packets for local delivery (`NF_INET_LOCAL_IN`).
    Input,
    /// Like [`Input`](Self::Input), after all usual chains.
    InputLast,
    /// Like [`Input`](Self::Input), before all usual chains.
    InputFirst,
    /// Leaving packets, after all usual filter chains.
    BeforeSourceNat,
    /// Arriving packets, after conntrack and before destination NAT.
    Prerouting,
    /// Arriving packets, before the `raw` table.
    PreroutingFirst,
    /// Arriving packets, after all usual chains and just before routing.
    PreroutingLast,
    /// Local packets, before other chains can change their mark.
    OutputFirst,
    /// Local packets, which are routed again if their mark changes.
    Reroute,
    /// Like [`Prerouting`](Self::Prerouting), but ahead of it.
    AfterConntrack,
    /// Destination NAT of incoming connections (`NF_INET_PRE_ROUTING`).
    DnatPrerouting,
    /// Like [`DnatPrerouting`](Self::DnatPrerouting), which sees only what this leaves untranslated.
    DnatPreroutingFirst,
    /// Forwarded packets, just before and after the `filter` table of iptables.
    BeforeForward,
    AfterForward,
    /// Destination NAT of local connections (`NF_INET_LOCAL_OUT`).
    DnatOutput,
    /// Source NAT (`NF_INET_POST_ROUTING`).
    SnatPostrouting,
    /// Like [`SnatPostrouting`](Self::SnatPostrouting), which sees only what this leaves untranslated.
    SnatPostroutingFirst,
    /// Leaving packets, with their final source address.
    AfterSourceNat,
}

/// A set, or a map to verdicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Set<'n> {
    pub(crate) name: &'n str,
    /// The `nft` data type id, which determines how keys are printed.
    pub(crate) kind: u32,
    /// The key length in bytes.
    pub(crate) length: u32,
    /// The set is a verdict map.
    pub(crate) map: bool,
    /// Elements may have a lifetime.
    pub(crate) timeout: bool,
}

/// An element of a set or verdict map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Element<'n> {
    /// Must have the set's key length.
    pub(crate) key: &'n [u8],
    /// The value, in a verdict map.
    pub(crate) verdict: Option<Verdict<'n>>,
    /// The timeout, rounded down to milliseconds and then to jiffies; `None` never expires.
    pub(crate) lifetime: Option<Duration>,
}

/// An ordered list of changes that the kernel applies atomically.
#[derive(Debug)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    last_message_offset: usize,
    /// The id of the most recently added set.
    last_set_id: u32,
    split_points: Vec<SplitPoint>,
}

/// A position in a batch at which a new transaction may begin.
#[derive(Debug)]
struct SplitPoint {
    offset: usize,
    /// The offset of the message just before this position.
    last_message_offset: usize,
}

impl Batch {
    /// Starts an empty nftables transaction, which has only the netlink message that begins a batch.
    pub(crate) fn new() -> Self {
        let mut batch = Self::with_buffer(Vec::with_capacity(4096));
        batch.write_delimiter(BEGIN);
        batch
    }

    fn with_buffer(bytes: Vec<u8>) -> Self {
        Self { bytes, last_message_offset: 0, last_set_id: 0, split_points: Vec::new() }
    }

    /// Creates a table if it is missing. An owned table (Linux 6.9) can be changed only through the sending socket,
    /// and survives `nft flush ruleset`. When the socket closes, the table persists without an owner.
    pub(crate) fn add_table(&mut self, table: Table<'_>, owned: bool) {
        /// `NFT_TABLE_F_OWNER` and `NFT_TABLE_F_PERSIST`.
        const OWNED: u32 = 0x2 | 0x4;

        self.message(NEW_TABLE, table.family, CREATE, |out| {
            out.text(nfta::TABLE_NAME, table.name);
            if owned {
                out.u32(nfta::TABLE_FLAGS, OWNED);
            }
        });
    }

    /// Deletes a table and its contents.
    pub(crate) fn delete_table(&mut self, table: Table<'_>) {
        self.message(DELETE_TABLE, table.family, 0, |out| {
            out.text(nfta::TABLE_NAME, table.name);
        });
    }

    /// Like [`Self::delete_table`], but a missing table does not fail the batch.
    pub(crate) fn delete_table_if_exists(&mut self, table: Table<'_>) {
        // Adding a table that exists is no error, so this ensures that there is one to delete.
        let owned = false;
        self.add_table(table, owned);
        self.delete_table(table);
    }

    /// Creates an empty table, in place of any that has its name. For `owned`, see [`Self::add_table`].
    pub(crate) fn recreate_table(&mut self, table: Table<'_>, owned: bool) {
        self.delete_table_if_exists(table);
        self.add_table(table, owned);
    }

    /// Creates a base chain, or a regular chain if `hook` is `None`.
    pub(crate) fn add_chain(&mut self, table: Table<'_>, name: &str, hook: Option<Hook<'_>>) {
        self.message(NEW_CHAIN, table.family, CREATE, |out| {
            out.text(nfta::CHAIN_TABLE, table.name).text(nfta::CHAIN_NAME, name);
            if let Some(hook) = hook {
                out.nest(nfta::CHAIN_HOOK, |out| hook.write(out))
                    .text(nfta::CHAIN_TYPE, hook.chain_type());
            }
        });
    }

    /// Adds a rule at a chain's end.
    pub(crate) fn add_rule(&mut self, table: Table<'_>, chain: &str, rule: &[Expression<'_>]) {
        self.message(NEW_RULE, table.family, CREATE | APPEND, |out| {
            out.text(nfta::RULE_TABLE, table.name).text(nfta::RULE_CHAIN, chain);
            out.nest(nfta::RULE_EXPRESSIONS, |out| {
                for expression in rule {
                    out.nest(nfta::LIST_ELEM, |out| expression.write(out));
                }
            });
        });
    }

    /// Flushes a chain.
    pub(crate) fn flush_chain(&mut self, table: Table<'_>, chain: &str) {
        self.message(DELETE_RULE, table.family, 0, |out| {
            out.text(nfta::RULE_TABLE, table.name).text(nfta::RULE_CHAIN, chain);
        });
    }

    /// Deletes a chain that no rule refers to.
    pub(crate) fn delete_chain(&mut self, table: Table<'_>, chain: &str) {
        self.message(DELETE_CHAIN, table.family, 0, |out| {
            out.text(nfta::CHAIN_TABLE, table.name).text(nfta::CHAIN_NAME, chain);
        });
    }

    pub(crate) fn delete_rule(&mut self, table: Table<'_>, chain: &str, handle: u64) {
        self.message(DELETE_RULE, table.family, 0, |out| {
            out.text(nfta::RULE_TABLE, table.name)
                .text(nfta::RULE_CHAIN, chain)
                .u64(nfta::RULE_HANDLE, handle);
        });
    }

    pub(crate) fn add_set(&mut self, table: Table<'_>, set: Set<'_>) {
        let map = if set.map { MAP } else { 0 };
        let timeout = if set.timeout { TIMEOUT } else { 0 };
        self.write_set(table, set, map | timeout);
    }

    /// Creates an anonymous nftables verdict map, from each index in `verdicts` to the verdict there. The next rule
    /// must use the map, which is deleted with that rule.
    pub(crate) fn add_anonymous_map(
        &mut self,
        table: Table<'_>,
        verdicts: &[Verdict<'_>],
    ) -> AnonymousSet {
        /// The id of the integer type in the `nft` tool.
        const TYPE_INTEGER: u32 = 4;
        /// A netlink attribute is limited to 64 KiB.
        const ELEMENTS_PER_MESSAGE: usize = 500;

        let set =
            Set { name: ANONYMOUS_NAME, kind: TYPE_INTEGER, length: 4, map: true, timeout: false };
        let set_id = self.write_set(table, set, MAP | ANONYMOUS | CONSTANT);

        let keys = (0u32..).map(u32::to_ne_bytes);
        let entries: Vec<_> = keys.zip(verdicts).collect();
        for chunk in entries.chunks(ELEMENTS_PER_MESSAGE) {
            let elements = chunk.iter().map(|(key, verdict)| Element {
                key,
                verdict: Some(**verdict),
                lifetime: None,
            });
            self.write_elements(table, ANONYMOUS_NAME, Some(set_id), elements);
        }
        AnonymousSet(set_id)
    }

    /// Appends the message that creates an nftables set or verdict map, and returns the id by which later messages of
    /// this batch can refer to it.
    fn write_set(&mut self, table: Table<'_>, set: Set<'_>, flags: u32) -> u32 {
        /// The type of a verdict map's values.
        const NFT_DATA_VERDICT: u32 = 0xffff_ff00;

        let set_id = self.allocate_set_id();
        self.message(NEW_SET, table.family, CREATE, |out| {
            out.text(nfta::SET_TABLE, table.name)
                .text(nfta::SET_NAME, set.name)
                .u32(nfta::SET_FLAGS, flags);
            out.u32(nfta::SET_KEY_TYPE, set.kind).u32(nfta::SET_KEY_LEN, set.length);
            if set.map {
                out.u32(nfta::SET_DATA_TYPE, NFT_DATA_VERDICT);
            }
            out.u32(nfta::SET_ID, set_id);
            if flags & ANONYMOUS != 0 {
                write_host_byte_order_hint(out);
            }
        });
        set_id
    }

    fn allocate_set_id(&mut self) -> u32 {
        self.last_set_id += 1;
        self.last_set_id
    }

    /// Adds a key that never expires to a plain set.
    pub(crate) fn add_key(&mut self, table: Table<'_>, set: &str, key: &[u8]) {
        self.add_element(table, set, Element { key, verdict: None, lifetime: None });
    }

    pub(crate) fn add_element(&mut self, table: Table<'_>, set: &str, element: Element<'_>) {
        self.write_elements(table, set, None, [element].into_iter());
    }

    /// Appends the message that adds `elements` to the nftables set named `set`. An anonymous set has no unique name,
    /// and so also needs `set_id`, its id within this batch.
    fn write_elements<'e>(
        &mut self,
        table: Table<'_>,
        set: &str,
        set_id: Option<u32>,
        elements: impl Iterator<Item = Element<'e>>,
    ) {
        self.message(NEW_ELEMENTS, table.family, CREATE, |out| {
            out.text(nfta::SET_ELEM_LIST_TABLE, table.name).text(nfta::SET_ELEM_LIST_SET, set);
            out.nest(nfta::SET_ELEM_LIST_ELEMENTS, |out| {
                for element in elements {
                    out.nest(nfta::LIST_ELEM, |out| element.write(out));
                }
            });
            if let Some(set_id) = set_id {
                out.u32(nfta::SET_ELEM_LIST_SET_ID, set_id);
            }
        });
    }

    /// Creates an nftables map from keys to plain values, rather than verdicts. `keys` has the map's name and key type.
    /// `value_type` is the id of the values' type in the `nft` tool, and `value_length` their size in bytes.
    pub(crate) fn add_value_map(
        &mut self,
        table: Table<'_>,
        keys: Set<'_>,
        value_type: u32,
        value_length: u32,
    ) {
        let set_id = self.allocate_set_id();
        self.message(NEW_SET, table.family, CREATE, |out| {
            out.text(nfta::SET_TABLE, table.name)
                .text(nfta::SET_NAME, keys.name)
                .u32(nfta::SET_FLAGS, MAP);
            out.u32(nfta::SET_KEY_TYPE, keys.kind).u32(nfta::SET_KEY_LEN, keys.length);
            out.u32(nfta::SET_DATA_TYPE, value_type)
                .u32(nfta::SET_DATA_LEN, value_length)
                .u32(nfta::SET_ID, set_id);
        });
    }

    /// Adds an element to a map that [`Self::add_value_map`] has created.
    pub(crate) fn add_value(&mut self, table: Table<'_>, map: &str, key: &[u8], value: &[u8]) {
        self.message(NEW_ELEMENTS, table.family, CREATE, |out| {
            out.text(nfta::SET_ELEM_LIST_TABLE, table.name).text(nfta::SET_ELEM_LIST_SET, map);
            write_element(out, key, Some(value));
        });
    }

    pub(crate) fn delete_element(&mut self, table: Table<'_>, set: &str, key: &[u8]) {
        self.message(DELETE_ELEMENTS, table.family, 0, |out| {
            out.text(nfta::SET_ELEM_LIST_TABLE, table.name).text(nfta::SET_ELEM_LIST_SET, set);
            write_element(out, key, None);
        });
    }

    /// Whether the batch has no changes.
    pub(crate) fn is_empty(&self) -> bool {
        // The message at offset 0 only begins the batch. Any change comes after it.
        self.last_message_offset == 0
    }

    /// Deletes all elements of a set.
    pub(crate) fn flush_set(&mut self, table: Table<'_>, set: &str) {
        self.message(DELETE_ELEMENTS, table.family, 0, |out| {
            out.text(nfta::SET_ELEM_LIST_TABLE, table.name).text(nfta::SET_ELEM_LIST_SET, set);
        });
    }

    /// Builds a standalone `NFT_MSG_GETTABLE` request.
    pub(super) fn query(table: Table<'_>) -> Vec<u8> {
        request(NF_TABLES << 8 | GET_TABLE, ACK.into(), table.family as u8, |out| {
            out.text(nfta::TABLE_NAME, table.name);
        })
    }

    /// Lets [`Self::into_parts`] begin a new transaction here. An anonymous set must stay with its rule.
    pub(crate) fn allow_split(&mut self) {
        self.split_points.push(SplitPoint {
            offset: self.bytes.len(),
            last_message_offset: self.last_message_offset,
        });
    }

    /// Divides the changes into several transactions, so that each fits into the default socket buffer of 208 KiB.
    ///
    /// The batch is cut only where [`Self::allow_split`] was called: at the first such point after 64 KiB.
    pub(crate) fn into_parts(mut self) -> Vec<Self> {
        const MIN_PART_BYTES: usize = 64 << 10;

        // The last part ends where the batch does.
        self.allow_split();

        let mut parts = Vec::new();
        // Skip the message that begins this batch, because each part gets its own.
        let mut start = Self::new().bytes.len();
        for end in &self.split_points {
            let length = end.offset - start;
            let is_final_part = end.offset == self.bytes.len() && length > 0;
            if is_final_part || length >= MIN_PART_BYTES {
                parts.push(self.copy_part(start, end));
                start = end.offset;
            }
        }
        parts
    }

    /// Copies the messages between the byte offset `start` and `end` into a new batch.
    fn copy_part(&self, start: usize, end: &SplitPoint) -> Self {
        let mut part = Self::new();
        // The new batch already has the message that begins it, so the copied messages move from `start` to just after
        // that.
        part.last_message_offset = part.bytes.len() + end.last_message_offset - start;
        part.bytes.extend(&self.bytes[start..end.offset]);
        part
    }

    /// Returns the encoded batch. Only the last change requests an acknowledgement, which covers all of them.
    pub(super) fn finish(mut self) -> Vec<u8> {
        // `NLM_F_ACK` is in the low byte of the 16-bit flags.
        let low_byte = usize::from(cfg!(target_endian = "big"));
        self.bytes[self.last_message_offset + FLAGS_OFFSET + low_byte] |= ACK;

        self.write_delimiter(END);
        self.bytes
    }

    /// Appends the message that begins or ends a batch.
    fn write_delimiter(&mut self, kind: u16) {
        let flags = 0;
        let family = 0;
        self.write(kind, flags, family, NF_TABLES, |_| ());
    }

    /// Appends an nftables message of type `kind`, whose attributes `content` writes. The upper byte of the netlink
    /// message type selects the nftables subsystem.
    fn message(
        &mut self,
        kind: u16,
        family: Family,
        flags: u16,
        content: impl FnOnce(&mut Attributes<'_>),
    ) {
        self.write(NF_TABLES << 8 | kind, flags, family as u8, NO_RESOURCE, content);
    }

    /// Appends a netlink message: `struct nlmsghdr`, `struct nfgenmsg`, and the attributes that `content` writes.
    ///
    /// `resource` is the header's `res_id`, which names the subsystem in the messages that begin and end a batch.
    fn write(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        content: impl FnOnce(&mut Attributes<'_>),
    ) {
        const NFNETLINK_V0: u8 = 0;

        let start = self.bytes.len();
        self.last_message_offset = start;
        let bytes = &mut self.bytes;

        // `struct nlmsghdr` starts with the length, which is filled in at the end.
        bytes.extend([0; 4]);
        bytes.extend(kind.to_ne_bytes());
        bytes.extend((REQUEST | flags).to_ne_bytes());
        // The sequence number and port id stay zero, since replies apply to the whole batch.
        bytes.extend([0; 8]);

        // `struct nfgenmsg`.
        bytes.extend([family, NFNETLINK_V0]);
        bytes.extend(resource.to_be_bytes());

        content(&mut Attributes(bytes));
        pad(bytes);

        let length = (bytes.len() - start) as u32;
        bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    }
}

/// Writes the user data of a set that tells the `nft` tool that its keys are in host byte order.
fn write_host_byte_order_hint(out: &mut Attributes<'_>) {
    const KEY_BYTE_ORDER: u8 = 0;
    const VALUE_LENGTH: u8 = 4;
    const HOST_BYTE_ORDER: u32 = 1;

    let type_and_length = [KEY_BYTE_ORDER, VALUE_LENGTH];
    let user_data = [&type_and_length[..], &HOST_BYTE_ORDER.to_ne_bytes()].concat();
    out.bytes(nfta::SET_USERDATA, &user_data);
}

/// Encodes a list of nftables set elements that has a single entry: `key`, with its `value` if the set is a map.
fn write_element(out: &mut Attributes<'_>, key: &[u8], value: Option<&[u8]>) {
    out.nest(nfta::SET_ELEM_LIST_ELEMENTS, |list| {
        list.nest(nfta::LIST_ELEM, |element| {
            element.nest(nfta::SET_ELEM_KEY, |data| expression::value(data, key));
            if let Some(value) = value {
                element.nest(nfta::SET_ELEM_DATA, |data| expression::value(data, value));
            }
        });
    });
}

/// Encodes a single netfilter netlink message of type `kind`, whose attributes `content` writes, for sending outside a
/// transaction.
pub(super) fn request(
    kind: u16,
    flags: u16,
    family: u8,
    content: impl FnOnce(&mut Attributes<'_>),
) -> Vec<u8> {
    // A `Batch` only serves as the encoder here, and gets no message that begins or ends a transaction.
    let mut encoder = Batch::with_buffer(Vec::new());
    encoder.write(kind, flags, family, NO_RESOURCE, content);
    encoder.bytes
}

impl Hook<'_> {
    /// Returns the number of the netfilter hook, and the priority of a chain there. Lower priorities run first.
    fn number_and_priority(self) -> (u32, i32) {
        // Plain filter chains use priority 0: an accept does not skip other chains, so order is irrelevant. The first
        // NAT chain to match wins, so ours precede the usual -100 and 100 (`NF_IP_PRI_NAT_DST`, `NF_IP_PRI_NAT_SRC`).
        // The others are placed around the standard priorities: -400 for defragmentation, -300 for `raw`, -200 for
        // conntrack, -150 for `mangle`, and 0 for `filter`.
        match self {
            Self::Ingress(_) => (INGRESS, 0),
            Self::Egress(_) => (EGRESS, 0),
            Self::ArpOutput => (ARP_OUT, 0),
            Self::Ipv6Output => (LOCAL_OUT, 0),
            Self::Input => (LOCAL_IN, 0),
            Self::InputFirst => (LOCAL_IN, -310),
            Self::InputLast => (LOCAL_IN, 310),
            Self::BeforeSourceNat => (POST_ROUTING, 90),
            Self::Prerouting => (PRE_ROUTING, -150),
            Self::PreroutingFirst => (PRE_ROUTING, -310),
            Self::PreroutingLast => (PRE_ROUTING, 310),
            Self::OutputFirst => (LOCAL_OUT, -410),
            Self::Reroute => (LOCAL_OUT, -140),
            Self::AfterConntrack => (PRE_ROUTING, -190),
            Self::DnatPrerouting => (PRE_ROUTING, -101),
            Self::DnatPreroutingFirst => (PRE_ROUTING, -102),
            Self::BeforeForward => (FORWARD, -1),
            Self::AfterForward => (FORWARD, 1),
            Self::DnatOutput => (LOCAL_OUT, -101),
            Self::SnatPostrouting => (POST_ROUTING, 99),
            Self::SnatPostroutingFirst => (POST_ROUTING, 98),
            Self::AfterSourceNat => (POST_ROUTING, 310),
        }
    }

    /// Writes the attributes that attach a base chain: the netfilter hook's number, the chain's priority there, and the
    /// devices of a `netdev` hook.
    fn write(self, out: &mut Attributes<'_>) {
        let (number, priority) = self.number_and_priority();
        out.u32(nfta::HOOK_HOOKNUM, number).u32(nfta::HOOK_PRIORITY, priority.cast_unsigned());

        if let Self::Egress(devices) | Self::Ingress(devices) = self
            && !devices.is_empty()
        {
            out.nest(nfta::HOOK_DEVS, |list| {
                for device in devices {
                    list.text(nfta::DEVICE_NAME, device);
                }
            });
        }
    }

    /// The nftables type of a base chain at this hook, which decides whether it may do NAT or have packets rerouted.
    fn chain_type(self) -> &'static str {
        match self {
            Self::DnatPrerouting
            | Self::DnatPreroutingFirst
            | Self::DnatOutput
            | Self::SnatPostrouting
            | Self::SnatPostroutingFirst => "nat",
            Self::Egress(_)
            | Self::Ingress(_)
            | Self::ArpOutput
            | Self::Ipv6Output
            | Self::Input
            | Self::InputFirst
            | Self::InputLast
            | Self::BeforeForward
            | Self::AfterForward
            | Self::BeforeSourceNat
            | Self::AfterSourceNat
            | Self::OutputFirst
            | Self::PreroutingFirst
            | Self::PreroutingLast
            | Self::AfterConntrack
            | Self::Prerouting => "filter",
            Self::Reroute => "route",
        }
    }
}

impl Element<'_> {
    /// Encodes this element of an nftables set: its key, and its verdict and timeout if it has them.
    fn write(&self, out: &mut Attributes<'_>) {
        out.nest(nfta::SET_ELEM_KEY, |data| expression::value(data, self.key));
        if let Some(verdict) = self.verdict {
            out.nest(nfta::SET_ELEM_DATA, |data| expression::verdict(data, verdict));
        }
        if let Some(lifetime) = self.lifetime {
            out.u64(nfta::SET_ELEM_TIMEOUT, lifetime.as_millis() as u64);
        }
    }
}
