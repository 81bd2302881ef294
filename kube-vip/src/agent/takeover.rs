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
use crate::config::Config;
use crate::linux::{PacketSocket, frames};
use crate::view::{Mac, Probe, VipRole, VipRoles};

const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The part of an ARP or neighbour discovery frame that is read.
const ANNOUNCEMENT_LEN: usize = 128;

pub(super) struct Takeover {
    /// Balanced VIPs of this host that have no successor yet.
    pending: BTreeSet<IpAddr>,
    socket: PacketSocket,
    own_macs: BTreeSet<Mac>,
}

impl Takeover {
    /// At shutdown, starts to listen for other hosts' ARP and neighbour advertisements, which show that they have taken
    /// over this host's balanced VIPs.
    ///
    /// Returns `None` if there is nothing to wait for, because no connection could survive the move.
    pub(super) fn watch(state: &State) -> Option<Self> {
        let has_ebpf = state.has_programs();
        if !has_ebpf || !state.config.election.fails_over() {
            return None;
        }

        let pending = vips_to_wait_for(state);
        if pending.is_empty() {
            return None;
        }

        // This socket receives only ARP and neighbour discovery.
        let socket = PacketSocket::open_for_claims()
            .inspect_err(|error| warn!("failed to listen for the next owner: {error}"))
            .ok()?;

        // The next owner announces all VIPs at once, so make room for that many frames. Missing some of them only
        // delays the exit.
        let _ = socket.reserve(pending.len());

        let own_macs = state.view.links.values().map(|link| link.mac).collect();
        Some(Self { pending, socket, own_macs })
    }

    /// Reads the queued frames, and removes from `pending` the VIPs that another host has announced.
    fn read_announcements(&mut self) {
        let mut buffer = [0; ANNOUNCEMENT_LEN];
        let deadline = Instant::now() + POLL_INTERVAL;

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
    /// At shutdown, keeps forwarding until other hosts have taken over all of `takeover`'s pending VIPs, no peer is
    /// left to take one, or [`TIMEOUT`] has passed.
    pub(super) async fn await_takeover(&mut self, mut takeover: Takeover) {
        let deadline = Instant::now() + TIMEOUT;

        while self.sources.probes.borrow().values().any(has_live_agent) {
            // Show the liveness checks that the main loop is not stuck.
            self.record_heartbeat();

            // A new owner shows itself by an announcement on the link or, for a routed VIP, through the election.
            takeover.read_announcements();
            if self.configs.active.routing.is_some() {
                let roles = self.election.standings(&self.configs.active);
                takeover.pending.retain(|vip| !has_route_moved(&self.configs.active, &roles, vip));
            }

            let Some(vip) = takeover.pending.first() else { return };
            if Instant::now() >= deadline {
                warn!(%vip, "no successor within {TIMEOUT:?}; open connections may be reset");
                return;
            }

            // Wait briefly for any change of the election since the main loop's last iteration.
            let has_election_changed =
                timeout(POLL_INTERVAL, self.election.changed(self.last_iteration)).await.is_ok();
            if has_election_changed {
                self.reconcile().await;
            }
        }
    }
}

/// The VIPs that another host must take over before this agent removes its eBPF programs at shutdown. These are the
/// ones that it owns and balances, whose connections its kernel would otherwise reset.
fn vips_to_wait_for(state: &State) -> BTreeSet<IpAddr> {
    let mut vips = BTreeSet::new();
    for (vip, ..) in state.desired.dataplane.frontends.keys() {
        let is_owned = matches!(state.view.standings.get(vip), Some(VipRole::Owner { .. }));

        // Frames for a virtual MAC are ignored once its macvlan is gone, so they reset nothing.
        if is_owned && state.config.vips.macvlan(vip).is_none() {
            vips.insert(*vip);
        }
    }
    vips
}

/// Whether a peer's answer to a probe shows a running agent. The reply's `age` is the time since that agent last ran,
/// in seconds.
fn has_live_agent(probe: &Probe) -> bool {
    matches!(probe, Probe::Answered(reply) if reply.age < AGENT_TIMEOUT_SECONDS)
}

/// Whether the election has given the routed VIP `address` to another host. Such a VIP is not announced on the link, so
/// only the election tells of its new owner.
fn has_route_moved(config: &Config, roles: &VipRoles, address: &IpAddr) -> bool {
    // Skip the VIPs that are announced on a link. For one that is no longer configured, the roles decide.
    if config.vips.get(address).is_some_and(|vip| !vip.is_routed()) {
        return false;
    }

    let Some(VipRole::Follower { owner: Some(owner) }) = roles.get(address) else { return false };
    // A follower may itself be named as the owner, while it waits for its grant.
    owner.as_str() != config.local_peer.id
}
