//! Generates the nftables rules that balance connections with NAT. No I/O.
//!
//! ```text
//! chain arriving, own  go to the VIP's lease chain if it is held; otherwise accept
//! chain lease-0        go to balance before the wall-clock deadline; otherwise drop
//! chain balance        select a frontend by address, protocol and port; otherwise accept
//! chain frontend-0     with source ranges: go to allowed-0 if the client matches; otherwise drop
//! chain frontend-0     select a backend by hashing the client's address and port
//! chain backend-0      DNAT to the backend
//! chain leaving        masquerade connections to remote backends, so that replies return here
//! chain missed         drop new connections to a frontend that bypassed DNAT
//! ```
//!
//! Only a connection's first packet traverses the NAT chains. Conntrack handles the rest, even if the rules change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use kube_vip_common::frontend::{Affinity, Protocol};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::table::TableSize;

use super::guard::Guard;
use super::rules::{ClockReading, FenceSpec, Part, Terms, begin, renew, sets};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::sync::server;
use crate::drivers::dataplane::ebpf::tables::{Entry, TableSpec};
use crate::linux::netfilter::expiry::UNLESS_EXPIRED;
use crate::linux::netfilter::{
    Batch, Comparison, ConntrackKey, Element, Expression, Family, Hook, Meta, NEW, Register,
    RejectWith, Set, Table, Verdict, destination, key, octets, port_set,
};
use crate::plan::{DataPlane, ForwardingPath, Frontend};

/// The inputs of the load balancing rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BalancerSpec {
    ports: BTreeMap<TransportAddr, FrontendSpec>,
    /// Backends on other hosts.
    elsewhere: BTreeSet<TransportAddr>,
    pub(super) guard: Guard,
}

/// The settings of one frontend.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FrontendSpec {
    /// The frontend uses a node address, so it needs no lease.
    own: bool,
    affinity: Affinity,
    silent: bool,
    /// The allowed source ranges; `None` allows all clients.
    sources: Option<BTreeSet<IpNet>>,
    /// The backends and their weights.
    recipe: TableSpec,
}

impl BalancerSpec {
    /// Selects the frontends that this host balances.
    pub(crate) fn of(desired: &DataPlane) -> Self {
        let here = |(port, frontend): &(&TransportAddr, &Frontend)| {
            let own = SocketAddr::new(port.0, port.1);
            // Skip a node address and port that is also a backend: its traffic may be another host's forwarded
            // connection or health check.
            match desired.vips.get(&port.0) {
                Some(vip) if vip.host_address => vip.held && !frontend.backends.contains_key(&own),
                vip => vip.is_some(),
            }
        };
        let all = || desired.frontends.iter().map(|(port, it)| (port, it.as_ref()));
        let frontends = || all().filter(here);
        let elsewhere = |(port, frontend): (&TransportAddr, &Frontend)| -> Vec<TransportAddr> {
            let backends = frontend.backends.iter();
            let away = backends.filter(|(_, it)| {
                !matches!(it.way, ForwardingPath::Here | ForwardingPath::None(_))
            });
            away.map(|(address, _)| server(port.2, *address)).collect()
        };
        let spread = |(port, frontend): (&TransportAddr, &Frontend)| {
            let mut spread = FrontendSpec::of(frontend);
            // Local clients of a local VIP use the VIP as their source address.
            let own = desired.nodes.values().filter(|node| node.local).flat_map(|it| &it.addresses);
            if let Some(sources) = &mut spread.sources
                && own.clone().any(|own| sources.iter().any(|range| range.contains(own)))
            {
                sources.insert(port.0.into());
            }
            (*port, spread)
        };
        Self {
            ports: frontends().map(spread).collect(),
            elsewhere: frontends().flat_map(elsewhere).collect(),
            guard: Guard::of(desired),
        }
    }

    /// The frontends for local clients when socket load balancing is unavailable. Local backends are preferred.
    pub(super) fn for_own_clients(desired: &DataPlane) -> Self {
        let mut ports = BTreeMap::new();
        let mut elsewhere = BTreeSet::new();
        for port in &desired.clients.ports {
            let Some(frontend) = desired.frontends.get(port) else { continue };
            let mut frontend = Frontend::clone(frontend);
            let is_here = |backend: &crate::plan::Backend| backend.way == ForwardingPath::Here;
            if frontend.backends.values().any(|it| is_here(it) && it.share() > 0) {
                frontend.backends.retain(|_, backend| is_here(backend));
            } else {
                elsewhere.extend(frontend.backends.keys().map(|address| server(port.2, *address)));
            }
            ports.insert(*port, FrontendSpec { own: true, ..FrontendSpec::of(&frontend) });
        }
        Self { ports, elsewhere, guard: Guard::default() }
    }

