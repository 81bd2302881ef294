//! Balancing by rules, written down: connections to the VIPs' ports go to backends by address
//! translation. Pure.
//!
//! ```text
//! chain arriving, own  the VIP is held: to its lease; else on, as if there were no rules
//! chain lease-0        before the deadline by the wall clock: to balance; else drop
//! chain balance        by address, protocol and port to a frontend; else on, to this host itself
//! chain frontend-0     where it is not for everybody: the client may use it, on to allowed-0; else drop
//! chain frontend-0     by the client's address and port to one of its backends
//! chain backend-0      the connection goes there
//! chain leaving        what goes to a backend elsewhere comes from this host, so that replies do too
//! chain missed         a new connection to a balanced port that nobody has translated: drop
//! ```
//!
//! Only the first packet of a connection is asked about; connection tracking does the same with all
//! others, whatever becomes of the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use kube_vip_common::frontend::{Affinity, Protocol};
use kube_vip_common::node::THIS_NODE;
use kube_vip_common::table::TableSize;

use super::expiry::WHILE_ATTENDED;
use super::guard::Guard;
use super::rules::{Judged, Moment, Part, Terms, begin, renew, sets};
use crate::config::TransportAddr;
use crate::dataplane::ebpf::sync::server;
use crate::dataplane::ebpf::tables::{Entry, Recipe};
use crate::netfilter::{
    Batch, Comparison, Element, Expression, Family, Hook, Meta, NEW, Refusal, Register, Set, Table,
    Tracked, Verdict, destination, key, octets, port_set,
};
use crate::plan::{DataPlane, Frontend, Way};

/// What is balanced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Balanced {
    ports: BTreeMap<TransportAddr, Spread>,
    /// Backends on other hosts.
    elsewhere: BTreeSet<TransportAddr>,
    pub(super) guard: Guard,
}

/// What becomes of connections to a port.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Spread {
    /// It is at this host's own address: no lease ends it.
    own: bool,
    affinity: Affinity,
    silent: bool,
    /// Who may use it, if not everybody.
    sources: Option<BTreeSet<IpNet>>,
    /// Which backends get how much.
    recipe: Recipe,
}

