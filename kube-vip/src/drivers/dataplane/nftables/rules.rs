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
    address_set, match_meta, octets,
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
pub(super) type LeasesByIndex = BTreeMap<u32, Lease>;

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

    /// Converts a lease's deadline from boot time to the two forms that the nftables rules need: a wall-clock time, and
    /// a timeout for a set element. Returns `None` if the lease has expired, or has less than a millisecond left.
    fn deadline(&self, lease: Lease) -> Option<Deadline> {
        let is_unlimited = lease.until == u64::MAX;
        if is_unlimited {
            return Some(Deadline { wall: u64::MAX, lifetime: None });
        }
        if !lease.holds_at(self.boot) {
            return None;
        }

        let nanos_left = lease.until.checked_sub(self.boot)?;
        let lifetime = Duration::from_millis(nanos_left / 1_000_000);
        // nftables treats a zero timeout as infinite.
        if lifetime.is_zero() {
            return None;
        }
        Some(Deadline { wall: self.wall.saturating_add(nanos_left), lifetime: Some(lifetime) })
    }
}

/// A table and the IP versions of the VIPs that it handles.
#[derive(Clone, Copy)]
pub(super) struct VipTable<'n> {
    pub(super) table: Table<'n>,
    pub(super) v4: bool,
    pub(super) v6: bool,
}

impl<'n> VipTable<'n> {
    fn for_all_vips(family: Family, name: &'n str) -> Self {
        Self { table: Table { family, name }, v4: true, v6: true }
    }

    fn has_ip_version_of(&self, vip: &IpAddr) -> bool {
        if vip.is_ipv4() { self.v4 } else { self.v6 }
    }

    /// Yields an `is_ipv4` flag for each IP version that the table handles.
    fn ip_versions(&self) -> impl Iterator<Item = bool> {
        let ipv4 = self.v4.then_some(true);
        let ipv6 = self.v6.then_some(false);
        ipv4.into_iter().chain(ipv6)
    }
}

/// The nftables tables that keep this host from announcing VIPs without a lease, each with the IP versions of the VIPs
/// that it handles.
pub(super) fn vip_tables<'n>(
    name: &'n str,
    spec: &FenceSpec,
    fence_hook: FenceHook,
) -> Vec<VipTable<'n>> {
    if spec.tunnels {
        // These tables filter the encrypted packets of WireGuard tunnels, whose IP version need not be that of the VIP.
        return vec![
            VipTable::for_all_vips(Family::Ipv4, name),
            VipTable::for_all_vips(Family::Ipv6, name),
        ];
    }

    match fence_hook {
        FenceHook::Egress => vec![VipTable::for_all_vips(Family::Device, name)],
        FenceHook::Output => vec![
            VipTable { table: Table { family: Family::Arp, name }, v4: true, v6: false },
            VipTable { table: Table { family: Family::Ipv6, name }, v4: false, v6: true },
        ],
    }
}

/// The tables with this name in every family that a fence may use.
pub(super) fn tables(name: &str) -> [Table<'_>; 4] {
    [Family::Device, Family::Arp, Family::Ipv4, Family::Ipv6].map(|family| Table { family, name })
}

/// Builds a batch that recreates the fence: the nftables tables that keep this host from announcing a VIP in `spec`
/// unless it has a valid lease for it.
pub(super) fn replace_all(
    name: &str,
    spec: &FenceSpec,
    leases: &LeasesByIndex,
    options: FenceOptions,
    now: ClockReading,
) -> Batch {
    let FenceOptions { fence_hook, owned: is_owned_by_socket } = options;
    let while_lease_is_valid = Verdict::Accept;
    let mut batch = Batch::new();
    for vip_table in vip_tables(name, spec, fence_hook) {
        recreate_vip_table(&mut batch, vip_table, spec, is_owned_by_socket);
        write_leases(&mut batch, vip_table, spec, leases, while_lease_is_valid, now);
    }

    // Add the base chains last, so that no packet sees an incomplete table. They filter the outgoing packets that claim
    // a VIP, such as ARP replies.
    for vip_table in vip_tables(name, spec, fence_hook) {
        add_claims_chain(&mut batch, vip_table.table, spec);
    }
    batch
}

