//! The rules, written down. Pure.
//!
//! ```text
//! chain claims        ARP, ND and ICMP: what speaks for a VIP that is held goes to its lease,
//!                     what speaks for any other VIP is dropped
//! map held4, held6    VIPs that are held, each for a limited time
//! chain lease-0       before the deadline by the wall clock: accept; else drop
//! ```

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_common::lease::Lease;

use super::expiry::{self, WHILE_ATTENDED};
use super::tunnels;
use crate::host::boot_time;
use crate::netfilter::{
    Batch, Comparison, Element, Expression, Family, Hook, Meta, Register, Set, Table, Verdict,
    octets,
};

/// What is judged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Judged {
    /// Interfaces that VIPs are announced on, with the kernel's number: a new device of an old name
    /// has no rules.
    pub(crate) interfaces: BTreeMap<String, u32>,
    /// The VIPs, and the numbers of their leases.
    pub(crate) vips: BTreeMap<IpAddr, u32>,
    /// How long the rules apply after the last transaction; `None` is for ever.
    pub(crate) lifetime: Option<Duration>,
    /// The rules fence the VIPs' [`tunnels`] instead of ARP and ICMP.
    pub(crate) tunnels: bool,
}

/// Leases by number.
pub(super) type Terms = BTreeMap<u32, Lease>;

/// Where the kernel asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FenceHook {
    /// Where everything passes that leaves a device (Linux 5.16).
    Egress,
    /// Where the kernel's own ARP and IPv6 leave. What packet sockets send is not seen there.
    Output,
}

/// How the tables are made.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ruled {
    pub(super) way: FenceHook,
    /// Nobody else can change them.
    pub(super) owned: bool,
}

/// One moment by two clocks, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) boot: u64,
    pub(super) wall: u64,
}

impl Moment {
    pub(super) fn now() -> Self {
        // In this order: a process that is stopped in between makes a deadline earlier, never later.
        let wall = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        Self { boot: boot_time(), wall }
    }

    /// What the wall clock is ahead; another number after somebody has set it.
    pub(super) fn ahead(&self) -> u64 {
        self.wall.wrapping_sub(self.boot)
    }

    /// Until when the wall clock may say that a lease holds, and the time that is left of it.
    fn end(&self, lease: Lease) -> Option<(u64, Option<Duration>)> {
        if lease.until == u64::MAX {
            return Some((u64::MAX, None));
        }
        let left = lease.until.checked_sub(self.boot).filter(|_| lease.holds_at(self.boot))?;
        let lifetime = Duration::from_millis(left / 1_000_000);
        // A lifetime of zero would be none, and so forever.
        (!lifetime.is_zero()).then_some((self.wall.saturating_add(left), Some(lifetime)))
    }
}

/// One of the tables, and which VIPs are its business.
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

fn parts<'n>(name: &'n str, judged: &Judged, way: FenceHook) -> Vec<Part<'n>> {
    let part = |family, v4, v6| Part { table: Table { family, name }, v4, v6 };
    match way {
        _ if judged.tunnels => vec![part(Family::Ipv4, true, true), part(Family::Ipv6, true, true)],
        FenceHook::Egress => vec![part(Family::Device, true, true)],
        FenceHook::Output => vec![part(Family::Arp, true, false), part(Family::Ipv6, false, true)],
    }
}

/// Every table that there may be of that name.
pub(super) fn tables(name: &str) -> [Table<'_>; 4] {
    [Family::Device, Family::Arp, Family::Ipv4, Family::Ipv6].map(|family| Table { family, name })
}

/// All of it, in the place of whatever is there.
pub(super) fn whole(
    name: &str,
    judged: &Judged,
    terms: &Terms,
    ruled: Ruled,
    now: Moment,
) -> Batch {
    let Ruled { way, owned } = ruled;
    let mut batch = Batch::new();
    for part in parts(name, judged, way) {
        begin(&mut batch, part, judged, owned);
        renew(&mut batch, part, judged, terms, Verdict::Accept, now);
    }
    // Last of all, so that nothing is asked of a table that is not whole.
    for part in parts(name, judged, way) {
        let devices: Vec<&str> = judged.interfaces.keys().map(String::as_str).collect();
        let hook = match part.table.family {
            _ if judged.tunnels => Hook::OutputFirst,
            Family::Device => Hook::Egress(&devices),
            Family::Arp => Hook::ArpOutput,
            Family::Ipv4 | Family::Ipv6 => Hook::Ipv6Output,
        };
        batch.add_chain(part.table, CLAIMS, Some(hook));
        if judged.tunnels {
            tunnels::add_rules(&mut batch, part.table, CLAIMS, judged);
            continue;
        }
        for rule in claims(part.table.family) {
            batch.add_rule(part.table, CLAIMS, &rule);
        }
    }
    batch
}

/// The terms alone.
pub(super) fn terms(
    batch: &mut Batch,
    name: &str,
    judged: &Judged,
    terms: &Terms,
    way: FenceHook,
    now: Moment,
) {
    for part in parts(name, judged, way) {
        renew(batch, part, judged, terms, Verdict::Accept, now);
    }
}

