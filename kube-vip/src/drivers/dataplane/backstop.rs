//! Fences the owned VIPs with nftables too, where eBPF programs cannot be pinned. A killed agent takes its programs
//! with it, and the kernel would answer for the addresses until they expire.

use std::time::Duration;

use kube_vip_common::clock::EXPIRY;
use tracing::warn;

use super::fence::Fence;
use super::nftables::{FenceSpec, NftFence};
use crate::plan::DataPlane;

const WARNING: &str = "without bpffs or nftables, a killed agent's host answers for its VIPs for 15 s; mount /sys/fs/bpf";

pub(super) struct Backstop {
    rules: NftFence,
    has_warned: bool,
}

impl Backstop {
    pub(super) fn open(instance: &str, fence: &Fence) -> Option<Self> {
        let rules =
            NftFence::open(instance).inspect_err(|error| warn!(%error, "{WARNING}")).ok()?;
        fence.set_backstop(rules.clone());
        Some(Self { rules, has_warned: false })
    }

    pub(super) fn apply(&mut self, desired: &DataPlane, fence: &Fence) {
        let interfaces = desired.uplinks.iter().map(|(name, uplink)| (name.clone(), uplink.index));
        let spec = FenceSpec {
            interfaces: interfaces.collect(),
            vips: fence.granted(),
            lifetime: Some(Duration::from_secs(EXPIRY.into())),
            tunnels: false,
        };

        if let Err(error) = self.rules.set_vips(spec)
            && !self.has_warned
        {
            self.has_warned = true;
            warn!(%error, "{WARNING}");
        }
    }

    /// Restarts the rules' lifetime.
    pub(super) fn refresh(&self) {
        self.rules.flush();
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
