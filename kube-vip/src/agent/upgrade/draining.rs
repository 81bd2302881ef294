//! The successor's side of an upgrade.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use parking_lot::{Mutex, MutexGuard};
use tracing::{info, warn};

use super::link::{self, Link, Message, STEP_TIMEOUT};
use crate::agent::state::Agent;
use crate::drivers::proxy::{Loads, Proxies, Verdicts};
use crate::status::version;

/// The previous agent, for as long as it has connections.
#[derive(Clone, Default)]
pub(in crate::agent) struct Draining(Arc<Mutex<Option<OldAgent>>>);

#[derive(Default)]
struct OldAgent {
    loads: Loads,
    verdicts: Verdicts,
}

impl Link {
    /// In an upgrade, tells the old agent that this one is ready, and waits until it has released the locks and the
    /// data plane. Returns whether it had eBPF programs.
    pub(in crate::agent) fn await_release(&self) -> Result<bool> {
        let ready = Message::Ready { pid: std::process::id(), version: version::FULL.to_owned() };
        let answer = self.send(&ready).and_then(|()| self.receive(Some(STEP_TIMEOUT)));

        let (message, _) = answer.context("the running agent does not hand over")?;
        match message {
            Message::Proceed { has_programs } => Ok(has_programs),
            _ => Err(link::unexpected()),
        }
    }
}

impl Agent {
    /// In an upgrade, asks the old agent for its VRRP state and listening sockets, and continues with them. If it hands
    /// nothing over, this is an ordinary start.
    pub(in crate::agent) async fn take_over(&mut self, link: &Link) {
        let answer = link.send(&Message::TakeOver).and_then(|()| link.receive(Some(STEP_TIMEOUT)));

        let state = &mut *self.state.lock().await;
        let mut vrrp_states = Vec::new();
        match answer {
            Ok((Message::State { vrrp, proxy, loads }, sockets)) => {
                vrrp_states = vrrp;
                state.drivers.proxies.take_over(proxy, sockets);

                // The old agent goes on serving its open connections, whose counts are `loads`.
                *state.draining.lock() = Some(OldAgent { loads, ..OldAgent::default() });
            }
            Ok(_) => warn!("the previous agent has handed nothing over: {}", link::unexpected()),
            Err(error) => warn!("the previous agent has handed nothing over: {error:#}"),
        }

        if let Some(groups) = self.election.vrrp() {
            groups.resume(&self.configs.active, &vrrp_states);
        }
    }
}

impl Draining {
    /// Starts a thread that tells the old agent to stop accepting connections. Until that agent exits, the thread
    /// receives its counts of open connections, and answers with this agent's health verdicts.
    pub(in crate::agent) fn follow(&self, link: Link) {
        let draining = self.clone();

        // A task would not do: a later upgrade shuts this agent's runtime down while the old agent may still run.
        let thread = std::thread::Builder::new().name("upgrade".into());
        if let Err(error) = thread.spawn(move || draining.answer_reports(&link)) {
            warn!(%error, "failed to follow the previous agent, whose connections end now");

            // Nobody will answer the old agent's reports, so forget its connection counts.
            *self.lock() = None;
        }
    }

    /// Tells the old agent that this one is serving, and answers its reports until it exits. This blocks.
    ///
    /// Each report has the old agent's connection counts. Each answer has this agent's verdicts on the backends'
    /// health.
    fn answer_reports(&self, link: &Link) {
        let _ = link.send(&Message::Serving);
        while let Ok((Message::Loads(loads), _)) = link.receive(None) {
            let verdicts = self.exchange(loads);
            let _ = link.send(&Message::Verdicts(verdicts));
        }

        // The old agent has no connections left to count.
        *self.lock() = None;
        info!("the previous agent has exited");
    }

    pub(in crate::agent) fn is_running(&self) -> bool {
        self.lock().is_some()
    }

    /// The "loads" of this agent's proxies, which are their counts of open and queued connections, plus those that
    /// older agents still serve after an upgrade.
    pub(in crate::agent) fn total_connection_counts(&self, proxies: &Proxies) -> Loads {
        let mut total = proxies.loads();
        if let Some(old_agent) = &*self.lock() {
            for (name, load) in &old_agent.loads {
                total.entry(name.clone()).or_default().add(load);
            }
        }
        total
    }

    pub(in crate::agent) fn set_verdicts(&self, verdicts: Verdicts) {
        if let Some(old_agent) = &mut *self.lock() {
            old_agent.verdicts = verdicts;
        }
    }

    /// Stores the old agent's connection counts, and returns the health verdicts to send back.
    fn exchange(&self, loads: Loads) -> Verdicts {
        let mut guard = self.lock();
        let old_agent = guard.get_or_insert_default();
        old_agent.loads = loads;
        old_agent.verdicts.clone()
    }

    fn lock(&self) -> MutexGuard<'_, Option<OldAgent>> {
        self.0.lock()
    }
}