/// Adds the base chain that filters "claims", the outgoing packets that tell the network that this host has a VIP, such
/// as ARP replies. If this host holds the VIP, the packet goes on to a chain that checks the lease's deadline. Claims
/// of any other VIP are dropped.
fn add_claims_chain(batch: &mut Batch, table: Table<'_>, spec: &FenceSpec) {
    if spec.tunnels {
        // With WireGuard, it is the encrypted packets of a VIP's tunnel that attract its traffic.
        batch.add_chain(table, CLAIMS, Some(Hook::OutputFirst));
        tunnels::add_rules(batch, table, CLAIMS, spec);
        return;
    }

    let devices: Vec<&str> = spec.interfaces.keys().map(String::as_str).collect();
    let hook = match table.family {
        Family::Device => Hook::Egress(&devices),
        Family::Arp => Hook::ArpOutput,
        // `Ipv4` cannot occur here: only tunnels have an IPv4 table, and they were handled above.
        Family::Ipv4 | Family::Ipv6 => Hook::Ipv6Output,
    };
    batch.add_chain(table, CLAIMS, Some(hook));

    // Each matcher leaves the claimed address in the first register, for the lookups below.
    for Claim { v4: is_ipv4, matcher } in claims(table.family) {
        let check_lease_if_held = [Expression::Map(Register::One, held_map(is_ipv4))];
        batch.add_rule(table, CLAIMS, &[&matcher[..], &check_lease_if_held].concat());

        let is_vip = [Expression::In(Register::One, vip_set(is_ipv4))];
        let discard = [Expression::Do(Verdict::Drop)];
        // `UNLESS_EXPIRED` disables this rule some time after the agent has died. Its VIP addresses have expired by
        // then.
        batch.add_rule(table, CLAIMS, &[&matcher[..], &is_vip, &UNLESS_EXPIRED, &discard].concat());
    }
}

/// Adds commands to the batch that update only the lease deadlines in the fence tables, which say until when this host
/// may announce each VIP.
pub(super) fn write_deadlines(
    batch: &mut Batch,
    name: &str,
    spec: &FenceSpec,
    leases: &LeasesByIndex,
    fence_hook: FenceHook,
    now: ClockReading,
) {
    for vip_table in vip_tables(name, spec, fence_hook) {
        write_leases(batch, vip_table, spec, leases, Verdict::Accept, now);
    }
}

/// Adds commands to the batch that recreate a table with a set of all VIPs, an empty map of the VIPs that this host
/// holds, and an empty chain for each VIP's lease. [`write_leases`] fills the map and the chains. If `owned`, only our
/// netlink socket can modify the table.
pub(super) fn recreate_vip_table(
    batch: &mut Batch,
    vip_table: VipTable<'_>,
    spec: &FenceSpec,
    owned: bool,
) {
    let table = vip_table.table;
    batch.recreate_table(table, owned);
    // This set lets the table's rules expire if the agent stops refreshing them.
    expiry::add_set(batch, table);

    for is_ipv4 in vip_table.ip_versions() {
        batch.add_set(table, address_set(vip_set(is_ipv4), is_ipv4));
        batch.add_set(
            table,
            Set { map: true, timeout: true, ..address_set(held_map(is_ipv4), is_ipv4) },
        );
    }

    for (vip, lease_index) in spec.vips.iter().filter(|(vip, _)| vip_table.has_ip_version_of(vip)) {
        batch.add_chain(table, &lease_chain(*lease_index), None);
        batch.add_key(table, vip_set(vip.is_ipv4()), &octets(vip));
    }
}

const CLAIMS: &str = "claims";

fn lease_chain(index: u32) -> String {
    format!("lease-{index}")
}

/// The name of the set of all VIPs.
pub(super) fn vip_set(v4: bool) -> &'static str {
    if v4 { "vips4" } else { "vips6" }
}

/// The name of the map from held VIPs to lease chains.
pub(super) fn held_map(v4: bool) -> &'static str {
    if v4 { "held4" } else { "held6" }
}

/// Adds commands to the batch that rewrite the lease deadlines of a table's VIPs.
///
/// Each VIP with a valid lease gets an element in the map of held VIPs, which times out with the lease and leads to the
/// VIP's chain. That chain applies the verdict `while_valid` until the wall-clock deadline, and otherwise drops.
pub(super) fn write_leases(
    batch: &mut Batch,
    vip_table: VipTable<'_>,
    spec: &FenceSpec,
    leases: &LeasesByIndex,
    while_valid: Verdict<'_>,
    now: ClockReading,
) {
    let table = vip_table.table;
    // The table as a whole also has a lifetime, so that its rules stop applying if the agent dies.
    expiry::refresh(batch, table, spec.lifetime);
    for v4 in vip_table.ip_versions() {
        batch.flush_set(table, held_map(v4));
    }

    for (vip, index) in spec.vips.iter().filter(|(vip, _)| vip_table.has_ip_version_of(vip)) {
        let chain = lease_chain(*index);
        batch.flush_chain(table, &chain);

        if let Some(lease) = leases.get(index)
            && let Some(deadline) = now.deadline(*lease)
        {
            let verdict = Some(Verdict::Goto(&chain));
            let element = Element { key: &octets(vip), verdict, lifetime: deadline.lifetime };
            batch.add_element(table, held_map(vip.is_ipv4()), element);
            add_deadline_rule(batch, table, &chain, deadline.wall, while_valid);
        }
        batch.add_rule(table, &chain, &[Expression::Do(Verdict::Drop)]);
    }
}

/// Adds an nftables rule that applies `verdict` only before `deadline`, a wall-clock time in nanoseconds.
fn add_deadline_rule(
    batch: &mut Batch,
    table: Table<'_>,
    chain: &str,
    deadline: u64,
    verdict: Verdict<'_>,
) {
    // nftables compares bytes, so both times must be big-endian.
    let deadline = deadline.to_be_bytes();
    let rule = [
        Expression::Load(Meta::Time, Register::One),
        Expression::NetworkOrder(Register::One),
        Expression::Compare(Register::One, Comparison::Less, &deadline),
        Expression::Do(verdict),
    ];
    batch.add_rule(table, chain, &rule);
}

