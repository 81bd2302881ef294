//! Generates the nftables fence rules. No I/O.
//!
//! ```text
//! chain claims        ARP, ND and ICMP from a held VIP go to its lease chain;
//!                     from any other VIP they are dropped
//! map held4, held6    the held VIPs, each with a timeout
//! chain lease-0       accept before the wall-clock deadline; otherwise drop
//! ```

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_common::lease::Lease;

use super::tunnels;
use crate::linux::boot_time;
use crate::linux::netfilter::expiry::{self, UNLESS_EXPIRED};
use crate::linux::netfilter::{
    Batch, Comparison, Element, Expression, Family, Hook, Meta, Register, Set, Table, Verdict,
    octets,
};

/// The VIPs and interfaces to fence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FenceSpec {
    /// The interfaces on which VIPs are announced. The ifindex reveals a recreated device, which has lost its rules.
    pub(crate) interfaces: BTreeMap<String, u32>,
    /// The lease index of each VIP.
    pub(crate) vips: BTreeMap<IpAddr, u32>,
    /// How long the rules apply after the last transaction; `None` is for ever.
    pub(crate) lifetime: Option<Duration>,
    /// The rules fence the VIPs' [`tunnels`] instead of ARP and ICMP.
    pub(crate) tunnels: bool,
}

/// Leases by index.
pub(super) type Terms = BTreeMap<u32, Lease>;

/// The netfilter hook of the fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FenceHook {
    /// The netdev egress hook, which sees all frames (Linux 5.16).
    Egress,
    /// The ARP and IPv6 output hooks, which packet sockets bypass.
    Output,
}

/// The table options that depend on kernel support.
#[derive(Clone, Copy, Debug)]
pub(super) struct FenceOptions {
    pub(super) fence_hook: FenceHook,
    /// Only our netlink socket can modify the tables.
    pub(super) owned: bool,
}

/// Simultaneous readings of boot time and wall-clock time, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockReading {
    pub(super) boot: u64,
    pub(super) wall: u64,
}

/// The end of a lease, in the two forms that the rules need.
struct Deadline {
    /// Wall-clock time in nanoseconds.
    wall: u64,
    /// The remaining time; `None` if it is unlimited.
    lifetime: Option<Duration>,
}

impl ClockReading {
    pub(super) fn now() -> Self {
        // Read the wall clock first, so that a pause between the readings can only shorten a lease.
        let wall = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        Self { boot: boot_time(), wall }
    }

    /// The wall clock's offset from boot time, which changes when the clock is stepped.
    pub(super) fn wall_offset(&self) -> u64 {
        self.wall.wrapping_sub(self.boot)
    }

    /// A lease's deadline; `None` if it has expired.
    fn deadline(&self, lease: Lease) -> Option<Deadline> {
        if lease.until == u64::MAX {
            return Some(Deadline { wall: u64::MAX, lifetime: None });
        }
        if !lease.holds_at(self.boot) {
            return None;
        }

        let left = lease.until.checked_sub(self.boot)?;
        let lifetime = Duration::from_millis(left / 1_000_000);
        // nftables treats a zero timeout as infinite.
        if lifetime.is_zero() {
            return None;
        }
        Some(Deadline { wall: self.wall.saturating_add(left), lifetime: Some(lifetime) })
    }
}

/// A table and the IP versions of the VIPs that it handles.
#[derive(Clone, Copy)]
pub(super) struct Part<'n> {
    pub(super) table: Table<'n>,
    pub(super) v4: bool,
    pub(super) v6: bool,
}

impl Part<'_> {
    fn has(&self, vip: &IpAddr) -> bool {
        if vip.is_ipv4() { self.v4 } else { self.v6 }
    }

    /// True for IPv4, false for IPv6.
    fn versions(&self) -> impl Iterator<Item = bool> {
        [(true, self.v4), (false, self.v6)].into_iter().filter(|(_, has)| *has).map(|(v4, _)| v4)
    }
}

/// The fence's tables. Tunnels need one for each IP version of the outer packets, and each of those handles all VIPs.
pub(super) fn parts<'n>(name: &'n str, spec: &FenceSpec, fence_hook: FenceHook) -> Vec<Part<'n>> {
    let both = |family| Part { table: Table { family, name }, v4: true, v6: true };
    if spec.tunnels {
        return vec![both(Family::Ipv4), both(Family::Ipv6)];
    }

    match fence_hook {
        FenceHook::Egress => vec![both(Family::Device)],
        FenceHook::Output => {
            vec![Part { v6: false, ..both(Family::Arp) }, Part { v4: false, ..both(Family::Ipv6) }]
        }
    }
}

/// The tables with this name in every family that a fence may use.
pub(super) fn tables(name: &str) -> [Table<'_>; 4] {
    [Family::Device, Family::Arp, Family::Ipv4, Family::Ipv6].map(|family| Table { family, name })
}

