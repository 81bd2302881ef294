//! Connects the WireGuard driver to the fence.

use tokio::task::block_in_place;
use tracing::warn;

use super::kernel::describe;
use super::{Drivers, Outcome, Transition};
use crate::drivers::dataplane::Fence;
use crate::sources::links;

/// Devices removed per turn, since each waits for RCU. Their link events start the next turn.
const MAX_REMOVALS: usize = 16;

impl Drivers {
    /// Fences and connects tunnels, after the data plane has switched. Outdated ones have been disconnected.
    pub(super) async fn connect_tunnels(
        &mut self,
        transition: &Transition<'_>,
        outcome: &mut Outcome,
    ) {
        let Transition { config, to, is_audit, .. } = *transition;
        let fence = self.dataplane.fence();
        if config.wireguard.is_some()
            && let Err(error) =
                block_in_place(|| fence.fence_tunnels(&config.instance, &to.wireguard.ports))
        {
            outcome.failures.push(format!("failed to fence WireGuard tunnels: {error}"));
        }
        self.tunnels.connect(&to.wireguard, is_audit, |vip| fence.is_tunnel_open(vip)).await;
        outcome.failures.extend(self.tunnels.errors().map(|(_, error)| error.clone()));
        let stale = to.wireguard.stale.iter().take(MAX_REMOVALS);
        outcome.failures.extend(self.tunnels.retire(stale).await.err().map(describe));
    }

    /// Removes the tunnels, and only then their fence.
    pub(super) async fn close_tunnels(&mut self, fence: &Fence) {
        let close = async {
            self.tunnels.clear(&links::snapshot().await?).await?;
            anyhow::Ok(fence.close_tunnels()?)
        };
        if let Err(error) = close.await {
            warn!("failed to remove WireGuard tunnels: {error:#}");
        }
    }
}
