//! What is left of an agent that is being replaced.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kube_vip_base::CowSet;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

use super::link::{self, Message, STEP_TIMEOUT};
use super::{Draining, Successor, Upgrade, describe_failure};
use crate::agent::clock::{self, SharedWriter};
use crate::agent::signals::Signals;
use crate::agent::state::Agent;
use crate::drivers::addresses::Addresses;
use crate::drivers::dataplane::{Driver, Fence};
use crate::drivers::proxy::{Proxies, flush_access_log};
use crate::election::Election;
use crate::linux::{memory, systemd};
use crate::plan::HeldAddress;
use crate::status::host::HostResponse;

/// Still the old program after a package has replaced its file.
const OWN_PROGRAM: &str = "/proc/self/exe";

const REPORT_INTERVAL: Duration = Duration::from_millis(100);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Its parts need nothing from the agent's runtime, which must be shut down to free all other sockets.
pub(crate) struct Predecessor {
    upgrade: Upgrade,
    live_parts: LiveParts,
    heartbeat: watch::Sender<Instant>,
    /// `None` unless the eBPF programs outlive an agent.
    upkeep: Option<Upkeep>,
}

/// What goes on working until a successor has taken it over.
struct LiveParts {
    /// `None` except under VRRP.
    election: Option<Box<dyn Election>>,
    fence: Fence,
    has_programs: bool,
    proxies: Proxies,
    draining: Draining,
}

/// Keeps the data plane from expiring while the successor loads its programs.
struct Upkeep {
    clock: SharedWriter,
    addresses: Addresses,
    held: CowSet<HeldAddress>,
}

impl Agent {
    /// Begins an upgrade in the old agent: releases the data plane, and stops everything but VRRP and the user-space
    /// proxies. Returns what must keep running until the new agent has taken over.
    pub(in crate::agent) async fn retire(
        mut self,
        upgrade: Upgrade,
        clock: SharedWriter,
    ) -> Predecessor {
        info!(pid = upgrade.successor.pid, version = upgrade.successor.version, "handing over");
        let has_successor = true;
        self.prepare_exit(has_successor).await;

        // Only VRRP can continue in the new process. With any other election, `hand_over` moves the VIPs to other
        // hosts.
        let election = if self.election.vrrp().is_some() {
            self.flush_replication().await;
            Some(self.election)
        } else {
            self.hand_over().await;
            self.election.stop().await;
            None
        };

        // Wait for any background load of the eBPF programs for IPv6, before the data plane is released.
        self.ipv6_upgrade.settle().await;

        let state = &mut *self.state.lock().await;
        state.drivers.stop_announcing().await;
        let has_programs = state.has_programs();
        let dataplane = std::mem::replace(&mut state.drivers.dataplane, Driver::idle());
        let fence = dataplane.fence();

        // Pinned eBPF programs keep running, so their clock and the addresses must be refreshed until the new agent
        // does it.
        let mut upkeep = None;
        if dataplane.is_pinned() {
            let placeholder = Addresses::new(&state.config.instance);
            let addresses = std::mem::replace(&mut state.drivers.addresses, placeholder);
            upkeep = Some(Upkeep { clock, addresses, held: state.desired.addresses.clone() });
        } else if state.config.election.fails_over() {
            // Without pinned programs, the new agent sets up its own fence. End the old agent's leases, so that this
            // host stops answering ARP and NDP for the VIPs.
            stop_answering(&fence);
        }
        dataplane.release();

        let proxies = std::mem::take(&mut state.drivers.proxies);
        let draining = state.draining.clone();
        let live_parts = LiveParts { election, fence, has_programs, proxies, draining };
        Predecessor { upgrade, live_parts, heartbeat: self.heartbeat, upkeep }
    }
}