    /// Leaves out the VIPs without a frontend. At each renewal the kernel validates every frontend once per VIP.
    pub(super) fn restrict(&self, spec: &FenceSpec) -> FenceSpec {
        let balanced: BTreeSet<IpAddr> = self.ports.keys().map(|port| port.0).collect();
        let mut spec = spec.clone();
        spec.vips.retain(|vip, _| balanced.contains(vip));
        spec
    }

    /// Whether there is nothing to balance.
    pub(super) fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }
}

impl FrontendSpec {
    fn of(frontend: &Frontend) -> Self {
        let usable =
            frontend.backends.iter().filter(|(_, it)| !matches!(it.way, ForwardingPath::None(_)));
        let usable = usable.filter(|(_, backend)| backend.share() > 0);
        let entry = |(backend, (address, it)): (u32, (&SocketAddr, &crate::plan::Backend))| Entry {
            is_down: it.excluded,
            address: address.ip(),
            port: address.port(),
            weight: it.share(),
            backend,
            node: THIS_NODE,
        };
        let entries: Vec<_> = (0..).zip(usable).map(entry).collect();
        // Each slot costs a set element. Conntrack keeps connections on their backends, so these tables can be small
        // and can change size.
        let fits = |size: &&TableSize| size.slots() as usize >= 20 * entries.len();
        let size = TableSize::ALL.iter().find(fits).copied().unwrap_or_default();
        Self {
            own: frontend.host_address,
            affinity: frontend.affinity,
            silent: frontend.silent,
            sources: frontend.sources.clone(),
            recipe: TableSpec::new(size, frontend.seed, &entries, None),
        }
    }
}

const BALANCE: &str = "balance";
const FRONTENDS: &str = "frontends";
const PORTS: &str = "ports";
const ELSEWHERE: &str = "elsewhere";

/// The IPv4 and IPv6 tables with this name.
pub(super) fn tables(name: &str) -> [Table<'_>; 2] {
    [Family::Ipv4, Family::Ipv6].map(|family| Table { family, name })
}

/// The name of the load balancing tables, which cannot collide with another instance's.
pub(super) fn name(instance: &str) -> String {
    format!("kube-vip-{instance}.{BALANCE}")
}

pub(super) fn parts(name: &str) -> [Part<'_>; 2] {
    tables(name).map(|table| {
        let v4 = table.family == Family::Ipv4;
        Part { table, v4, v6: !v4 }
    })
}

/// Deletes both tables.
pub(super) fn remove(batch: &mut Batch, name: &str) {
    for table in tables(name) {
        // Add the table first, because deleting a missing one fails the batch.
        batch.add_table(table, false);
        batch.delete_table(table);
    }
}

/// Replaces both tables completely.
pub(super) fn replace_all(
    batch: &mut Batch,
    name: &str,
    (balanced, spec): (&BalancerSpec, &FenceSpec),
    terms: &Terms,
    owned: bool,
    now: ClockReading,
) {
    for part in parts(name) {
        begin(batch, part, spec, owned);
        let version = Version::of(part);
        version.targets(batch, balanced);
        version.write_held_addresses(batch, (balanced, spec), terms, now);
        // Add the base chains last, so that no packet sees an incomplete table.
        version.add_base_chains(batch);
    }
}

/// Updates only the lease deadlines.
pub(super) fn write_deadlines(
    batch: &mut Batch,
    name: &str,
    (balanced, spec): (&BalancerSpec, &FenceSpec),
    terms: &Terms,
    now: ClockReading,
) {
    for part in parts(name) {
        Version::of(part).write_held_addresses(batch, (balanced, spec), terms, now);
    }
}

/// One IP version and its table.
#[derive(Clone, Copy)]
struct Version<'n> {
    part: Part<'n>,
    table: Table<'n>,
    v4: bool,
    /// The length of an address in 32-bit words.
    words: u32,
}

impl<'n> Version<'n> {
    fn of(part: Part<'n>) -> Self {
        let v4 = part.v4;
        Self { part, table: part.table, v4, words: if v4 { 1 } else { 4 } }
    }

    fn has(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.v4
    }

