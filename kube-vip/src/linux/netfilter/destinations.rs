//! Extracts the destinations that a firewall rule matches from its expressions.
//!
//! A port or protocol condition that is not understood matches everything.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;

use super::attributes::{all, data, find, number, text};
use super::ruleset::Bounds;
#[cfg(feature = "testing")]
use super::ruleset::{join_intervals, read_elements};

/// The size of `struct nft_regs`.
const REGISTER_BYTES: usize = 80;

/// A rule's verdict for matching packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Accept,
    Deny,
    /// A jump, a return or a verdict map.
    Other,
    /// No verdict: the rule marks the packet, or assigns a helper.
    Continue,
}

/// Why a rule works only if conntrack sees the address and port that the client has used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConntrackUse {
    Helper,
    OriginalDestination,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Address4,
    Address6,
    Port,
    Protocol,
}

impl Field {
    fn length(self) -> usize {
        match self {
            Self::Address4 => 4,
            Self::Address6 => 16,
            Self::Port => 2,
            Self::Protocol => 1,
        }
    }

    fn is_address(self) -> bool {
        matches!(self, Self::Address4 | Self::Address6)
    }
}

/// Fields by their byte offsets.
type Layout = Vec<(usize, Field)>;

enum Operand<'a> {
    Values(Vec<Bounds>),
    Set(&'a str),
}

/// The conditions of a filter rule on a packet's destination.
pub(crate) struct Destinations {
    pub(crate) action: Action,
    pub(crate) conntrack_use: Option<ConntrackUse>,
    conditions: Vec<(Layout, Rc<[Bounds]>)>,
}

impl Destinations {
    /// Parses a rule; `None` if it has no effect, or names no destination. `elements` lists a set. With
    /// `with_original`, a match on conntrack's original destination counts too.
    pub(crate) fn read(
        expressions: &[u8],
        with_original: bool,
        mut elements: impl FnMut(&str) -> Rc<[Bounds]>,
    ) -> Option<Self> {
        let parser = Parser::run(expressions, with_original)?;
        let conntrack_use = parser.conntrack_use.filter(|_| !parser.negates);
        let action = match parser.action {
            Some(_) if parser.negates => Action::Other,
            Some(action) => action,
            None if parser.has_effect => Action::Continue,
            None => return None,
        };

        let is_helper = conntrack_use == Some(ConntrackUse::Helper);
        let mut fields = parser.conditions.iter().flat_map(|(layout, _)| layout);
        fields.find(|(_, field)| field.is_address() || is_helper && *field == Field::Port)?;

        let conditions = parser.conditions.into_iter().map(|(layout, operand)| match operand {
            Operand::Values(values) => (layout, values.into()),
            Operand::Set(name) => (layout, elements(name)),
        });
        Some(Self { action, conntrack_use, conditions: conditions.collect() })
    }

    /// The addresses and ranges that the rule names.
    pub(crate) fn addresses(&self) -> Vec<RangeInclusive<IpAddr>> {
        let mut addresses = Vec::new();
        for (layout, values) in &self.conditions {
            for field in layout.iter().filter(|(_, field)| field.is_address()) {
                addresses
                    .extend(values.iter().filter_map(|bounds| ip_range(&range(bounds, *field)?)));
            }
        }
        addresses
    }

    pub(crate) fn matches(&self, address: IpAddr, protocol: u8, port: u16) -> bool {
        let holds = |bounds: &Bounds, field: &(usize, Field)| {
            range(bounds, *field).is_none_or(|range| match field.1 {
                Field::Address4 | Field::Address6 => {
                    ip_range(&range).is_some_and(|range| range.contains(&address))
                }
                Field::Port => range.contains(&&port.to_be_bytes()[..]),
                Field::Protocol => range.contains(&&[protocol][..]),
            })
        };
        self.conditions.iter().all(|(layout, values)| {
            values.iter().any(|bounds| layout.iter().all(|field| holds(bounds, field)))
        })
    }
}

/// Whether a rule names this destination port, and decides by the source address.
pub(crate) fn selects_clients(
    expressions: &[u8],
    port: u16,
    mut elements: impl FnMut(&str) -> Vec<Bounds>,
) -> bool {
    let parser =
        Parser::run(expressions, false).filter(|it| it.reads_source && it.action.is_some());
    parser.into_iter().flat_map(|it| it.conditions).any(|(layout, operand)| {
        let Some(field) = layout.into_iter().find(|it| it.1 == Field::Port) else { return false };
        let values = match operand {
            Operand::Values(values) => values,
            Operand::Set(name) => elements(name),
        };
        values
            .iter()
            .filter_map(|it| range(it, field))
            .any(|it| it.contains(&&port.to_be_bytes()[..]))
    })
}