impl Predecessor {
    /// Finishes an upgrade in the old agent: hands over to the new process, and returns once the last proxied
    /// connection has ended. If the new version fails, the old version is started again in its place.
    ///
    /// This blocks its thread, so it must not run as a task.
    pub(crate) async fn run(self) -> Result<()> {
        // `live_parts` are VRRP and the proxies, which keep serving until the new agent has taken over.
        let Self { upgrade: Upgrade { successor, responder }, mut live_parts, heartbeat, upkeep } =
            self;

        // The main loop has ended, so tasks take over its duties. `send_heartbeats` keeps VRRP from resigning. `upkeep`
        // keeps the pinned data plane from expiring. It is spawned outside `tasks`, so that it can be aborted alone.
        let mut tasks = JoinSet::new();
        tasks.spawn(exit_on_signal(Signals::listen()?));
        let upkeep = upkeep.map(|upkeep| tokio::spawn(upkeep.run(heartbeat.subscribe())));
        tasks.spawn(send_heartbeats(heartbeat));

        // The agent that takes over is the new version or, if that fails, a fresh process of the old one.
        let (new_agent, response) =
            live_parts.hand_over_or_fall_back(successor, upkeep.as_ref()).await?;
        if let Err(error) = systemd::set_main_process(new_agent.pid) {
            warn!(%error, "failed to notify systemd, which will restart the unit when this process exits");
        }
        live_parts.proxies.stop_accepting();
        responder.send(&response).await;

        // VRRP's notify commands may still be running, so the election stops in the background while connections drain.
        let election = live_parts.election.take().map(|election| tokio::spawn(election.stop()));
        live_parts.drain(&new_agent).await;
        if let Some(election) = election {
            let _ = election.await;
        }
        Ok(())
    }
}

impl LiveParts {
    /// Hands over to the new agent or, if that fails, to another process of the old version. Returns the agent that has
    /// taken over, and the response for the `kube-vip upgrade` command.
    ///
    /// `upkeep` is the task that keeps the data plane alive until the takeover.
    async fn hand_over_or_fall_back(
        &mut self,
        successor: Successor,
        upkeep: Option<&JoinHandle<()>>,
    ) -> Result<(Successor, HostResponse)> {
        match self.hand_over(&successor, upkeep).await {
            Ok(()) => {
                let version = successor.version.clone();
                let response = HostResponse::Upgraded { pid: successor.pid, version };
                Ok((successor, response))
            }
            Err(error) => {
                let reason = describe_failure(&error);
                error!("{reason}");
                let fallback_agent = self.fall_back(successor, upkeep).await?;
                Ok((fallback_agent, HostResponse::Failed(reason)))
            }
        }
    }

    /// Lets the new agent start, passes it the listening sockets, the counts of open connections and the VRRP state,
    /// and waits until it serves.
    ///
    /// `upkeep` is the task that keeps the data plane alive meanwhile. It is stopped once the new agent takes over.
    async fn hand_over(
        &mut self,
        successor: &Successor,
        upkeep: Option<&JoinHandle<()>>,
    ) -> Result<()> {
        let link = &successor.link;
        link.send(&Message::Proceed { has_programs: self.has_programs })?;
        let (Message::TakeOver, _) = link.receive(Some(STEP_TIMEOUT))? else {
            return Err(link::unexpected());
        };

        let (proxy_state, sockets) =
            self.proxies.hand_over().context("failed to share the listeners")?;
        let loads = self.draining.total_connection_counts(&self.proxies);
        if let Some(upkeep) = upkeep {
            upkeep.abort();
        }

        let mut vrrp = Vec::new();
        if let Some(groups) = self.election.as_mut().and_then(|election| election.vrrp()) {
            vrrp = groups.suspend().await;
        }
        link.send_with(&Message::State { vrrp, proxy: proxy_state, loads }, &sockets)?;

        let (answer, _) = link.receive(Some(STEP_TIMEOUT))?;
        match answer {
            Message::Serving => Ok(()),
            _ => Err(link::unexpected()),
        }
    }

