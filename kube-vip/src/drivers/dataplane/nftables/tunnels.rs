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
use crate::config::{Protocol, Tunnel};
use crate::linux::netfilter::{
    Batch, Comparison, Expression, Meta, NetfilterError, Register, Table, Verdict,
    load_source_port, match_meta, match_protocol, octets,
};

/// A second set of tables, whose leases are numbered by listen port.
pub(crate) struct TunnelFence {
    nft_fence: NftFence,
    lease_indices: BTreeMap<IpAddr, u32>,
}

impl TunnelFence {
    pub(crate) fn open(instance: &str) -> io::Result<Self> {
        let nft_fence = NftFence::open(&name(instance)).map_err(io::Error::other)?;
        Ok(Self { nft_fence, lease_indices: BTreeMap::new() })
    }

    /// Sets the listen port of each VIP's WireGuard tunnel, and forgets the leases of the ports that are no longer
    /// used.
    ///
    /// Returns a closure that writes the rules. That may wait for nftables, so the caller must run it after unlocking
    /// the `Fence`, which elections need for their renewals.
    pub(crate) fn configure(
        &mut self,
        ports: &BTreeMap<IpAddr, u16>,
    ) -> impl FnOnce() -> io::Result<()> + use<> {
        // Each lease needs a unique index. A tunnel's listen port serves as that.
        let lease_indices: BTreeMap<_, _> =
            ports.iter().map(|(vip, port)| (*vip, u32::from(*port))).collect();
        for (vip, old_index) in &self.lease_indices {
            if lease_indices.get(vip) != Some(old_index) {
                self.nft_fence.forget(*old_index);
            }
        }
        self.lease_indices.clone_from(&lease_indices);

        let nft_fence = self.nft_fence.clone();
        move || {
            nft_fence.set_vips(FenceSpec {
                vips: lease_indices,
                tunnels: true,
                ..FenceSpec::default()
            })
        }
    }

    /// Lets a VIP's WireGuard tunnel send until the deadline of `lease`. A deadline in the past blocks the tunnel. Does
    /// nothing if the VIP has no tunnel, or the deadline is unchanged.
    pub(crate) fn set(&self, vip: &IpAddr, lease: Lease) -> io::Result<()> {
        match self.lease_indices.get(vip) {
            Some(index) if self.nft_fence.latest(*index).until != lease.until => {
                self.nft_fence.set(*index, lease)
            }
            _ => Ok(()),
        }
    }

    /// Whether the kernel lets a VIP's tunnel send.
    pub(crate) fn is_open(&self, vip: &IpAddr, now: u64) -> bool {
        self.lease_indices
            .get(vip)
            .is_some_and(|index| self.nft_fence.written(*index).holds_at(now))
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

/// Adds two rules for each VIP's WireGuard tunnel. If this host holds the VIP, the tunnel's encrypted packets go to the
/// chain that checks its lease's deadline. Otherwise they are dropped.
pub(super) fn add_rules(batch: &mut Batch, table: Table<'_>, chain: &str, spec: &FenceSpec) {
    let mark = Tunnel::MARK.to_ne_bytes();
    let match_tunnel_mark = match_meta(Meta::Mark, &mark);
    let match_udp = match_protocol(Protocol::Udp);
    let discard = [Expression::Do(Verdict::Drop)];

    // `spec` gives each VIP a unique number. For tunnels, that number is the listen port.
    for (vip, listen_port) in &spec.vips {
        let listen_port = (*listen_port as u16).to_be_bytes();
        // The chain sees outgoing packets, so the listen port is their source port.
        let match_listen_port = [
            load_source_port(Register::One),
            Expression::Compare(Register::One, Comparison::Equal, &listen_port),
        ];
        let match_tunnel = [match_tunnel_mark, match_udp, match_listen_port].concat();

        // An encrypted packet does not show its VIP. So the rule itself puts the VIP into a register, to look it up.
        let address = octets(vip);
        let check_lease_if_held = [
            Expression::Put(Register::One, &address),
            Expression::Map(Register::One, held_map(vip.is_ipv4())),
        ];

        batch.add_rule(table, chain, &[&match_tunnel[..], &check_lease_if_held].concat());
        batch.add_rule(table, chain, &[&match_tunnel[..], &discard].concat());
    }
}