/// A field's range within the bounds; `None` if it lies beyond the compared bytes.
fn range((first, last): &Bounds, (at, field): (usize, Field)) -> Option<RangeInclusive<&[u8]>> {
    let end = at + field.length();
    Some(first.get(at..end)?..=last.get(at..end)?)
}

fn ip_range(range: &RangeInclusive<&[u8]>) -> Option<RangeInclusive<IpAddr>> {
    Some(ip_address(range.start())?..=ip_address(range.end())?)
}

fn ip_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

#[derive(Default)]
struct Parser<'a> {
    with_original: bool,
    registers: Layout,
    conditions: Vec<(Layout, Operand<'a>)>,
    /// The rule applies to all addresses but those it names.
    negates: bool,
    reads_source: bool,
    action: Option<Action>,
    /// It changes the packet or its connection, and does not only count or log.
    has_effect: bool,
    conntrack_use: Option<ConntrackUse>,
}

impl<'a> Parser<'a> {
    fn run(expressions: &'a [u8], with_original: bool) -> Option<Self> {
        let mut parser = Self { with_original, ..Self::default() };
        for (_, expression) in all(expressions) {
            parser.expression(text(expression, 1)?, find(expression, 2).unwrap_or_default());
        }
        Some(parser)
    }

    /// Attribute numbers are those of `enum nft_NAME_attributes`.
    fn expression(&mut self, name: &str, body: &'a [u8]) -> Option<()> {
        let between = |first, last| {
            Some(Operand::Values(vec![(data(body, first)?.to_vec(), data(body, last)?.to_vec())]))
        };
        match name {
            "payload" => self.payload(body)?,
            // With a source register, these set a mark or the like.
            "meta" if find(body, 3).is_some() => self.has_effect = true,
            "ct" if find(body, 4).is_some() => self.has_effect = true,
            "nat" | "masq" => self.has_effect = true,
            // `NFT_OBJECT_CT_HELPER`.
            "objref" if number(body, 1)? == 3 => self.assign_helper(),
            // `NFT_META_L4PROTO`.
            "meta" => {
                self.load(register(body, 1)?, (number(body, 2)? == 16).then_some(Field::Protocol));
            }
            "ct" => {
                // `NFT_CT_PROTO_DST`, `NFT_CT_DST_IP` and `NFT_CT_DST_IP6`, in `IP_CT_DIR_ORIGINAL`.
                let field = match (number(body, 2)?, find(body, 3)) {
                    (12, Some([0])) => Some(Field::Port),
                    (20, Some([0])) => Some(Field::Address4),
                    (22, Some([0])) => Some(Field::Address6),
                    _ => None,
                };
                let field = field.filter(|_| self.with_original);
                if field.is_some_and(Field::is_address) {
                    self.conntrack_use = Some(ConntrackUse::OriginalDestination);
                }
                self.load(register(body, 1)?, field);
            }
            "bitwise" => self.load(register(body, 2)?, None),
            "cmp" => {
                let value = data(body, 3)?.to_vec();
                let (lowest, highest) = (vec![0; value.len()], vec![u8::MAX; value.len()]);
                // `NFT_CMP_EQ`, `NEQ`, then `LT` and `LTE`, then `GT` and `GTE`.
                let (bounds, negated) = match number(body, 2)? {
                    operator @ (0 | 1) => ((value.clone(), value), operator == 1),
                    2 | 3 => ((lowest, value), false),
                    _ => ((value, highest), false),
                };
                self.compare(register(body, 1)?, Operand::Values(vec![bounds]), negated);
            }
            "range" => self.compare(register(body, 1)?, between(3, 4)?, number(body, 2)? != 0),
            "lookup" => {
                let negated = number(body, 5).is_some_and(|flags| flags & 1 != 0);
                self.compare(register(body, 2)?, Operand::Set(text(body, 1)?), negated);
                if number(body, 3)? == 0 {
                    self.action = Some(Action::Other);
                }
            }
            "immediate" => {
                // `NFTA_DATA_VERDICT` with `NF_DROP` or `NF_ACCEPT`.
                self.action = Some(match number(find(find(body, 2)?, 2)?, 1)? {
                    0 => Action::Deny,
                    1 => Action::Accept,
                    _ => Action::Other,
                });
            }
            "reject" => self.action = Some(Action::Deny),
            "target" => match text(body, 1)? {
                "REJECT" => self.action = Some(Action::Deny),
                // `helper` in `struct xt_ct_target_info`.
                "CT" if *find(body, 3)?.get(12)? != 0 => self.assign_helper(),
                "LOG" | "NFLOG" | "TRACE" => {}
                _ => self.has_effect = true,
            },
            "match" if text(body, 1)? == "conntrack" && self.with_original => {
                self.conditions.push(iptables_original_destination(find(body, 3)?)?);
                self.conntrack_use = Some(ConntrackUse::OriginalDestination);
            }
            "match" => {
                let ports = iptables_ports(text(body, 1)?, find(body, 3)?)?;
                self.conditions.push((vec![(0, Field::Port)], Operand::Values(ports)));
            }
            // An unknown expression may have overwritten any register.
            _ => self.registers.clear(),
        }
        Some(())
    }