/// Builds a batch that replaces the fence tables completely.
pub(super) fn replace_all(
    name: &str,
    spec: &FenceSpec,
    terms: &Terms,
    options: FenceOptions,
    now: ClockReading,
) -> Batch {
    let FenceOptions { fence_hook, owned } = options;
    let mut batch = Batch::new();
    for part in parts(name, spec, fence_hook) {
        recreate_table(&mut batch, part, spec, owned);
        renew(&mut batch, part, spec, terms, Verdict::Accept, now);
    }

    // Add the base chains last, so that no packet sees an incomplete table.
    for part in parts(name, spec, fence_hook) {
        add_claims_chain(&mut batch, part.table, spec);
    }
    batch
}

/// Adds the base chain that sends claims of a held VIP to its lease chain, and drops those of any other VIP.
fn add_claims_chain(batch: &mut Batch, table: Table<'_>, spec: &FenceSpec) {
    if spec.tunnels {
        batch.add_chain(table, CLAIMS, Some(Hook::OutputFirst));
        tunnels::add_rules(batch, table, CLAIMS, spec);
        return;
    }

    let devices: Vec<&str> = spec.interfaces.keys().map(String::as_str).collect();
    let hook = match table.family {
        Family::Device => Hook::Egress(&devices),
        Family::Arp => Hook::ArpOutput,
        Family::Ipv4 | Family::Ipv6 => Hook::Ipv6Output,
    };
    batch.add_chain(table, CLAIMS, Some(hook));

    for Claim { v4, matcher } in claims(table.family) {
        let if_held = [Expression::Map(Register::One, held_map(v4))];
        batch.add_rule(table, CLAIMS, &[&matcher[..], &if_held].concat());

        let is_vip = [Expression::In(Register::One, vip_set(v4))];
        let discard = [Expression::Do(Verdict::Drop)];
        batch.add_rule(table, CLAIMS, &[&matcher[..], &is_vip, &UNLESS_EXPIRED, &discard].concat());
    }
}

/// Updates only the lease deadlines.
pub(super) fn write_deadlines(
    batch: &mut Batch,
    name: &str,
    spec: &FenceSpec,
    terms: &Terms,
    fence_hook: FenceHook,
    now: ClockReading,
) {
    for part in parts(name, spec, fence_hook) {
        renew(batch, part, spec, terms, Verdict::Accept, now);
    }
}

/// Recreates a table with all VIPs and no leases.
pub(super) fn recreate_table(batch: &mut Batch, part: Part<'_>, spec: &FenceSpec, owned: bool) {
    let table = part.table;
    // Add the table first, because deleting a missing one fails the batch.
    batch.add_table(table, false);
    batch.delete_table(table);
    batch.add_table(table, owned);
    expiry::add_set(batch, table);

    for v4 in part.versions() {
        // `TYPE_IPADDR` and `TYPE_IP6ADDR` of nft.
        let (kind, length) = if v4 { (7, 4) } else { (8, 16) };
        let set = Set { name: vip_set(v4), kind, length, map: false, timeout: false };
        batch.add_set(table, set);
        batch.add_set(table, Set { name: held_map(v4), map: true, timeout: true, ..set });
    }

    for (vip, lease) in spec.vips.iter().filter(|(vip, _)| part.has(vip)) {
        batch.add_chain(table, &lease_chain(*lease), None);
        let element = Element { key: &octets(vip), verdict: None, lifetime: None };
        batch.add_element(table, vip_set(vip.is_ipv4()), element);
    }
}

const CLAIMS: &str = "claims";

fn lease_chain(lease: u32) -> String {
    format!("lease-{lease}")
}

/// The name of the set of all VIPs.
pub(super) fn vip_set(v4: bool) -> &'static str {
    if v4 { "vips4" } else { "vips6" }
}

/// The name of the map from held VIPs to lease chains.
pub(super) fn held_map(v4: bool) -> &'static str {
    if v4 { "held4" } else { "held6" }
}

/// Writes the held VIPs and their deadlines.
pub(super) fn renew(
    batch: &mut Batch,
    part: Part<'_>,
    spec: &FenceSpec,
    terms: &Terms,
    while_valid: Verdict<'_>,
    now: ClockReading,
) {
    use Expression::{Compare, Do, Load, NetworkOrder};

    let table = part.table;
    expiry::refresh(batch, table, spec.lifetime);
    for v4 in part.versions() {
        batch.empty_set(table, held_map(v4));
    }

    for (vip, index) in spec.vips.iter().filter(|(vip, _)| part.has(vip)) {
        let chain = lease_chain(*index);
        batch.empty_chain(table, &chain);

        if let Some(lease) = terms.get(index)
            && let Some(deadline) = now.deadline(*lease)
        {
            let verdict = Some(Verdict::Goto(&chain));
            let element = Element { key: &octets(vip), verdict, lifetime: deadline.lifetime };
            batch.add_element(table, held_map(vip.is_ipv4()), element);

            let rule = [
                Load(Meta::Time, Register::One),
                NetworkOrder(Register::One),
                Compare(Register::One, Comparison::Less, &deadline.wall.to_be_bytes()),
                Do(while_valid),
            ];
            batch.add_rule(table, &chain, &rule);
        }
        batch.add_rule(table, &chain, &[Do(Verdict::Drop)]);
    }
}

