//! Vacates, hands over or removes the data plane when the agent stops.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube_vip_common::clock::EXPIRY;
use tracing::warn;

use super::Driver;
use crate::drivers::dataplane::ebpf::pins::Pins;
use crate::drivers::dataplane::ebpf::vacated::attracts_traffic;
use crate::plan::DataPlane;
use crate::view::Link;

impl Driver {
    /// Pauses the flow cache permanently, so that the programs record new flows in the ordinary flow tables. Call this
    /// before exiting.
    pub(crate) fn stop_caching(&self) {
        if let Some(kernel) = &self.kernel
            && let Err(error) = kernel.object.maps.flow_tables.cache.stop()
        {
            warn!(%error, "failed to pause the flow cache");
        }
    }

    /// Tells the data plane that this agent has left for good, so that another load balancer on this host can take the
    /// VIPs at once. The agent must have withdrawn its routes, and must apply nothing afterwards.
    ///
    /// Does nothing while a VIP is still granted to this host, or its kernel would answer ARP or NDP for one. The
    /// programs or rules must then go on blocking those answers, which would draw traffic away from the next owner.
    pub(crate) fn vacate(&mut self, desired: &DataPlane, links: &BTreeMap<String, Link>) {
        if attracts_traffic(desired, links) {
            return;
        }

        if let Some(kernel) = &mut self.kernel {
            kernel.set_vacated(true);
        }

        // The rules stay if they balance ports on the host's own address, which are still in use.
        if let Some(nft) = &mut self.nft
            && !desired.vips.values().any(|vip| vip.host_address)
        {
            // With a lifetime of zero, the rules expire as soon as they are written.
            nft.lifetime = Some(Duration::ZERO);
            if let Err(error) = nft.apply(desired, &self.fence) {
                warn!(%error, "failed to disable the nftables rules; they expire in {EXPIRY} s");
            }
        }
    }

    /// Hands the data plane over to a successor while this process keeps running. The attached programs and the
    /// nftables rules stay in the kernel, but this process no longer owns them.
    pub(crate) fn release(mut self) {
        self.interfaces.forget_attachments();
        self.interfaces.bridge_ports.keep_attached();

        if let Some(nft) = &self.nft {
            nft.release();
        }
        if let Some(backup_fence) = &self.backup_fence {
            backup_fence.release();
        }
    }

    /// Removes all kernel state. Returns the interfaces to which this instance added a clsact qdisc.
    pub fn close(mut self) -> BTreeSet<u32> {
        // Stop answering for the VIPs first.
        if let Err(error) = self.fence.give_up_all() {
            warn!(%error, "failed to end the VIP leases");
        }

        if let Some(nft) = &self.nft {
            nft.close();
        }
        // Remove the cgroup programs and the NAT rules that balance this host's own connections.
        self.sockets.detach();
        self.local_client_rules.close();
        // These nftables rules block the VIPs in case unpinned eBPF programs vanish.
        if let Some(backup_fence) = &self.backup_fence {
            backup_fence.close();
        }

        let pins = self.kernel.as_ref().and_then(|kernel| kernel.pins.as_ref());
        let mut qdiscs = pins.map(Pins::qdiscs).unwrap_or_default();
        // This detaches the programs from all interfaces.
        let interfaces_with_own_qdisc = self.interfaces.clear();
        qdiscs.extend(interfaces_with_own_qdisc);

        if let Some(kernel) = &mut self.kernel {
            // Remove the DNAT rules that deliver packets to local backends.
            kernel.map_sync.close_deliveries();
        }
        if let Some(pins) = self.kernel.take().and_then(|kernel| kernel.pins)
            && let Err(error) = pins.remove()
        {
            warn!(%error, "failed to remove the bpffs pins");
        }
        if let Some(reservation) = &self.nat_ports {
            reservation.release();
        }
        qdiscs
    }
}
