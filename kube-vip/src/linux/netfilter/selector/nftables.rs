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
struct Loaded {
    offset: usize,
    field: Field,
    mask: Vec<u8>,
}

struct Parser<'a> {
    list_set: &'a mut dyn FnMut(&str) -> Rc<ListedSet>,
    registers: Vec<Loaded>,
    selector: Selector,
    targets: Vec<String>,
    /// The previous expression has loaded the IP version.
    has_loaded_family: bool,
    is_ipv4: Option<bool>,
}

/// Finds out what a rule tests and does. `list_set` returns the elements of a set that the rule names.
pub(crate) fn parse_rule(
    expressions: &[u8],
    mut list_set: impl FnMut(&str) -> Rc<ListedSet>,
) -> ParsedRule {
    let mut parser = Parser {
        list_set: &mut list_set,
        registers: Vec::new(),
        selector: Selector::default(),
        targets: Vec::new(),
        has_loaded_family: false,
        is_ipv4: None,
    };

    for (_, expression) in all(expressions) {
        let name = text(expression, nfta::EXPR_NAME).unwrap_or_default();
        let body = find(expression, nfta::EXPR_DATA).unwrap_or_default();
        let is_understood = parser.expression(name, body).is_some();
        if !is_understood {
            parser.registers.clear();
            parser.selector.is_opaque = true;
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
    /// Applies one expression to the registers and the selector; `None` if it is not understood.
    fn expression(&mut self, name: &str, body: &[u8]) -> Option<()> {
        const OBJECT_CT_HELPER: u32 = 3;
        const FIB_BY_DESTINATION: u32 = 1 << 1;

        let follows_family = std::mem::take(&mut self.has_loaded_family);
        match name {
            "counter" | "log" | "byteorder" => {}
            "limit" | "quota" | "connlimit" => self.selector.is_conditional = true,
            "exthdr" | "numgen" | "rt" => self.registers.clear(),
            "fib" if number(body, nfta::FIB_FLAGS)? & FIB_BY_DESTINATION == 0 => {
                self.registers.clear();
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

            "payload" => self.payload(body)?,
            "ct" => self.conntrack(body)?,
            "meta" => self.meta(body)?,
            "bitwise" => self.bitwise(body)?,

            "cmp" if follows_family => self.family(body)?,
            "cmp" => self.comparison(body)?,
            "range" => self.range(body)?,
            "lookup" => self.lookup(body)?,
            "match" => xtables::add_match(
                &mut self.selector,
                text(body, nfta::MATCH_NAME)?,
                find(body, nfta::MATCH_INFO)?,
            ),

            "immediate" => self.immediate(body)?,
            "reject" => self.selector.action = Action::Deny,
            "target" => xtables::add_target(
                &mut self.selector,
                text(body, nfta::TARGET_NAME)?,
                find(body, nfta::TARGET_INFO)?,
            ),
            "queue" => {
                self.selector.action = Action::Branch;
                self.selector.is_opaque = true;
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns the offset of the register that an expression writes. Concatenations are loaded from left to right, so
    /// that invalidates all later ones.
    fn overwrite(&mut self, body: &[u8], attribute: u16) -> Option<usize> {
        let offset = register(body, attribute)?;
        self.registers.retain(|loaded| loaded.offset < offset);
        Some(offset)
    }

    fn load(&mut self, offset: usize, field: Field, length: usize) {
        self.registers.push(Loaded { offset, field, mask: vec![u8::MAX; length] });
    }

    /// Records which field of the packet a `payload` expression loads.
    ///
    /// A prefix of whole bytes is a shorter load, and `nft` may merge those of a source and a destination.
    fn payload(&mut self, body: &[u8]) -> Option<()> {
        const LINK: u32 = 0;
        const NETWORK: u32 = 1;
        const TRANSPORT: u32 = 2;

        let offset = self.overwrite(body, nfta::PAYLOAD_DREG)?;
        let length = number(body, nfta::PAYLOAD_LEN)? as usize;
        let header = number(body, nfta::PAYLOAD_BASE)?;
        let header_offset = number(body, nfta::PAYLOAD_OFFSET)?;

        // IPv4 has the protocol at 9 and the addresses at 12 and 16. IPv6 has them at 6, 8 and 24.
        match (header, header_offset, length) {
            (LINK, 6, _) | (LINK, 0, 7..) => self.selector.reads_source_mac = true,
            (NETWORK, 12, 1..=4) | (NETWORK, 8, 2..=16) => self.load(offset, Field::Source, length),
            (NETWORK, 12, 5..=8) => {
                self.load(offset, Field::Source, 4);
                self.load(offset + 4, Field::Address4, length - 4);
            }
            (NETWORK, 16, 1..=4) => self.load(offset, Field::Address4, length),
            (NETWORK, 24, 1..=16) => self.load(offset, Field::Address6, length),
            (NETWORK, 6 | 9, 1) => self.load(offset, Field::Protocol, 1),
            (TRANSPORT, 2, 2) => self.load(offset, Field::Port, 2),
            (TRANSPORT, 0, 4) => self.load(offset + 2, Field::Port, 2),
            _ => {}
        }
        Some(())
    }

    /// Records a `ct` expression that loads the NAT status, or the destination from before NAT.
    fn conntrack(&mut self, body: &[u8]) -> Option<()> {
        const STATUS: u32 = 2;
        const PROTO_DST: u32 = 12;
        const DST_IP: u32 = 20;
        const DST_IP6: u32 = 22;
        const ORIGINAL: u8 = 0;

        let offset = self.overwrite(body, nfta::CT_DREG)?;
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
        self.load(offset, field, field.length());
        Some(())
    }

    /// Records a `meta` expression that loads the IP version or the transport protocol.
    fn meta(&mut self, body: &[u8]) -> Option<()> {
        const NFPROTO: u32 = 15;
        const L4PROTO: u32 = 16;

        let offset = self.overwrite(body, nfta::META_DREG)?;
        let key = number(body, nfta::META_KEY)?;
        self.has_loaded_family = key == NFPROTO;
        if key == L4PROTO {
            self.load(offset, Field::Protocol, 1);
        }
        Some(())
    }

    fn bitwise(&mut self, body: &[u8]) -> Option<()> {
        let source = register(body, nfta::BITWISE_SREG)?;
        let masked = self.registers.iter().find(|loaded| loaded.offset == source).cloned();

        let offset = self.overwrite(body, nfta::BITWISE_DREG)?;
        if let Some(Loaded { field, .. }) = masked {
            let mask = data(body, nfta::BITWISE_MASK)?.to_vec();
            self.registers.push(Loaded { offset, field, mask });
        }
        Some(())
    }

    fn family(&mut self, body: &[u8]) -> Option<()> {
        const EQUAL: u32 = 0;

        self.selector.is_conditional = true;
        if number(body, nfta::CMP_OP)? == EQUAL {
            self.is_ipv4 = Some(data(body, nfta::CMP_DATA)? == [libc::NFPROTO_IPV4 as u8]);
        }
        Some(())
    }

    /// Adds a `cmp` expression as a range of values. A strict comparison is taken to include its bound.
    fn comparison(&mut self, body: &[u8]) -> Option<()> {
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
            _ => (value, vec![u8::MAX; length]),
        };
        self.add_condition(register(body, nfta::CMP_SREG)?, &[bounds], operator == DIFFERENT);
        Some(())
    }

    /// Adds a `range` expression as a condition.
    fn range(&mut self, body: &[u8]) -> Option<()> {
        const WITHIN: u32 = 0;

        let first = data(body, nfta::RANGE_FROM_DATA)?.to_vec();
        let last = data(body, nfta::RANGE_TO_DATA)?.to_vec();
        let offset = register(body, nfta::RANGE_SREG)?;
        let is_negated = number(body, nfta::RANGE_OP)? != WITHIN;
        self.add_condition(offset, &[(first, last)], is_negated);
        Some(())
    }

    /// Adds a `lookup` expression as a condition. The set is listed only if it has destinations or verdicts.
    fn lookup(&mut self, body: &[u8]) -> Option<()> {
        const INVERTED: u32 = 1;
        const VERDICT_REGISTER: u32 = 0;

        let name = text(body, nfta::LOOKUP_SET)?;
        let offset = register(body, nfta::LOOKUP_SREG)?;
        let is_negated =
            number(body, nfta::LOOKUP_FLAGS).is_some_and(|flags| flags & INVERTED != 0);
        let is_verdict_map = number(body, nfta::LOOKUP_DREG) == Some(VERDICT_REGISTER);
        let is_anonymous = name.starts_with("__");

        let fields = self.fields_from(offset);
        let has_destination = fields.iter().any(|loaded| loaded.field != Field::Source);
        let set =
            if has_destination || is_verdict_map { (self.list_set)(name) } else { Rc::default() };

        // Packets and timeouts change a named set without a new generation of the ruleset.
        if has_destination && !is_anonymous {
            self.selector.is_opaque = true;
            self.selector.may_mean_host |= fields.iter().any(|loaded| loaded.field.is_address());
        }
        self.add_condition(offset, &set.elements, is_negated);

        if is_verdict_map {
            self.selector.action = Action::Branch;
            self.targets.extend_from_slice(&set.chains);
        }
        Some(())
    }

    /// Records the verdict of an `immediate` expression. Any other value only overwrites a register.
    fn immediate(&mut self, body: &[u8]) -> Option<()> {
        const DROP: u32 = 0;
        const ACCEPT: u32 = 1;

        let Some(verdict) = find(find(body, nfta::IMMEDIATE_DATA)?, nfta::DATA_VERDICT) else {
            return self.overwrite(body, nfta::IMMEDIATE_DREG).map(drop);
        };
        self.selector.action = match number(verdict, nfta::VERDICT_CODE)? {
            DROP => Action::Deny,
            ACCEPT => Action::Accept,
            _ => Action::Branch,
        };
        self.targets.extend(text(verdict, nfta::VERDICT_CHAIN).map(str::to_owned));
        Some(())
    }

    /// The loaded fields from a register on, with offsets that are relative to it.
    fn fields_from(&self, offset: usize) -> Vec<Loaded> {
        let following = self.registers.iter().filter(|loaded| loaded.offset >= offset);
        following
            .map(|loaded| Loaded { offset: loaded.offset - offset, ..loaded.clone() })
            .collect()
    }

    /// Records that the rule compares the registers from `offset` on with these ranges of values.
    fn add_condition(&mut self, offset: usize, values: &[Bounds], is_negated: bool) {
        self.selector.is_conditional = true;

        let mut fields = Vec::new();
        for loaded in self.fields_from(offset) {
            match loaded.field {
                Field::Source if is_negated => self.selector.sources = Sources::Unlisted,
                Field::Source => self.selector.sources = Sources::Listed,
                field if is_negated && !field.is_address() => {
                    self.selector.is_opaque |= field == Field::Port;
                }
                _ => fields.push(loaded),
            }
        }
        if fields.is_empty() {
            return;
        }

        let mut regions = Vec::new();
        for (first, last) in values.iter().take(MAX_REGIONS) {
            let mut region = Region::default();
            for Loaded { offset, field, mask } in &fields {
                let first = first.get(*offset..).unwrap_or_default();
                let last = last.get(*offset..).unwrap_or_default();
                field.limit(&mut region, first, last, mask);
            }
            regions.push(region);
        }
        self.selector.destinations.push(regions.into());
        self.selector.is_negated |= is_negated;
        self.selector.is_opaque |= values.len() > MAX_REGIONS;
    }
}

/// The byte offset of a register (`nft_parse_register`, `net/netfilter/nf_tables_api.c`).
fn register(body: &[u8], attribute: u16) -> Option<usize> {
    let offset = match number(body, attribute)? as usize {
        wide @ 0..=4 => wide * 16,
        narrow => (narrow - 4).checked_mul(4)?,
    };
    (offset < REGISTER_BYTES).then_some(offset)
}

/// Fuzz target: parses the bytes as a rule's expressions, as the elements of its sets, and as an iptables entry.
#[cfg(feature = "testing")]
pub fn rule(bytes: &[u8]) {
    use crate::linux::netfilter::ruleset::read_elements;

    let set = Rc::new(ListedSet::new(read_elements(bytes).collect()));
    parse_rule(find(bytes, 4).unwrap_or(bytes), |_| Rc::clone(&set));
    for is_ipv4 in [true, false] {
        xtables::parse_entry(bytes, bytes, is_ipv4);
    }
}
