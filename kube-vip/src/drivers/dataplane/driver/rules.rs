//! Installs the driver's nftables rules, and keeps them in place while the agent runs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use kube_vip_common::clock::EXPIRY;

use super::{Driver, DriverError};
use crate::drivers::dataplane::nftables::resets::ResetRules;
use crate::view::View;

/// Together with an address's lifetime, this must stay below [`EXPIRY`].
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

impl Driver {
    /// Installs nftables rules that immediately stop this host from answering ARP and NDP for `vips`, because a killed
    /// agent may have left their addresses configured. `interfaces` maps names to indices.
    ///
    /// Does nothing unless the data plane uses nftables instead of eBPF.
    ///
    /// # Errors
    ///
    /// There are more VIPs than the kernel's table of ownership deadlines (leases) can hold.
    pub fn silence<'v>(
        &mut self,
        interfaces: BTreeMap<String, u32>,
        vips: impl Iterator<Item = &'v IpAddr>,
    ) -> Result<(), DriverError> {
        if let Some(nft) = &mut self.nft {
            nft.install_fence(interfaces, vips)?;
        }
        Ok(())
    }

    /// Gives the nftables rules a limited lifetime, so that they stop applying if the agent dies. The VIP addresses on
    /// the interfaces have a shorter lifetime, and so are gone by then.
    pub(crate) fn expire_rules(&mut self) {
        self.local_client_rules.lifetime = Some(Duration::from_secs(EXPIRY.into()));
        if let Some(nft) = &mut self.nft {
            nft.lifetime = self.local_client_rules.lifetime;
        }
    }

    /// Postpones the expiry of all nftables rules, at most once in [`REFRESH_INTERVAL`]. Call this before adding a VIP
    /// to an interface or extending its lifetime there, so that the rules that guard the address outlast it.
    pub(crate) fn refresh_rules(&mut self) {
        if self.rules_refreshed.is_some_and(|time| time.elapsed() < REFRESH_INTERVAL) {
            return;
        }

        self.rules_refreshed = Some(Instant::now());
        self.local_client_rules.refresh();
        if let Some(backup_fence) = &self.backup_fence {
            backup_fence.refresh();
        }
        if let Some(nft) = &self.nft {
            nft.refresh();
        }
    }

    /// Restores the rules for delivery through netfilter and for resets, if they are missing.
    pub(crate) fn repair_deliveries(&mut self) {
        if let Some(kernel) = &mut self.kernel {
            kernel.map_sync.repair_deliveries();
            if let Some(resets) = &mut self.resets {
                resets.ensure(kernel.limits.ipv6);
            }
        }
    }

    /// Installs nftables rules that reset unknown TCP connections, if there are other hosts and this host's firewall
    /// might drop those segments before the kernel can reset them.
    pub(super) fn install_reset_rules_if_needed(&mut self, view: &View) {
        if self.resets.is_none() && view.drops_input() && !view.config.remote_peers.is_empty() {
            self.resets = ResetRules::open(&view.config.instance);
            // Opening writes nothing. This call restores any missing delivery and reset rules, and so writes these.
            self.repair_deliveries();
        }
    }
}
