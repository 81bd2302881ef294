//! The fence of WireGuard tunnels: encrypted packets leave only while the VIP's lease holds.
//!
//! A device keeps sending keepalives and handshakes without its agent, and each would pull the hub's endpoint back. So
//! unlike the other fences, this one never expires. It uses nftables even beside eBPF programs, because the route to a
//! hub may use any interface.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use kube_vip_common::lease::Lease;

use super::rules::held_map;
use super::{FenceSpec, NftFence};
use crate::config::Tunnel;
use crate::linux::netfilter::{
    Batch, Comparison, Expression, Meta, NetfilterError, Register, Table, Verdict, octets,
};

/// A second set of tables, whose leases are numbered by listen port.
pub(crate) struct TunnelFence {
    nft_fence: NftFence,
    ports: BTreeMap<IpAddr, u32>,
}

impl TunnelFence {
    pub(crate) fn open(instance: &str) -> io::Result<Self> {
        let nft_fence = NftFence::open(&name(instance)).map_err(io::Error::other)?;
        Ok(Self { nft_fence, ports: BTreeMap::new() })
    }

    /// Changes the ports, and ends the leases of removed ones. Returns the call that writes the rules, which may wait for
    /// nftables and so must run without the lock that elections need.
    pub(crate) fn configure(
        &mut self,
        ports: &BTreeMap<IpAddr, u16>,
    ) -> impl FnOnce() -> io::Result<()> + use<> {
        let ports: BTreeMap<_, _> =
            ports.iter().map(|(vip, port)| (*vip, u32::from(*port))).collect();
        // A tunnel's lease index is its listen port.
        for (vip, old_port) in &self.ports {
            if ports.get(vip) != Some(old_port) {
                self.nft_fence.0.lock().terms.remove(old_port);
            }
        }
        self.ports.clone_from(&ports);

        let nft_fence = self.nft_fence.clone();
        move || nft_fence.set_vips(FenceSpec { vips: ports, tunnels: true, ..FenceSpec::default() })
    }

    /// Sets a VIP's lease. The default one ends it.
    pub(crate) fn set(&self, vip: &IpAddr, lease: Lease) -> io::Result<()> {
        match self.ports.get(vip) {
            Some(port) if self.nft_fence.get(*port).until != lease.until => {
                self.nft_fence.set(*port, lease)
            }
            _ => Ok(()),
        }
    }

    /// Whether the kernel lets a VIP's tunnel send.
    pub(crate) fn is_open(&self, vip: &IpAddr, now: u64) -> bool {
        self.ports.get(vip).is_some_and(|port| self.nft_fence.written(*port).holds_at(now))
    }

    pub(crate) fn close(self) -> io::Result<()> {
        self.nft_fence.close()
    }
}

/// Removes an earlier agent's fence, whose tunnels must be gone. Returns whether there was one.
pub(crate) fn remove_tunnel_fence(instance: &str) -> Result<bool, NetfilterError> {
    super::remove_leftovers(&name(instance))
}

fn name(instance: &str) -> String {
    format!("{instance}.tunnels")
}

/// Adds two rules for each tunnel: its encrypted packets go to the VIP's lease chain if that is held, and are dropped
/// otherwise.
pub(super) fn add_rules(batch: &mut Batch, table: Table<'_>, chain: &str, spec: &FenceSpec) {
    use Expression::{Compare, Do, Load, Map, Put, Segment};
    use Register::One;
    const UDP: [u8; 1] = [17];

    let mark = Tunnel::MARK.to_ne_bytes();
    // A tunnel's lease index is its listen port.
    for (vip, port) in &spec.vips {
        let port = (*port as u16).to_be_bytes();
        let address = octets(vip);
        let encrypted = [
            Load(Meta::Mark, One),
            Compare(One, Comparison::Equal, &mark),
            Load(Meta::Transport, One),
            Compare(One, Comparison::Equal, &UDP),
            Segment { offset: 0, length: 2, to: One },
            Compare(One, Comparison::Equal, &port),
        ];
        let held = [Put(One, &address), Map(One, held_map(vip.is_ipv4()))];

        batch.add_rule(table, chain, &[&encrypted[..], &held].concat());
        batch.add_rule(table, chain, &[&encrypted[..], &[Do(Verdict::Drop)]].concat());
    }
}