    /// Adds the sets and chains of frontends and backends.
    fn targets(&self, batch: &mut Batch, balanced: &BalancerSpec) {
        let table = self.table;
        let set = port_set(PORTS, self.v4);
        batch.add_set(table, set);
        batch.add_set(table, Set { name: ELSEWHERE, ..set });
        batch.add_set(table, Set { name: FRONTENDS, map: true, ..set });
        for (address, port, protocol) in balanced.elsewhere.iter().filter(|it| self.has(it.0)) {
            let key = key(*address, *port, *protocol);
            batch.allow_split();
            batch.add_element(
                table,
                ELSEWHERE,
                Element { key: &key, verdict: None, lifetime: None },
            );
        }
        let frontends: Vec<_> =
            balanced.ports.iter().filter(|(port, _)| self.has(port.0)).collect();
        let mut backends = BTreeMap::new();
        for ((_, _, protocol), spread) in &frontends {
            for entry in spread.recipe.entries() {
                let next = backends.len();
                let server = (entry.address, entry.port, *protocol);
                backends.entry(server).or_insert(next);
            }
        }
        for (server, number) in &backends {
            batch.allow_split();
            self.backend(batch, &format!("backend-{number}"), *server);
        }
        for (number, (port, spread)) in frontends.iter().enumerate() {
            batch.allow_split();
            let (chain, key) = (format!("frontend-{number}"), key(port.0, port.1, port.2));
            let to = |it: &Entry| format!("backend-{}", backends[&(it.address, it.port, port.2)]);
            match &spread.sources {
                None => self.frontend(batch, &chain, port.2, spread, to),
                Some(sources) => {
                    let allowed = format!("allowed-{number}");
                    self.frontend(batch, &allowed, port.2, spread, to);
                    self.admit(batch, (&chain, &allowed), sources);
                }
            }
            let verdict = Some(Verdict::Goto(&chain));
            batch.add_element(table, FRONTENDS, Element { key: &key, verdict, lifetime: None });
            if spread.own {
                let (key, vips) = (octets(&port.0), sets(self.v4)[0]);
                batch.add_element(
                    table,
                    vips,
                    Element { key: &key, verdict: None, lifetime: None },
                );
            } else {
                batch.add_element(
                    table,
                    PORTS,
                    Element { key: &key, verdict: None, lifetime: None },
                );
            }
        }
        batch.add_chain(table, BALANCE, None);
        let lookup = [Expression::Map(Register::One, FRONTENDS)];
        batch.add_rule(table, BALANCE, &[&destination(self.v4)[..], &lookup].concat());
    }

    /// Adds a chain that sends clients in `sources` to the chain `to`, and drops all others.
    fn admit(&self, batch: &mut Batch, (chain, to): (&str, &str), sources: &BTreeSet<IpNet>) {
        use Expression::{Compare, Do, Mask, Packet};
        let (offset, length) = if self.v4 { (12, 4) } else { (8, 16) };
        let one = Register::One;
        batch.add_chain(self.table, chain, None);
        for range in sources {
            let (mask, network) = (octets(&range.netmask()), octets(&range.network()));
            let within = [Mask(one, &mask), Compare(one, Comparison::Equal, &network)];
            let client = [Packet { offset, length, to: one }];
            let on = [Do(Verdict::Goto(to))];
            batch.add_rule(self.table, chain, &[&client[..], &within, &on].concat());
        }
        batch.add_rule(self.table, chain, &[Do(Verdict::Drop)]);
    }

    /// Adds a backend's DNAT chain.
    fn backend(&self, batch: &mut Batch, chain: &str, (address, port, protocol): TransportAddr) {
        use Expression::{Count, Put, Translate};
        let (octets, at) = (octets(&address), port.to_be_bytes());
        let port = Register::Word(4);
        let to = [
            Count,
            Put(Register::One, &octets),
            Put(port, &at),
            Translate { v4: self.v4, address: Register::One, port },
        ];
        batch.add_chain(self.table, chain, None);
        batch.add_rule(self.table, chain, &[&of(&[protocol as u8])[..], &to].concat());
    }