    fn assign_helper(&mut self) {
        self.has_effect = true;
        self.conntrack_use = Some(ConntrackUse::Helper);
    }

    /// Concatenations are loaded from left to right, so a load invalidates all later registers.
    fn load(&mut self, register: usize, field: Option<Field>) {
        self.registers.retain(|(at, _)| *at < register);
        self.registers.extend(field.map(|field| (register, field)));
    }

    fn payload(&mut self, body: &[u8]) -> Option<()> {
        const NETWORK: u32 = 1;
        const TRANSPORT: u32 = 2;
        let register = register(body, 1)?;
        self.load(register, None);
        // `nft` may merge the loads of a source and a destination.
        let (offset, field) = match (number(body, 2)?, number(body, 3)?, number(body, 4)?) {
            // A prefix of whole bytes is a shorter load.
            (NETWORK, 12, 1..=4) | (NETWORK, 8, 2..=16) => {
                self.reads_source = true;
                return None;
            }
            (NETWORK, 16, 4) => (0, Field::Address4),
            (NETWORK, 12, 8) => (4, Field::Address4),
            (NETWORK, 24, 16) => (0, Field::Address6),
            (NETWORK, 6 | 9, 1) => (0, Field::Protocol),
            (TRANSPORT, 2, 2) => (0, Field::Port),
            (TRANSPORT, 0, 4) => (2, Field::Port),
            _ => return None,
        };
        self.registers.push((register + offset, field));
        Some(())
    }

    fn compare(&mut self, register: usize, operand: Operand<'a>, negated: bool) {
        let fields = self.registers.iter().filter(|it| !negated || it.1.is_address());
        let layout: Layout =
            fields.filter_map(|(at, field)| Some((at.checked_sub(register)?, *field))).collect();
        if !layout.is_empty() {
            self.negates |= negated;
            self.conditions.push((layout, operand));
        }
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

/// The destination ports in `struct xt_tcp`, `xt_udp` or `xt_multiport_v1`, unless they are inverted.
fn iptables_ports(name: &str, info: &[u8]) -> Option<Vec<Bounds>> {
    const INVERTED: u8 = 2;
    let port = |at: usize| {
        Some(u16::from_ne_bytes(*info.get(at..)?.first_chunk()?).to_be_bytes().to_vec())
    };
    match name {
        "tcp" if info.get(11)? & INVERTED == 0 => Some(vec![(port(4)?, port(6)?)]),
        "udp" if info.get(8)? & INVERTED == 0 => Some(vec![(port(4)?, port(6)?)]),
        "multiport" if (info.first()?, info.get(47)?) == (&1, &0) => {
            let entry = |index: usize| {
                let last = index + usize::from(*info.get(32 + index)? != 0);
                Some((port(2 + 2 * index)?, port(2 + 2 * last)?))
            };
            (0..usize::from(*info.get(1)?)).map(entry).collect()
        }
        _ => None,
    }
}

/// The condition of `--ctorigdst` in `struct xt_conntrack_mtinfo3`, unless it is inverted.
fn iptables_original_destination(info: &[u8]) -> Option<(Layout, Operand<'static>)> {
    const ORIGDST: u16 = 1 << 3;
    let flags = u16::from_ne_bytes(*info.get(146..)?.first_chunk()?);
    let inverted = u16::from_ne_bytes(*info.get(148..)?.first_chunk()?);
    if flags & !inverted & ORIGDST == 0 {
        return None;
    }

    // The structure does not name its family. A prefix of at most 32 bits is taken for IPv4.
    let (address, mask) = info[32..64].split_at(16);
    let field = if address[4..] == [0; 12] { Field::Address4 } else { Field::Address6 };
    let pairs = address.iter().zip(mask).take(field.length());
    let bounds = pairs.map(|(byte, mask)| (byte & mask, byte | !mask)).unzip();
    Some((vec![(0, field)], Operand::Values(vec![bounds])))
}

/// Fuzz target: parses the bytes both as a rule's expressions and as the elements of its sets.
#[cfg(feature = "testing")]
pub fn rule(bytes: &[u8]) {
    let elements: Rc<[Bounds]> = join_intervals(read_elements(bytes).collect()).into();
    let expressions = find(bytes, 4).unwrap_or(bytes);
    if let Some(rule) = Destinations::read(expressions, true, |_| Rc::clone(&elements)) {
        for range in rule.addresses() {
            rule.matches(*range.start(), 6, 80);
        }
    }
}