impl Balanced {
    /// What the plan has for this host.
    pub(crate) fn of(desired: &DataPlane) -> Self {
        let here = |(port, frontend): &(&TransportAddr, &Frontend)| {
            let own = SocketAddr::new(port.0, port.1);
            // Where a host's own address and port are a backend too, what comes there may be for that
            // backend: another host has chosen it, or looks at it.
            match desired.vips.get(&port.0) {
                Some(vip) if vip.host_address => vip.held && !frontend.backends.contains_key(&own),
                vip => vip.is_some(),
            }
        };
        let all = || desired.frontends.iter().map(|(port, it)| (port, it.as_ref()));
        let frontends = || all().filter(here);
        let elsewhere = |(port, frontend): (&TransportAddr, &Frontend)| -> Vec<TransportAddr> {
            let backends = frontend.backends.iter();
            let away = backends.filter(|(_, it)| !matches!(it.way, Way::Here | Way::None(_)));
            away.map(|(address, _)| server(port.2, *address)).collect()
        };
        let spread = |(port, frontend): (&TransportAddr, &Frontend)| {
            let mut spread = Spread::of(frontend);
            // A host that has the VIP speaks to it from the VIP.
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

    /// What this host's own clients are to reach where nothing else leads them: backends here, if there are any.
    pub(super) fn for_own_clients(desired: &DataPlane) -> Self {
        let mut ports = BTreeMap::new();
        let mut elsewhere = BTreeSet::new();
        for port in &desired.clients.ports {
            let Some(frontend) = desired.frontends.get(port) else { continue };
            let mut frontend = Frontend::clone(frontend);
            let is_here = |backend: &crate::plan::Backend| backend.way == Way::Here;
            if frontend.backends.values().any(|it| is_here(it) && it.share() > 0) {
                frontend.backends.retain(|_, backend| is_here(backend));
            } else {
                elsewhere.extend(frontend.backends.keys().map(|address| server(port.2, *address)));
            }
            ports.insert(*port, Spread { own: true, ..Spread::of(&frontend) });
        }
        Self { ports, elsewhere, guard: Guard::default() }
    }

    /// Whether there is nothing to balance.
    pub(super) fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }
}

impl Spread {
    fn of(frontend: &Frontend) -> Self {
        let usable = frontend.backends.iter().filter(|(_, it)| !matches!(it.way, Way::None(_)));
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
        // Each slot is an element of a set. Connection tracking remembers what the others must work out
        // from their tables, so these may be small, and of another size with more backends.
        let fits = |size: &&TableSize| size.slots() as usize >= 20 * entries.len();
        let size = TableSize::ALL.iter().find(fits).copied().unwrap_or_default();
        Self {
            own: frontend.host_address,
            affinity: frontend.affinity,
            silent: frontend.silent,
            sources: frontend.sources.clone(),
            recipe: Recipe::new(size, frontend.seed, &entries, None),
        }
    }
}

const BALANCE: &str = "balance";
const FRONTENDS: &str = "frontends";
const PORTS: &str = "ports";
const ELSEWHERE: &str = "elsewhere";

/// A table for each IP version, by the name of the instance's others.
pub(super) fn tables(name: &str) -> [Table<'_>; 2] {
    [Family::Ipv4, Family::Ipv6].map(|family| Table { family, name })
}

/// The name of these tables: not one that another instance's could have.
pub(super) fn name(instance: &str) -> String {
    format!("kube-vip-{instance}.{BALANCE}")
}

fn parts(name: &str) -> [Part<'_>; 2] {
    tables(name).map(|table| {
        let v4 = table.family == Family::Ipv4;
        Part { table, v4, v6: !v4 }
    })
}

/// Takes all of it away.
pub(super) fn remove(batch: &mut Batch, name: &str) {
    for table in tables(name) {
        // What is not there cannot be deleted.
        batch.add_table(table, false);
        batch.delete_table(table);
    }
}

/// All of it, in the place of whatever is there.
pub(super) fn whole(
    batch: &mut Batch,
    name: &str,
    (balanced, judged): (&Balanced, &Judged),
    terms: &Terms,
    owned: bool,
    now: Moment,
) {
    for part in parts(name) {
        begin(batch, part, judged, owned);
        let version = Version::of(part);
        version.targets(batch, balanced);
        version.hold(batch, (balanced, judged), terms, now);
        // Last of all, so that nothing is asked of a table that is not whole.
        version.ask(batch);
    }
}

/// The terms alone.
pub(super) fn terms(
    batch: &mut Batch,
    name: &str,
    (balanced, judged): (&Balanced, &Judged),
    terms: &Terms,
    now: Moment,
) {
    for part in parts(name) {
        Version::of(part).hold(batch, (balanced, judged), terms, now);
    }
}

/// One IP version and its table.
#[derive(Clone, Copy)]
struct Version<'n> {
    part: Part<'n>,
    table: Table<'n>,
    v4: bool,
    /// Words of an address.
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

