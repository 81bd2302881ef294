//! Balances local clients with DNAT when the socket programs are unavailable, as in a container without the host's
//! cgroups. On a VIP's owner the VIP is a local address, so these clients would otherwise hit a closed port.

use std::time::Duration;

use tracing::{info, warn};

use super::balance::{self, BalancerSpec};
use super::rules::{ClockReading, FenceSpec, LeasesByIndex};
use crate::linux::netfilter::expiry;
use crate::linux::netfilter::{Batch, Filter};
use crate::plan::DataPlane;

/// The DNAT rules for local processes and Pods.
pub(crate) struct LocalClientRules {
    /// The table name.
    name: String,
    written: BalancerSpec,
    /// The last write error, remembered to log it only once.
    last_error: Option<String>,
    /// See [`FenceSpec::lifetime`].
    pub(crate) lifetime: Option<Duration>,
}

impl LocalClientRules {
    /// Prepares the nftables rules that balance this host's own connections. Nothing is written until
    /// [`apply`](Self::apply).
    pub(crate) fn new(instance: &str) -> Self {
        Self {
            name: balance::name(instance),
            written: BalancerSpec::default(),
            last_error: None,
            lifetime: None,
        }
    }

    /// Installs the nftables rules that balance this host's own connections if `is_needed`, and removes them otherwise.
    /// A failure is logged once, and the next call retries.
    pub(crate) fn apply(&mut self, desired: &DataPlane, is_needed: bool) {
        let wanted = if is_needed {
            BalancerSpec::for_local_clients(desired)
        } else {
            BalancerSpec::default()
        };
        if wanted == self.written {
            return;
        }

        let batch = self.replacement_batch(&wanted);
        match Filter::open().and_then(|filter| filter.change(batch)) {
            Ok(()) => {
                if wanted.is_empty() != self.written.is_empty() {
                    let state = if wanted.is_empty() { "disabled" } else { "enabled" };
                    info!("nftables load balancing {state} for local clients");
                }
                self.written = wanted;
                self.last_error = None;
            }
            Err(error) => {
                let last_error = Some(error.to_string());
                if self.last_error != last_error {
                    warn!(%error, "failed to write the nftables rules for local clients; their connections are not balanced");
                }
                self.last_error = last_error;
            }
        }
    }

    /// Builds the nftables transaction that replaces the rules for this host's own connections with `wanted`, or
    /// removes them if that is empty.
    fn replacement_batch(&self, wanted: &BalancerSpec) -> Batch {
        let mut batch = Batch::new();
        if wanted.is_empty() {
            balance::remove(&mut batch, &self.name);
            return batch;
        }

        // These rules apply whether or not this host owns a VIP, so they list no VIPs to fence and no leases.
        let no_leases = LeasesByIndex::new();
        let fence = FenceSpec { lifetime: self.lifetime, ..FenceSpec::default() };
        let now = ClockReading::now();
        // Each write uses a new netlink socket, so the tables cannot be reserved for one.
        let is_owned_by_socket = false;
        balance::replace_all(
            &mut batch,
            &self.name,
            wanted,
            &fence,
            &no_leases,
            is_owned_by_socket,
            now,
        );
        batch
    }

    /// Postpones the time at which the nftables rules expire, if they are installed and have a limited lifetime. If
    /// that fails, they are written anew by the next [`apply`](Self::apply).
    pub(crate) fn refresh(&mut self) {
        if self.written.is_empty() || self.lifetime.is_none() {
            return;
        }

        let mut batch = Batch::new();
        for table in balance::tables(&self.name) {
            expiry::refresh(&mut batch, table, self.lifetime);
        }

        if let Err(error) = Filter::open().and_then(|filter| filter.change(batch)) {
            warn!(
                %error,
                "failed to refresh the nftables rules for local clients; rewriting them"
            );
            // Forget what was written, so that `apply` finds a difference.
            self.written = BalancerSpec::default();
        }
    }

    /// Removes the rules.
    pub(crate) fn close(&mut self) {
        let is_needed = false;
        self.apply(&DataPlane::default(), is_needed);
    }
}
