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
use super::rules::{self, ClockReading, FenceSpec, LeasesByIndex, VipTable, held_map, vip_set};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::sync::server as backend_key;
use crate::drivers::dataplane::ebpf::tables::{Entry, TableSpec};
use crate::linux::netfilter::expiry::UNLESS_EXPIRED;
use crate::linux::netfilter::{
    Batch, Comparison, Element, Expression, Family, Hook, Register, RejectWith, Set, Table,
    Verdict, address_length, address_words, destination, key, load_destination_address,
    load_original_destination, load_source_address, load_source_port, match_destination_in,
    match_new_connection, match_protocol, octets, port_set,
};
use crate::plan::{Backend, DataPlane, ForwardingPath, Frontend};

/// The inputs of the load balancing rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BalancerSpec {
    frontends: BTreeMap<TransportAddr, FrontendSpec>,
    /// Backends on other hosts.
    remote_backends: BTreeSet<TransportAddr>,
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
    /// and their backends on other hosts, which need masquerading. It also collects the `guard`: the VIPs whose unused
    /// ports are closed.
    pub(crate) fn from_plan(desired: &DataPlane) -> Self {
        let mut frontends = BTreeMap::new();
        let mut remote_backends = BTreeSet::new();
        for (&(vip, port, protocol), frontend) in desired.frontends.iter() {
            if !is_balanced_here(desired, SocketAddr::new(vip, port), frontend) {
                continue;
            }

            let mut spec = FrontendSpec::new(frontend);
            // If the frontend restricts its clients and allows this host, it must allow the VIP too. Local processes
            // use the VIP as their source address while this host has it.
            if let Some(allowed_sources) = &mut spec.sources
                && contains_local_address(allowed_sources, desired)
            {
                allowed_sources.insert(vip.into());
            }
            frontends.insert((vip, port, protocol), spec);

            for (address, backend) in &frontend.backends {
                if is_reachable(backend) && !is_local(backend) {
                    remote_backends.insert(backend_key(protocol, *address));
                }
            }
        }

        Self { frontends, remote_backends, guard: Guard::from_plan(desired) }
    }

    /// Collects the inputs of the nftables rules that balance this host's own connections, for when the eBPF programs
    /// for sockets are unavailable. If a frontend has a backend on this host that takes new connections, it uses only
    /// its local backends.
    pub(super) fn for_local_clients(desired: &DataPlane) -> Self {
        let mut frontends = BTreeMap::new();
        let mut remote_backends = BTreeSet::new();
        for &(vip, port, protocol) in &desired.clients.ports {
            let Some(frontend) = desired.frontends.get(&(vip, port, protocol)) else { continue };
            let mut frontend = Frontend::clone(frontend);

            let has_local_backend = frontend
                .backends
                .values()
                .any(|backend| is_local(backend) && takes_new_connections(backend));
            if has_local_backend {
                frontend.backends.retain(|_, backend| is_local(backend));
            } else {
                // Connections to remote backends are masqueraded, so that their replies return to this host.
                for address in frontend.backends.keys() {
                    remote_backends.insert(backend_key(protocol, *address));
                }
            }

            // Treat the VIP like this node's own address, which is balanced whether or not this host owns it.
            let spec = FrontendSpec { is_node_address: true, ..FrontendSpec::new(&frontend) };
            frontends.insert((vip, port, protocol), spec);
        }

        Self { frontends, remote_backends, guard: Guard::default() }
    }

    /// Returns a copy of `fence_spec`, which lists all VIPs, with only those VIPs that have a frontend.
    ///
    /// Each listed VIP gets a chain in the load balancing tables. Needless chains are costly: whenever the deadlines
    /// are renewed, the kernel validates all frontends once per chain.
    fn restrict_to_balanced_vips(&self, fence_spec: &FenceSpec) -> FenceSpec {
        let balanced_vips: BTreeSet<IpAddr> = self.frontends.keys().map(|(vip, ..)| *vip).collect();
        let mut spec = fence_spec.clone();
        spec.vips.retain(|vip, _| balanced_vips.contains(vip));
        spec
    }

    /// Whether there is nothing to balance.
    pub(super) fn is_empty(&self) -> bool {
        self.frontends.is_empty()
    }
}

fn is_local(backend: &Backend) -> bool {
    backend.way == ForwardingPath::Here
}

