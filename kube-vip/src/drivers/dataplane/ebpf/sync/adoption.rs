//! Keeps the connections that the service proxy accepted before this host balanced their port.
//!
//! That happens under Go kube-vip or MetalLB, without eBPF, for a port that appears while no agent runs, and for one
//! that returns.
//!
//! Each connection gets the records that it would have from a delegated port, so its packets still reach conntrack
//! unchanged.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use tracing::{info, warn};

use super::deleted_ports::DeletedPorts;
use super::has_service_proxy;
use crate::config::{Protocol, TransportAddr};
use crate::drivers::dataplane::ebpf::clock;
use crate::drivers::dataplane::ebpf::flow_tables::FlowTables;
use crate::drivers::dataplane::ebpf::records::Flow;
use crate::drivers::dataplane::ebpf::records::ip_version::{V4, V6, Version};
use crate::drivers::dataplane::ebpf::sys::SysError;
use crate::linux::netfilter::{Connection, Filter, NetfilterError};
use crate::plan::DataPlane;
use crate::view::LastOwned;

/// A new agent has planned all existing ports within this time.
const STARTUP_TIME: Duration = Duration::from_secs(10);

/// The kernel searches conntrack for up to this many ports, one by one. For more, the whole table is read.
const MAX_SEARCHES: usize = 8;

/// Most later ports have no connections, and a large table is slow to read. That gets this much of each
/// [`BUDGET_PERIOD`], unless the last reading has shown connections.
const BUDGET: Duration = Duration::from_millis(500);
const BUDGET_PERIOD: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct Adoption {
    first_update: Option<Instant>,
    period_start: Option<Instant>,
    time_spent: Duration,
    /// All ports that the proxy had connections for when the whole table was last read.
    ports_in_last_full_read: BTreeSet<TransportAddr>,
    /// Empty after the agent's start.
    last_owned: LastOwned,
    /// The new ports of this update that have such connections.
    pub(super) ports_with_connections: BTreeSet<TransportAddr>,
}

impl Adoption {
    /// Adopts the connections that the service proxy (such as kube-proxy) already has at `new_ports`: gives them flow
    /// records that leave their packets to the proxy. Remembers in `self.ports_with_connections` which ports had any.
    /// Call this before building those ports' Maglev tables.
    ///
    /// `last_owned` lists the VIPs that this node had before the agent started.
    pub(super) fn begin(
        &mut self,
        flow_tables: &FlowTables,
        desired: &DataPlane,
        new_ports: impl Iterator<Item = TransportAddr>,
        recently_deleted: &DeletedPorts,
        last_owned: &LastOwned,
    ) -> Result<(), SysError> {
        let first_update = self.first_update.get_or_insert_with(Instant::now);
        let is_starting = first_update.elapsed() < STARTUP_TIME;
        if !has_service_proxy(desired) {
            return Ok(());
        }

        // Just after the start, clients still send here for the VIPs in `last_owned`. Adopt their UDP sessions too.
        self.last_owned = if is_starting { last_owned.clone() } else { LastOwned::default() };

        // Reading all of conntrack is slow, and so gets a limited time in each period.
        let now = Instant::now();
        self.renew_time_budget(now);

        // A port is likely to have connections if it predates this agent, or was deleted and is now added again.
        let ports =
            self.ports_to_examine(new_ports, |port| is_starting || recently_deleted.contains(port));
        self.ports_with_connections = self.adopt(flow_tables, desired, &ports)?;

        // Only the slow reads of the whole conntrack table count against the time budget.
        if needs_full_read(&ports) {
            self.time_spent += now.elapsed();
        }
        Ok(())
    }

