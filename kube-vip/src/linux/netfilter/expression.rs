//! Encodes nftables expressions. Each reads or writes a register, and the first failed match ends the rule.

use std::time::Duration;

use super::attributes::Attributes;
use super::nfta;
use crate::config::Protocol;

/// `NFT_REG_VERDICT`: writing this register issues a verdict.
const VERDICT_REGISTER: u32 = 0;

/// `enum nft_payload_bases`.
const LINK_HEADER: u32 = 0;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;

/// `NFPROTO_IPV4` and `NFPROTO_IPV6`.
const IPV4: u32 = 2;
const IPV6: u32 = 10;

/// One of the sixteen 32-bit data registers. Longer values span several.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Register {
    /// The first word, for up to sixteen bytes (`NFT_REG_1`).
    One,
    /// Any word (`NFT_REG32_00` and on).
    Word(u32),
}

impl Register {
    /// The register's number in `enum nft_registers`, which names the same memory both as four 16-byte registers and as
    /// sixteen 32-bit words.
    fn number(self) -> u32 {
        const NFT_REG_1: u32 = 1;
        const NFT_REG32_00: u32 = 8;

        match self {
            Self::One => NFT_REG_1,
            Self::Word(word) => NFT_REG32_00 + word,
        }
    }
}

/// A packet metadata key (`enum nft_meta_keys`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Meta {
    /// The EtherType: two bytes in network order.
    Protocol = 1,
    /// `skb->priority`: four bytes in host order.
    Priority = 2,
    /// `skb->pkt_type`: one byte.
    PacketType = 19,
    /// The firewall mark: four bytes in host order.
    Mark = 3,
    /// The index of the interface that received it: four bytes in the host's order.
    InputInterface = 4,
    /// The index of the sending interface.
    OutputInterface = 5,
    /// The receiving interface's `ARPHRD_*` type: two bytes in host order.
    InputType = 8,
    /// The transport protocol, after any extension headers: one byte.
    Transport = 16,
    /// The device group of the receiving interface: four bytes in the host's order.
    InputGroup = 21,
    /// The device group of the sending interface.
    OutputGroup = 22,
    /// The wall clock, in nanoseconds since 1970: eight bytes in the host's order (Linux 5.4).
    Time = 30,
}

/// A conntrack key (`enum nft_ct_keys`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConntrackKey {
    /// The state bits: four bytes in host order. [`NEW`] until the first reply.
    State = 0,
    /// One byte, which is 1 for a reply.
    Direction = 1,
    /// The `IPS_*` bits: four bytes in host order.
    Status = 2,
    /// The connection mark: four bytes in host order.
    Mark = 3,
    /// The original destination port: two bytes in network order.
    OriginalDestinationPort = 12,
    /// The original IPv4 destination, before NAT.
    OriginalDestination4 = 20,
    /// The original IPv6 destination, before NAT.
    OriginalDestination6 = 22,
}

/// The bit of [`ConntrackKey::State`] for a new connection (`NF_CT_STATE_BIT(IP_CT_NEW)`).
pub(crate) const NEW: u32 = 8;

/// The reply that a `reject` sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectWith {
    /// TCP RST.
    Reset,
    /// ICMP port unreachable (RFC 792).
    Unreachable4,
    /// ICMPv6 port unreachable (RFC 4443 §3.1).
    Unreachable6,
}

/// A comparison operator. Both operands are read as big-endian numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal = 0,
    Different = 1,
    Less = 2,
    AtMost = 3,
    AtLeast = 5,
}

