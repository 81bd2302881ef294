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
use super::rules::{
    ClockReading, FenceSpec, Part, Terms, held_map, recreate_table, renew, vip_set,
};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::sync::server;
use crate::drivers::dataplane::ebpf::tables::{Entry, TableSpec};
use crate::linux::netfilter::Register::One;
use crate::linux::netfilter::expiry::UNLESS_EXPIRED;
use crate::linux::netfilter::{
    Batch, Comparison, ConntrackKey, Element, Expression, Family, Hook, Meta, NEW, Register,
    RejectWith, Set, Table, Verdict, destination, key, octets, port_set,
};
use crate::plan::{Backend, DataPlane, ForwardingPath, Frontend};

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
    is_node_address: bool,
    affinity: Affinity,
    silent: bool,
    /// The allowed source ranges; `None` allows all clients.
    sources: Option<BTreeSet<IpNet>>,
    /// The backends and their weights.
    backends: TableSpec,
}

impl BalancerSpec {
    /// Selects the frontends that this host balances.
    pub(crate) fn of(desired: &DataPlane) -> Self {
        let mut ports = BTreeMap::new();
        let mut elsewhere = BTreeSet::new();
        for (port, frontend) in desired.frontends.iter() {
            let (vip, number, protocol) = *port;
            if !is_balanced_here(desired, SocketAddr::new(vip, number), frontend) {
                continue;
            }

            let mut spec = FrontendSpec::of(frontend);
            // Local clients of a local VIP use the VIP as their source address.
            if let Some(sources) = &mut spec.sources
                && contains_local_address(sources, desired)
            {
                sources.insert(vip.into());
            }
            ports.insert(*port, spec);

            for (address, backend) in &frontend.backends {
                if !matches!(backend.way, ForwardingPath::Here | ForwardingPath::None(_)) {
                    elsewhere.insert(server(protocol, *address));
                }
            }
        }

        Self { ports, elsewhere, guard: Guard::of(desired) }
    }

    /// The frontends for local clients when socket load balancing is unavailable. Local backends are preferred.
    pub(super) fn for_own_clients(desired: &DataPlane) -> Self {
        let mut ports = BTreeMap::new();
        let mut elsewhere = BTreeSet::new();
        for port in &desired.clients.ports {
            let Some(frontend) = desired.frontends.get(port) else { continue };
            let mut frontend = Frontend::clone(frontend);
            let (_, _, protocol) = *port;

            let is_local = |backend: &Backend| backend.way == ForwardingPath::Here;
            let has_local_backend =
                frontend.backends.values().any(|backend| is_local(backend) && backend.share() > 0);
            if has_local_backend {
                frontend.backends.retain(|_, backend| is_local(backend));
            } else {
                for address in frontend.backends.keys() {
                    elsewhere.insert(server(protocol, *address));
                }
            }
            let spec = FrontendSpec { is_node_address: true, ..FrontendSpec::of(&frontend) };
            ports.insert(*port, spec);
        }

        Self { ports, elsewhere, guard: Guard::default() }
    }

    /// Leaves out the VIPs without a frontend. At each renewal the kernel validates every frontend once per VIP.
    pub(super) fn restrict(&self, spec: &FenceSpec) -> FenceSpec {
        let balanced: BTreeSet<IpAddr> = self.ports.keys().map(|(vip, ..)| *vip).collect();
        let mut spec = spec.clone();
        spec.vips.retain(|vip, _| balanced.contains(vip));
        spec
    }

    /// Whether there is nothing to balance.
    pub(super) fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }
}

fn is_balanced_here(desired: &DataPlane, address: SocketAddr, frontend: &Frontend) -> bool {
    let Some(vip) = desired.vips.get(&address.ip()) else { return false };
    if !vip.host_address {
        return true;
    }

    // Skip a node address and port that is also a backend: its traffic may be another host's forwarded
    // connection or health check.
    vip.held && !frontend.backends.contains_key(&address)
}

fn contains_local_address(ranges: &BTreeSet<IpNet>, desired: &DataPlane) -> bool {
    let local_nodes = desired.nodes.values().filter(|node| node.local);
    let mut addresses = local_nodes.flat_map(|node| &node.addresses);
    addresses.any(|address| ranges.iter().any(|range| range.contains(address)))
}