fn is_reachable(backend: &Backend) -> bool {
    !matches!(backend.way, ForwardingPath::None(_))
}

fn takes_new_connections(backend: &Backend) -> bool {
    backend.share() > 0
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
    /// Copies a frontend's settings, and describes the Maglev table that spreads its connections over the reachable
    /// backends that take new ones.
    fn new(frontend: &Frontend) -> Self {
        let mut entries = Vec::new();
        for (address, backend) in &frontend.backends {
            if !is_reachable(backend) || !takes_new_connections(backend) {
                continue;
            }
            entries.push(Entry {
                // This is always false here, because an excluded backend takes no new connections.
                is_down: backend.excluded,
                address: address.ip(),
                port: address.port(),
                weight: backend.share(),
                // The table's slots name each backend by its position in `entries`.
                backend: entries.len() as u32,
                // The nftables rules ignore this field.
                node: THIS_NODE,
            });
        }

        let size = table_size(entries.len());
        // A table can share its backend list with an equal one to save memory, but there is none to offer here.
        let backend_list_to_share = None;
        Self {
            is_node_address: frontend.host_address,
            affinity: frontend.affinity,
            // Without backends, a silent frontend drops connections instead of refusing them.
            silent: frontend.silent,
            sources: frontend.sources.clone(),
            backends: TableSpec::new(size, frontend.seed, &entries, backend_list_to_share),
        }
    }
}

/// The smallest size of a frontend's hash table that has enough slots for its backends, or else the default size.
///
/// Each slot costs a set element. Conntrack keeps connections on their backends, so these tables can be small and can
/// change size.
fn table_size(backend_count: usize) -> TableSize {
    const MIN_SLOTS_PER_BACKEND: usize = 20;

    let min_slots = MIN_SLOTS_PER_BACKEND * backend_count;
    let large_enough = TableSize::ALL.iter().find(|size| size.slots() as usize >= min_slots);
    large_enough.copied().unwrap_or_default()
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
fn vip_tables(name: &str) -> [VipTable<'_>; 2] {
    tables(name).map(|table| {
        let v4 = table.family == Family::Ipv4;
        VipTable { table, v4, v6: !v4 }
    })
}

/// Adds the deletion of the IPv4 and the IPv6 table with this name to the batch.
pub(super) fn remove(batch: &mut Batch, name: &str) {
    for table in tables(name) {
        batch.delete_table_if_exists(table);
    }
}

/// Adds commands to the batch that recreate the IPv4 and IPv6 load balancing tables.
///
/// `balancer` has the frontends and backends, and `fence_spec` lists the VIPs. Each VIP is balanced only until its
/// deadline in `leases`. If `is_owned_by_socket`, only our netlink socket can modify the tables.
pub(super) fn replace_all(
    batch: &mut Batch,
    table_name: &str,
    balancer: &BalancerSpec,
    fence_spec: &FenceSpec,
    leases: &LeasesByIndex,
    is_owned_by_socket: bool,
    now: ClockReading,
) {
    let balanced_vips = balancer.restrict_to_balanced_vips(fence_spec);
    for vip_table in vip_tables(table_name) {
        rules::recreate_vip_table(batch, vip_table, &balanced_vips, is_owned_by_socket);

        let table = BalancerTable::new(vip_table);
        table.add_frontends_and_backends(batch, balancer);
        table.write_address_deadlines(batch, balancer, &balanced_vips, leases, now);
        // Add the base chains last, so that no packet sees an incomplete table.
        table.add_base_chains(batch);
    }
}

/// Adds commands to the batch that update only the lease deadlines in the load balancing tables, which say until when
/// this host balances each of the VIPs in `fence_spec`.
pub(super) fn write_deadlines(
    batch: &mut Batch,
    table_name: &str,
    balancer: &BalancerSpec,
    fence_spec: &FenceSpec,
    leases: &LeasesByIndex,
    now: ClockReading,
) {
    let balanced_vips = balancer.restrict_to_balanced_vips(fence_spec);
    for vip_table in vip_tables(table_name) {
        BalancerTable::new(vip_table).write_address_deadlines(
            batch,
            balancer,
            &balanced_vips,
            leases,
            now,
        );
    }
}

/// Adds commands to the batch that stop the load balancing tables from accepting new connections for the VIPs with
/// these lease indices, which must be sorted.
pub(super) fn end_leases(
    batch: &mut Batch,
    table_name: &str,
    balancer: &BalancerSpec,
    fence_spec: &FenceSpec,
    lease_indices: &[u32],
) {
    // These tables have a lease chain only for the VIPs with a frontend.
    let balanced_vips = balancer.restrict_to_balanced_vips(fence_spec);
    for vip_table in vip_tables(table_name) {
        rules::end_leases(batch, vip_table, &balanced_vips, lease_indices);
    }
}

/// The number in the name of each backend's chain.
type BackendNumbers = BTreeMap<TransportAddr, usize>;

/// Writes the load balancing table of one IP version.
#[derive(Clone, Copy)]
struct BalancerTable<'n> {
    vip_table: VipTable<'n>,
    table: Table<'n>,
    v4: bool,
}

