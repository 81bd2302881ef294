//! The data plane for hosts without eBPF. The kernel answers for the VIPs; nftables rules restrict that to valid
//! leases, and balance connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_common::lease::LEASES;
use tracing::warn;

use super::draining::DrainingBackends;
use super::untranslated::Untranslated;
use super::{BalancerSpec, FenceHook, FenceSpec, NftFence};
use crate::drivers::dataplane::driver::DriverError;
use crate::drivers::dataplane::ebpf::ids::Ids;
use crate::drivers::dataplane::ebpf::sync::SyncError;
use crate::drivers::dataplane::fence::{Fence, Term};
use crate::plan::{DataPlane, Vip};

/// The nftables fence and load balancer.
pub(crate) struct NftDataPlane {
    nft_fence: Option<NftFence>,
    /// The lease index of each VIP.
    lease_indices: Ids<IpAddr>,
    /// Why the fence is not installed.
    last_error: Option<String>,
    /// Why load balancing is disabled.
    balancer_error: Option<String>,
    /// See [`FenceSpec::lifetime`].
    pub(crate) lifetime: Option<Duration>,
    drains: DrainingBackends,
    untranslated: Untranslated,
}

impl NftDataPlane {
    /// Connects to nftables. [`NftDataPlane::last_error`] reports a failure.
    pub(crate) fn open(instance: &str) -> Self {
        let (nft_fence, last_error) = match NftFence::open(instance) {
            Ok(nft_fence) => (Some(nft_fence), None),
            Err(error) => (None, Some(error.to_string())),
        };
        let balancer_error = last_error.clone();

        Self {
            nft_fence,
            lease_indices: Ids::new(0, LEASES as u32),
            last_error,
            balancer_error,
            lifetime: None,
            drains: DrainingBackends::default(),
            untranslated: Untranslated::default(),
        }
    }

    /// A fence backed by these rules.
    pub(crate) fn fence(&self) -> Fence {
        self.nft_fence.clone().map_or_else(Fence::none, Fence::from_nftables)
    }

    /// The hook of the fence rules, if they are installed.
    pub(crate) fn fence_hook(&self) -> Option<FenceHook> {
        self.nft_fence.as_ref()?.fence_hook()
    }

    /// Why the fence is not installed.
    pub(crate) fn last_error(&self) -> Option<&str> {
        self.last_error.as_deref()
    }

    /// Why load balancing is disabled.
    pub(crate) fn balancer_error(&self) -> Option<&str> {
        self.balancer_error.as_deref()
    }

