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
    ClockReading, FenceSpec, LeasesByIndex, VipTable, held_map, recreate_table, renew, vip_set,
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
    /// Collects the inputs of the nftables load balancing rules from the plan: the frontends that this host balances,
    /// and which of their backends are on other hosts, and so need masquerading.
    pub(crate) fn of(desired: &DataPlane) -> Self {
        let mut ports = BTreeMap::new();
        let mut elsewhere = BTreeSet::new();
        for (port, frontend) in desired.frontends.iter() {
            let (vip, number, protocol) = *port;
            if !is_balanced_here(desired, SocketAddr::new(vip, number), frontend) {
                continue;
            }

            let mut spec = FrontendSpec::of(frontend);
            // If this host is an allowed client, the VIP must be allowed too: local clients of a locally assigned VIP
            // use it as their source address.
            if let Some(sources) = &mut spec.sources
                && contains_local_address(sources, desired)
            {
                sources.insert(vip.into());
            }
            ports.insert(*port, spec);

            for (address, backend) in &frontend.backends {
                let is_remote =
                    !matches!(backend.way, ForwardingPath::Here | ForwardingPath::None(_));
                if is_remote {
                    elsewhere.insert(server(protocol, *address));
                }
            }
        }

        Self { ports, elsewhere, guard: Guard::of(desired) }
    }

    /// Collects the inputs of the nftables rules that balance this host's own connections when the socket programs are
    /// unavailable. A frontend uses only its local backends if any of those serves.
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

            // Like a node's own address, these frontends are balanced without a lease.
            let spec = FrontendSpec { is_node_address: true, ..FrontendSpec::of(&frontend) };
            ports.insert(*port, spec);
        }

        Self { ports, elsewhere, guard: Guard::default() }
    }

    /// Returns a copy of `spec`, the list of VIPs that need a lease, with only the VIPs that have a frontend.
    ///
    /// The load balancing tables get a chain for each listed VIP. At each lease renewal the kernel validates all
    /// frontends once for each of those chains, so needless ones are costly.
    pub(super) fn fence_of_balanced_vips(&self, spec: &FenceSpec) -> FenceSpec {
        let balanced_vips: BTreeSet<IpAddr> = self.ports.keys().map(|(vip, ..)| *vip).collect();
        let mut spec = spec.clone();
        spec.vips.retain(|vip, _| balanced_vips.contains(vip));
        spec
    }

    /// Whether there is nothing to balance.
    pub(super) fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }
}

/// Whether this host needs load balancing rules for the frontend at `address`. A frontend on a real VIP always does.
fn is_balanced_here(desired: &DataPlane, address: SocketAddr, frontend: &Frontend) -> bool {
    let Some(vip) = desired.vips.get(&address.ip()) else { return false };
    if !vip.host_address {
        return true;
    }

    // The frontend is on a host's own address, which must be assigned to this host. It is also skipped if the same
    // address and port is one of its backends: that traffic may be another host's forwarded connection or health check.
    vip.held && !frontend.backends.contains_key(&address)
}

/// Whether any of `ranges` contains one of this node's addresses.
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
        let min_slots = MIN_SLOTS_PER_BACKEND * entries.len();
        let large_enough = TableSize::ALL.iter().find(|size| size.slots() as usize >= min_slots);
        let size = large_enough.copied().unwrap_or_default();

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
const REMOTE_BACKENDS: &str = "elsewhere";

/// The IPv4 and IPv6 tables with this name.
pub(super) fn tables(name: &str) -> [Table<'_>; 2] {
    [Family::Ipv4, Family::Ipv6].map(|family| Table { family, name })
}

/// The name of the load balancing tables, which cannot collide with another instance's.
pub(super) fn name(instance: &str) -> String {
    format!("kube-vip-{instance}.{BALANCE}")
}

/// The IPv4 and the IPv6 load balancing table with this name, each marked with the IP version of its VIPs.
pub(super) fn vip_tables(name: &str) -> [VipTable<'_>; 2] {
    tables(name).map(|table| {
        let v4 = table.family == Family::Ipv4;
        VipTable { table, v4, v6: !v4 }
    })
}

/// Adds the deletion of the IPv4 and the IPv6 table with this name to the batch.
pub(super) fn remove(batch: &mut Batch, name: &str) {
    for table in tables(name) {
        // Add the table first, because deleting a missing one fails the batch.
        let owned = false;
        batch.add_table(table, owned);
        batch.delete_table(table);
    }
}