impl<'n> BalancerTable<'n> {
    fn new(vip_table: VipTable<'n>) -> Self {
        Self { vip_table, table: vip_table.table, v4: vip_table.v4 }
    }

    fn has_ip_version_of(&self, address: IpAddr) -> bool {
        address.is_ipv4() == self.v4
    }

    /// Adds the nftables sets and chains for the frontends and backends of this IP version. A batch that is too large
    /// for one transaction may be split wherever `allow_split` is called.
    fn add_frontends_and_backends(&self, batch: &mut Batch, balancer: &BalancerSpec) {
        self.add_empty_sets(batch);

        // Connections to the backends in this set are masqueraded.
        for &(address, port, protocol) in &balancer.remote_backends {
            if self.has_ip_version_of(address) {
                batch.allow_split();
                batch.add_key(self.table, REMOTE_BACKENDS, &key(address, port, protocol));
            }
        }

        // Each backend gets a DNAT chain, and each frontend a chain that selects among those.
        let frontends: Vec<_> = balancer
            .frontends
            .iter()
            .filter(|((vip, ..), _)| self.has_ip_version_of(*vip))
            .collect();
        let backend_numbers = number_backends(&frontends);
        for (backend, number) in &backend_numbers {
            batch.allow_split();
            self.add_backend(batch, &backend_chain(*number), *backend);
        }
        for (number, (address, frontend)) in frontends.into_iter().enumerate() {
            batch.allow_split();
            self.add_frontend(batch, number, *address, frontend, &backend_numbers);
        }

        self.add_dispatch_chain(batch);
    }

    /// Adds the sets and the map whose keys are an address, a protocol and a port.
    fn add_empty_sets(&self, batch: &mut Batch) {
        batch.add_set(self.table, port_set(PORTS, self.v4));
        batch.add_set(self.table, port_set(REMOTE_BACKENDS, self.v4));
        batch.add_set(self.table, Set { map: true, ..port_set(FRONTENDS, self.v4) });
    }

    /// Adds the chain that jumps to the frontend for the packet's destination address, protocol and port.
    fn add_dispatch_chain(&self, batch: &mut Batch) {
        let load_destination = destination(self.v4);
        let goto_frontend = [Expression::Map(Register::One, FRONTENDS)];

        batch.add_chain(self.table, BALANCE, None);
        batch.add_rule(self.table, BALANCE, &[&load_destination[..], &goto_frontend].concat());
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
            self.add_backend_selection(batch, &allowed, protocol, frontend, backends);
            self.add_source_filter(batch, &chain, sources, &allowed);
        } else {
            self.add_backend_selection(batch, &chain, protocol, frontend, backends);
        }

        // Packets reach the frontend's chain through the map `FRONTENDS`.
        let key = key(vip, port, protocol);
        let verdict = Some(Verdict::Goto(&chain));
        batch.add_element(self.table, FRONTENDS, Element { key: &key, verdict, lifetime: None });

        if frontend.is_node_address {
            // This frontend is on a node's own address. The masquerading rule applies only to connections whose
            // destination is in the set of VIPs, so that address must be added to it.
            batch.add_key(self.table, vip_set(self.v4), &octets(&vip));
        } else {
            // Another rule uses the set `PORTS` to drop the connections to a VIP's frontend that have bypassed DNAT.
            batch.add_key(self.table, PORTS, &key);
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
        batch.add_chain(self.table, chain, None);
        for range in sources {
            let mask = octets(&range.netmask());
            let network = octets(&range.network());
            let rule = [
                load_source_address(self.v4, Register::One),
                Expression::Mask(Register::One, &mask),
                Expression::Compare(Register::One, Comparison::Equal, &network),
                Expression::Do(Verdict::Goto(allowed)),
            ];
            batch.add_rule(self.table, chain, &rule);
        }
        batch.add_rule(self.table, chain, &[Expression::Do(Verdict::Drop)]);
    }

