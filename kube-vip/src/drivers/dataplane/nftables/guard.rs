//! `enable_service_security` with nftables: drops new connections to ports of a VIP that no Service has.
//!
//! The chain runs before destination NAT, so it also closes node ports and host ports, as the eBPF programs do.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::balance;
use crate::config::TransportAddr;
use crate::linux::netfilter::expiry::{self, UNLESS_EXPIRED};
use crate::linux::netfilter::{
    Batch, Comparison, ConntrackKey, Element, Expression, Family, Hook, Meta, Register, Set, Table,
    Verdict, destination, key, octets, port_set,
};
use crate::plan::DataPlane;

const VIPS: &str = "vips";
const PORTS: &str = "ports";
const ENTRY: &str = "prerouting";
const GUARD: &str = "guard";

const LOOPBACK_INDEX: [u8; 4] = 1_u32.to_ne_bytes();
/// `NF_CT_STATE_BIT` of `IP_CT_ESTABLISHED` and `IP_CT_RELATED`.
const ESTABLISHED_OR_RELATED: [u8; 4] = 6_u32.to_ne_bytes();

/// The guarded VIPs and their open ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Guard {
    vips: BTreeSet<IpAddr>,
    ports: BTreeSet<TransportAddr>,
}

/// The name of the tables, from that of the instance's fence.
pub(super) fn name(fence: &str) -> String {
    format!("{fence}.{GUARD}")
}

impl Guard {
    pub(super) fn of(desired: &DataPlane) -> Self {
        let vips = desired.vips.iter().filter(|(_, vip)| vip.guarded).map(|(address, _)| *address);
        Self { vips: vips.collect(), ports: desired.service_proxy_ports.clone() }
    }

    /// Adds commands to the batch that recreate the guard tables, which drop new connections to the ports of a VIP that
    /// no Service has. They take effect with [`refresh`](Self::refresh). If `owned`, only our netlink socket can modify
    /// them.
    pub(super) fn write(&self, batch: &mut Batch, name: &str, owned: bool) {
        balance::remove(batch, name);
        for (table, v4) in self.tables(name) {
            batch.add_table(table, owned);
            expiry::add_set(batch, table);
            self.add_sets(batch, table, v4);
            add_chains(batch, table, v4);
        }
    }

    /// Keeps the rules in force for `lifetime`, or for ever.
    pub(super) fn refresh(&self, batch: &mut Batch, name: &str, lifetime: Option<Duration>) {
        for (table, _) in self.tables(name) {
            expiry::refresh(batch, table, lifetime);
        }
    }

    /// The guard table of each IP version that has a guarded VIP, as `(table, is_ipv4)`.
    fn tables<'n>(&self, name: &'n str) -> impl Iterator<Item = (Table<'n>, bool)> {
        let tables =
            balance::tables(name).into_iter().map(|table| (table, table.family == Family::Ipv4));
        tables.filter(|(_, v4)| self.vips.iter().any(|vip| vip.is_ipv4() == *v4))
    }

    /// Adds two nftables sets for one IP version: the guarded VIPs, and those of their ports that stay open.
    fn add_sets(&self, batch: &mut Batch, table: Table<'_>, v4: bool) {
        // The key's type (`TYPE_IPADDR` or `TYPE_IP6ADDR` of nft) and its length in bytes.
        let (kind, length) = if v4 { (7, 4) } else { (8, 16) };
        batch.add_set(table, Set { name: VIPS, kind, length, map: false, timeout: false });
        batch.add_set(table, port_set(PORTS, v4));

        for vip in self.vips.iter().filter(|vip| vip.is_ipv4() == v4) {
            let key = octets(vip);
            batch.add_element(table, VIPS, Element { key: &key, verdict: None, lifetime: None });
        }
        for &(vip, port, protocol) in self.ports.iter().filter(|(vip, ..)| vip.is_ipv4() == v4) {
            let key = key(vip, port, protocol);
            batch.add_element(table, PORTS, Element { key: &key, verdict: None, lifetime: None });
        }
    }
}

/// Adds the chains that drop packets to guarded VIPs, except for open ports, known connections, ICMP and loopback
/// traffic.
fn add_chains(batch: &mut Batch, table: Table<'_>, v4: bool) {
    use Comparison::{Different, Equal};
    use Expression::{Compare, Count, Do, In, Load, Mask, Track};
    use Register::One;

    const ICMP: u8 = 1;
    const ICMPV6: u8 = 58;

    let icmp = [if v4 { ICMP } else { ICMPV6 }];
    let [address, protocol, port] = destination(v4);

    // Each match loads a value into the nftables register `One` and tests it.
    let allowed: [&[Expression<'_>]; 4] = [
        // An open port.
        &[address, protocol, port, In(One, PORTS)],
        // A connection that conntrack knows.
        &[
            Track(ConntrackKey::State, One),
            Mask(One, &ESTABLISHED_OR_RELATED),
            Compare(One, Different, &[0; 4]),
        ],
        &[Load(Meta::Transport, One), Compare(One, Equal, &icmp)],
        &[Load(Meta::InputInterface, One), Compare(One, Equal, &LOOPBACK_INDEX)],
    ];

    batch.add_chain(table, GUARD, None);
    for condition in allowed {
        batch.add_rule(table, GUARD, &[condition, &[Do(Verdict::Accept)]].concat());
    }
    // `UNLESS_EXPIRED` disables the drop once the agent has stopped refreshing the table.
    batch.add_rule(table, GUARD, &[UNLESS_EXPIRED, [Count, Do(Verdict::Drop)]].concat());

    batch.add_chain(table, ENTRY, Some(Hook::Prerouting));
    batch.add_rule(table, ENTRY, &[address, In(One, VIPS), Do(Verdict::Goto(GUARD))]);
}