/// An nftables verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict<'r> {
    Accept,
    Drop,
    /// Continues in another chain, without returning.
    Goto(&'r str),
    /// Calls another chain, and continues if that does not decide.
    Jump(&'r str),
    /// Continues after the last jump.
    Return,
}

/// A match or statement in a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expression<'r> {
    /// Loads packet metadata.
    Load(Meta, Register),
    /// Loads `length` bytes at `offset` from the network header.
    Packet {
        offset: u32,
        /// At most 16 bytes.
        length: u32,
        to: Register,
    },
    /// Loads `length` bytes at `offset` from the transport header.
    Segment {
        offset: u32,
        length: u32,
        to: Register,
    },
    /// Loads `length` bytes at `offset` from the Ethernet header.
    Frame {
        offset: u32,
        length: u32,
        to: Register,
    },
    /// Loads a conntrack field.
    Track(ConntrackKey, Register),
    /// Applies a bitwise AND to a register.
    Mask(Register, &'r [u8]),
    /// Applies a bitwise OR to a register.
    SetBits(Register, &'r [u8]),
    /// Replaces a key with its value in the named map. A missing key continues with the next rule.
    Value(Register, &'r str),
    /// Loads a constant.
    Put(Register, &'r [u8]),
    /// Stores the `jhash` of `length` bytes at `from`, scaled to `0..slots`, in the first register.
    Hash {
        from: Register,
        length: u32,
        seed: u32,
        slots: u32,
    },
    /// Turns eight bytes in the host's order into network order.
    NetworkOrder(Register),
    /// Matches if the comparison is true.
    Compare(Register, Comparison, &'r [u8]),
    /// Matches if the register's value is in the named set.
    In(Register, &'r str),
    /// Adds the register's value to a set with timeouts, unless it is there.
    Insert {
        key: Register,
        set: &'r str,
        lifetime: Duration,
    },
    /// Applies the verdict from the named map. A missing key continues with the next rule.
    Map(Register, &'r str),
    /// Applies the verdict from an anonymous map.
    AnonymousMap(Register, AnonymousSet),
    /// Destination NAT, with its arguments in registers. Valid only in NAT chains.
    Dnat {
        v4: bool,
        address: Register,
        port: Register,
    },
    /// Masquerades with a random source port.
    Masquerade,
    /// Sets the packet's firewall mark.
    SetMark(Register),
    SetPriority(Register),
    /// Sends a packet to a neighbour. Valid only in netdev tables.
    Forward {
        v4: bool,
        address: Register,
        interface: Register,
    },
    /// Writes the first register to the IP header, and updates the checksums. In IPv4 the offset must be even.
    SetHeader {
        v4: bool,
        offset: u32,
        length: u32,
        is_address: bool,
    },
    /// Sets `meta nftrace`.
    SetTrace(Register),
    /// Sets the conntrack mark.
    SetConnectionMark(Register),
    /// Lowers the TCP MSS option.
    ClampMss(Register),
    /// Source NAT, with its arguments in registers.
    SourceNat {
        v4: bool,
        /// The new source address.
        address: Register,
        /// The lowest and highest source port.
        ports: [Register; 2],
    },
    /// Sends an untracked copy to the neighbour whose address is in the register.
    Duplicate(Register),
    /// Sends a copy on the interface whose index is in the register. Valid only in netdev tables.
    DuplicateFrame(Register),
    /// Writes a MAC address from the first register to the Ethernet header.
    SetMac {
        offset: u32,
    },
    /// Loads the source MAC address with which the packet arrived.
    SourceMac(Register),
    /// Rejects the packet.
    Reject(RejectWith),
    /// Adds a counter, which `nft list` shows.
    Count,
    /// Issues a verdict.
    Do(Verdict<'r>),
}

/// An anonymous set, identified by its id within the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AnonymousSet(pub(super) u32);

/// The name template of anonymous sets (`nf_tables_set_alloc_name`).
pub(super) const ANONYMOUS_NAME: &str = "__map%d";

/// Matches the packets whose metadata field `key` equals `value`.
pub(crate) fn match_meta(key: Meta, value: &[u8]) -> [Expression<'_>; 2] {
    [
        Expression::Load(key, Register::One),
        Expression::Compare(Register::One, Comparison::Equal, value),
    ]
}

/// Matches the packets of a transport protocol.
pub(crate) fn match_protocol(protocol: Protocol) -> [Expression<'static>; 2] {
    const TCP: &[u8] = &[Protocol::Tcp as u8];
    const UDP: &[u8] = &[Protocol::Udp as u8];
    const SCTP: &[u8] = &[Protocol::Sctp as u8];

    let number = match protocol {
        Protocol::Tcp => TCP,
        Protocol::Udp => UDP,
        Protocol::Sctp => SCTP,
    };
    match_meta(Meta::Transport, number)
}

/// Matches the packets whose conntrack field `key` has any of `bits` set.
pub(crate) fn match_conntrack_bits(key: ConntrackKey, bits: &[u8; 4]) -> [Expression<'_>; 3] {
    [
        Expression::Track(key, Register::One),
        Expression::Mask(Register::One, bits),
        Expression::Compare(Register::One, Comparison::Different, &[0; 4]),
    ]
}

/// Matches the packets that conntrack regards as part of a new connection.
pub(crate) fn match_new_connection() -> [Expression<'static>; 3] {
    const NEW_BIT: [u8; 4] = NEW.to_ne_bytes();
    match_conntrack_bits(ConntrackKey::State, &NEW_BIT)
}

impl Expression<'_> {
    pub(super) fn write(&self, out: &mut Attributes<'_>) {
        out.text(nfta::EXPR_NAME, self.name()).nest(nfta::EXPR_DATA, |data| self.write_data(data));
    }

    /// The kernel's name for this type of expression.
    fn name(&self) -> &'static str {
        match self {
            Self::Load(..) | Self::SetMark(_) | Self::SetPriority(_) | Self::SetTrace(_) => "meta",
            Self::Packet { .. }
            | Self::Segment { .. }
            | Self::Frame { .. }
            | Self::SourceMac(_)
            | Self::SetMac { .. }
            | Self::SetHeader { .. } => "payload",
            Self::Track(..) | Self::SetConnectionMark(_) => "ct",
            Self::Mask(..) | Self::SetBits(..) => "bitwise",
            Self::Value(..) | Self::In(..) | Self::Map(..) | Self::AnonymousMap(..) => "lookup",
            Self::Put(..) | Self::Do(_) => "immediate",
            Self::Insert { .. } => "dynset",
            Self::Hash { .. } => "hash",
            Self::NetworkOrder(_) => "byteorder",
            Self::Compare(..) => "cmp",
            Self::Dnat { .. } | Self::SourceNat { .. } => "nat",
            Self::Masquerade => "masq",
            Self::Duplicate(_) | Self::DuplicateFrame(_) => "dup",
            Self::Forward { .. } => "fwd",
            Self::ClampMss(_) => "exthdr",
            Self::Reject(_) => "reject",
            Self::Count => "counter",
        }
    }

    /// Encodes this nftables expression's operands as netlink attributes. `SREG` attributes name a source register, and
    /// `DREG` attributes a destination register.
    fn write_data(&self, out: &mut Attributes<'_>) {
        const META_NFTRACE: u32 = 12;
        const SOURCE_NAT: u32 = 0;
        const DESTINATION_NAT: u32 = 1;
        /// `NF_NAT_RANGE_PROTO_RANDOM_FULLY`, which avoids port collisions between simultaneous connections.
        const RANDOM_PORT: u32 = 0x10;
        const SOURCE_MAC_OFFSET: u32 = 6;
        const MAC_LEN: u32 = 6;

        match *self {
            Self::Load(key, to) => {
                out.u32(nfta::META_DREG, to.number()).u32(nfta::META_KEY, key as u32);
            }
            Self::SetMark(from) => set_meta(out, Meta::Mark as u32, from),
            Self::SetPriority(from) => set_meta(out, Meta::Priority as u32, from),
            Self::SetTrace(from) => set_meta(out, META_NFTRACE, from),

            Self::Packet { offset, length, to } => {
                load_payload(out, NETWORK_HEADER, offset, length, to);
            }
            Self::Segment { offset, length, to } => {
                load_payload(out, TRANSPORT_HEADER, offset, length, to);
            }
            Self::Frame { offset, length, to } => {
                load_payload(out, LINK_HEADER, offset, length, to);
            }
            Self::SourceMac(to) => load_payload(out, LINK_HEADER, SOURCE_MAC_OFFSET, MAC_LEN, to),
            Self::SetMac { offset } => set_payload(out, LINK_HEADER, offset, MAC_LEN),
            Self::SetHeader { v4, offset, length, is_address } => {
                set_payload(out, NETWORK_HEADER, offset, length);
                update_checksums(out, v4, is_address);
            }

            // These read and write fields of the packet's conntrack entry.
            Self::Track(key, to) => load_conntrack(out, key, to),
            Self::SetConnectionMark(from) => {
                out.u32(nfta::CT_KEY, ConntrackKey::Mark as u32).u32(nfta::CT_SREG, from.number());
            }

            // The kernel computes `register & mask ^ xor`, which can express both AND and OR.
            Self::Mask(register, bits) => bitwise(out, register, bits, &vec![0; bits.len()]),
            Self::SetBits(register, bits) => {
                let others: Vec<u8> = bits.iter().map(|byte| !byte).collect();
                bitwise(out, register, &others, bits);
            }

            // A lookup only tests membership (`In`), or replaces the key (`Value`), or yields a verdict (`Map`).
            Self::In(key, set) => lookup(out, set, key, None),
            Self::Value(key, map) => lookup(out, map, key, Some(key.number())),
            Self::Map(key, map) => lookup(out, map, key, Some(VERDICT_REGISTER)),
            Self::AnonymousMap(key, AnonymousSet(id)) => {
                lookup(out, ANONYMOUS_NAME, key, Some(VERDICT_REGISTER));
                out.u32(nfta::LOOKUP_SET_ID, id);
            }
            Self::Insert { key, set, lifetime } => {
                out.text(nfta::DYNSET_SET_NAME, set)
                    .u32(nfta::DYNSET_OP, libc::NFT_DYNSET_OP_ADD.cast_unsigned())
                    .u32(nfta::DYNSET_SREG_KEY, key.number())
                    .u64(nfta::DYNSET_TIMEOUT, lifetime.as_millis() as u64);
            }

            // An immediate writes a constant: data to a register (`Put`), or a verdict to the verdict register (`Do`).
            Self::Put(to, bytes) => {
                out.u32(nfta::IMMEDIATE_DREG, to.number())
                    .nest(nfta::IMMEDIATE_DATA, |data| value(data, bytes));
            }
            Self::Do(action) => {
                out.u32(nfta::IMMEDIATE_DREG, VERDICT_REGISTER)
                    .nest(nfta::IMMEDIATE_DATA, |data| verdict(data, action));
            }

            Self::Hash { from, length, seed, slots } => hash(out, from, length, seed, slots),
            Self::NetworkOrder(register) => host_to_network(out, register),
            Self::Compare(from, operator, bytes) => {
                out.u32(nfta::CMP_SREG, from.number())
                    .u32(nfta::CMP_OP, operator as u32)
                    .nest(nfta::CMP_DATA, |data| value(data, bytes));
            }

            Self::Dnat { v4, address, port } => nat(out, DESTINATION_NAT, v4, address, port),
            Self::SourceNat { v4, address, ports: [first, last] } => {
                nat(out, SOURCE_NAT, v4, address, first);
                out.u32(nfta::NAT_REG_PROTO_MAX, last.number());
            }
            Self::Masquerade => {
                out.u32(nfta::MASQ_FLAGS, RANDOM_PORT);
            }

            Self::Duplicate(to) => {
                out.u32(nfta::DUP_SREG_ADDR, to.number());
            }
            Self::DuplicateFrame(interface) => {
                out.u32(nfta::DUP_SREG_DEV, interface.number());
            }
            Self::Forward { v4, address, interface } => {
                out.u32(nfta::FWD_SREG_DEV, interface.number())
                    .u32(nfta::FWD_SREG_ADDR, address.number())
                    .u32(nfta::FWD_NFPROTO, family(v4));
            }
            Self::ClampMss(from) => set_mss_option(out, from),
            Self::Reject(reply) => reject(out, reply),
            Self::Count => {}
        }
    }
}

fn family(is_ipv4: bool) -> u32 {
    if is_ipv4 { IPV4 } else { IPV6 }
}

fn set_meta(out: &mut Attributes<'_>, key: u32, from: Register) {
    out.u32(nfta::META_KEY, key).u32(nfta::META_SREG, from.number());
}

fn load_payload(out: &mut Attributes<'_>, base: u32, offset: u32, length: u32, to: Register) {
    out.u32(nfta::PAYLOAD_DREG, to.number())
        .u32(nfta::PAYLOAD_BASE, base)
        .u32(nfta::PAYLOAD_OFFSET, offset)
        .u32(nfta::PAYLOAD_LEN, length);
}

/// Writes the first register to the packet.
fn set_payload(out: &mut Attributes<'_>, base: u32, offset: u32, length: u32) {
    out.u32(nfta::PAYLOAD_BASE, base)
        .u32(nfta::PAYLOAD_OFFSET, offset)
        .u32(nfta::PAYLOAD_LEN, length)
        .u32(nfta::PAYLOAD_SREG, Register::One.number());
}

/// Adds the attributes that make an nftables `payload` expression, which writes to the IP header, update the checksums
/// that cover the written field. `is_address` says that this field is the source or destination address.
fn update_checksums(out: &mut Attributes<'_>, is_ipv4: bool, is_address: bool) {
    const NFT_PAYLOAD_CSUM_NONE: u32 = 0;
    const NFT_PAYLOAD_CSUM_INET: u32 = 1;
    const NFT_PAYLOAD_L4CSUM_PSEUDOHDR: u32 = 1;
    const IPV4_CHECKSUM_OFFSET: u32 = 10;

    // Only IPv4 has a header checksum. The addresses are also part of the TCP and UDP checksums.
    let kind = if is_ipv4 { NFT_PAYLOAD_CSUM_INET } else { NFT_PAYLOAD_CSUM_NONE };
    let offset = if is_ipv4 { IPV4_CHECKSUM_OFFSET } else { 0 };
    let flags = if is_address { NFT_PAYLOAD_L4CSUM_PSEUDOHDR } else { 0 };
    out.u32(nfta::PAYLOAD_CSUM_TYPE, kind)
        .u32(nfta::PAYLOAD_CSUM_OFFSET, offset)
        .u32(nfta::PAYLOAD_CSUM_FLAGS, flags);
}

/// Encodes a `ct` expression that loads the conntrack field `key` into a register. Addresses and ports are taken from
/// the connection's original direction.
fn load_conntrack(out: &mut Attributes<'_>, key: ConntrackKey, to: Register) {
    /// `IP_CT_DIR_ORIGINAL`.
    const ORIGINAL: &[u8] = &[0];

    out.u32(nfta::CT_DREG, to.number()).u32(nfta::CT_KEY, key as u32);
    if matches!(
        key,
        ConntrackKey::OriginalDestinationPort
            | ConntrackKey::OriginalDestination4
            | ConntrackKey::OriginalDestination6
    ) {
        out.bytes(nfta::CT_DIRECTION, ORIGINAL);
    }
}

/// Replaces the register with `register & mask ^ xor`.
fn bitwise(out: &mut Attributes<'_>, register: Register, mask: &[u8], xor: &[u8]) {
    out.u32(nfta::BITWISE_SREG, register.number())
        .u32(nfta::BITWISE_DREG, register.number())
        .u32(nfta::BITWISE_LEN, mask.len() as u32);
    out.nest(nfta::BITWISE_MASK, |data| value(data, mask))
        .nest(nfta::BITWISE_XOR, |data| value(data, xor));
}

/// Encodes a `hash` expression that hashes `length` bytes of the registers at `from`. The result lies in `0..slots`,
/// and goes to the first register.
fn hash(out: &mut Attributes<'_>, from: Register, length: u32, seed: u32, slots: u32) {
    out.u32(nfta::HASH_SREG, from.number()).u32(nfta::HASH_DREG, Register::One.number());
    out.u32(nfta::HASH_LEN, length).u32(nfta::HASH_MODULUS, slots).u32(nfta::HASH_SEED, seed);
}

/// Encodes a `byteorder` expression that converts the 64-bit number in `register` to network byte order, in place.
fn host_to_network(out: &mut Attributes<'_>, register: Register) {
    const HOST_TO_NETWORK: u32 = 1;
    const U64_LEN: u32 = 8;

    out.u32(nfta::BYTEORDER_SREG, register.number())
        .u32(nfta::BYTEORDER_DREG, register.number())
        .u32(nfta::BYTEORDER_OP, HOST_TO_NETWORK)
        .u32(nfta::BYTEORDER_LEN, U64_LEN)
        .u32(nfta::BYTEORDER_SIZE, U64_LEN);
}

/// Encodes an `exthdr` expression that lowers a segment's TCP MSS option to the value in the register `from`.
fn set_mss_option(out: &mut Attributes<'_>, from: Register) {
    const TCP_OPTION: u32 = 1;
    const MSS_KIND: u8 = 2;
    const MSS_VALUE_OFFSET: u32 = 2;
    const MSS_VALUE_LEN: u32 = 2;

    out.bytes(nfta::EXTHDR_TYPE, &[MSS_KIND])
        .u32(nfta::EXTHDR_OFFSET, MSS_VALUE_OFFSET)
        .u32(nfta::EXTHDR_LEN, MSS_VALUE_LEN)
        .u32(nfta::EXTHDR_OP, TCP_OPTION)
        .u32(nfta::EXTHDR_SREG, from.number());
}

/// Encodes a `lookup` expression that searches `set` for the value in the register `key`. For a map, `result` is the
/// number of the register that gets the value found.
fn lookup(out: &mut Attributes<'_>, set: &str, key: Register, result: Option<u32>) {
    out.text(nfta::LOOKUP_SET, set).u32(nfta::LOOKUP_SREG, key.number());
    if let Some(register) = result {
        out.u32(nfta::LOOKUP_DREG, register);
    }
}

fn nat(out: &mut Attributes<'_>, kind: u32, is_ipv4: bool, address: Register, port: Register) {
    out.u32(nfta::NAT_TYPE, kind).u32(nfta::NAT_FAMILY, family(is_ipv4));
    out.u32(nfta::NAT_REG_ADDR_MIN, address.number()).u32(nfta::NAT_REG_PROTO_MIN, port.number());
}

/// Encodes a `reject` expression that answers with a TCP reset or an ICMP port unreachable error.
fn reject(out: &mut Attributes<'_>, reply: RejectWith) {
    const NFT_REJECT_ICMP_UNREACH: u32 = 0;
    const NFT_REJECT_TCP_RST: u32 = 1;
    const ICMP_PORT_UNREACHABLE: u8 = 3;
    const ICMPV6_PORT_UNREACHABLE: u8 = 4;

    let (kind, icmp_code) = match reply {
        RejectWith::Reset => (NFT_REJECT_TCP_RST, 0),
        RejectWith::Unreachable4 => (NFT_REJECT_ICMP_UNREACH, ICMP_PORT_UNREACHABLE),
        RejectWith::Unreachable6 => (NFT_REJECT_ICMP_UNREACH, ICMPV6_PORT_UNREACHABLE),
    };
    out.u32(nfta::REJECT_TYPE, kind).bytes(nfta::REJECT_ICMP_CODE, &[icmp_code]);
}

pub(super) fn value(out: &mut Attributes<'_>, bytes: &[u8]) {
    out.bytes(nfta::DATA_VALUE, bytes);
}

/// Encodes an nftables verdict: its code and, for a jump or goto, the name of the target chain.
pub(super) fn verdict(out: &mut Attributes<'_>, verdict: Verdict<'_>) {
    const NF_DROP: i32 = 0;
    const NF_ACCEPT: i32 = 1;
    const NFT_JUMP: i32 = -3;
    const NFT_GOTO: i32 = -4;
    const NFT_RETURN: i32 = -5;

    let (code, chain) = match verdict {
        Verdict::Drop => (NF_DROP, None),
        Verdict::Accept => (NF_ACCEPT, None),
        Verdict::Jump(chain) => (NFT_JUMP, Some(chain)),
        Verdict::Goto(chain) => (NFT_GOTO, Some(chain)),
        Verdict::Return => (NFT_RETURN, None),
    };
    out.nest(nfta::DATA_VERDICT, |data| {
        data.u32(nfta::VERDICT_CODE, code.cast_unsigned());
        if let Some(chain) = chain {
            data.text(nfta::VERDICT_CHAIN, chain);
        }
    });
}
