//! Runs the simulated packet through the eBPF program and interprets the result.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, ensure};
use kube_vip_common::stats::Reason;
use nix::net::if_::{if_indextoname, if_nametoindex};

use super::packet::{CLIENT_MAC, Headers};
use super::{Backend, Decision, Explanation, Frontend, Owner, Packet, Record};
use crate::drivers::dataplane::{Action, DryRun, FlowRecord, Live, Outcome, TableLookup};
use crate::status::{BackendStatus, Status, VipStatus};

/// Simulates `packet` in the data plane of the agent that reported `status`.
///
/// # Errors
///
/// The packet could not arrive at this host, or the kernel fails to run the program.
pub(crate) fn explain(
    packet: Packet,
    status: &Status,
    dry_run: &mut DryRun,
) -> anyhow::Result<Explanation> {
    let flow = packet.flow();
    let live_maps = dry_run.live();
    let client = packet.client.ip();
    ensure!(
        !live_maps.is_here(client)?,
        "{client} is this host itself: local clients are redirected to a backend when they \
         connect (see `kube-vip status`); specify a remote client"
    );

    let vip = status.vips.iter().find(|vip| vip.address == packet.destination.ip());
    let interface = arrival_interface(status, vip)?;
    let ifindex = interface_index(interface)?;
    let own_mac = live_maps
        .own_mac(ifindex)?
        .with_context(|| format!("no eBPF program is attached to {interface} yet"))?;

    // Read the connection's entry in the flow tables, and the backend that a new connection would get.
    let flow_record = live_maps.known(&flow)?;
    let table_lookup = live_maps.chosen(&flow)?;

    // An established connection is simulated by a later packet instead of its first.
    let is_established =
        flow_record.is_some_and(|record| !matches!(record, FlowRecord::HalfOpen(_)));
    let packet = Packet { goes_on: is_established, ..packet };
    let outcome = dry_run.run(&packet.frame(own_mac), &flow, ifindex)?;

    let describer = Describer { packet, status, live: dry_run.live() };
    Ok(Explanation {
        host: status.host.clone(),
        protocol: packet.protocol,
        packet: packet.name(),
        client: packet.client,
        destination: packet.destination,
        owner: vip.map(owner),
        frontend: table_lookup.map(|lookup| describer.frontend(lookup)),
        record: flow_record.map(|record| describer.record(record)),
        way: describer.decision(&outcome, interface)?,
        interface: interface.clone(),
        counters: outcome.counted,
    })
}

/// The interface on which the packet arrives: that of its `vip`, or else the first uplink.
fn arrival_interface<'a>(
    status: &'a Status,
    vip: Option<&'a VipStatus>,
) -> anyhow::Result<&'a String> {
    let first_uplink = status.uplinks.first().map(|uplink| &uplink.name);
    vip.map(|vip| &vip.interface).or(first_uplink).context("the agent has no uplink")
}

/// The index of one of the agent's interfaces, which exists only in the agent's network namespace.
fn interface_index(interface: &str) -> anyhow::Result<u32> {
    if_nametoindex(interface).with_context(|| {
        format!(
            "interface {interface} not found: run this command in the agent's network namespace"
        )
    })
}

fn owner(vip: &VipStatus) -> Owner {
    let remaining_ms = vip.lease.as_ref().and_then(|lease| lease.remaining_ms);
    let everyone = vip.route.as_ref().is_some_and(|route| route.everyone);
    Owner { host: vip.owner.clone(), here: vip.owned, everyone, remaining_ms }
}

/// Describes the backend at `address`, with its host and forwarding method if the status lists it among `backends`.
fn describe_backend(backends: &[BackendStatus], address: SocketAddr) -> Backend {
    let known =
        backends.iter().find(|backend| SocketAddr::new(backend.address, backend.port) == address);
    let host = known.and_then(|backend| backend.node.clone());
    Backend { address, host, way: known.map(|backend| backend.way) }
}

/// Describes the results of a simulation, with the names from the agent's status.
struct Describer<'a> {
    packet: Packet,
    status: &'a Status,
    live: &'a Live,
}

