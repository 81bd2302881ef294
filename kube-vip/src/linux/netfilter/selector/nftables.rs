//! Follows the expressions of an nftables rule.

use std::rc::Rc;

use super::fields::Field;
use super::{ParsedRule, xtables};
use crate::linux::netfilter::attributes::{all, data, find, number, text};
use crate::linux::netfilter::nfta;
use crate::linux::netfilter::ruleset::{Bounds, ListedSet};
use crate::view::firewall::{Action, Region, Selector, Sources};

/// The size of `struct nft_regs`.
const REGISTER_BYTES: usize = 80;

/// A larger set is a block list, which is not worth its memory.
const MAX_REGIONS: usize = 4096;

/// A field of the packet in the registers.
#[derive(Clone)]
struct LoadedField {
    offset: usize,
    field: Field,
    mask: Vec<u8>,
}

struct Parser<'a> {
    list_set: &'a mut dyn FnMut(&str) -> Rc<ListedSet>,
    loaded_fields: Vec<LoadedField>,
    selector: Selector,
    targets: Vec<String>,
    /// The previous expression has loaded the IP version.
    has_just_loaded_family: bool,
    is_ipv4: Option<bool>,
}

/// Works out which packets an nftables rule matches and what it does with them, by following its encoded `expressions`.
/// `list_set` returns the elements of a set that the rule names.
pub(crate) fn parse_rule(
    expressions: &[u8],
    mut list_set: impl FnMut(&str) -> Rc<ListedSet>,
) -> ParsedRule {
    let mut parser = Parser {
        list_set: &mut list_set,
        loaded_fields: Vec::new(),
        selector: Selector::default(),
        targets: Vec::new(),
        has_just_loaded_family: false,
        is_ipv4: None,
    };

    // Each expression is a netlink attribute, with its name and its data nested inside.
    for (_, expression) in all(expressions) {
        let name = text(expression, nfta::EXPR_NAME).unwrap_or_default();
        let body = find(expression, nfta::EXPR_DATA).unwrap_or_default();
        let is_understood = parser.interpret(name, body).is_some();
        if !is_understood {
            // The expression may have overwritten any register, and the rule may match more or less than it seems to.
            parser.loaded_fields.clear();
            parser.selector.is_opaque = true;
            // `fib` and `socket` can test for a local destination, so the rule may match any of the host's own
            // addresses.
            parser.selector.may_mean_host |= matches!(name, "fib" | "socket");
        }
    }
    ParsedRule {
        selector: parser.selector,
        targets: parser.targets,
        is_ipv4: parser.is_ipv4,
        handle: None,
    }
}