/// Adds commands to the batch that recreate the IPv4 and IPv6 load balancing tables. `balancer` has the frontends and
/// backends, and `spec` the VIPs, which are balanced only until the deadlines in `leases`. If `owned`, only our netlink
/// socket can modify the tables.
pub(super) fn replace_all(
    batch: &mut Batch,
    name: &str,
    (balancer, spec): (&BalancerSpec, &FenceSpec),
    leases: &LeasesByIndex,
    owned: bool,
    now: ClockReading,
) {
    for vip_table in vip_tables(name) {
        recreate_table(batch, vip_table, spec, owned);
        let version = Version::of(vip_table);
        version.add_targets(batch, balancer);
        version.write_held_addresses(batch, balancer, spec, leases, now);
        // Add the base chains last, so that no packet sees an incomplete table.
        version.add_base_chains(batch);
    }
}

/// Adds commands to the batch that update only the lease deadlines in the load balancing tables, which say until when
/// this host balances each VIP.
pub(super) fn write_deadlines(
    batch: &mut Batch,
    name: &str,
    (balancer, spec): (&BalancerSpec, &FenceSpec),
    leases: &LeasesByIndex,
    now: ClockReading,
) {
    for vip_table in vip_tables(name) {
        Version::of(vip_table).write_held_addresses(batch, balancer, spec, leases, now);
    }
}

/// The number in the name of each backend's chain.
type BackendNumbers = BTreeMap<TransportAddr, usize>;

/// One IP version and its table.
#[derive(Clone, Copy)]
struct Version<'n> {
    vip_table: VipTable<'n>,
    table: Table<'n>,
    v4: bool,
    /// The length of an address in 32-bit words.
    words: u32,
}

impl<'n> Version<'n> {
    fn of(vip_table: VipTable<'n>) -> Self {
        let v4 = vip_table.v4;
        Self { vip_table, table: vip_table.table, v4, words: if v4 { 1 } else { 4 } }
    }

    fn has(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.v4
    }

