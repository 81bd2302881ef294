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
    /// Writes both the fence and the load balancing rules; `None` without nftables.
    rules: Option<NftFence>,
    /// The lease index of each VIP.
    lease_indices: Ids<IpAddr>,
    /// Why the fence is not installed.
    fence_error: Option<String>,
    /// Why load balancing is disabled.
    balancer_error: Option<String>,
    /// See [`FenceSpec::lifetime`].
    pub(crate) lifetime: Option<Duration>,
    drains: DrainingBackends,
    untranslated_connections: Untranslated,
}

impl NftDataPlane {
    /// Connects to nftables, without writing any rules yet. A failure is kept for [`Self::fence_error`] and
    /// [`Self::balancer_error`] to report.
    pub(crate) fn open(instance: &str) -> Self {
        // One `NftFence` writes all rules: those that block unowned VIPs (the fence), and those that balance.
        let (rules, fence_error) = match NftFence::open(instance) {
            Ok(rules) => (Some(rules), None),
            Err(error) => (None, Some(error.to_string())),
        };
        // Without nftables, load balancing is disabled for the same reason as the fence.
        let balancer_error = fence_error.clone();

        Self {
            rules,
            lease_indices: Ids::new(0, LEASES as u32),
            fence_error,
            balancer_error,
            // The rules do not expire unless the caller sets this.
            lifetime: None,
            drains: DrainingBackends::default(),
            untranslated_connections: Untranslated::default(),
        }
    }

    /// A fence backed by these rules.
    pub(crate) fn fence(&self) -> Fence {
        self.rules.clone().map_or_else(Fence::none, Fence::from_nftables)
    }

    /// The hook of the fence rules, if they are installed.
    pub(crate) fn fence_hook(&self) -> Option<FenceHook> {
        self.rules.as_ref()?.fence_hook()
    }

    /// Why the fence is not installed.
    pub(crate) fn fence_error(&self) -> Option<&str> {
        self.fence_error.as_deref()
    }

    /// Why load balancing is disabled.
    pub(crate) fn balancer_error(&self) -> Option<&str> {
        self.balancer_error.as_deref()
    }

