//! Runs the simulated packet through the eBPF program and interprets the result.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, ensure};
use kube_vip_common::stats::Reason;
use nix::net::if_::{if_indextoname, if_nametoindex};

use super::packet::{Headers, SENDER};
use super::{Backend, Decision, Explanation, Frontend, Owner, Packet, Record};
use crate::drivers::dataplane::{Action, DryRun, FlowRecord, Live, Outcome, TableLookup};
use crate::status::{BackendStatus, Status, VipStatus};

/// Simulates `packet` in the data plane of the agent that reported `status`.
///
/// # Errors
///
/// The packet could not arrive at this host, or the kernel fails to run the program.
pub fn explain(
    packet: Packet,
    status: &Status,
    dry_run: &mut DryRun,
) -> anyhow::Result<Explanation> {
    let flow = packet.flow();
    let live = dry_run.live();
    let client = packet.client.ip();
    ensure!(
        !live.is_here(client)?,
        "{client} is this host itself: local clients are redirected to a backend when they \
         connect (see `kube-vip status`); specify a remote client"
    );

    let vip = status.vips.iter().find(|vip| vip.address == packet.destination.ip());
    let interface = arrival_interface(status, vip)?;
    let index = interface_index(interface)?;
    let own_mac = live.own_mac(index)?;
    let own_mac =
        own_mac.with_context(|| format!("no eBPF program is attached to {interface} yet"))?;

    let known = live.known(&flow)?;
    let chosen = live.chosen(&flow)?;
    // An established connection is simulated by a later packet instead of its first.
    let goes_on = known.is_some_and(|known| !matches!(known, FlowRecord::HalfOpen(_)));
    let packet = Packet { goes_on, ..packet };
    let outcome = dry_run.run(&packet.frame(own_mac), &flow, index)?;

    let names = Names { packet, status, live: dry_run.live() };
    Ok(Explanation {
        host: status.host.clone(),
        protocol: packet.protocol,
        packet: packet.name(),
        client: packet.client,
        destination: packet.destination,
        owner: vip.map(owner),
        frontend: chosen.map(|chosen| names.frontend(chosen)),
        record: known.map(|known| names.record(known)),
        way: names.decision(&outcome, interface)?,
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

/// Resolves addresses to the names in the agent's status.
struct Names<'a> {
    packet: Packet,
    status: &'a Status,
    live: &'a Live,
}

impl Names<'_> {
    /// Describes the result of the data plane's lookup in a frontend's hash table, with names from the agent's status.
    fn frontend(&self, TableLookup { slot, slots, backend, stays }: TableLookup) -> Frontend {
        // A frontend added since the status was fetched has no name.
        let known = self.status.frontends.iter().find(|frontend| {
            let address = SocketAddr::new(frontend.address, frontend.port);
            address == self.packet.destination && frontend.protocol == self.packet.protocol.name()
        });
        let backends = known.map(|known| known.backends.as_slice()).unwrap_or_default();

        Frontend {
            name: known.map(|known| known.name.clone()).unwrap_or_default(),
            backends: backends.iter().filter(|backend| backend.share > 0.0).count(),
            slots,
            slot,
            backend: backend.map(|address| describe_backend(backends, address)),
            stays,
        }
    }

    fn record(&self, known: FlowRecord) -> Record {
        match known {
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

    /// Works out what the eBPF program has done with the simulated packet, by comparing its output frame with the
    /// input. `arrived` is the interface on which the packet came in.
    fn decision(&self, outcome: &Outcome, arrived: &str) -> anyhow::Result<Decision> {
        let Packet { client, destination, .. } = self.packet;
        if outcome.action == Action::Drop {
            return Ok(Decision::Dropped);
        }
        let Some(output) = Headers::parse(&outcome.frame) else { return Ok(Decision::Dropped) };

        if outcome.action == Action::Pass {
            if output.destination == destination {
                return Ok(Decision::Passed);
            }
            let client = (output.source != client).then_some(output.source);
            return Ok(Decision::Delivered { backend: output.destination, client });
        }
        // The frame goes back to the simulated client.
        if output.to == SENDER {
            return Ok(Decision::Answered);
        }

        let hop = self.live.next_hop(output.from, output.to, client.is_ipv4())?;
        let interface = match hop {
            Some(hop) if outcome.action == Action::Redirect => {
                if_indextoname(hop.interface)?.into_string()?
            }
            _ => arrived.to_owned(),
        };

        let tunnel = outcome.counted.contains(&Reason::Tunnelled);
        if !tunnel && output.destination != destination {
            let Headers { source, destination, .. } = output;
            return Ok(Decision::Translated { source, destination, interface });
        }

        // With a tunnel, the next hop may be a router, so use the outer destination.
        let host =
            if tunnel { Some(output.destination.ip()) } else { hop.and_then(|hop| hop.host) };
        let host = host.map(|address| self.host(address));
        Ok(Decision::Forwarded { host, mac: output.to.to_string(), interface, tunnel })
    }
}