impl FrontendSpec {
    /// A frontend's settings, with a table of the reachable backends that take new connections.
    fn of(frontend: &Frontend) -> Self {
        const MIN_SLOTS_PER_BACKEND: usize = 20;

        let mut entries = Vec::new();
        for (address, backend) in &frontend.backends {
            if matches!(backend.way, ForwardingPath::None(_)) || backend.share() == 0 {
                continue;
            }
            entries.push(Entry {
                is_down: backend.excluded,
                address: address.ip(),
                port: address.port(),
                weight: backend.share(),
                backend: entries.len() as u32,
                node: THIS_NODE,
            });
        }

        // Each slot costs a set element. Conntrack keeps connections on their backends, so these tables can be small
        // and can change size.
        let fits =
            |size: &&TableSize| size.slots() as usize >= MIN_SLOTS_PER_BACKEND * entries.len();
        let size = TableSize::ALL.iter().find(fits).copied().unwrap_or_default();

        Self {
            is_node_address: frontend.host_address,
            affinity: frontend.affinity,
            silent: frontend.silent,
            sources: frontend.sources.clone(),
            backends: TableSpec::new(size, frontend.seed, &entries, None),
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
        recreate_table(batch, part, spec, owned);
        let version = Version::of(part);
        version.add_targets(batch, balanced);
        version.write_held_addresses(batch, balanced, spec, terms, now);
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
        Version::of(part).write_held_addresses(batch, balanced, spec, terms, now);
    }
}

/// The number in the name of each backend's chain.
type BackendNumbers = BTreeMap<TransportAddr, usize>;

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