    /// Selects the `new_ports` at which to look for the service proxy's connections in conntrack. A TCP port is always
    /// selected, and any other port only if it `likely_has_connections`. Fewer are selected once the time budget is
    /// spent.
    fn ports_to_examine(
        &self,
        new_ports: impl Iterator<Item = TransportAddr>,
        likely_has_connections: impl Fn(&TransportAddr) -> bool,
    ) -> BTreeSet<TransportAddr> {
        // Skip the other UDP ports. Their conntrack entries may be old, and would send clients to a deleted Service's
        // Pods.
        let mut ports: BTreeSet<_> = new_ports
            .filter(|port| likely_has_connections(port) || matches!(port, (_, _, Protocol::Tcp)))
            .collect();

        // With more than a few ports, the whole conntrack table is read, which is slow. Once the time budget for that
        // is spent, a port is examined only if it likely has connections, or had some in the last full read.
        let is_budget_spent = self.time_spent >= BUDGET;
        if needs_full_read(&ports) && is_budget_spent {
            ports.retain(|port| {
                likely_has_connections(port) || self.ports_in_last_full_read.contains(port)
            });
        }
        ports
    }

    /// Resets the time spent on reading conntrack if a new [`BUDGET_PERIOD`] has begun.
    fn renew_time_budget(&mut self, now: Instant) {
        if self.period_start.is_none_or(|start| now > start + BUDGET_PERIOD) {
            self.period_start = Some(now);
            self.time_spent = Duration::ZERO;
        }
    }

    /// Reads conntrack once more for the ports at which [`begin`](Self::begin) has found connections of the service
    /// proxy, and records those that the proxy has accepted since. Call this once the programs are attached, because
    /// the proxy gets no new connections from then on.
    pub(super) fn finish(
        &mut self,
        tables: &FlowTables,
        desired: &DataPlane,
    ) -> Result<(), SysError> {
        let pending = std::mem::take(&mut self.ports_with_connections);
        let ports = self.adopt(tables, desired, &pending)?;
        if !ports.is_empty() {
            info!(ports = ports.len(), "keeping the service proxy's open connections");
        }
        Ok(())
    }

    /// Records the service proxy's connections to `ports` in the flow tables, and returns the ports that have any.
    /// Skips the connections of local clients, which the balancer never sees, and UDP sessions that may be stale.
    fn adopt(
        &mut self,
        tables: &FlowTables,
        desired: &DataPlane,
        ports: &BTreeSet<TransportAddr>,
    ) -> Result<BTreeSet<TransportAddr>, SysError> {
        let mut ports_with_flows = BTreeSet::new();
        if ports.is_empty() {
            return Ok(ports_with_flows);
        }

        // If this reads the whole conntrack table, it also notes all ports with connections, as a hint for later
        // updates.
        for flow in proxied_flows(ports, &mut self.ports_in_last_full_read) {
            // A host that no longer receives the VIP's traffic may still have old conntrack entries for UDP. A record
            // made from one would pull the session here, away from the Pod that serves it now.
            let may_be_stale =
                flow.is_udp() && !self.receives_client_traffic(desired, flow.vip.ip());
            if desired.is_local_client(flow.client.ip()) || may_be_stale {
                continue;
            }

            match flow.vip {
                SocketAddr::V4(_) => record_proxied_flow::<V4>(tables, &flow)?,
                SocketAddr::V6(_) => record_proxied_flow::<V6>(tables, &flow)?,
            }
            ports_with_flows.extend(flow.port());
        }
        Ok(ports_with_flows)
    }

    /// Whether clients send to this host for a VIP: it is assigned here (`held`), or this host owned it before the
    /// agent started and no other owner is known. Go kube-vip removes its addresses when it exits, but clients keep
    /// sending to its node until a successor answers.
    fn receives_client_traffic(&self, desired: &DataPlane, address: IpAddr) -> bool {
        let Some(vip) = desired.vips.get(&address) else { return false };
        let this_host = desired.local().map(|(name, _)| name.as_str());
        let has_other_owner = vip.owner.is_some_and(|owner| Some(owner.as_str()) != this_host);

        let LastOwned(owned_before_start) = &self.last_owned;
        vip.held || (owned_before_start.contains(&address) && !has_other_owner)
    }
}

