//! Decides which backup backends are in use.

use std::net::SocketAddr;

use crate::config::BalancerOptions;

/// Of the `available` backends, the backups that get no connections because an earlier backend does.
pub(super) fn on_standby(
    options: &BalancerOptions,
    available: impl Iterator<Item = SocketAddr>,
) -> Vec<SocketAddr> {
    if options.backends.is_empty() {
        return Vec::new();
    }

    let mut backends = Vec::from_iter(available);
    let active_tier = backends.iter().map(|backend| tier(options, backend)).min().flatten();
    backends.retain(|backend| tier(options, backend) > active_tier);
    backends
}

/// Lower tiers are used first. Regular backends have `None`, the lowest.
fn tier(options: &BalancerOptions, backend: &SocketAddr) -> Option<usize> {
    let rank = options.backup_rank(backend)?;
    Some(if options.uses_all_backups { 0 } else { rank })
}
