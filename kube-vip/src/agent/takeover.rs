//! Waits for successors before the data plane is removed.
//!
//! Clients send to this host until the next owner announces itself. Without the eBPF programs, the kernel would reset
//! their connections to backends on other hosts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_common::clock::AGENT_TIMEOUT_SECONDS;
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::state::{Agent, State};
use crate::linux::{PacketSocket, frames};
use crate::view::{Mac, Probe, VipRole};

const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Takeover {
    /// Balanced VIPs of this host that have no successor yet.
    pending: BTreeSet<IpAddr>,
    socket: PacketSocket,
    own_macs: BTreeSet<Mac>,
}

impl Takeover {
    /// Starts to listen for announcements. Returns `None` if no connection could outlive this host's ownership.
    pub(super) fn watch(state: &State) -> Option<Self> {
        if state.drivers.dataplane.unavailable.is_some() || !state.config.election.fails_over() {
            return None;
        }
        let is_owned =
            |vip: &IpAddr| matches!(state.view.standings.get(vip), Some(VipRole::Owner { .. }));
        let balanced = state.desired.dataplane.frontends.keys().map(|port| port.0);
        // Frames for a virtual MAC are ignored once its macvlan is gone, so they reset nothing.
        let has_hosts_mac = |vip: &IpAddr| state.config.vips.macvlan(vip).is_none();
        let pending: BTreeSet<IpAddr> = balanced.filter(is_owned).filter(has_hosts_mac).collect();
        if pending.is_empty() {
            return None;
        }
        let socket = PacketSocket::open_for_claims()
            .inspect_err(|error| warn!("failed to listen for the next owner: {error}"))
            .ok()?;
        // The next owner announces all VIPs at once. Missing some only delays the exit.
        let _ = socket.reserve(pending.len());
        let own_macs = state.view.links.values().map(|link| link.mac).collect();
        Some(Self { pending, socket, own_macs })
    }

    fn read_announcements(&mut self) {
        let (mut buffer, deadline) = ([0; 128], Instant::now() + POLL_INTERVAL);
        while Instant::now() < deadline
            && let Ok(Some(frame)) = self.socket.receive(&mut buffer, Duration::ZERO)
        {
            if let Some((vip, mac)) = frames::claim(frame)
                && !self.own_macs.contains(&mac)
            {
                self.pending.remove(&vip);
            }
        }
    }
}

impl Agent {
    /// Keeps forwarding until every VIP has moved, no peer is left to take one, or [`TIMEOUT`] has passed.
    pub(super) async fn await_takeover(&mut self, mut takeover: Takeover) {
        let deadline = Instant::now() + TIMEOUT;
        let is_alive =
            |probe: &Probe| matches!(probe, Probe::Answered(it) if it.age < AGENT_TIMEOUT_SECONDS);
        while self.sources.probes.borrow().values().any(is_alive) {
            self.record_heartbeat();
            takeover.read_announcements();
            // Routes are not announced on the link.
            if self.written.routing.is_some() {
                let roles = self.election.standings(&self.written);
                let local = self.written.local_peer.id.as_str();
                takeover.pending.retain(|vip| {
                    self.written.vips.get(vip).is_some_and(|it| !it.is_routed())
                        || !matches!(roles.get(vip), Some(VipRole::Follower { owner: Some(it) }) if it.as_str() != local)
                });
            }
            let Some(vip) = takeover.pending.first() else { return };
            if Instant::now() >= deadline {
                warn!(%vip, "no successor within {TIMEOUT:?}; open connections may be reset");
                return;
            }
            if timeout(POLL_INTERVAL, self.election.changed(self.last_turn)).await.is_ok() {
                self.reconcile().await;
            }
        }
    }
}