    /// Installs the fence: nftables rules that keep this host from announcing any of `vips` on `interfaces` (names and
    /// indices) unless it has a valid lease for it. Returns whether the rules are installed. A new failure is logged.
    pub(crate) fn set_vips<'v>(
        &mut self,
        interfaces: BTreeMap<String, u32>,
        vips: impl Iterator<Item = &'v IpAddr>,
    ) -> Result<bool, DriverError> {
        let mut indices = BTreeMap::new();
        for vip in vips {
            let index = self.lease_indices.get_or_take(vip, "VIPs").map_err(SyncError::from)?;
            indices.insert(*vip, index);
        }

        let Some(nft_fence) = &self.nft_fence else { return Ok(false) };
        let result = nft_fence.set_vips(FenceSpec {
            interfaces,
            vips: indices,
            lifetime: self.lifetime,
            tunnels: false,
        });

        let last_error = result.err().map(|error| error.to_string());
        if let Some(error) = &last_error
            && self.last_error != last_error
        {
            warn!(%error, "failed to install the nftables fence");
        }
        self.last_error = last_error;
        Ok(self.last_error.is_none())
    }

    /// Ends lost leases, updates the nftables rules, starts new leases, and then deletes outdated conntrack entries.
    ///
    /// `self.nft_fence` writes all of this instance's rules, including those for load balancing. `fence` tracks the
    /// leases, and passes their deadlines on to it.
    pub(crate) fn apply(&mut self, desired: &DataPlane, fence: &Fence) -> Result<(), DriverError> {
        self.end_lost_leases(desired, fence)?;

        if let Some(nft_fence) = &self.nft_fence {
            nft_fence.set_balancer(BalancerSpec::of(desired));
        }

        let interfaces = desired.uplinks.iter().map(|(name, uplink)| (name.clone(), uplink.index));
        let fenced = desired.vips.iter().filter(|(_, vip)| needs_fence(vip));
        let is_installed =
            self.set_vips(interfaces.collect(), fenced.map(|(address, _)| address))?;
        if is_installed {
            self.start_leases(desired, fence)?;
        }

        let Some(nft_fence) = &self.nft_fence else { return Ok(()) };
        // This waits until the new leases and the load balancing rules are in the kernel.
        let balancer_error = nft_fence.write_now();
        if let Some(reason) = &balancer_error
            && self.balancer_error != balancer_error
        {
            warn!(%reason, "load balancing is disabled");
        }
        self.balancer_error = balancer_error;

        if let Err(error) = self.untranslated.delete_entries(desired) {
            warn!(%error, "failed to delete conntrack entries that predate the NAT rules; those connections may hang");
        }
        // This must follow the rule update, or new flows could still reach the removed backends.
        if let Err(error) = self.drains.delete_stale_flows(desired) {
            warn!(%error, "failed to delete the conntrack entries of removed backends");
        }
        Ok(())
    }

    /// Ends the leases of the VIPs that this host no longer holds, and frees the indices that the plan no longer needs.
    fn end_lost_leases(&mut self, desired: &DataPlane, fence: &Fence) -> Result<(), DriverError> {
        let known: Vec<_> = self.lease_indices.iter().map(|(vip, index)| (*vip, index)).collect();
        let mut lost = Vec::new();
        for &(address, index) in &known {
            // This host holds a VIP if it was elected for it, or if all hosts share it.
            let is_held_here =
                desired.vips.get(&address).is_some_and(|vip| vip.grant.is_some() || is_shared(vip));
            if !is_held_here {
                lost.push((address, index));
            }
        }
        fence.give_up_each(&lost)?;

        for (vip, _) in known {
            // A VIP keeps its index while it is in the plan, even if another host holds it.
            let is_still_a_vip = desired.has_lease(&vip);
            if !is_still_a_vip {
                self.lease_indices.release(&vip);
            }
        }
        Ok(())
    }

    /// Starts the leases that let this host answer for and balance its VIPs. A VIP that the election has granted gets
    /// the election's deadline. A routed VIP that all hosts share has no election, and gets no deadline.
    fn start_leases(&self, desired: &DataPlane, fence: &Fence) -> Result<(), DriverError> {
        for (vip, grant) in desired.leases() {
            if let (Some(grant), Some(index)) = (grant, self.lease_indices.get(vip)) {
                fence.take_up(vip, index, grant.epoch)?;
            }
        }

        for (vip, _) in desired.vips.iter().filter(|(_, vip)| is_shared(vip)) {
            if let Some(index) = self.lease_indices.get(vip) {
                fence.offer(vip, UNLIMITED_TERM)?;
                fence.take_up(vip, index, UNLIMITED_TERM.epoch)?;
            }
        }
        Ok(())
    }

    /// Extends the lifetime of the rules, if they have one, by writing them again. A failure is logged by the thread
    /// that writes them.
    pub(crate) fn refresh(&self) {
        if let Some(nft_fence) = &self.nft_fence
            && self.lifetime.is_some()
        {
            nft_fence.write_now();
        }
    }

    /// Leaves the rules to the next agent.
    pub(crate) fn release(&self) {
        if let Some(nft_fence) = &self.nft_fence {
            nft_fence.release();
        }
    }

    /// Removes the rules.
    pub(crate) fn close(&self) {
        if let Some(nft_fence) = &self.nft_fence
            && let Err(error) = nft_fence.close()
        {
            warn!(%error, "failed to remove the nftables rules");
        }
    }
}

/// An unlimited term for VIPs that all hosts hold, because the rules balance only VIPs with a lease.
const UNLIMITED_TERM: Term = Term { epoch: 0, until: u64::MAX };

/// Node addresses need no fence, and neither do routed VIPs that this host does not hold.
fn needs_fence(vip: &Vip) -> bool {
    !vip.host_address && (vip.held || !vip.routed)
}

/// Whether this host holds a VIP without having been elected for it.
fn is_shared(vip: &Vip) -> bool {
    vip.routed && vip.held && vip.grant.is_none()
}
