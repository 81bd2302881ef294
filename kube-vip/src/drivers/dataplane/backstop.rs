//! Fences the owned VIPs with nftables too, where eBPF programs cannot be pinned. A killed agent takes its programs
//! with it, and the kernel would answer for the addresses until they expire.

use std::time::Duration;

use kube_vip_common::clock::EXPIRY;
use tracing::warn;

use super::fence::Fence;
use super::nftables::{FenceSpec, NftFence};
use crate::plan::DataPlane;

const NO_FENCE_WARNING: &str = "without bpffs or nftables, a killed agent's host answers for its VIPs for 15 s; mount /sys/fs/bpf";

pub(super) struct BackupFence {
    rules: NftFence,
    has_warned: bool,
}

impl BackupFence {
    /// Sets up nftables rules that keep this host from answering for VIPs that it does not own, and registers them as a
    /// backup with `fence`.
    ///
    /// The eBPF programs do the same, but vanish with a killed agent if they are not pinned. Warns and returns `None`
    /// on failure.
    pub(super) fn open(instance: &str, fence: &Fence) -> Option<Self> {
        let rules = NftFence::open(instance)
            .inspect_err(|error| warn!(%error, "{NO_FENCE_WARNING}"))
            .ok()?;
        fence.set_backup_fence(rules.clone());
        Some(Self { rules, has_warned: false })
    }

    /// Updates the nftables rules that stop this host from answering for its VIPs if the agent is killed, and its eBPF
    /// programs vanish. They cover the current uplinks and the VIPs that are granted to this host. Only the first
    /// failure is logged.
    pub(super) fn apply(&mut self, desired: &DataPlane, fence: &Fence) {
        let interfaces = desired.uplinks.iter().map(|(name, uplink)| (name.clone(), uplink.index));
        let spec = FenceSpec {
            interfaces: interfaces.collect(),
            vips: fence.granted(),
            // The rules apply for this long after their last write. The VIP addresses have a shorter lifetime, so the
            // kernel has removed them by then.
            lifetime: Some(Duration::from_secs(EXPIRY.into())),
            // These rules filter ARP and ICMP. WireGuard tunnels have rules of their own.
            tunnels: false,
        };

        // This writes all of `spec`, and waits for the kernel.
        if let Err(error) = self.rules.set_vips(spec)
            && !self.has_warned
        {
            self.has_warned = true;
            warn!(%error, "{NO_FENCE_WARNING}");
        }
    }

    /// Restarts the rules' lifetime.
    pub(super) fn refresh(&self) {
        self.rules.write_now();
    }

    /// Leaves the rules to the next agent.
    pub(super) fn release(&self) {
        self.rules.release();
    }

    pub(super) fn close(&self) {
        if let Err(error) = self.rules.close() {
            warn!(%error, "failed to remove the nftables rules; run `kube-vip cleanup`");
        }
    }
}
