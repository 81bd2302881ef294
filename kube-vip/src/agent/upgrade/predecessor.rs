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
    services: Services,
    heartbeat: watch::Sender<Instant>,
    /// `None` unless the eBPF programs outlive an agent.
    upkeep: Option<Upkeep>,
}

/// What goes on working until a successor has taken it over.
struct Services {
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
    /// Stops everything but VRRP and the proxy.
    pub(in crate::agent) async fn retire(
        mut self,
        upgrade: Upgrade,
        clock: SharedWriter,
    ) -> Predecessor {
        info!(pid = upgrade.successor.pid, version = upgrade.successor.version, "handing over");
        let has_successor = true;
        self.prepare_exit(has_successor).await;

        // Only VRRP can continue in another process. A quorum moves the VIPs, as for a restart.
        let election = if self.election.vrrp().is_some() {
            self.flush_replication().await;
            Some(self.election)
        } else {
            self.hand_over().await;
            self.election.stop().await;
            None
        };
        self.ipv6_upgrade.settle().await;

        let state = &mut *self.state.lock().await;
        state.drivers.stop_announcing().await;
        let has_programs = state.has_programs();
        let dataplane = std::mem::replace(&mut state.drivers.dataplane, Driver::idle());
        let fence = dataplane.fence();

        let mut upkeep = None;
        if dataplane.is_pinned() {
            let idle = Addresses::new(&state.config.instance);
            let addresses = std::mem::replace(&mut state.drivers.addresses, idle);
            upkeep = Some(Upkeep { clock, addresses, held: state.desired.addresses.clone() });
        } else if state.config.election.fails_over() {
            // The successor replaces this fence.
            stop_answering(&fence);
        }
        dataplane.release();

        let proxies = std::mem::take(&mut state.drivers.proxies);
        let draining = state.draining.clone();
        let services = Services { election, fence, has_programs, proxies, draining };
        Predecessor { upgrade, services, heartbeat: self.heartbeat, upkeep }
    }
}

impl Predecessor {
    /// Hands over, and returns after the last connection. Blocks its thread, so it must not run as a task.
    pub(crate) async fn run(self) -> Result<()> {
        let Self { upgrade: Upgrade { successor, responder }, mut services, heartbeat, upkeep } =
            self;

        let mut tasks = JoinSet::new();
        tasks.spawn(exit_on_signal(Signals::listen()?));
        let upkeep = upkeep.map(|upkeep| tokio::spawn(upkeep.run(heartbeat.subscribe())));
        tasks.spawn(beat(heartbeat));

        let (successor, response) = match services.hand_over(&successor, upkeep.as_ref()).await {
            Ok(()) => {
                let pid = successor.pid;
                let version = successor.version.clone();
                (successor, HostResponse::Upgraded { pid, version })
            }
            Err(error) => {
                let reason = describe_failure(&error);
                error!("{reason}");
                let old_version = services.fall_back(successor, upkeep.as_ref()).await?;
                (old_version, HostResponse::Failed(reason))
            }
        };

        if let Err(error) = systemd::set_main_process(successor.pid) {
            warn!(%error, "failed to notify systemd, which will restart the unit when this process exits");
        }
        services.proxies.stop_accepting();
        responder.send(&response).await;

        // Notify commands may still be running.
        let election = services.election.take().map(|election| tokio::spawn(election.stop()));
        services.drain(&successor).await;
        if let Some(election) = election {
            let _ = election.await;
        }
        Ok(())
    }
}

impl Services {
    /// Lets the successor start, passes it the listeners and the VRRP state, and waits until it serves.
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

        let (proxy, sockets) = self.proxies.hand_over().context("failed to share the listeners")?;
        let loads = self.draining.loads_with(&self.proxies);
        if let Some(upkeep) = upkeep {
            upkeep.abort();
        }

        let mut vrrp = Vec::new();
        if let Some(groups) = self.election.as_mut().and_then(|election| election.vrrp()) {
            vrrp = groups.suspend().await;
        }
        link.send_with(&Message::State { vrrp, proxy, loads }, &sockets)?;

        match link.receive(Some(STEP_TIMEOUT))?.0 {
            Message::Serving => Ok(()),
            _ => Err(link::unexpected()),
        }
    }

    /// Replaces a failed successor with this process's own program.
    async fn fall_back(
        &mut self,
        failed: Successor,
        upkeep: Option<&JoinHandle<()>>,
    ) -> Result<Successor> {
        self.take_back(failed);

        // A slower data plane is better than no agent.
        self.has_programs = false;
        let error = match Successor::start(Path::new(OWN_PROGRAM)) {
            Ok(successor) => {
                let Err(error) = self.hand_over(&successor, upkeep).await else {
                    return Ok(successor);
                };
                self.take_back(successor);
                error
            }
            Err(error) => error,
        };

        if let Some(election) = self.election.take() {
            election.stop().await;
        }
        Err(error.context("the old version failed to start again too"))
    }

    fn take_back(&mut self, failed: Successor) {
        failed.end();

        if let Some(groups) = self.election.as_mut().and_then(|election| election.vrrp()) {
            // The failed agent may have given the leases to other VIPs, or resigned.
            stop_answering(&self.fence);
            groups.end_suspension();
        }
    }

    /// Exchanges loads and verdicts with the successor until the last connection has ended. Also returns if the
    /// successor exits: stopping the agent ends all its connections.
    async fn drain(&self, successor: &Successor) {
        info!(
            pid = successor.pid,
            "the successor is serving; this process exits after its last connection"
        );
        memory::return_freed();

        while self.proxies.has_connections() || self.draining.is_running() {
            let report = Message::Loads(self.draining.loads_with(&self.proxies));
            let answer = successor.link.send(&report).and_then(|()| successor.link.receive(None));
            let Ok((Message::Verdicts(verdicts), _)) = answer else { break };

            self.proxies.follow(&verdicts);
            self.draining.set_verdicts(verdicts);
            sleep(REPORT_INTERVAL).await;
        }
    }
}

impl Upkeep {
    async fn run(mut self, heartbeat: watch::Receiver<Instant>) {
        let refresh = async {
            loop {
                for error in self.addresses.refresh(&self.held).await {
                    warn!("{error}");
                }
                sleep(HEARTBEAT_INTERVAL).await;
            }
        };
        tokio::join!(clock::advance(self.clock, heartbeat, Arc::default()), refresh);
    }
}

fn stop_answering(fence: &Fence) {
    if let Err(error) = fence.give_up_all() {
        warn!(%error, "failed to end the VIP leases");
    }
}

/// VRRP resigns without a heartbeat.
async fn beat(heartbeat: watch::Sender<Instant>) {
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
