//! What rules are made of. Each expression reads or fills a register; the first that does not agree
//! ends its rule.

use super::attributes::Attributes;

/// `NFTA_DATA_VALUE` and `NFTA_DATA_VERDICT`.
const VALUE: u16 = 1;
const VERDICT: u16 = 2;
/// `NFTA_EXPR_NAME` and `NFTA_EXPR_DATA`.
const NAME: u16 = 1;
const DATA: u16 = 2;
/// `NFT_REG_VERDICT`: what is put there is done at once.
const VERDICT_REGISTER: u32 = 0;

/// `NFPROTO_IPV4` and `NFPROTO_IPV6`.
const IPV4: u32 = 2;
const IPV6: u32 = 10;

/// Where expressions leave what others use: sixteen words of four bytes. What is longer takes several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Register {
    /// The first word, for up to sixteen bytes (`NFT_REG_1`).
    One,
    /// Any word (`NFT_REG32_00` and on).
    Word(u32),
}

impl Register {
    fn number(self) -> u32 {
        match self {
            Self::One => 1,
            Self::Word(word) => 8 + word,
        }
    }
}

/// What is known of a packet besides its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Meta {
    /// Its EtherType, two bytes in network order.
    Protocol = 1,
    /// Its firewall mark: four bytes in the host's order.
    Mark = 3,
    /// The index of the interface that received it: four bytes in the host's order.
    InputInterface = 4,
    /// Its `ARPHRD_*` type: two bytes in host order.
    InputType = 8,
    /// The protocol in its IP header, behind extension headers too: one byte.
    Transport = 16,
    /// The device group of the receiving interface: four bytes in the host's order.
    InputGroup = 21,
    /// That of the sending interface.
    OutputGroup = 22,
    /// The wall clock, in nanoseconds since 1970: eight bytes in the host's order (Linux 5.4).
    Time = 30,
}

/// What connection tracking knows of a packet's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tracked {
    /// How far it is: four bytes in the host's order, [`NEW`] before its first answer.
    State = 0,
    /// One byte, which is 1 for a reply.
    Direction = 1,
    /// Its mark: four bytes in the host's order.
    Mark = 3,
    /// Where its first packet was sent to, before anything was translated.
    Target4 = 20,
    /// The same for IPv6.
    Target6 = 22,
}

/// The bit of [`Tracked::State`] for a connection that begins (`NF_CT_STATE_BIT(IP_CT_NEW)`).
pub(crate) const NEW: u32 = 8;

/// How a packet is refused, so that its sender knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// By a TCP segment with RST.
    Reset,
    /// "Port unreachable" of ICMP (RFC 792).
    Unreachable4,
    /// The same of ICMPv6 (RFC 4443 §3.1).
    Unreachable6,
}

/// How a register is to compare with a value, both read as numbers in network order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// The same.
    Equal = 0,
    /// Not the same.
    Different = 1,
    /// Less than it.
    Less = 2,
    /// Less or equal.
    AtMost = 3,
    /// Greater or equal.
    AtLeast = 5,
}