    /// Installs the fence: nftables rules that keep this host from announcing any of `vips` on `interfaces` (names and
    /// indices) unless it has a valid lease for it. Returns whether the rules are installed. A new failure is logged.
    pub(crate) fn install_fence<'v>(
        &mut self,
        interfaces: BTreeMap<String, u32>,
        vips: impl Iterator<Item = &'v IpAddr>,
    ) -> Result<bool, DriverError> {
        let mut index_by_vip = BTreeMap::new();
        for vip in vips {
            // This allocates an index if the VIP has none. "VIPs" names the table in the error if that is full.
            let index = self.lease_indices.get_or_take(vip, "VIPs").map_err(SyncError::from)?;
            index_by_vip.insert(*vip, index);
        }

        // There are no rules if nftables is unavailable.
        let Some(rules) = &self.rules else { return Ok(false) };
        let result = rules.set_vips(FenceSpec {
            interfaces,
            vips: index_by_vip,
            lifetime: self.lifetime,
            tunnels: false,
        });

        let fence_error = result.err().map(|error| error.to_string());
        if let Some(error) = &fence_error
            && self.fence_error != fence_error
        {
            warn!(%error, "failed to install the nftables fence");
        }
        self.fence_error = fence_error;
        Ok(self.fence_error.is_none())
    }

    /// Updates nftables to match `desired` in a safe order: ends the leases of lost VIPs, updates the rules, starts the
    /// leases of granted VIPs, and then deletes outdated conntrack entries.
    ///
    /// A lease is the deadline in the kernel until which this host may answer for a VIP. `fence` tracks the leases.
    pub(crate) fn apply(&mut self, desired: &DataPlane, fence: &Fence) -> Result<(), DriverError> {
        self.end_lost_leases(desired, fence)?;

        // This only queues the load balancing rules for the next write.
        if let Some(rules) = &self.rules {
            rules.set_balancer(BalancerSpec::from_plan(desired));
        }

        let interfaces = desired.uplinks.iter().map(|(name, uplink)| (name.clone(), uplink.index));
        let fenced_vips =
            desired.vips.iter().filter(|(_, vip)| needs_fence(vip)).map(|(address, _)| address);
        let is_installed = self.install_fence(interfaces.collect(), fenced_vips)?;
        if is_installed {
            self.start_leases(desired, fence)?;
        }

        let Some(rules) = &self.rules else { return Ok(()) };
        // This waits until the new leases and the load balancing rules are in the kernel.
        let balancer_error = rules.write_now();
        self.record_balancer_error(balancer_error);

        // This must follow the rule update, or new flows could still reach the removed backends.
        self.delete_outdated_connections(desired);
        Ok(())
    }

    /// Remembers why load balancing is disabled, if it is, and logs the reason when it changes.
    fn record_balancer_error(&mut self, balancer_error: Option<String>) {
        if let Some(reason) = &balancer_error
            && self.balancer_error != balancer_error
        {
            warn!(%reason, "load balancing is disabled");
        }
        self.balancer_error = balancer_error;
    }

    /// Deletes the conntrack entries that would keep connections from following the current rules. Failures are logged.
    fn delete_outdated_connections(&mut self, desired: &DataPlane) {
        if let Err(error) = self.untranslated_connections.delete_entries(desired) {
            warn!(%error, "failed to delete conntrack entries that predate the NAT rules; those connections may hang");
        }
        if let Err(error) = self.drains.delete_stale_flows(desired) {
            warn!(%error, "failed to delete the conntrack entries of removed backends");
        }
    }

    /// Stops this host from answering for the VIPs that it no longer holds, by ending their leases in the kernel. Then
    /// frees the lease index of each VIP that has left the plan.
    fn end_lost_leases(&mut self, desired: &DataPlane, fence: &Fence) -> Result<(), DriverError> {
        let indexed_vips: Vec<_> =
            self.lease_indices.iter().map(|(vip, index)| (*vip, index)).collect();
        let mut lost_leases = Vec::new();
        for &(address, index) in &indexed_vips {
            let is_held_here = desired
                .vips
                .get(&address)
                .is_some_and(|vip| vip.grant.is_some() || is_held_by_all_hosts(vip));
            if !is_held_here {
                lost_leases.push((address, index));
            }
        }
        fence.give_up_each(&lost_leases)?;

        for (vip, _) in indexed_vips {
            // A VIP keeps its index while the plan lists it as a VIP, even if another host holds it.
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

        for (vip, _) in desired.vips.iter().filter(|(_, settings)| is_held_by_all_hosts(settings)) {
            if let Some(index) = self.lease_indices.get(vip) {
                // No election supplies a deadline, so set an unlimited one, and then start the lease.
                fence.offer(vip, UNLIMITED_TERM)?;
                fence.take_up(vip, index, UNLIMITED_TERM.epoch)?;
            }
        }
        Ok(())
    }

    /// Extends the lifetime of the rules, if they have one, by writing them again. A failure is logged by the thread
    /// that writes them.
    pub(crate) fn refresh(&self) {
        if let Some(rules) = &self.rules
            && self.lifetime.is_some()
        {
            rules.write_now();
        }
    }

    /// Leaves the rules in the kernel for the next agent, and gives up this process's exclusive right to change them.
    pub(crate) fn release(&self) {
        if let Some(rules) = &self.rules {
            rules.release();
        }
    }

    /// Removes the rules.
    pub(crate) fn close(&self) {
        if let Some(rules) = &self.rules
            && let Err(error) = rules.close()
        {
            warn!(%error, "failed to remove the nftables rules");
        }
    }
}

/// An unlimited term for VIPs that all hosts hold, because the rules balance only VIPs with a lease.
const UNLIMITED_TERM: Term = Term { epoch: 0, until: u64::MAX };

/// Whether the nftables rules must tie an address to a lease. A host's own address never needs that, and a routed VIP
/// only while it is assigned to this host.
fn needs_fence(vip: &Vip) -> bool {
    let is_assigned_here = vip.held;
    !vip.host_address && (is_assigned_here || !vip.routed)
}

/// Whether this is a routed VIP that is assigned to this host (`held`) without an election (`grant`). All hosts have
/// such a VIP at once.
fn is_held_by_all_hosts(vip: &Vip) -> bool {
    vip.routed && vip.held && vip.grant.is_none()
}
