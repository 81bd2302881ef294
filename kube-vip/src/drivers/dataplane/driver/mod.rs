//! Applies the desired state to the eBPF data plane, or to the nftables fallback.

mod apply;
mod handles;
mod open;
mod reload;
mod rules;
mod shutdown;
mod status;

use std::time::Instant;

use super::backstop::BackupFence;
use super::ebpf::cgroup::Sockets;
use super::ebpf::interfaces::Interfaces;
use super::ebpf::kernel::Kernel;
use super::ebpf::sync::SyncError;
use super::fence::{Fence, FenceError};
use super::nftables::LocalClientRules;
use super::nftables::driver::NftDataPlane;
use super::nftables::resets::ResetRules;
use super::sysctl::reserved_ports::PortReservation;

pub(crate) use self::status::Balancer;

/// The data plane of one instance on this host.
pub struct Driver {
    kernel: Option<Kernel>,
    /// Why eBPF is unavailable.
    pub unavailable: Option<String>,
    /// The fallback when eBPF is unavailable.
    nft: Option<NftDataPlane>,
    /// The instance name, until a previous agent's nftables rules have been removed.
    instance_to_clean_up: Option<String>,
    fence: Fence,
    backup_fence: Option<BackupFence>,
    interfaces: Interfaces,
    sockets: Sockets,
    local_client_rules: LocalClientRules,
    /// `None` until the host's firewall needs them.
    resets: Option<ResetRules>,
    rules_refreshed: Option<Instant>,
    /// `None` except on a plain host.
    nat_ports: Option<PortReservation>,
}

/// A failure to update the data plane.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    /// A map could not be written.
    #[error(transparent)]
    Sync(#[from] SyncError),
    /// A lease could not be written.
    #[error(transparent)]
    Fence(#[from] FenceError),
}
