//! Graceful shutdown: hands over VIPs, then removes or keeps the data plane.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};

use super::kubernetes::Cluster;
use super::state::{Agent, Phase, State};
use super::takeover::Takeover;
use crate::drivers::peers::Peers;
use crate::sources::links;

/// Time allowed for peers to take over. After that, ownership is left to expire.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// Time allowed for replicating the remaining NAT flows.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Time allowed for in-flight packets after peers have stopped forwarding.
const DRAIN_DELAY: Duration = Duration::from_millis(100);

/// Whether the data plane outlives the agent.
#[derive(Clone, Copy)]
pub(super) enum ShutdownMode {
    /// Remove everything from the host.
    Clear,
    /// Keep the data plane. Ownership expires unless the next agent renews it.
    Keep,
}

impl ShutdownMode {
    fn log(self) {
        match self {
            Self::Clear => info!("shutting down; restoring the host"),
            Self::Keep => info!(
                "shutting down; the data plane stays for the next agent (`kube-vip cleanup` \
                 removes it)"
            ),
        }
    }
}

impl Agent {
    /// Gives up this host's VIPs, and reconciles until the election has none left to hand to a peer, for at most
    /// [`HANDOVER_TIMEOUT`]. Then sends the remaining NAT flows to the peers.
    pub(super) async fn hand_over(&mut self) {
        self.phase = Phase::Leaving;
        let state = Arc::clone(&self.state).lock_owned().await;
        self.set_eligibility(&state, &state.view);
        // Stop excluding the backends that this host's probes have found failing. The peers will forget those results,
        // and the load balancing tables, which may outlive this agent, must agree with theirs.
        state.connections.end_exclusions();
        drop(state);

        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        loop {
            let has_vips_to_hand_over = self.election.summary().can_hand_over;

            // Reconcile at least once, to remove and report VIPs that were just released.
            self.reconcile().await;
            if !has_vips_to_hand_over {
                break;
            }

            let election_change = self.election.changed(self.last_iteration);
            if timeout_at(deadline, election_change).await.is_err() {
                warn!("VIP handover timed out; ownership will end when the lease expires");
                break;
            }
        }
        self.flush_replication().await;
    }

    /// Sends the remaining NAT flows to the peers, and waits at most [`FLUSH_TIMEOUT`] for that.
    pub(super) async fn flush_replication(&self) {
        let peers = self.state.lock().await.drivers.peers.clone();
        if let Some(peers) = peers {
            peers.flush(FLUSH_TIMEOUT).await;
        }
    }

    /// Begins the exit while the data plane still forwards: pauses the flow cache, and lets the announcers steer
    /// routers away from this host. `has_successor` means that another agent will take the data plane over.
    pub(super) async fn prepare_exit(&self, has_successor: bool) {
        let drivers = &mut self.state.lock().await.drivers;
        drivers.dataplane.stop_caching();
        for announcer in &mut drivers.announcers {
            announcer.leave(has_successor);
        }
    }

    /// Hands over the VIPs and stops all components. `mode` says whether the data plane is removed or kept.
    pub(super) async fn shut_down(mut self, mode: ShutdownMode) {
        let has_successor = matches!(mode, ShutdownMode::Keep);
        self.prepare_exit(has_successor).await;
        self.release_vips(mode).await;

        mode.log();
        self.election.stop().await;
        // Wait for any background load of the eBPF programs for IPv6, which would otherwise create pins after the
        // cleanup.
        self.ipv6_upgrade.settle().await;

        let mut state = self.state.lock().await;
        state.drivers.stop_announcing().await;
        match mode {
            ShutdownMode::Clear => {
                // Let peers stop forwarding to this host first, so that no packet is lost.
                if self.sources.has_probe_targets() {
                    self.sources.notifier.leave().await;
                    sleep(DRAIN_DELAY).await;
                }
                state.drivers.close().await;
                self.sysctls.close();
            }
            ShutdownMode::Keep => {
                mark_vips_released(&mut state).await;
                // Leak the state, because dropping its driver would remove unpinned objects and clsact filters.
                std::mem::forget(Arc::clone(&self.state));
            }
        }

        // The last API writes below may take a second, so release everything else first. This stops the probes of
        // peers.
        let health_checks = self.sources.into_checks();
        // This closes the HTTP endpoints, releases the VIP locks, and ends the heartbeat.
        drop((self.http, self.configs, self.heartbeat));

        let leave_cluster = OptionFuture::from(state.cluster.take().map(Cluster::leave));
        let peers = state.drivers.peers.take().and_then(Arc::into_inner);
        let leave_peers = OptionFuture::from(peers.map(Peers::leave));
        tokio::join!(leave_cluster, leave_peers, health_checks.finish());
    }

    /// Hands this host's VIPs over to the peers.
    ///
    /// If the data plane is to be removed, this keeps forwarding until the new owners have announced the VIPs. If the
    /// data plane stays, the election is first told that the agent will be back. The election may then leave those VIPs
    /// here whose move would end connections.
    async fn release_vips(&mut self, mode: ShutdownMode) {
        // `None` means that there is no new owner to wait for.
        let takeover = match mode {
            ShutdownMode::Clear => Takeover::watch(&*self.state.lock().await),
            ShutdownMode::Keep => {
                let state = Arc::clone(&self.state).lock_owned().await;
                // Tell the election which moves would end connections.
                self.set_move_costs(&state);
                self.election.expect_restart(&self.configs.active);
                None
            }
        };
        self.hand_over().await;
        if let Some(takeover) = takeover {
            self.await_takeover(takeover).await;
        }
    }
}

/// Marks this host's VIPs as given up in the data plane, which stays in the kernel. Otherwise its fence would block
/// another load balancer on this host from announcing them, until the fence expires.
///
/// Does nothing if the routes are kept for a graceful restart, or if VIPs never fail over.
async fn mark_vips_released(state: &mut State) {
    let keeps_routes = state.config.awaits_restart();
    if keeps_routes || !state.config.election.fails_over() {
        return;
    }

    match links::snapshot().await {
        Ok(links) => state.drivers.dataplane.vacate(&state.desired.dataplane, &links),
        Err(error) => warn!("failed to list addresses; the fence stays until it expires: {error}"),
    }
}