/// Adds commands to the batch that end the leases with these indices, which must be sorted. Their chains then drop
/// every packet, as they would after the deadline.
pub(super) fn end_leases(
    batch: &mut Batch,
    vip_table: VipTable<'_>,
    spec: &FenceSpec,
    lease_indices: &[u32],
) {
    for (vip, index) in &spec.vips {
        if vip_table.has_ip_version_of(vip) && lease_indices.binary_search(index).is_ok() {
            let chain = lease_chain(*index);
            batch.flush_chain(vip_table.table, &chain);
            batch.add_rule(vip_table.table, &chain, &[Expression::Do(Verdict::Drop)]);
        }
    }
}

/// Returns a match for each kind of claim that a table of this family can see. A claim is an outgoing packet that shows
/// that this host has an address.
///
/// ARP is matched by its sender address, and ICMP by its source address. That covers neighbour advertisements, because
/// the kernel (`ndisc_send_na` in net/ipv6/ndisc.c) and the agent use the advertised address as their source.
fn claims(family: Family) -> Vec<Claim> {
    const ETHERTYPE_ARP: &[u8] = &[0x08, 0x06];
    const ETHERTYPE_IPV4: &[u8] = &[0x08, 0x00];
    const ETHERTYPE_IPV6: &[u8] = &[0x86, 0xdd];

    match family {
        Family::Arp => vec![Claim::arp()],
        // `Ipv4` is listed only to make the match complete. It never occurs, since the ARP table handles IPv4 VIPs.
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
    /// Matches any ARP packet, and loads its sender's IP address, which the caller's rule then looks up among the VIPs.
    fn arp() -> Self {
        /// Counted from the start of the ARP header.
        const SENDER_IP_OFFSET: u32 = 14;
        const IPV4_LENGTH: u32 = 4;

        let sender_address = load(SENDER_IP_OFFSET, IPV4_LENGTH);
        Self { v4: true, matcher: vec![sender_address] }
    }

    /// Matches the ICMP messages that show that this host has their source address, such as echo replies. The last
    /// expression loads that address, which the caller's rule then looks up among the VIPs.
    fn icmp() -> Self {
        const ICMP: &[u8] = &[1];
        const FRAGMENT_OFFSET_MASK: &[u8] = &[0x1f, 0xff];
        /// The type and code of an ICMP message.
        const ECHO_REQUEST: &[u8] = &[8, 0];
        const FRAGMENTATION_NEEDED: &[u8] = &[3, 4];

        // These expressions load a field by its offset and length, counted from the start of an IPv4 header without
        // options. `equals` and `differs` test the field that was loaded last.
        let protocol = load(9, 1);
        let flags_and_fragment_offset = load(6, 2);
        let source = load(12, 4);
        let type_and_code = load(20, 2);

        let is_icmp = [protocol, equals(ICMP)];
        // Later fragments have no ICMP header (RFC 791 §3.2).
        let is_first_fragment = [
            flags_and_fragment_offset,
            Expression::Mask(Register::One, FRAGMENT_OFFSET_MASK),
            equals(&[0, 0]),
        ];
        // Any node may send echo requests and "too big" errors from a VIP that Pods use as their egress address.
        // Neither says that the node has the VIP.
        let is_claim =
            [type_and_code, differs(ECHO_REQUEST), type_and_code, differs(FRAGMENTATION_NEEDED)];
        Self {
            v4: true,
            matcher: [&is_icmp[..], &is_first_fragment, &is_claim, &[source]].concat(),
        }
    }

    /// Matches the ICMPv6 messages that show that this host has their source address, such as neighbour advertisements.
    /// The last expression loads that address, which the caller's rule then looks up among the VIPs.
    fn icmpv6() -> Self {
        const ICMPV6: &[u8] = &[58];
        const ECHO_REQUEST: &[u8] = &[128];
        const PACKET_TOO_BIG: &[u8] = &[2];

        // These expressions load a field by its offset and length, counted from the start of the IPv6 header. `equals`
        // and `differs` test the field that was loaded last.
        let next_header = load(6, 1);
        let source = load(8, 16);
        let icmp_type = load(40, 1);

        let is_icmpv6 = [next_header, equals(ICMPV6)];
        // Any node may send echo requests and "too big" errors from a VIP that Pods use as their egress address.
        // Neither says that the node has the VIP.
        let is_claim = [icmp_type, differs(ECHO_REQUEST), icmp_type, differs(PACKET_TOO_BIG)];
        Self { v4: false, matcher: [&is_icmpv6[..], &is_claim, &[source]].concat() }
    }

    fn with_ethertype(self, ethertype: &'static [u8]) -> Self {
        Self {
            matcher: [&match_meta(Meta::Protocol, ethertype)[..], &self.matcher].concat(),
            ..self
        }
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
