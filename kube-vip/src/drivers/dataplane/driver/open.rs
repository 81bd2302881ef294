//! Creates a driver that uses eBPF, or falls back to nftables.

use tracing::{debug, warn};

use super::Driver;
use crate::config::Limits;
use crate::drivers::dataplane::ebpf::attach::chain;
use crate::drivers::dataplane::ebpf::cgroup::Sockets;
use crate::drivers::dataplane::ebpf::interfaces::Interfaces;
use crate::drivers::dataplane::ebpf::kernel::{Kernel, clear as remove_filters_and_pins};
use crate::drivers::dataplane::ebpf::object::Hook;
use crate::drivers::dataplane::ebpf::preload::PreloadedPrograms;
use crate::drivers::dataplane::ebpf::{hidden_pins, remedy};
use crate::drivers::dataplane::fence::Fence;
use crate::drivers::dataplane::nftables::LocalClientRules;
use crate::drivers::dataplane::nftables::delivery::DeliveryTables;
use crate::drivers::dataplane::nftables::driver::NftDataPlane;

impl Driver {
    /// Creates a no-op driver without kernel state.
    pub(crate) fn idle() -> Self {
        Self {
            kernel: None,
            unavailable: None,
            nft: None,
            instance_to_clean_up: None,
            backup_fence: None,
            fence: Fence::none(),
            interfaces: Interfaces::default(),
            sockets: Sockets::default(),
            local_client_rules: LocalClientRules::new(""),
            resets: None,
            rules_refreshed: None,
            nat_ports: None,
        }
    }

    /// Loads the eBPF programs, or takes over those of a previous agent of this instance. On failure, logs the reason
    /// and falls back to nftables.
    pub fn open(instance: &str, limits: &Limits, preloaded: Option<PreloadedPrograms>) -> Self {
        Self::open_for(Hook::Tc, instance, limits, preloaded)
    }

    /// Creates a driver that uses eBPF, or nftables if that fails. `hook` (XDP or TC) is where the uplinks are expected
    /// to run the balancer.
    pub fn open_for(
        hook: Hook,
        instance: &str,
        limits: &Limits,
        preloaded: Option<PreloadedPrograms>,
    ) -> Self {
        Self::with_ebpf(hook, instance, limits, preloaded)
            .unwrap_or_else(|reason| Self::without_ebpf(instance, reason))
    }

    /// Creates a driver that uses eBPF, by loading the programs or taking over those of a previous agent. The error
    /// tells the operator why eBPF is unavailable.
    pub(crate) fn with_ebpf(
        hook: Hook,
        instance: &str,
        limits: &Limits,
        preloaded: Option<PreloadedPrograms>,
    ) -> Result<Self, String> {
        let opened = Kernel::open(instance, limits, hook, preloaded).and_then(|kernel| {
            let fence = kernel.object.maps.fence()?;
            Ok((kernel, fence))
        });
        let (kernel, fence) = opened.map_err(|error| {
            debug!("{}", chain(&error));
            remedy::explain(&error)
        })?;

        // Record which bpffs has the pins, so that a later agent notices if another mount hides them.
        if kernel.pins.is_some() {
            hidden_pins::write_record(instance);
        }
        Ok(Self {
            kernel: Some(kernel),
            instance_to_clean_up: Some(instance.to_owned()),
            fence,
            local_client_rules: LocalClientRules::new(instance),
            ..Self::idle()
        })
    }

    /// Creates a driver that uses nftables, because eBPF is unavailable for `reason`, and warns about that.
    pub(crate) fn without_ebpf(instance: &str, reason: String) -> Self {
        remove_ebpf_leftovers(instance);

        let nft = NftDataPlane::open(instance);
        warn_about_fallback(&reason, &nft);

        let fence = nft.fence();
        Self {
            unavailable: Some(reason),
            nft: Some(nft),
            fence,
            local_client_rules: LocalClientRules::new(instance),
            ..Self::idle()
        }
    }
}

/// Removes the eBPF programs of a previous agent, and the nftables rules that passed their packets to local Pods.
fn remove_ebpf_leftovers(instance: &str) {
    remove_filters_and_pins(instance);
    // The delivery tables hold those nftables rules.
    if let Err(error) = DeliveryTables::new(instance).remove() {
        debug!(%error, "failed to remove a previous agent's rules for delivery");
    }
}

/// Logs that eBPF is unavailable for `reason`, whether nftables balances in its place, and how to enable eBPF if a
/// remedy is known.
fn warn_about_fallback(reason: &str, nft: &NftDataPlane) {
    let balancing = match nft.balancer_error() {
        None => "nftables balances with NAT".to_owned(),
        Some(error) => format!("load balancing is disabled ({error})"),
    };
    warn!("eBPF is unavailable: {reason}; the kernel answers for the VIPs, {balancing}");

    if let Some(remedy) = remedy::find() {
        warn!("to enable eBPF, {remedy}");
    }
}
