//! The nftables rules for connections from tunnels.
//!
//! ```text
//! chain early    marks packets from a tunnel, so that firewalls' reverse path checks use its routing table
//! chain admit    drops new connections to anything but the VIP and its backends
//! chain late     moves the mark to the connection; marks forwarded replies
//! chain output   marks local replies
//! chain leaving  masquerades connections to other nodes
//! ```
//!
//! SYNs get the tunnel's MSS in both directions, since ICMP errors are often filtered.

use std::collections::BTreeMap;

use anyhow::bail;

use super::link::MTU;
use super::routes;
use crate::linux::netfilter::Expression::{
    ClampMss, Compare, Do, In, Load, Mask, Masquerade, Put, Segment, SetConnectionMark, SetMark,
    Track,
};
use crate::linux::netfilter::{
    Batch, Comparison, ConntrackKey, Element, Expression, Family, Filter, Hook, Meta,
    NetfilterError, Register, Table, Verdict, destination, key, octets, port_set,
};
use crate::plan::OwnedTunnel;

const ONE: Register = Register::One;
const ACCEPT: Expression<'_> = Do(Verdict::Accept);

const IS_SYN: [Expression<'_>; 5] = [
    Load(Meta::Transport, ONE),
    is(&[6]),
    Segment { offset: 13, length: 1, to: ONE },
    Mask(ONE, &[2]),
    is(&[2]),
];
const IS_REPLY: [Expression<'_>; 2] = [Track(ConntrackKey::Direction, ONE), is(&[1])];
const IS_ESTABLISHED_OR_RELATED: [Expression<'_>; 3] = [
    Track(ConntrackKey::State, ONE),
    Mask(ONE, &6_u32.to_ne_bytes()),
    Compare(ONE, Comparison::Different, &[0; 4]),
];

const CHAINS: [(&str, Hook<'_>); 5] = [
    ("early", Hook::PreroutingFirst),
    ("admit", Hook::Prerouting),
    ("late", Hook::PreroutingLast),
    ("output", Hook::Reroute),
    ("leaving", Hook::TranslateLeaving),
];

type Tunnels = BTreeMap<String, OwnedTunnel>;

/// An instance's tables.
pub(super) struct Rules {
    name: String,
    /// `None` before the first attempt.
    written: Option<Result<Tunnels, NetfilterError>>,
}

impl Rules {
    pub(super) fn new(instance: &str) -> Self {
        Self { name: format!("kube-vip-{instance}.wireguard"), written: None }
    }

    /// Replaces the tables if the tunnels have changed. An audit also restores deleted ones.
    pub(super) fn apply(&mut self, tunnels: &Tunnels, is_audit: bool) {
        let is_same = matches!(&self.written, Some(Ok(written)) if written == tunnels);
        if !is_same || is_audit && !tunnels.is_empty() {
            self.written = Some(self.write(tunnels, is_same).map(|()| tunnels.clone()));
        }
    }

    pub(super) fn check(&self) -> anyhow::Result<()> {
        match &self.written {
            Some(Err(error)) => bail!("cannot write table {}: {error}", self.name),
            _ => Ok(()),
        }
    }

    fn write(&self, tunnels: &Tunnels, is_same: bool) -> Result<(), NetfilterError> {
        let filter = match Filter::open() {
            // A kernel without nftables has nothing to remove.
            Err(_) if tunnels.is_empty() => return Ok(()),
            filter => filter?,
        };
        for family in [Family::Ipv4, Family::Ipv6] {
            let table = Table { family, name: &self.name };
            let own = tunnels
                .values()
                .filter(|it| it.config.vip.addr().is_ipv4() == (family == Family::Ipv4));
            let own: Vec<_> = own.filter_map(|it| Some((it, it.device?.index))).collect();
            let mut batch = Batch::new();
            match filter.has(table)? {
                true if is_same => continue,
                true => batch.delete_table(table),
                false if own.is_empty() => continue,
                false => {}
            }
            if !own.is_empty() {
                batch.add_table(table, false);
                CHAINS
                    .into_iter()
                    .for_each(|(name, hook)| batch.add_chain(table, name, Some(hook)));
            }
            own.into_iter().for_each(|(tunnel, index)| add(&mut batch, table, tunnel, index));
            filter.change(batch)?;
        }
        Ok(())
    }
}

const fn is(value: &[u8]) -> Expression<'_> {
    Compare(ONE, Comparison::Equal, value)
}

fn add(batch: &mut Batch, table: Table<'_>, tunnel: &OwnedTunnel, index: u32) {
    let (vip, port) = (tunnel.config.vip.addr(), tunnel.config.listen_port);
    let [backends, local] = ["backends", "local"].map(|it| format!("{it}-{port}"));
    for (name, all) in [(&backends, &tunnel.backends), (&local, &tunnel.local)] {
        batch.add_set(table, port_set(name, vip.is_ipv4()));
        for (address, port, protocol) in all {
            let key = &key(*address, *port, *protocol);
            batch.add_element(table, name, Element { key, verdict: None, lifetime: None });
        }
    }
    let [index, mark, id] = [index, routes::mark(port), port.into()].map(u32::to_ne_bytes);
    let mss = (MTU - if vip.is_ipv4() { 40 } else { 60 }).to_be_bytes();
    let inbound = &[Load(Meta::InputInterface, ONE), is(&index)];
    let tracked = &[Track(ConntrackKey::Mark, ONE), is(&id)];
    let (set_mark, clamp) = (&[Put(ONE, &mark), SetMark(ONE)], &[Put(ONE, &mss), ClampMss(ONE)]);
    let destination = &destination(vip.is_ipv4());
    let mut rule =
        |chain, parts: &[&[Expression<'_>]]| batch.add_rule(table, chain, &parts.concat());

    rule("early", &[inbound, set_mark]);
    rule("admit", &[inbound, &IS_ESTABLISHED_OR_RELATED, &[ACCEPT]]);
    rule("admit", &[inbound, &destination[..1], &[is(&octets(&vip)), ACCEPT]]);
    rule("admit", &[inbound, destination, &[In(ONE, &backends), ACCEPT]]);
    rule("admit", &[inbound, &[Do(Verdict::Drop)]]);
    rule("late", &[inbound, &IS_SYN, clamp]);
    rule("late", &[inbound, &[Put(ONE, &id), SetConnectionMark(ONE)]]);
    rule("late", &[inbound, &[Put(ONE, &[0; 4]), SetMark(ONE), ACCEPT]]);
    for chain in ["late", "output"] {
        rule(chain, &[tracked, &IS_REPLY, set_mark, &IS_SYN, clamp]);
    }
    rule("leaving", &[inbound, destination, &[In(ONE, &local), ACCEPT]]);
    rule("leaving", &[inbound, &[Masquerade]]);
}

/// Empties the chains that Go kube-vip has left for a device, which would send connections to former Pods.
pub(super) fn remove_go_rules(device: &str) {
    let Ok(filter) = Filter::open() else { return };
    let tables = [(Family::Ipv4, "kube_vip_v4"), (Family::Ipv6, "kube_vip_v6")];
    let tables = tables.into_iter().map(|(family, name)| Table { family, name });
    for table in tables.filter(|it| filter.has(*it).unwrap_or(false)) {
        for chain in ["dnat", "input", "post", "mpre", "mout"] {
            let mut batch = Batch::new();
            batch.empty_chain(table, &format!("kvip_{chain}_{device}"));
            // The chain need not exist.
            let _ = filter.change(batch);
        }
    }
}