    /// Adds an nftables chain that counts a connection, and translates its destination to a backend's address and port.
    fn add_backend(
        &self,
        batch: &mut Batch,
        chain: &str,
        (address, port, protocol): TransportAddr,
    ) {
        // DNAT reads its target from registers. An address takes up to four 32-bit words, and the port follows it.
        const ADDRESS_REGISTER: Register = Register::One;
        const PORT_REGISTER: Register = Register::Word(4);

        let address = octets(&address);
        let port = port.to_be_bytes();
        let dnat = [
            Expression::Count,
            Expression::Put(ADDRESS_REGISTER, &address),
            Expression::Put(PORT_REGISTER, &port),
            Expression::Dnat { v4: self.v4, address: ADDRESS_REGISTER, port: PORT_REGISTER },
        ];

        batch.add_chain(self.table, chain, None);
        self.add_rule_for_protocol(batch, chain, protocol, &dnat);
    }

    /// Adds a rule that first matches `protocol`. The match is redundant, but `nft` needs it to print and parse the
    /// ports.
    fn add_rule_for_protocol(
        &self,
        batch: &mut Batch,
        chain: &str,
        protocol: Protocol,
        expressions: &[Expression<'_>],
    ) {
        batch.add_rule(self.table, chain, &[&match_protocol(protocol)[..], expressions].concat());
    }

    /// Adds an nftables chain that selects one of a frontend's backends by a hash of the client, and goes to that
    /// backend's chain. If there is no backend, the chain refuses the connection.
    fn add_backend_selection(
        &self,
        batch: &mut Batch,
        chain: &str,
        protocol: Protocol,
        frontend: &FrontendSpec,
        backend_numbers: &BackendNumbers,
    ) {
        let backends: Vec<Entry> = frontend.backends.entries().collect();
        batch.add_chain(self.table, chain, None);

        if backends.is_empty() {
            self.add_rule_for_protocol(batch, chain, protocol, &[self.refusal(protocol, frontend)]);
            return;
        }

        let mut backend_chains = Vec::with_capacity(backends.len());
        for backend in &backends {
            let number = backend_numbers[&(backend.address, backend.port, protocol)];
            backend_chains.push(backend_chain(number));
        }
        let slots = slot_verdicts(frontend, &backends, &backend_chains);
        let slot_map = batch.add_anonymous_map(self.table, &slots);

        // The hash leaves a slot number in the first register, which is then looked up in the map.
        let mut rule = self.hash_client(frontend, slots.len() as u32);
        rule.push(Expression::AnonymousMap(Register::One, slot_map));
        self.add_rule_for_protocol(batch, chain, protocol, &rule);
    }

    /// The nftables action for a connection to a frontend without backends: a drop if the frontend is silent, otherwise
    /// a TCP reset or an ICMP error.
    fn refusal(&self, protocol: Protocol, frontend: &FrontendSpec) -> Expression<'static> {
        if frontend.silent {
            return Expression::Do(Verdict::Drop);
        }

        Expression::Reject(match protocol {
            Protocol::Tcp => RejectWith::Reset,
            _ if self.v4 => RejectWith::Unreachable4,
            _ => RejectWith::Unreachable6,
        })
    }

    /// Builds the nftables expressions that hash a packet to one of `slots`. The hash covers the client's address and,
    /// unless the frontend has session affinity, its port.
    fn hash_client(&self, frontend: &FrontendSpec, slots: u32) -> Vec<Expression<'static>> {
        /// The hash input is assembled in consecutive 32-bit registers, from this one on.
        const FIRST_WORD: u32 = 4;
        const PADDED_PORT_LENGTH: u32 = 4;

        let address_register = Register::Word(FIRST_WORD);
        let mut expressions = vec![load_source_address(self.v4, address_register)];
        let mut length = address_length(self.v4);

        if frontend.affinity == Affinity::None {
            let port_register = Register::Word(FIRST_WORD + address_words(self.v4));
            expressions.push(load_source_port(port_register));
            length += PADDED_PORT_LENGTH;
        }