    /// Loads the packet's source address into a register.
    fn load_source(&self, to: Register) -> Expression<'static> {
        let offset = if self.v4 { 12 } else { 8 };
        Expression::Packet { offset, length: 4 * self.words, to }
    }

    /// Adds the nftables sets and chains for the frontends and backends of this IP version. A batch that is too large
    /// for one transaction may be split wherever `allow_split` is called.
    fn add_targets(&self, batch: &mut Batch, balancer: &BalancerSpec) {
        let table = self.table;
        let set = port_set(PORTS, self.v4);
        batch.add_set(table, set);
        batch.add_set(table, Set { name: REMOTE_BACKENDS, ..set });
        batch.add_set(table, Set { name: FRONTENDS, map: true, ..set });

        // Connections to the backends on other hosts are masqueraded.
        for &(address, port, protocol) in &balancer.elsewhere {
            if self.has(address) {
                batch.allow_split();
                self.add_to_set(batch, REMOTE_BACKENDS, &key(address, port, protocol));
            }
        }

        // Each backend gets a DNAT chain, and each frontend a chain that selects among those.
        let frontends: Vec<_> =
            balancer.ports.iter().filter(|((vip, ..), _)| self.has(*vip)).collect();
        let backends = number_backends(&frontends);
        for (server, number) in &backends {
            batch.allow_split();
            self.add_backend(batch, &backend_chain(*number), *server);
        }
        for (number, (port, frontend)) in frontends.into_iter().enumerate() {
            batch.allow_split();
            self.add_frontend(batch, number, *port, frontend, &backends);
        }

        // This chain jumps to the frontend for the packet's destination address, protocol and port.
        batch.add_chain(table, BALANCE, None);
        let lookup = [Expression::Map(One, FRONTENDS)];
        batch.add_rule(table, BALANCE, &[&destination(self.v4)[..], &lookup].concat());
    }

    fn add_to_set(&self, batch: &mut Batch, set: &str, key: &[u8]) {
        batch.add_element(self.table, set, Element { key, verdict: None, lifetime: None });
    }

    /// Adds the nftables chains of a frontend, which filter clients by source if it is restricted and then select a
    /// backend, and enters the frontend in the table's sets. `number` makes its chain names unique.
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

        if frontend.is_node_address {
            // Only connections to an address in the set of VIPs are masqueraded. Real VIPs are in it already.
            self.add_to_set(batch, vip_set(self.v4), &octets(&vip));
        } else {
            // New connections to the ports in this set are dropped if they reach the input hook without DNAT.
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
            // `One` is an nftables register.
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
        // DNAT reads its target from nftables registers. The address takes up to four words from the register `One`,
        // and the port follows it.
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

        // The rule hashes the client into the register `One`, and jumps to the backend chain in that slot.
        let mut selection = self.hash_client(frontend, verdicts.len() as u32);
        selection.push(Expression::MapUnnamed(One, slot_map));
        batch.add_rule(self.table, chain, &[&has_protocol[..], &selection].concat());
    }

    /// The nftables action for a connection to a frontend without backends: a drop if the frontend is silent, otherwise
    /// a TCP reset or an ICMP error.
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

    /// Builds the nftables expressions that hash a packet to one of `slots`. The hash covers the client's address and,
    /// unless the frontend has session affinity, its port.
    fn hash_client(&self, frontend: &FrontendSpec, slots: u32) -> Vec<Expression<'static>> {
        // The hash input is assembled in consecutive 32-bit registers, from word 4 on. `length` counts its bytes.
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

    /// Fills the nftables map of the addresses that this host balances now: each VIP with a valid lease until its
    /// deadline, and this node's own frontend addresses permanently.
    fn write_held_addresses(
        &self,
        batch: &mut Batch,
        balancer: &BalancerSpec,
        spec: &FenceSpec,
        leases: &LeasesByIndex,
        now: ClockReading,
    ) {
        renew(batch, self.vip_table, spec, leases, Verdict::Goto(BALANCE), now);

        // A node address needs no lease, so it is always held.
        let mut node_addresses = BTreeSet::new();
        for (&(address, ..), frontend) in &balancer.ports {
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

    /// Adds the two base chains for DNAT: "arriving" for packets from the network, and "own" for those of local
    /// processes. Each jumps to the rules of the packet's destination if this host currently holds that VIP.
    fn add_translation_chains(&self, batch: &mut Batch) {
        use Expression::{Map, Packet};

        // The position of the destination address in the IP header.
        let (offset, length) = if self.v4 { (16, 4) } else { (24, 16) };
        for (chain, hook) in [("arriving", Hook::TranslateArriving), ("own", Hook::TranslateOwn)] {
            batch.add_chain(self.table, chain, Some(hook));
            // Both expressions use the nftables register `One`.
            let load_destination = Packet { offset, length, to: One };
            let jump_if_held = Map(One, held_map(self.v4));
            // `UNLESS_EXPIRED` disables the rule once the agent has stopped refreshing the table.
            let rule = [UNLESS_EXPIRED, [load_destination, jump_if_held]].concat();
            batch.add_rule(self.table, chain, &rule);
        }
    }

    /// Masquerades the connections to a VIP whose backend is on another host, so that replies return here.
    fn add_masquerade_chain(&self, batch: &mut Batch) {
        use Expression::{In, Masquerade, Track};

        // Each match loads a value into the nftables register `One`, and then tests whether it is in a set.
        let original_destination =
            if self.v4 { ConntrackKey::Target4 } else { ConntrackKey::Target6 };
        let was_for_vip = [Track(original_destination, One), In(One, vip_set(self.v4))];
        let load_backend = destination(self.v4);
        let masquerade_if_remote = [In(One, REMOTE_BACKENDS), Masquerade];
        // `UNLESS_EXPIRED` disables the rule once the agent has stopped refreshing the table.
        let rule =
            [&UNLESS_EXPIRED[..], &was_for_vip, &load_backend, &masquerade_if_remote].concat();

        batch.add_chain(self.table, "leaving", Some(Hook::TranslateLeaving));
        batch.add_rule(self.table, "leaving", &rule);
    }

    /// Adds an input chain that drops new connections which still have a frontend's address, because they have bypassed
    /// DNAT.
    fn add_drop_chain(&self, batch: &mut Batch) {
        use Expression::{Compare, Do, In, Mask, Track};

        // Each match loads a value into the nftables register `One` and tests it. `Track` loads a conntrack field.
        let new = NEW.to_ne_bytes();
        let is_new = [
            Track(ConntrackKey::State, One),
            Mask(One, &new),
            Compare(One, Comparison::Different, &[0; 4]),
        ];
        let load_destination = destination(self.v4);
        let is_frontend = [In(One, PORTS)];
        let discard = [Do(Verdict::Drop)];
        // `UNLESS_EXPIRED` disables the rule once the agent has stopped refreshing the table.
        let rule =
            [&is_new[..], &load_destination, &is_frontend, &UNLESS_EXPIRED, &discard].concat();

        batch.add_chain(self.table, "missed", Some(Hook::Input));
        batch.add_rule(self.table, "missed", &rule);
    }
}

/// Gives each distinct backend of `frontends` a consecutive number, which names its nftables chain.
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