/// Makes these leases' chains drop, as they would after their deadline.
pub(super) fn end(batch: &mut Batch, part: Part<'_>, spec: &FenceSpec, leases: &[u32]) {
    let has_ended = |lease| leases.binary_search(lease).is_ok();
    for (_, lease) in spec.vips.iter().filter(|(vip, lease)| part.has(vip) && has_ended(lease)) {
        batch.empty_chain(part.table, &lease_chain(*lease));
        batch.add_rule(part.table, &lease_chain(*lease), &[Expression::Do(Verdict::Drop)]);
    }
}

/// The matches for packets that claim a VIP: by ARP sender address, or by ICMP source address, which covers neighbour
/// discovery. Both the kernel (`ndisc_send_na` in net/ipv6/ndisc.c) and the agent advertise an address from that
/// address.
fn claims(family: Family) -> Vec<Claim> {
    const ETHERTYPE_ARP: &[u8] = &[0x08, 0x06];
    const ETHERTYPE_IPV4: &[u8] = &[0x08, 0x00];
    const ETHERTYPE_IPV6: &[u8] = &[0x86, 0xdd];

    match family {
        Family::Arp => vec![Claim::arp()],
        // The ARP table covers IPv4.
        Family::Ipv4 | Family::Ipv6 => vec![Claim::icmpv6()],
        Family::Device => vec![
            Claim::arp().with_ethertype(ETHERTYPE_ARP),
            Claim::icmp().with_ethertype(ETHERTYPE_IPV4),
            Claim::icmpv6().with_ethertype(ETHERTYPE_IPV6),
        ],
    }
}

/// Matches one kind of packet that claims an address. These packets have no extension headers.
struct Claim {
    /// The claimed address is an IPv4 address.
    v4: bool,
    /// Leaves the claimed address in the register.
    matcher: Vec<Expression<'static>>,
}

impl Claim {
    fn arp() -> Self {
        let sender_address = load(14, 4);
        Self { v4: true, matcher: vec![sender_address] }
    }

    fn icmp() -> Self {
        const ICMP: &[u8] = &[1];
        const FRAGMENT_OFFSET_MASK: &[u8] = &[0x1f, 0xff];
        /// The type and code of an ICMP message.
        const ECHO_REQUEST: &[u8] = &[8, 0];
        const FRAGMENTATION_NEEDED: &[u8] = &[3, 4];

        let protocol = load(9, 1);
        let fragment = load(6, 2);
        let source = load(12, 4);
        let type_and_code = load(20, 2);

        let is_icmp = [protocol, equals(ICMP)];
        // Later fragments have no ICMP header (RFC 791 §3.2).
        let is_first =
            [fragment, Expression::Mask(Register::One, FRAGMENT_OFFSET_MASK), equals(&[0, 0])];
        // Egress sends echo requests and "too big" errors from a VIP on any node. Neither claims the address.
        let is_claim =
            [type_and_code, differs(ECHO_REQUEST), type_and_code, differs(FRAGMENTATION_NEEDED)];
        Self { v4: true, matcher: [&is_icmp[..], &is_first, &is_claim, &[source]].concat() }
    }

    fn icmpv6() -> Self {
        const ICMPV6: &[u8] = &[58];
        const ECHO_REQUEST: &[u8] = &[128];
        const PACKET_TOO_BIG: &[u8] = &[2];

        let next_header = load(6, 1);
        let source = load(8, 16);
        let icmp_type = load(40, 1);

        let is_icmpv6 = [next_header, equals(ICMPV6)];
        // Egress sends echo requests and "too big" errors from a VIP on any node. Neither claims the address.
        let is_claim = [icmp_type, differs(ECHO_REQUEST), icmp_type, differs(PACKET_TOO_BIG)];
        Self { v4: false, matcher: [&is_icmpv6[..], &is_claim, &[source]].concat() }
    }

    fn with_ethertype(self, ethertype: &'static [u8]) -> Self {
        Self { matcher: [&has_ethertype(ethertype)[..], &self.matcher].concat(), ..self }
    }
}

/// Loads bytes at an offset from the network header.
fn load(offset: u32, length: u32) -> Expression<'static> {
    Expression::Packet { offset, length, to: Register::One }
}

fn equals(value: &[u8]) -> Expression<'_> {
    Expression::Compare(Register::One, Comparison::Equal, value)
}

fn differs(value: &[u8]) -> Expression<'_> {
    Expression::Compare(Register::One, Comparison::Different, value)
}

fn has_ethertype(ethertype: &[u8]) -> [Expression<'_>; 2] {
    [Expression::Load(Meta::Protocol, Register::One), equals(ethertype)]
}