impl Parser<'_> {
    /// Interprets one nftables expression, given by its kernel `name` and its attributes (`body`). Returns `None` if it
    /// is not understood.
    ///
    /// The parser tracks which packet field each register holds, and collects the rule's conditions and action in
    /// `self.selector`.
    fn interpret(&mut self, name: &str, body: &[u8]) -> Option<()> {
        const OBJECT_CT_HELPER: u32 = 3;
        const FIB_BY_DESTINATION: u32 = 1 << 1;

        // A comparison right after a load of the address family tests the IP version.
        let follows_family_load = std::mem::take(&mut self.has_just_loaded_family);
        match name {
            // These neither test nor load a field of interest.
            "counter" | "log" | "byteorder" => {}
            // These let only some packets through, whatever their addresses are.
            "limit" | "quota" | "connlimit" => self.selector.is_conditional = true,
            // These overwrite registers with values of no interest. So does a route lookup (`fib`), unless it looks at
            // the destination: that case is not understood.
            "exthdr" | "numgen" | "rt" => self.loaded_fields.clear(),
            "fib" if number(body, nfta::FIB_FLAGS)? & FIB_BY_DESTINATION == 0 => {
                self.loaded_fields.clear();
            }

            // With a source register, these write to the packet or its connection.
            "meta" if find(body, nfta::META_SREG).is_some() => {
                self.selector.action = Action::Change;
            }
            "ct" if find(body, nfta::CT_SREG).is_some() => self.selector.action = Action::Change,
            "payload" if find(body, nfta::PAYLOAD_SREG).is_some() => {
                self.selector.action = Action::Change;
            }
            "nat" | "masq" | "redir" | "tproxy" | "dynset" => self.selector.action = Action::Change,
            "notrack" => self.selector.action = Action::DisableTracking,
            "objref" if number(body, nfta::OBJREF_IMM_TYPE)? == OBJECT_CT_HELPER => {
                self.selector.action = Action::AssignHelper;
            }
            "objref" => {}

            // These load or mask a register.
            "payload" => self.record_payload_load(body)?,
            "ct" => self.record_conntrack_load(body)?,
            "meta" => self.record_meta_load(body)?,
            "bitwise" => self.record_mask(body)?,

            // These are conditions.
            "cmp" if follows_family_load => self.add_family_test(body)?,
            "cmp" => self.add_comparison(body)?,
            "range" => self.add_range(body)?,
            "lookup" => self.add_lookup(body)?,
            "match" => xtables::add_match(
                &mut self.selector,
                text(body, nfta::MATCH_NAME)?,
                find(body, nfta::MATCH_INFO)?,
            ),

            // These decide what happens to the packet.
            "immediate" => self.record_immediate(body)?,
            "reject" => self.selector.action = Action::Deny,
            "target" => xtables::add_target(
                &mut self.selector,
                text(body, nfta::TARGET_NAME)?,
                find(body, nfta::TARGET_INFO)?,
            ),
            "queue" => {
                // A process decides. As with a jump to another chain, the rule alone does not tell the outcome.
                self.selector.action = Action::Branch;
                self.selector.is_opaque = true;
            }
            _ => return None,
        }
        Some(())
    }

    /// Forgets what was in the register that an expression writes, and returns that register's byte offset.
    ///
    /// Concatenations are loaded from left to right, so all later registers are forgotten too.
    fn clear_destination_register(&mut self, body: &[u8], attribute: u16) -> Option<usize> {
        let offset = register_offset(body, attribute)?;
        self.loaded_fields.retain(|loaded| loaded.offset < offset);
        Some(offset)
    }

    /// Notes that the registers hold `length` bytes of the packet's `field`, from the byte `offset` on.
    fn record_load(&mut self, offset: usize, field: Field, length: usize) {
        self.loaded_fields.push(LoadedField { offset, field, mask: vec![u8::MAX; length] });
    }

    /// Records which field of the packet a `payload` expression loads into a register.
    ///
    /// A load may be shorter than its field, because `nft` matches a prefix such as a /24 by loading only three bytes.
    /// It may also be longer, because `nft` merges the loads of adjacent fields.
    ///
    /// `Field::Address4`, `Field::Address6` and `Field::Port` are those of the destination.
    fn record_payload_load(&mut self, body: &[u8]) -> Option<()> {
        const LINK: u32 = 0;
        const NETWORK: u32 = 1;
        const TRANSPORT: u32 = 2;

        // The offsets of fields in their headers.
        const DESTINATION_MAC: u32 = 0;
        const SOURCE_MAC: u32 = 6;
        const IPV4_PROTOCOL: u32 = 9;
        const IPV4_SOURCE: u32 = 12;
        const IPV4_DESTINATION: u32 = 16;
        const IPV6_NEXT_HEADER: u32 = 6;
        const IPV6_SOURCE: u32 = 8;
        const IPV6_DESTINATION: u32 = 24;
        const SOURCE_PORT: u32 = 0;
        const DESTINATION_PORT: u32 = 2;

        // This is the byte offset at which the load begins in the registers.
        let register_byte = self.clear_destination_register(body, nfta::PAYLOAD_DREG)?;
        let length = number(body, nfta::PAYLOAD_LEN)? as usize;
        let header = number(body, nfta::PAYLOAD_BASE)?;
        let header_offset = number(body, nfta::PAYLOAD_OFFSET)?;

        match (header, header_offset, length) {
            // A load of more than the six bytes of the destination MAC address reaches into the source.
            (LINK, SOURCE_MAC, _) | (LINK, DESTINATION_MAC, 7..) => {
                self.selector.reads_source_mac = true;
            }
            // A single byte at the offset of the IPv6 source is left out, because that is also IPv4's TTL.
            (NETWORK, IPV4_SOURCE, 1..=4) | (NETWORK, IPV6_SOURCE, 2..=16) => {
                self.record_load(register_byte, Field::Source, length);
            }
            // One load of both the source and the destination address.
            (NETWORK, IPV4_SOURCE, 5..=8) => {
                self.record_load(register_byte, Field::Source, 4);
                self.record_load(register_byte + 4, Field::Address4, length - 4);
            }
            (NETWORK, IPV4_DESTINATION, 1..=4) => {
                self.record_load(register_byte, Field::Address4, length);
            }
            (NETWORK, IPV6_DESTINATION, 1..=16) => {
                self.record_load(register_byte, Field::Address6, length);
            }
            (NETWORK, IPV6_NEXT_HEADER | IPV4_PROTOCOL, 1) => {
                self.record_load(register_byte, Field::Protocol, 1);
            }
            (TRANSPORT, DESTINATION_PORT, 2) => self.record_load(register_byte, Field::Port, 2),
            // One load of both ports, of which only the destination matters.
            (TRANSPORT, SOURCE_PORT, 4) => self.record_load(register_byte + 2, Field::Port, 2),
            _ => {}
        }
        Some(())
    }

    /// Interprets an nftables `ct` expression, which loads a conntrack field into a register. Notes whether the rule
    /// reads the status bits, which show NAT, and which register holds the destination address or port from before NAT.
    fn record_conntrack_load(&mut self, body: &[u8]) -> Option<()> {
        // Values of `enum nft_ct_keys`.
        const STATUS: u32 = 2;
        const PROTO_DST: u32 = 12;
        const DST_IP: u32 = 20;
        const DST_IP6: u32 = 22;
        /// The direction of the packet that opened the connection.
        const ORIGINAL: u8 = 0;

        let offset = self.clear_destination_register(body, nfta::CT_DREG)?;
        let key = number(body, nfta::CT_KEY)?;
        self.selector.reads_nat_status |= key == STATUS;

        let direction = find(body, nfta::CT_DIRECTION);
        let field = match (key, direction) {
            (PROTO_DST, Some([ORIGINAL])) => Field::Port,
            (DST_IP, Some([ORIGINAL])) => Field::Address4,
            (DST_IP6, Some([ORIGINAL])) => Field::Address6,
            _ => return Some(()),
        };
        self.selector.reads_original = true;
        self.record_load(offset, field, field.length());
        Some(())
    }

    /// Records a `meta` expression that loads the IP version or the transport protocol into a register, so that a later
    /// comparison can be understood.
    fn record_meta_load(&mut self, body: &[u8]) -> Option<()> {
        const NFPROTO: u32 = 15;
        const L4PROTO: u32 = 16;

        let register = self.clear_destination_register(body, nfta::META_DREG)?;
        let key = number(body, nfta::META_KEY)?;
        // The IP version is understood only if the very next expression compares it, so a flag is enough. The protocol
        // can also be part of a set key, so its register is recorded.
        self.has_just_loaded_family = key == NFPROTO;
        if key == L4PROTO {
            self.record_load(register, Field::Protocol, Field::Protocol.length());
        }
        Some(())
    }

    /// Interprets a `bitwise` expression. If its source register holds a known packet field, the destination register
    /// now holds that field with the expression's mask, as for a match on a network prefix.
    fn record_mask(&mut self, body: &[u8]) -> Option<()> {
        let source = register_offset(body, nfta::BITWISE_SREG)?;
        let source_field =
            self.loaded_fields.iter().find(|loaded| loaded.offset == source).cloned();

        let offset = self.clear_destination_register(body, nfta::BITWISE_DREG)?;
        if let Some(LoadedField { field, .. }) = source_field {
            let mask = data(body, nfta::BITWISE_MASK)?.to_vec();
            self.loaded_fields.push(LoadedField { offset, field, mask });
        }
        Some(())
    }

    /// Interprets a `cmp` expression that follows a load of `meta nfproto`. A test for equality restricts the rule to
    /// IPv4 or to IPv6.
    fn add_family_test(&mut self, body: &[u8]) -> Option<()> {
        const EQUAL: u32 = 0;

        self.selector.is_conditional = true;
        if number(body, nfta::CMP_OP)? == EQUAL {
            self.is_ipv4 = Some(data(body, nfta::CMP_DATA)? == [libc::NFPROTO_IPV4 as u8]);
        }
        Some(())
    }

    /// Adds an nftables `cmp` expression to the rule's conditions, as the inclusive range of values that it accepts or,
    /// for `!=`, rejects. `<` and `>` are treated like `<=` and `>=`.
    fn add_comparison(&mut self, body: &[u8]) -> Option<()> {
        const EQUAL: u32 = 0;
        const DIFFERENT: u32 = 1;
        const LESS: u32 = 2;
        const AT_MOST: u32 = 3;

        let value = data(body, nfta::CMP_DATA)?.to_vec();
        let length = value.len();
        let operator = number(body, nfta::CMP_OP)?;
        let bounds = match operator {
            EQUAL | DIFFERENT => (value.clone(), value),
            LESS | AT_MOST => (vec![0; length], value),
            _greater_or_at_least => (value, vec![u8::MAX; length]),
        };

        let offset = register_offset(body, nfta::CMP_SREG)?;
        let is_negated = operator == DIFFERENT;
        self.add_condition(offset, &[bounds], is_negated);
        Some(())
    }

    /// Adds an nftables `range` expression, which tests whether a register lies between two values, to the rule's
    /// conditions.
    fn add_range(&mut self, body: &[u8]) -> Option<()> {
        const WITHIN: u32 = 0;

        let first = data(body, nfta::RANGE_FROM_DATA)?.to_vec();
        let last = data(body, nfta::RANGE_TO_DATA)?.to_vec();
        let offset = register_offset(body, nfta::RANGE_SREG)?;
        let is_negated = number(body, nfta::RANGE_OP)? != WITHIN;
        self.add_condition(offset, &[(first, last)], is_negated);
        Some(())
    }

    /// Adds a `lookup` expression, which tests registers against a set, as a condition of the rule.
    ///
    /// The set's elements are read from the kernel only if its key has a destination field, or if it is a verdict map.
    /// Any other set is treated as empty, because `add_condition` would not look at its elements.
    fn add_lookup(&mut self, body: &[u8]) -> Option<()> {
        const INVERTED: u32 = 1;
        const VERDICT_REGISTER: u32 = 0;

        let name = text(body, nfta::LOOKUP_SET)?;
        let key_register_offset = register_offset(body, nfta::LOOKUP_SREG)?;
        let is_negated =
            number(body, nfta::LOOKUP_FLAGS).is_some_and(|flags| flags & INVERTED != 0);
        let is_verdict_map = number(body, nfta::LOOKUP_DREG) == Some(VERDICT_REGISTER);
        // Anonymous sets have names like `__set0`.
        let is_anonymous = name.starts_with("__");

        // These packet fields were loaded into the registers that form the key.
        let fields = self.fields_starting_at(key_register_offset);
        // All fields but the source describe the destination: its address, port and protocol.
        let tests_destination = fields.iter().any(|loaded| loaded.field != Field::Source);
        let set =
            if tests_destination || is_verdict_map { (self.list_set)(name) } else { Rc::default() };

        // The elements of a named set can change at any time without notice, through packets or timeouts. So the rule
        // counts as not fully understood ("opaque"), and a set of addresses may come to include the host's own
        // (`may_mean_host`).
        if tests_destination && !is_anonymous {
            self.selector.is_opaque = true;
            self.selector.may_mean_host |= fields.iter().any(|loaded| loaded.field.is_address());
        }
        self.add_condition(key_register_offset, &set.elements, is_negated);

        if is_verdict_map {
            self.selector.action = Action::Branch;
            // `targets` are the chains to which the rule may jump.
            self.targets.extend_from_slice(&set.chains);
        }
        Some(())
    }

    /// Interprets an nftables `immediate` expression. A verdict becomes the rule's action, and the chain that it jumps
    /// to is recorded. Any other value only overwrites a register.
    fn record_immediate(&mut self, body: &[u8]) -> Option<()> {
        const DROP: u32 = 0;
        const ACCEPT: u32 = 1;

        let value = find(body, nfta::IMMEDIATE_DATA)?;
        let Some(verdict) = find(value, nfta::DATA_VERDICT) else {
            self.clear_destination_register(body, nfta::IMMEDIATE_DREG)?;
            return Some(());
        };

        self.selector.action = match number(verdict, nfta::VERDICT_CODE)? {
            DROP => Action::Deny,
            ACCEPT => Action::Accept,
            _ => Action::Branch,
        };
        if let Some(chain) = text(verdict, nfta::VERDICT_CHAIN) {
            self.targets.push(chain.to_owned());
        }
        Some(())
    }

    /// Returns the packet fields that the nftables registers hold at the byte `offset` or beyond. Their own offsets are
    /// made relative to it.
    fn fields_starting_at(&self, offset: usize) -> Vec<LoadedField> {
        let following = self.loaded_fields.iter().filter(|loaded| loaded.offset >= offset);
        following
            .map(|loaded| LoadedField { offset: loaded.offset - offset, ..loaded.clone() })
            .collect()
    }

    /// Records in the rule's summary (`self.selector`) that it tests whether some packet fields lie in one of `ranges`,
    /// or in none if `is_negated`. The tested value begins at byte `offset` of the registers, and consists of the
    /// fields that were loaded there.
    fn add_condition(&mut self, offset: usize, ranges: &[Bounds], is_negated: bool) {
        self.selector.is_conditional = true;

        let mut destination_fields = Vec::new();
        for loaded in self.fields_starting_at(offset) {
            match loaded.field {
                // For the source, it only matters whether the rule applies to the listed addresses or to all others.
                Field::Source if is_negated => self.selector.sources = Sources::Unlisted,
                Field::Source => self.selector.sources = Sources::Listed,
                // The summary can negate only addresses. A negated port marks it as incomplete ("opaque"), and a
                // negated protocol is ignored, so that the rule seems to match every protocol.
                Field::Port if is_negated => self.selector.is_opaque = true,
                Field::Protocol if is_negated => {}
                _ => destination_fields.push(loaded),
            }
        }
        if destination_fields.is_empty() {
            return;
        }

        // A region is a range of destination addresses, ports and protocols.
        let mut regions = Vec::new();
        for range in ranges.iter().take(MAX_REGIONS) {
            regions.push(destination_region(&destination_fields, range));
        }
        self.selector.destinations.push(regions.into());
        self.selector.is_negated |= is_negated;
        self.selector.is_opaque |= ranges.len() > MAX_REGIONS;
    }
}