        // The seed is well mixed, so its low 32 bits suffice.
        let seed = frontend.backends.seed as u32;
        expressions.push(Expression::Hash { from: address_register, length, seed, slots });
        expressions
    }

    /// Fills the nftables map of the addresses that this host balances now: each VIP with a valid lease until its
    /// deadline, and this node's own frontend addresses permanently.
    fn write_address_deadlines(
        &self,
        batch: &mut Batch,
        balancer: &BalancerSpec,
        fence: &FenceSpec,
        leases: &LeasesByIndex,
        now: ClockReading,
    ) {
        let goto_balance = Verdict::Goto(BALANCE);
        rules::write_leases(batch, self.vip_table, fence, leases, goto_balance, now);

        // A node's own address needs no lease, so its entry never times out.
        let mut node_addresses = BTreeSet::new();
        for (&(address, ..), frontend) in &balancer.frontends {
            if frontend.is_node_address && self.has_ip_version_of(address) {
                node_addresses.insert(address);
            }
        }
        for address in node_addresses {
            let element =
                Element { key: &octets(&address), verdict: Some(goto_balance), lifetime: None };
            batch.add_element(self.table, held_map(self.v4), element);
        }
    }

    /// Adds the base chains, which connect the table to the netfilter hooks.
    fn add_base_chains(&self, batch: &mut Batch) {
        self.add_dnat_chains(batch);
        self.add_masquerade_chain(batch);
        self.add_drop_chain(batch);
    }

    /// Adds the two base chains for DNAT: "arriving" for packets from the network, and "own" for those of local
    /// processes. Each jumps to the rules of the packet's destination if this host currently holds that VIP.
    fn add_dnat_chains(&self, batch: &mut Batch) {
        let jump_if_held = [
            load_destination_address(self.v4, Register::One),
            Expression::Map(Register::One, held_map(self.v4)),
        ];
        // `UNLESS_EXPIRED` disables the rule once the agent has stopped refreshing the table.
        let rule = [UNLESS_EXPIRED, jump_if_held].concat();

        for (chain, hook) in [("arriving", Hook::DnatPrerouting), ("own", Hook::DnatOutput)] {
            batch.add_chain(self.table, chain, Some(hook));
            batch.add_rule(self.table, chain, &rule);
        }
    }

    /// Adds an nftables chain that masquerades the connections to a VIP whose backend is on another host, so that
    /// replies return here.
    fn add_masquerade_chain(&self, batch: &mut Batch) {
        let was_for_vip = [
            load_original_destination(self.v4, Register::One),
            Expression::In(Register::One, vip_set(self.v4)),
        ];
        let goes_to_remote_backend = match_destination_in(REMOTE_BACKENDS, self.v4);
        let masquerade = [Expression::Masquerade];
        // `UNLESS_EXPIRED` disables the rule once the agent has stopped refreshing the table.
        let rule =
            [&UNLESS_EXPIRED[..], &was_for_vip, &goes_to_remote_backend, &masquerade].concat();

        batch.add_chain(self.table, "leaving", Some(Hook::SnatPostrouting));
        batch.add_rule(self.table, "leaving", &rule);
    }

    /// Adds an input chain that drops new connections which still have a frontend's address, because they have bypassed
    /// DNAT.
    fn add_drop_chain(&self, batch: &mut Batch) {
        let is_new = match_new_connection();
        let is_for_frontend = match_destination_in(PORTS, self.v4);
        let discard = [Expression::Do(Verdict::Drop)];
        // `UNLESS_EXPIRED` disables the rule once the agent has stopped refreshing the table.
        let rule = [&is_new[..], &is_for_frontend, &UNLESS_EXPIRED, &discard].concat();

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

/// Returns a verdict for each slot to which a frontend's clients are hashed. It goes to the chain of that slot's
/// backend. `chains` has the name of the chain for each of `backends`.
fn slot_verdicts<'c>(
    frontend: &FrontendSpec,
    backends: &[Entry],
    chains: &'c [String],
) -> Vec<Verdict<'c>> {
    // Each slot costs a set element, and only weights and session affinity need more than one per backend.
    let has_equal_weights = backends.iter().all(|backend| backend.weight == backends[0].weight);
    if has_equal_weights && frontend.affinity == Affinity::None {
        return chains.iter().map(|chain| Verdict::Goto(chain)).collect();
    }

    let slots = frontend.backends.table().slots;
    slots.iter().map(|slot| Verdict::Goto(&chains[slot.backend() as usize])).collect()
}