/// A table in the place of whatever is there, with all VIPs and none of them held.
pub(super) fn begin(batch: &mut Batch, part: Part<'_>, judged: &Judged, owned: bool) {
    let table = part.table;
    // What is not there cannot be deleted.
    batch.add_table(table, false);
    batch.delete_table(table);
    batch.add_table(table, owned);
    expiry::add_set(batch, table);
    for v4 in part.versions() {
        let [vips, held] = sets(v4);
        // `TYPE_IPADDR` and `TYPE_IP6ADDR` of nft.
        let (kind, length) = if v4 { (7, 4) } else { (8, 16) };
        let set = Set { name: vips, kind, length, map: false, timeout: false };
        batch.add_set(table, set);
        batch.add_set(table, Set { name: held, map: true, timeout: true, ..set });
    }
    for (vip, lease) in judged.vips.iter().filter(|(vip, _)| part.has(vip)) {
        batch.add_chain(table, &chain(*lease), None);
        let element = Element { key: &octets(vip), verdict: None, lifetime: None };
        batch.add_element(table, sets(vip.is_ipv4())[0], element);
    }
}

const CLAIMS: &str = "claims";

fn chain(lease: u32) -> String {
    format!("lease-{lease}")
}

/// The set of all VIPs, and the map from those that are held to their leases.
pub(super) fn sets(v4: bool) -> [&'static str; 2] {
    if v4 { ["vips4", "held4"] } else { ["vips6", "held6"] }
}

/// Writes which VIPs are held, and until when; `then` is what becomes of packets until then.
pub(super) fn renew(
    batch: &mut Batch,
    part: Part<'_>,
    judged: &Judged,
    terms: &Terms,
    then: Verdict<'_>,
    now: Moment,
) {
    use Expression::{Compare, Do, Load, NetworkOrder};
    let table = part.table;
    expiry::refresh(batch, table, judged.lifetime);
    for v4 in part.versions() {
        batch.empty_set(table, sets(v4)[1]);
    }
    for (vip, lease) in judged.vips.iter().filter(|(vip, _)| part.has(vip)) {
        let (chain, key, held) = (chain(*lease), octets(vip), sets(vip.is_ipv4())[1]);
        batch.empty_chain(table, &chain);
        if let Some((end, lifetime)) = terms.get(lease).and_then(|lease| now.end(*lease)) {
            let verdict = Some(Verdict::Goto(&chain));
            batch.add_element(table, held, Element { key: &key, verdict, lifetime });
            let rule = [
                Load(Meta::Time, Register::One),
                NetworkOrder(Register::One),
                Compare(Register::One, Comparison::Less, &end.to_be_bytes()),
                Do(then),
            ];
            batch.add_rule(table, &chain, &rule);
        }
        batch.add_rule(table, &chain, &[Do(Verdict::Drop)]);
    }
}

/// What speaks for an address: its sender in ARP, and the source of ICMP, in which neighbour discovery
/// is. The kernel advertises an address that it has from that address (`ndisc_send_na` in
/// net/ipv6/ndisc.c), and so does the agent. Offsets are from the start of the network header; such
/// packets have no extension headers.
fn claims(family: Family) -> Vec<Vec<Expression<'static>>> {
    use Expression::{Compare, Do, In, Load, Map, Packet};
    const ICMP: &[u8] = &[1];
    const ICMPV6: &[u8] = &[58];
    let at = |offset, length| Packet { offset, length, to: Register::One };
    let is = |value| Compare(Register::One, Comparison::Equal, value);
    let protocol = |ethertype| [Load(Meta::Protocol, Register::One), is(ethertype)];
    let arp = [at(14, 4)];
    // Egress sends echo requests and "too big" errors from a VIP on any node. Neither claims the address.
    let not = |value| Compare(Register::One, Comparison::Different, value);
    let icmp = [at(9, 1), is(ICMP), at(20, 2), not(&[8, 0]), at(20, 2), not(&[3, 4]), at(12, 4)];
    let icmpv6 = [at(6, 1), is(ICMPV6), at(40, 1), not(&[128]), at(40, 1), not(&[2]), at(8, 16)];
    // Who speaks is in the register by then.
    let speakers = match family {
        Family::Arp => vec![(true, arp.to_vec())],
        // IPv4 has ARP for it.
        Family::Ipv4 | Family::Ipv6 => vec![(false, icmpv6.to_vec())],
        Family::Device => vec![
            (true, [&protocol(&[0x08, 0x06])[..], &arp].concat()),
            (true, [&protocol(&[0x08, 0x00])[..], &icmp].concat()),
            (false, [&protocol(&[0x86, 0xdd])[..], &icmpv6].concat()),
        ],
    };
    let judge = |(v4, speaker): (bool, Vec<_>)| {
        let [vips, held] = sets(v4);
        let silent =
            [&[In(Register::One, vips)][..], &WHILE_ATTENDED, &[Do(Verdict::Drop)]].concat();
        [[&speaker[..], &[Map(Register::One, held)]].concat(), [&speaker[..], &silent].concat()]
    };
    speakers.into_iter().flat_map(judge).collect()
}
