//! Decides which backup backends are in use.

use std::net::SocketAddr;

use crate::config::BalancerOptions;

/// Returns those of the `available` backends that are backups and get no connections, because a backend of a preferred
/// tier is available.
pub(super) fn on_standby(
    options: &BalancerOptions,
    available: impl Iterator<Item = SocketAddr>,
) -> Vec<SocketAddr> {
    // Backups are marked in the options of individual backends. Without such options there are none.
    if options.backends.is_empty() {
        return Vec::new();
    }

    let mut backends = Vec::from_iter(available);
    let tiers = backends.iter().map(|backend| tier(options, backend));
    let Some(active_tier) = tiers.min() else { return Vec::new() };
    backends.retain(|backend| tier(options, backend) > active_tier);
    backends
}

/// The order in which backends are used, lowest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Tier {
    Regular,
    Backup(usize),
}

/// A backend's place in the order of preference: regular backends come first, then the backups by rank. With
/// `uses_all_backups`, all backups share one tier.
fn tier(options: &BalancerOptions, backend: &SocketAddr) -> Tier {
    match options.backup_rank(backend) {
        None => Tier::Regular,
        Some(_) if options.uses_all_backups => Tier::Backup(0),
        Some(rank) => Tier::Backup(rank),
    }
}