    /// Loads the packet's source address into a register.
    fn load_source(&self, to: Register) -> Expression<'static> {
        let offset = if self.v4 { 12 } else { 8 };
        Expression::Packet { offset, length: 4 * self.words, to }
    }

    /// Adds the sets and chains of frontends and backends.
    fn add_targets(&self, batch: &mut Batch, balanced: &BalancerSpec) {
        let table = self.table;
        let set = port_set(PORTS, self.v4);
        batch.add_set(table, set);
        batch.add_set(table, Set { name: ELSEWHERE, ..set });
        batch.add_set(table, Set { name: FRONTENDS, map: true, ..set });

        for &(address, port, protocol) in &balanced.elsewhere {
            if self.has(address) {
                batch.allow_split();
                self.add_to_set(batch, ELSEWHERE, &key(address, port, protocol));
            }
        }

        let frontends: Vec<_> =
            balanced.ports.iter().filter(|((vip, ..), _)| self.has(*vip)).collect();
        let backends = number_backends(&frontends);
        for (server, number) in &backends {
            batch.allow_split();
            self.add_backend(batch, &backend_chain(*number), *server);
        }
        for (number, (port, frontend)) in frontends.into_iter().enumerate() {
            batch.allow_split();
            self.add_frontend(batch, number, *port, frontend, &backends);
        }

        batch.add_chain(table, BALANCE, None);
        let lookup = [Expression::Map(One, FRONTENDS)];
        batch.add_rule(table, BALANCE, &[&destination(self.v4)[..], &lookup].concat());
    }

    fn add_to_set(&self, batch: &mut Batch, set: &str, key: &[u8]) {
        batch.add_element(self.table, set, Element { key, verdict: None, lifetime: None });
    }

    /// Adds a frontend's chains and set elements.
    fn add_frontend(
        &self,
        batch: &mut Batch,
        number: usize,
        (vip, port, protocol): TransportAddr,
        frontend: &FrontendSpec,
        backends: &BackendNumbers,
    ) {
        let chain = format!("frontend-{number}");
        if let Some(sources) = &frontend.sources {
            let allowed = format!("allowed-{number}");
            self.add_selection(batch, &allowed, protocol, frontend, backends);
            self.add_source_filter(batch, &chain, sources, &allowed);
        } else {
            self.add_selection(batch, &chain, protocol, frontend, backends);
        }

        let key = key(vip, port, protocol);
        let verdict = Some(Verdict::Goto(&chain));
        batch.add_element(self.table, FRONTENDS, Element { key: &key, verdict, lifetime: None });
        // A node address joins the VIPs, whose connections are masqueraded. Only the ports of real VIPs drop
        // connections that have missed DNAT.
        if frontend.is_node_address {
            self.add_to_set(batch, vip_set(self.v4), &octets(&vip));
        } else {
            self.add_to_set(batch, PORTS, &key);
        }
    }

    /// Adds a chain that sends clients in `sources` to the chain `allowed`, and drops all others.
    fn add_source_filter(
        &self,
        batch: &mut Batch,
        chain: &str,
        sources: &BTreeSet<IpNet>,
        allowed: &str,
    ) {
        use Expression::{Compare, Do, Mask};

        batch.add_chain(self.table, chain, None);
        for range in sources {
            let mask = octets(&range.netmask());
            let network = octets(&range.network());
            let rule = [
                self.load_source(One),
                Mask(One, &mask),
                Compare(One, Comparison::Equal, &network),
                Do(Verdict::Goto(allowed)),
            ];
            batch.add_rule(self.table, chain, &rule);
        }
        batch.add_rule(self.table, chain, &[Do(Verdict::Drop)]);
    }

    /// Adds a backend's DNAT chain.
    fn add_backend(
        &self,
        batch: &mut Batch,
        chain: &str,
        (address, port, protocol): TransportAddr,
    ) {
        use Expression::{Count, Put, Translate};

        let address = octets(&address);
        let port = port.to_be_bytes();
        // The address takes up to four words, and the port follows it.
        let port_register = Register::Word(4);
        let dnat = [
            Count,
            Put(One, &address),
            Put(port_register, &port),
            Translate { v4: self.v4, address: One, port: port_register },
        ];

        batch.add_chain(self.table, chain, None);
        batch.add_rule(
            self.table,
            chain,
            &[&match_protocol(&[protocol as u8])[..], &dnat].concat(),
        );
    }

    /// Adds a chain that selects a backend, or rejects the connection if there is none.
    fn add_selection(
        &self,
        batch: &mut Batch,
        chain: &str,
        protocol: Protocol,
        frontend: &FrontendSpec,
        backends: &BackendNumbers,
    ) {
        let entries: Vec<Entry> = frontend.backends.entries().collect();
        let protocol_number = [protocol as u8];
        let has_protocol = match_protocol(&protocol_number);
        batch.add_chain(self.table, chain, None);

        if entries.is_empty() {
            let refusal = [self.refusal(protocol, frontend)];
            batch.add_rule(self.table, chain, &[&has_protocol[..], &refusal].concat());
            return;
        }

        let mut backend_chains = Vec::with_capacity(entries.len());
        for entry in &entries {
            let number = backends[&(entry.address, entry.port, protocol)];
            backend_chains.push(backend_chain(number));
        }

        // Each slot costs a set element, and only weights and affinity need more than one per backend.
        let has_equal_weights = entries.iter().all(|entry| entry.weight == entries[0].weight);
        let verdicts: Vec<_> = if has_equal_weights && frontend.affinity == Affinity::None {
            backend_chains.iter().map(|name| Verdict::Goto(name)).collect()
        } else {
            let slots = frontend.backends.table().slots;
            let chains = slots.iter().map(|slot| &backend_chains[slot.backend() as usize]);
            chains.map(|name| Verdict::Goto(name)).collect()
        };
        let slot_map = batch.add_unnamed(self.table, &verdicts);

        let mut selection = self.hash_client(frontend, verdicts.len() as u32);
        selection.push(Expression::MapUnnamed(One, slot_map));
        batch.add_rule(self.table, chain, &[&has_protocol[..], &selection].concat());
    }

    /// The answer of a frontend without backends.
    fn refusal(&self, protocol: Protocol, frontend: &FrontendSpec) -> Expression<'static> {
        if frontend.silent {
            return Expression::Do(Verdict::Drop);
        }

        Expression::Refuse(match protocol {
            Protocol::Tcp => RejectWith::Reset,
            _ if self.v4 => RejectWith::Unreachable4,
            _ => RejectWith::Unreachable6,
        })
    }

    /// Hashes the client's address to a slot, together with its port if there is no affinity.
    fn hash_client(&self, frontend: &FrontendSpec, slots: u32) -> Vec<Expression<'static>> {
        let from = Register::Word(4);
        let mut expressions = vec![self.load_source(from)];
        let mut length = 4 * self.words;
        if frontend.affinity == Affinity::None {
            // The source port goes into the word after the address, so that one range covers both.
            let to = Register::Word(4 + self.words);
            expressions.push(Expression::Segment { offset: 0, length: 2, to });
            length += 4;
        }

        // The seed is well mixed, so its low 32 bits suffice.
        let seed = frontend.backends.seed as u32;
        expressions.push(Expression::Hash { from, length, seed, slots });
        expressions
    }

    /// Writes the held addresses and their deadlines.
    fn write_held_addresses(
        &self,
        batch: &mut Batch,
        balanced: &BalancerSpec,
        spec: &FenceSpec,
        terms: &Terms,
        now: ClockReading,
    ) {
        renew(batch, self.part, spec, terms, Verdict::Goto(BALANCE), now);

        // A node address needs no lease, so it is always held.
        let mut node_addresses = BTreeSet::new();
        for (&(address, ..), frontend) in &balanced.ports {
            if frontend.is_node_address && self.has(address) {
                node_addresses.insert(address);
            }
        }
        for address in node_addresses {
            let verdict = Some(Verdict::Goto(BALANCE));
            let element = Element { key: &octets(&address), verdict, lifetime: None };
            batch.add_element(self.table, held_map(self.v4), element);
        }
    }

    /// Adds the base chains, which connect the table to the netfilter hooks.
    fn add_base_chains(&self, batch: &mut Batch) {
        self.add_translation_chains(batch);
        self.add_masquerade_chain(batch);
        self.add_drop_chain(batch);
    }

    /// Adds the chains that lead arriving and local connections to the rules of their VIP.
    fn add_translation_chains(&self, batch: &mut Batch) {
        use Expression::{Map, Packet};

        // Look up the destination address in the IP header among the held addresses.
        let (offset, length) = if self.v4 { (16, 4) } else { (24, 16) };
        for (chain, hook) in [("arriving", Hook::TranslateArriving), ("own", Hook::TranslateOwn)] {
            batch.add_chain(self.table, chain, Some(hook));
            let rule = [Packet { offset, length, to: One }, Map(One, held_map(self.v4))];
            batch.add_rule(self.table, chain, &[UNLESS_EXPIRED, rule].concat());
        }
    }

    /// Masquerades the connections to a VIP whose backend is on another host, so that replies return here.
    fn add_masquerade_chain(&self, batch: &mut Batch) {
        use Expression::{In, Masquerade, Track};

        let target = if self.v4 { ConntrackKey::Target4 } else { ConntrackKey::Target6 };
        batch.add_chain(self.table, "leaving", Some(Hook::TranslateLeaving));
        let was_for_vip =
            [UNLESS_EXPIRED, [Track(target, One), In(One, vip_set(self.v4))]].concat();
        let masquerade_if_remote = [In(One, ELSEWHERE), Masquerade];
        batch.add_rule(
            self.table,
            "leaving",
            &[&was_for_vip, &destination(self.v4)[..], &masquerade_if_remote].concat(),
        );
    }

    /// Drops new connections that still have a frontend's address, because they have bypassed DNAT.
    fn add_drop_chain(&self, batch: &mut Batch) {
        use Expression::{Compare, Do, In, Mask, Track};

        let new = NEW.to_ne_bytes();
        let is_new = [
            Track(ConntrackKey::State, One),
            Mask(One, &new),
            Compare(One, Comparison::Different, &[0; 4]),
        ];
        let drop_if_frontend =
            [&[In(One, PORTS)][..], &UNLESS_EXPIRED, &[Do(Verdict::Drop)]].concat();
        batch.add_chain(self.table, "missed", Some(Hook::Input));
        batch.add_rule(
            self.table,
            "missed",
            &[&is_new, &destination(self.v4)[..], &drop_if_frontend].concat(),
        );
    }
}

fn number_backends(frontends: &[(&TransportAddr, &FrontendSpec)]) -> BackendNumbers {
    let mut numbers = BTreeMap::new();
    for ((_, _, protocol), frontend) in frontends {
        for entry in frontend.backends.entries() {
            let next = numbers.len();
            numbers.entry((entry.address, entry.port, *protocol)).or_insert(next);
        }
    }
    numbers
}

fn backend_chain(number: usize) -> String {
    format!("backend-{number}")
}

/// Matches a transport protocol. The match is redundant, but `nft` needs it to print and parse the ports.
fn match_protocol(protocol: &[u8]) -> [Expression<'_>; 2] {
    [Expression::Load(Meta::Transport, One), Expression::Compare(One, Comparison::Equal, protocol)]
}