/// Converts a range of keys into the destination addresses, ports and protocols that it covers. Each of the two bounds
/// concatenates the values of all `fields`.
fn destination_region(fields: &[LoadedField], (first, last): &Bounds) -> Region {
    let mut region = Region::default();
    for LoadedField { offset, field, mask } in fields {
        let first = first.get(*offset..).unwrap_or_default();
        let last = last.get(*offset..).unwrap_or_default();
        field.restrict_to_range(&mut region, first, last, mask);
    }
    region
}

/// Reads the register number in an expression's `attribute`, and returns its byte offset in the register file
/// (`nft_parse_register`, `net/netfilter/nf_tables_api.c`).
///
/// Numbers 0 to 4 name 16-byte registers. Numbers from 8 on name 4-byte registers that overlay the same memory, from
/// byte 16 on.
fn register_offset(body: &[u8], attribute: u16) -> Option<usize> {
    let offset = match number(body, attribute)? as usize {
        wide @ 0..=4 => wide * 16,
        // Register 8 is at byte (8 - 4) * 4 = 16. The numbers 5 to 7 name no register.
        narrow => (narrow - 4).checked_mul(4)?,
    };
    (offset < REGISTER_BYTES).then_some(offset)
}

/// Fuzz target: parses the bytes as a rule's expressions, as the elements of its sets, and as an iptables entry.
#[cfg(feature = "testing")]
pub fn rule(bytes: &[u8]) {
    use crate::linux::netfilter::ruleset::read_elements;

    let set = Rc::new(ListedSet::new(read_elements(bytes).collect()));
    let expressions = find(bytes, nfta::RULE_EXPRESSIONS).unwrap_or(bytes);
    parse_rule(expressions, |_| Rc::clone(&set));
    for is_ipv4 in [true, false] {
        xtables::parse_entry(bytes, bytes, is_ipv4);
    }
}