    /// Adds a chain that selects a backend, or rejects the connection if there is none.
    fn frontend(
        &self,
        batch: &mut Batch,
        chain: &str,
        protocol: Protocol,
        spread: &FrontendSpec,
        to: impl Fn(&Entry) -> String,
    ) {
        use Expression::{Do, Hash, MapUnnamed, Packet, Refuse, Segment};
        let entries: Vec<Entry> = spread.recipe.entries().collect();
        batch.add_chain(self.table, chain, None);
        let number = [protocol as u8];
        let of = of(&number);
        if entries.is_empty() {
            let refusal = match protocol {
                Protocol::Tcp => RejectWith::Reset,
                _ if self.v4 => RejectWith::Unreachable4,
                _ => RejectWith::Unreachable6,
            };
            let answer = if spread.silent { Do(Verdict::Drop) } else { Refuse(refusal) };
            batch.add_rule(self.table, chain, &[&of[..], &[answer]].concat());
            return;
        }
        let names: Vec<_> = entries.iter().map(to).collect();
        // Each slot costs a set element, and only weights and affinity need more than one per backend.
        let is_even = entries.iter().all(|it| it.weight == entries[0].weight);
        let verdicts: Vec<_> = if is_even && spread.affinity == Affinity::None {
            names.iter().map(|name| Verdict::Goto(name)).collect()
        } else {
            let slots = spread.recipe.table().slots;
            slots.iter().map(|slot| Verdict::Goto(&names[slot.backend() as usize])).collect()
        };
        let slots = batch.add_unnamed(self.table, &verdicts);
        let (offset, length) = if self.v4 { (12, 4) } else { (8, 16) };
        // The seed is well mixed, so its low 32 bits suffice.
        let seed = spread.recipe.seed as u32;
        let from = Register::Word(4);
        let mut choice = vec![Packet { offset, length, to: from }];
        let mut hashed = length;
        if spread.affinity == Affinity::None {
            let to = Register::Word(4 + self.words);
            choice.push(Segment { offset: 0, length: 2, to });
            hashed += 4;
        }
        choice.push(Hash { from, length: hashed, seed, slots: verdicts.len() as u32 });
        choice.push(MapUnnamed(Register::One, slots));
        batch.add_rule(self.table, chain, &[&of[..], &choice].concat());
    }

    /// Writes the held addresses and their deadlines.
    fn write_held_addresses(
        &self,
        batch: &mut Batch,
        what: (&BalancerSpec, &FenceSpec),
        terms: &Terms,
        now: ClockReading,
    ) {
        let (balanced, spec) = what;
        renew(batch, self.part, spec, terms, Verdict::Goto(BALANCE), now);
        let own = balanced.ports.iter().filter(|(port, spread)| spread.own && self.has(port.0));
        let own: BTreeSet<_> = own.map(|(port, _)| port.0).collect();
        for address in own {
            let (key, verdict) = (octets(&address), Some(Verdict::Goto(BALANCE)));
            let element = Element { key: &key, verdict, lifetime: None };
            batch.add_element(self.table, sets(self.v4)[1], element);
        }
    }

    /// Adds the base chains, which connect the table to the netfilter hooks.
    fn add_base_chains(&self, batch: &mut Batch) {
        use Expression::{Compare, Do, In, Map, Mask, Masquerade, Packet, Track};
        let ([vips, held], one) = (sets(self.v4), Register::One);
        let (offset, length) = if self.v4 { (16, 4) } else { (24, 16) };
        for (chain, hook) in [("arriving", Hook::TranslateArriving), ("own", Hook::TranslateOwn)] {
            batch.add_chain(self.table, chain, Some(hook));
            let rule = [Packet { offset, length, to: one }, Map(one, held)];
            batch.add_rule(self.table, chain, &[UNLESS_EXPIRED, rule].concat());
        }
        let target = if self.v4 { ConntrackKey::Target4 } else { ConntrackKey::Target6 };
        batch.add_chain(self.table, "leaving", Some(Hook::TranslateLeaving));
        let ours = [UNLESS_EXPIRED, [Track(target, one), In(one, vips)]].concat();
        let away = [In(one, ELSEWHERE), Masquerade];
        batch.add_rule(self.table, "leaving", &[&ours, &destination(self.v4)[..], &away].concat());
        let (new, nothing) = (NEW.to_ne_bytes(), [0; 4]);
        let begins = [
            Track(ConntrackKey::State, one),
            Mask(one, &new),
            Compare(one, Comparison::Different, &nothing),
        ];
        let missed = [&[In(one, PORTS)][..], &UNLESS_EXPIRED, &[Do(Verdict::Drop)]].concat();
        batch.add_chain(self.table, "missed", Some(Hook::Input));
        batch.add_rule(
            self.table,
            "missed",
            &[&begins, &destination(self.v4)[..], &missed].concat(),
        );
    }
}

/// Matches a transport protocol. The match is redundant, but `nft` needs it to print and parse the ports.
fn of(protocol: &[u8]) -> [Expression<'_>; 2] {
    let one = Register::One;
    [Expression::Load(Meta::Transport, one), Expression::Compare(one, Comparison::Equal, protocol)]
}