/// What becomes of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict<'r> {
    /// This chain's hook lets it pass.
    Accept,
    /// It ends here.
    Drop,
    /// Another chain decides; nothing comes back from there.
    Goto(&'r str),
    /// Calls another chain, and continues if that does not decide.
    Jump(&'r str),
    /// Continues after the last jump.
    Return,
}

/// A part of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expression<'r> {
    /// Puts something known into a register.
    Load(Meta, Register),
    /// Puts `length` bytes of the packet there, from `offset` after the start of its network header.
    Packet {
        /// Where they are.
        offset: u32,
        /// How many; at most sixteen.
        length: u32,
        /// Where they go.
        to: Register,
    },
    /// The same from the start of its transport header.
    Segment {
        /// Where they are.
        offset: u32,
        /// How many.
        length: u32,
        /// Where they go.
        to: Register,
    },
    /// Puts something there that connection tracking knows.
    Track(Tracked, Register),
    /// Leaves only the bits of a register that are set here too.
    Mask(Register, &'r [u8]),
    /// Puts a value there.
    Put(Register, &'r [u8]),
    /// Puts a number below `slots` into the first register, by a hash (`jhash`).
    Hash {
        /// Where the bytes begin.
        from: Register,
        /// How many.
        length: u32,
        /// Other seeds give other numbers.
        seed: u32,
        /// How many numbers there are.
        slots: u32,
    },
    /// Turns eight bytes in the host's order into network order.
    NetworkOrder(Register),
    /// Goes on if the register compares so.
    Compare(Register, Comparison, &'r [u8]),
    /// Goes on if the register's content is in that set.
    In(Register, &'r str),
    /// Does what the map says of the register's content; goes on if it says nothing.
    Map(Register, &'r str),
    /// The same with a set that has no name.
    MapUnnamed(Register, Unnamed),
    /// Sends the connection to the address and the port in these registers. Only in chains that
    /// translate.
    Translate {
        /// Of that IP version.
        v4: bool,
        /// The address.
        address: Register,
        /// The port.
        port: Register,
    },
    /// Has the connection come from this host, and from any port.
    Masquerade,
    /// Sets the packet's firewall mark.
    SetMark(Register),
    /// Sets its connection's mark.
    SetConnectionMark(Register),
    /// Lowers its TCP MSS option.
    ClampMss(Register),
    /// Source NAT, with its arguments in registers.
    SourceNat {
        /// The IP version.
        v4: bool,
        /// The new source address.
        address: Register,
        /// The lowest and highest source port.
        ports: [Register; 2],
    },
    /// Sends an untracked copy to the neighbour whose address is in the register.
    Duplicate(Register),
    /// Loads the source MAC address with which the packet arrived.
    SourceMac(Register),
    /// Refuses the packet.
    Refuse(Refusal),
    /// Counts it, for whoever reads the rules.
    Count,
    /// Says what becomes of the packet.
    Do(Verdict<'r>),
}

/// A set that only one rule uses, by its number in the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Unnamed(pub(super) u32);

/// What a set without a name is called until it gets a number (`nf_tables_set_alloc_name`).
pub(super) const UNNAMED: &str = "__map%d";

impl Expression<'_> {
    pub(super) fn write(&self, out: &mut Attributes<'_>) {
        let mut put = |name: &str, data: &dyn Fn(&mut Attributes<'_>)| {
            out.text(NAME, name).nest(DATA, |it| data(it));
        };
        match *self {
            Self::Load(what, to) => put("meta", &|it| {
                it.u32(1, to.number()).u32(2, what as u32);
            }),
            Self::Packet { offset, length, to } => put("payload", &|it| {
                const NETWORK_HEADER: u32 = 1;
                it.u32(1, to.number()).u32(2, NETWORK_HEADER).u32(3, offset).u32(4, length);
            }),
            Self::Segment { offset, length, to } => put("payload", &|it| {
                const TRANSPORT_HEADER: u32 = 2;
                it.u32(1, to.number()).u32(2, TRANSPORT_HEADER).u32(3, offset).u32(4, length);
            }),
            Self::Track(what, to) => put("ct", &|it| {
                /// `IP_CT_DIR_ORIGINAL`.
                const FIRST: &[u8] = &[0];
                it.u32(1, to.number()).u32(2, what as u32);
                if matches!(what, Tracked::Target4 | Tracked::Target6) {
                    it.bytes(3, FIRST);
                }
            }),
            Self::Mask(register, bits) => put("bitwise", &|it| {
                let (register, nothing) = (register.number(), vec![0; bits.len()]);
                it.u32(1, register).u32(2, register).u32(3, bits.len() as u32);
                it.nest(4, |it| value(it, bits)).nest(5, |it| value(it, &nothing));
            }),
            Self::Put(to, bytes) => put("immediate", &|it| {
                it.u32(1, to.number()).nest(2, |it| value(it, bytes));
            }),
            Self::Hash { from, length, seed, slots } => put("hash", &|it| {
                it.u32(1, from.number()).u32(2, Register::One.number());
                it.u32(3, length).u32(4, slots).u32(5, seed);
            }),
            Self::NetworkOrder(register) => put("byteorder", &|it| {
                const HTON: u32 = 1;
                let register = register.number();
                it.u32(1, register).u32(2, register).u32(3, HTON).u32(4, 8).u32(5, 8);
            }),
            Self::Compare(from, how, bytes) => put("cmp", &|it| {
                it.u32(1, from.number()).u32(2, how as u32).nest(3, |it| value(it, bytes));
            }),
            Self::In(from, set) => put("lookup", &|it| {
                it.text(1, set).u32(2, from.number());
            }),
            Self::Map(from, map) => put("lookup", &|it| {
                it.text(1, map).u32(2, from.number()).u32(3, VERDICT_REGISTER);
            }),
            Self::MapUnnamed(from, map) => put("lookup", &|it| {
                it.text(1, UNNAMED).u32(2, from.number()).u32(3, VERDICT_REGISTER).u32(4, map.0);
            }),
            Self::Translate { v4, address, port } => put("nat", &|it| {
                const DESTINATION: u32 = 1;
                it.u32(1, DESTINATION).u32(2, if v4 { IPV4 } else { IPV6 });
                it.u32(3, address.number()).u32(5, port.number());
            }),
            Self::SourceNat { v4, address, ports: [first, last] } => put("nat", &|it| {
                it.u32(1, 0).u32(2, if v4 { IPV4 } else { IPV6 });
                it.u32(3, address.number()).u32(5, first.number()).u32(6, last.number());
            }),
            Self::Duplicate(to) => put("dup", &|it| {
                it.u32(1, to.number());
            }),
            Self::SourceMac(to) => put("payload", &|it| {
                it.u32(1, to.number()).u32(2, 0).u32(3, 6).u32(4, 6);
            }),
            Self::Masquerade => put("masq", &|it| {
                /// `NF_NAT_RANGE_PROTO_RANDOM_FULLY`: two that begin at once do not choose the same.
                const RANDOM: u32 = 0x10;
                it.u32(1, RANDOM);
            }),
            Self::SetMark(from) => put("meta", &|it| {
                it.u32(2, Meta::Mark as u32).u32(3, from.number());
            }),
            Self::SetConnectionMark(from) => put("ct", &|it| {
                it.u32(2, Tracked::Mark as u32).u32(4, from.number());
            }),
            Self::ClampMss(from) => put("exthdr", &|it| {
                const MSS: u8 = 2;
                const TCP_OPTION: u32 = 1;
                it.bytes(2, &[MSS]).u32(3, 2).u32(4, 2).u32(6, TCP_OPTION).u32(7, from.number());
            }),
            Self::Refuse(how) => put("reject", &|it| {
                let (kind, code) = match how {
                    Refusal::Reset => (1, 0),
                    Refusal::Unreachable4 => (0, 3),
                    Refusal::Unreachable6 => (0, 4),
                };
                it.u32(1, kind).bytes(2, &[code]);
            }),
            Self::Count => put("counter", &|_| ()),
            Self::Do(what) => put("immediate", &|it| {
                it.u32(1, VERDICT_REGISTER).nest(2, |it| verdict(it, what));
            }),
        }
    }
}

pub(super) fn value(out: &mut Attributes<'_>, bytes: &[u8]) {
    out.bytes(VALUE, bytes);
}

pub(super) fn verdict(out: &mut Attributes<'_>, verdict: Verdict<'_>) {
    /// `NF_DROP`, `NF_ACCEPT`, `NFT_GOTO`, `NFT_JUMP` and `NFT_RETURN`.
    const CODES: [i32; 5] = [0, 1, -4, -3, -5];
    let (code, chain) = match verdict {
        Verdict::Drop => (CODES[0], None),
        Verdict::Accept => (CODES[1], None),
        Verdict::Jump(chain) => (CODES[3], Some(chain)),
        Verdict::Return => (CODES[4], None),
        Verdict::Goto(chain) => (CODES[2], Some(chain)),
    };
    out.nest(VERDICT, |it| {
        it.u32(1, code.cast_unsigned());
        if let Some(chain) = chain {
            it.text(2, chain);
        }
    });
}