    /// Frontends and their backends, which nothing leads to yet.
    fn targets(&self, batch: &mut Batch, balanced: &Balanced) {
        let table = self.table;
        let set = port_set(PORTS, self.v4);
        batch.add_set(table, set);
        batch.add_set(table, Set { name: ELSEWHERE, ..set });
        batch.add_set(table, Set { name: FRONTENDS, map: true, ..set });
        for (address, port, protocol) in balanced.elsewhere.iter().filter(|it| self.has(it.0)) {
            let key = key(*address, *port, *protocol);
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
            self.backend(batch, &format!("backend-{number}"), *server);
        }
        for (number, (port, spread)) in frontends.iter().enumerate() {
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

    /// Lets clients in these networks go on to another chain, and no others.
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

    /// Has the connection go to a backend.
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

    /// Chooses a backend, or refuses where there is none.
    fn frontend(
        &self,
        batch: &mut Batch,
        chain: &str,
        protocol: Protocol,
        spread: &Spread,
        to: impl Fn(&Entry) -> String,
    ) {
        use Expression::{Do, Hash, MapUnnamed, Packet, Refuse, Segment};
        let entries: Vec<Entry> = spread.recipe.entries().collect();
        batch.add_chain(self.table, chain, None);
        let number = [protocol as u8];
        let of = of(&number);
        if entries.is_empty() {
            let refusal = match protocol {
                Protocol::Tcp => Refusal::Reset,
                _ if self.v4 => Refusal::Unreachable4,
                _ => Refusal::Unreachable6,
            };
            let answer = if spread.silent { Do(Verdict::Drop) } else { Refuse(refusal) };
            batch.add_rule(self.table, chain, &[&of[..], &[answer]].concat());
            return;
        }
        let names: Vec<_> = entries.iter().map(to).collect();
        let slots = spread.recipe.table().slots;
        let verdicts: Vec<_> =
            slots.iter().map(|slot| Verdict::Goto(&names[slot.backend() as usize])).collect();
        let slots = batch.add_unnamed(self.table, &verdicts);
        let (offset, length) = if self.v4 { (12, 4) } else { (8, 16) };
        // Whatever was mixed into the seed, these are as good as all of it.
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

    /// Which addresses are held.
    fn hold(&self, batch: &mut Batch, what: (&Balanced, &Judged), terms: &Terms, now: Moment) {
        let (balanced, judged) = what;
        renew(batch, self.part, judged, terms, Verdict::Goto(BALANCE), now);
        let own = balanced.ports.iter().filter(|(port, spread)| spread.own && self.has(port.0));
        let own: BTreeSet<_> = own.map(|(port, _)| port.0).collect();
        for address in own {
            let (key, verdict) = (octets(&address), Some(Verdict::Goto(BALANCE)));
            let element = Element { key: &key, verdict, lifetime: None };
            batch.add_element(self.table, sets(self.v4)[1], element);
        }
    }

    /// Has the kernel ask.
    fn ask(&self, batch: &mut Batch) {
        use Expression::{Compare, Do, In, Map, Mask, Masquerade, Packet, Track};
        let ([vips, held], one) = (sets(self.v4), Register::One);
        let (offset, length) = if self.v4 { (16, 4) } else { (24, 16) };
        for (chain, hook) in [("arriving", Hook::TranslateArriving), ("own", Hook::TranslateOwn)] {
            batch.add_chain(self.table, chain, Some(hook));
            let rule = [Packet { offset, length, to: one }, Map(one, held)];
            batch.add_rule(self.table, chain, &[WHILE_ATTENDED, rule].concat());
        }
        let target = if self.v4 { Tracked::Target4 } else { Tracked::Target6 };
        batch.add_chain(self.table, "leaving", Some(Hook::TranslateLeaving));
        let ours = [WHILE_ATTENDED, [Track(target, one), In(one, vips)]].concat();
        let away = [In(one, ELSEWHERE), Masquerade];
        batch.add_rule(self.table, "leaving", &[&ours, &destination(self.v4)[..], &away].concat());
        let (new, nothing) = (NEW.to_ne_bytes(), [0; 4]);
        let begins = [
            Track(Tracked::State, one),
            Mask(one, &new),
            Compare(one, Comparison::Different, &nothing),
        ];
        let missed = [&[In(one, PORTS)][..], &WHILE_ATTENDED, &[Do(Verdict::Drop)]].concat();
        batch.add_chain(self.table, "missed", Some(Hook::Input));
        batch.add_rule(
            self.table,
            "missed",
            &[&begins, &destination(self.v4)[..], &missed].concat(),
        );
    }
}

/// Only for that protocol. Each value is there already; who reads the rules, `nft` among them, wants to
/// know whose ports they are about.
fn of(protocol: &[u8]) -> [Expression<'_>; 2] {
    let one = Register::One;
    [Expression::Load(Meta::Transport, one), Expression::Compare(one, Comparison::Equal, protocol)]
}