/// Whether the whole conntrack table is read for these ports, instead of searching it for each.
fn needs_full_read(ports: &BTreeSet<TransportAddr>) -> bool {
    ports.len() > MAX_SEARCHES
}

/// Lists the service proxy's open connections to `ports`, from conntrack. A failure is only logged.
///
/// A few ports are searched one by one. For more, the whole table is read, and `ports_in_last_full_read` is set to all
/// ports that have such connections.
fn proxied_flows(
    ports: &BTreeSet<TransportAddr>,
    ports_in_last_full_read: &mut BTreeSet<TransportAddr>,
) -> Vec<Flow> {
    let mut flows = Vec::new();
    let result = if needs_full_read(ports) {
        read_all_of_conntrack(ports, &mut flows, ports_in_last_full_read)
    } else {
        search_conntrack(ports, &mut flows)
    };

    if let Err(error) = result {
        warn!(
            %error,
            "failed to list conntrack entries, so the service proxy's open connections may be \
             reset; check that nf_conntrack_netlink is loaded"
        );
    }
    flows
}

/// Has the kernel search conntrack for each of `ports`, and appends the service proxy's open connections to `flows`.
fn search_conntrack(
    ports: &BTreeSet<TransportAddr>,
    flows: &mut Vec<Flow>,
) -> Result<(), NetfilterError> {
    let netfilter = Filter::open()?;
    for &(address, port, protocol) in ports {
        netfilter.connections_to(SocketAddr::new(address, port), protocol as u8, |connection| {
            flows.extend(proxied_flow(&connection));
        })?;
    }
    Ok(())
}

/// Reads the whole conntrack table, and extends `flows` by the open connections that the service proxy has at `ports`.
/// Sets `all_proxied_ports` to all ports that have such connections, whether in `ports` or not.
fn read_all_of_conntrack(
    ports: &BTreeSet<TransportAddr>,
    flows: &mut Vec<Flow>,
    all_proxied_ports: &mut BTreeSet<TransportAddr>,
) -> Result<(), NetfilterError> {
    let netfilter = Filter::open()?;
    all_proxied_ports.clear();
    netfilter.connections(|connection| {
        if let Some(flow) = proxied_flow(&connection)
            && let Some(port) = flow.port()
        {
            all_proxied_ports.insert(port);
            if ports.contains(&port) {
                flows.push(flow);
            }
        }
    })
}

/// The flow of a conntrack entry, if the connection is open and the service proxy has translated it.
fn proxied_flow(connection: &Connection) -> Option<Flow> {
    // `target` is the original destination, and `server` the destination after DNAT.
    let is_untranslated = connection.server == connection.target;
    if connection.is_closed || is_untranslated {
        return None;
    }

    let [client_ip, ..] = connection.addresses;
    let client = SocketAddr::new(client_ip, connection.client_port);
    Some(Flow { client, vip: connection.target, protocol: connection.protocol })
}

/// Records a connection of the service proxy in the flow tables, unless it is known. The records for both directions
/// name the VIP as the address to rewrite to, so its packets pass unchanged.
fn record_proxied_flow<V: Version>(tables: &FlowTables, flow: &Flow) -> Result<(), SysError> {
    // A UDP record's timestamp is that of its last packet. A TCP record's is its start, where 0 means unknown.
    let stamp = if flow.is_udp() { clock::seconds() } else { 0 };
    let record = V::endpoint(flow.vip, stamp);

    tables.reserve(V::FLOWS, 1);
    let key = V::tuple(flow.client, flow.vip, flow.protocol);
    let is_new = tables.established::<V>().insert(&key, &record)?;
    if is_new {
        let reply_key = V::tuple(flow.vip, flow.client, flow.protocol);
        tables.replies::<V>().insert(&reply_key, &record)?;
    }
    Ok(())
}