impl Describer<'_> {
    /// Describes the result of the data plane's lookup in a frontend's hash table, with names from the agent's status.
    fn frontend(&self, lookup: TableLookup) -> Frontend {
        let TableLookup { slot, slots, backend, stays: has_affinity } = lookup;

        // A frontend that was added after the status was fetched is not in it, and gets an empty name.
        let frontend_status = self.status.frontends.iter().find(|frontend| {
            let address = SocketAddr::new(frontend.address, frontend.port);
            address == self.packet.destination && frontend.protocol == self.packet.protocol.name()
        });
        let backends =
            frontend_status.map(|frontend| frontend.backends.as_slice()).unwrap_or_default();

        Frontend {
            name: frontend_status.map(|frontend| frontend.name.clone()).unwrap_or_default(),
            backends: backends.iter().filter(|backend| backend.share > 0.0).count(),
            slots,
            slot,
            backend: backend.map(|address| describe_backend(backends, address)),
            stays: has_affinity,
        }
    }

    fn record(&self, record: FlowRecord) -> Record {
        match record {
            FlowRecord::Delivered(server) => Record::Delivered(server),
            FlowRecord::HalfOpen(server) => Record::HalfOpen(server),
            FlowRecord::Translated(server) => Record::Translated(server),
            FlowRecord::Elsewhere(address) => Record::Elsewhere(self.host(address)),
        }
    }

    /// The id of a host, or its address where that is not known.
    fn host(&self, address: IpAddr) -> String {
        let peer = self.status.peers.iter().find(|peer| peer.address == address);
        peer.map_or_else(|| address.to_string(), |peer| peer.id.clone())
    }

    /// Works out what the eBPF program has done with the simulated packet, from its action and by comparing its output
    /// frame with the input.
    fn decision(&self, outcome: &Outcome, arrival_interface: &str) -> anyhow::Result<Decision> {
        let input = &self.packet;
        if outcome.action == Action::Drop {
            return Ok(Decision::Dropped);
        }
        let Some(output) = Headers::parse(&outcome.frame) else { return Ok(Decision::Dropped) };

        // The kernel gets the packet, either unchanged or rewritten for a local backend.
        if outcome.action == Action::Pass {
            if output.destination == input.destination {
                return Ok(Decision::Passed);
            }
            let rewritten_client = (output.source != input.client).then_some(output.source);
            return Ok(Decision::Delivered {
                backend: output.destination,
                client: rewritten_client,
            });
        }

        // The frame is sent out, either back to the simulated client or on to another host.
        if output.destination_mac == CLIENT_MAC {
            return Ok(Decision::Answered);
        }
        self.forwarding_decision(outcome, &output, arrival_interface)
    }

    /// Describes how the eBPF program has sent the simulated packet on to another host: with NAT, in a tunnel, or with
    /// only new MAC addresses. `output` has the headers of the frame that it has sent.
    fn forwarding_decision(
        &self,
        outcome: &Outcome,
        output: &Headers,
        arrival_interface: &str,
    ) -> anyhow::Result<Decision> {
        let is_ipv4 = self.packet.client.is_ipv4();
        let next_hop = self.live.next_hop(output.source_mac, output.destination_mac, is_ipv4)?;

        // Only a redirected frame can leave through another interface than it has arrived on.
        let interface = match next_hop {
            Some(hop) if outcome.action == Action::Redirect => {
                if_indextoname(hop.interface)?.into_string()?
            }
            _ => arrival_interface.to_owned(),
        };

        let tunnel = outcome.counted.contains(&Reason::Tunnelled);
        if !tunnel && output.destination != self.packet.destination {
            return Ok(Decision::Translated {
                source: output.source,
                destination: output.destination,
                interface,
            });
        }

        // With a tunnel, the next hop may be a router, so the outer destination address identifies the host.
        let host_address =
            if tunnel { Some(output.destination.ip()) } else { next_hop.and_then(|hop| hop.host) };
        let host = host_address.map(|address| self.host(address));
        Ok(Decision::Forwarded { host, mac: output.destination_mac.to_string(), interface, tunnel })
    }
}