    /// Recovers from a failed upgrade: ends the `failed` process, starts this process's own, older executable in its
    /// place, and hands over to that. If this fails too, the election is stopped and the error returned.
    ///
    /// `upkeep` is the task that keeps the data plane alive until the takeover.
    async fn fall_back(
        &mut self,
        failed: Successor,
        upkeep: Option<&JoinHandle<()>>,
    ) -> Result<Successor> {
        self.abandon_successor(failed);

        // This flag makes the next process fail if it cannot load eBPF programs. Clear it, because a slower data plane
        // is better than no agent.
        self.has_programs = false;
        let restarted = self.hand_over_to_own_executable(upkeep).await;

        if restarted.is_err()
            && let Some(election) = self.election.take()
        {
            election.stop().await;
        }
        restarted.context("the old version failed to start again too")
    }

    /// Starts this process's own executable again, and hands over to the new process. Ends that process if the handover
    /// fails.
    ///
    /// This is the fallback after a failed upgrade: this process has already shut most of itself down, and cannot
    /// become a full agent again. `upkeep` is the task that keeps the data plane alive until the takeover.
    async fn hand_over_to_own_executable(
        &mut self,
        upkeep: Option<&JoinHandle<()>>,
    ) -> Result<Successor> {
        let successor = Successor::start(Path::new(OWN_PROGRAM))?;
        if let Err(error) = self.hand_over(&successor, upkeep).await {
            self.abandon_successor(successor);
            return Err(error);
        }
        Ok(successor)
    }

    /// Ends a new agent that has failed to take over, and resumes speaking VRRP in its place.
    fn abandon_successor(&mut self, failed: Successor) {
        failed.end();

        if let Some(groups) = self.election.as_mut().and_then(|election| election.vrrp()) {
            // The failed agent may have resigned, or reused the kernel's lease slots for other VIPs, so no lease can be
            // trusted.
            stop_answering(&self.fence);
            groups.end_suspension();
        }
    }

    /// Keeps serving proxied connections until the last one has ended, both here and in any still older agent from an
    /// earlier upgrade (`self.draining`). Meanwhile it reports their number to the new agent, and adopts that agent's
    /// health verdicts.
    ///
    /// Also returns if the new agent exits: stopping the agent ends all its connections.
    async fn drain(&self, successor: &Successor) {
        info!(
            pid = successor.pid,
            "the successor is serving; this process exits after its last connection"
        );
        memory::return_freed();

        while self.proxies.has_connections() || self.draining.is_running() {
            let report = Message::Loads(self.draining.total_connection_counts(&self.proxies));
            let answer = successor.link.send(&report).and_then(|()| successor.link.receive(None));
            let Ok((Message::Verdicts(verdicts), _)) = answer else { break };

            self.proxies.follow(&verdicts);
            self.draining.set_verdicts(verdicts);
            sleep(REPORT_INTERVAL).await;
        }
    }
}

impl Upkeep {
    /// Keeps the pinned data plane alive during an upgrade, by advancing the eBPF programs' clock and renewing the
    /// lifetimes of the assigned VIPs. Never returns.
    async fn run(mut self, heartbeat: watch::Receiver<Instant>) {
        let refresh = async {
            loop {
                for error in self.addresses.refresh(&self.held).await {
                    warn!("{error}");
                }
                sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        // No main loop is left to react to a stalled clock.
        let unused_stall_signal = Arc::default();
        tokio::join!(clock::advance(self.clock, heartbeat, unused_stall_signal), refresh);
    }
}

/// Ends all VIP leases in the kernel, so that it stops answering ARP and neighbour discovery for them.
fn stop_answering(fence: &Fence) {
    if let Err(error) = fence.give_up_all() {
        warn!(%error, "failed to end the VIP leases");
    }
}

/// Stands in for the heartbeat of the main loop, which has ended. Without it, VRRP would resign. Never returns.
async fn send_heartbeats(heartbeat: watch::Sender<Instant>) {
    loop {
        heartbeat.send_replace(Instant::now());
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

async fn exit_on_signal(mut signals: Signals) {
    signals.end().await;
    flush_access_log();
    std::process::exit(0);
}
