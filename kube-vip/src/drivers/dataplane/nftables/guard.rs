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
    Batch, Expression, Family, Hook, Register, Table, Verdict, address_set, key,
    load_destination_address, octets, open_ports, port_set,
};
use crate::plan::DataPlane;

const VIPS: &str = "vips";
const PORTS: &str = "ports";
const ENTRY: &str = "prerouting";
const GUARD: &str = "guard";

/// The guarded VIPs and their open ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Guard {
    vips: BTreeSet<IpAddr>,
    ports: BTreeSet<TransportAddr>,
}

/// Returns the name of the guard tables, which drop connections to a VIP's unused ports. It extends `base_name`, the
/// name of the instance's main nftables tables.
pub(super) fn name(base_name: &str) -> String {
    format!("{base_name}.{GUARD}")
}

impl Guard {
    pub(super) fn from_plan(desired: &DataPlane) -> Self {
        let vips = desired.vips.iter().filter(|(_, vip)| vip.guarded).map(|(address, _)| *address);
        Self { vips: vips.collect(), ports: desired.service_proxy_ports.clone() }
    }

    /// Adds commands to the batch that recreate the guard tables, which drop new connections to the ports of a VIP that
    /// no Service has. They take effect with [`refresh`](Self::refresh). If `owned`, only our netlink socket can modify
    /// them.
    pub(super) fn write(&self, batch: &mut Batch, name: &str, owned: bool) {
        // This deletes the IPv4 and IPv6 tables called `name`, which here are the old guard tables.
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

    /// Adds two nftables sets for one IP version: the VIPs that drop new connections to ports without a Service, and
    /// the ports that stay open.
    fn add_sets(&self, batch: &mut Batch, table: Table<'_>, is_ipv4: bool) {
        batch.add_set(table, address_set(VIPS, is_ipv4));
        batch.add_set(table, port_set(PORTS, is_ipv4));

        for vip in self.vips.iter().filter(|vip| vip.is_ipv4() == is_ipv4) {
            batch.add_key(table, VIPS, &octets(vip));
        }
        for &(vip, port, protocol) in self.ports.iter().filter(|(vip, ..)| vip.is_ipv4() == is_ipv4)
        {
            batch.add_key(table, PORTS, &key(vip, port, protocol));
        }
    }
}

/// Adds the nftables chains that drop packets to the VIPs in the set `VIPS`, except for open ports, known connections,
/// ICMP and loopback traffic.
fn add_chains(batch: &mut Batch, table: Table<'_>, v4: bool) {
    open_ports::add_chain(batch, table, GUARD, PORTS);
    let count_and_drop = [Expression::Count, Expression::Do(Verdict::Drop)];
    // `UNLESS_EXPIRED` disables the drop once the agent has stopped refreshing the table.
    batch.add_rule(table, GUARD, &[UNLESS_EXPIRED, count_and_drop].concat());

    let goto_guard_if_vip = [
        load_destination_address(v4, Register::One),
        Expression::In(Register::One, VIPS),
        Expression::Do(Verdict::Goto(GUARD)),
    ];
    batch.add_chain(table, ENTRY, Some(Hook::Prerouting));
    batch.add_rule(table, ENTRY, &goto_guard_if_vip);
}
