//! The end of an agent: what it owns goes to others, and the host is left as it was found, or with its data plane.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};

use super::kubernetes::Cluster;
use super::state::{Agent, Phase, State};
use super::takeover::Takeover;
use crate::config::Routing;
use crate::peers::Peers;
use crate::source::links;

/// What this host owns is taken over within this time, or ends by itself.
const HAND_OVER: Duration = Duration::from_secs(1);

/// So long is waited at the end until others know of all connections that are translated here.
const FLUSH: Duration = Duration::from_millis(500);

/// What others have sent on its way here when they hear of the end arrives within this time.
const PARTING: Duration = Duration::from_millis(100);

/// What an agent leaves on the host.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    /// Nothing.
    Clear,
    /// Its data plane. Ownership runs out by its deadline, unless the next agent extends it.
    Keep,
}

impl Agent {
    /// Lets the other hosts have what this one owns, and takes it out of addresses and maps.
    async fn hand_over(&mut self) {
        self.phase = Phase::Leaving;
        let state = Arc::clone(&self.state).lock_owned().await;
        self.set_eligibility(&state, &state.view);
        drop(state);
        let deadline = Instant::now() + HAND_OVER;
        loop {
            let owns = self.election.summary().can_hand_over;
            // What was given up a moment ago is taken out and told of too.
            self.reconcile().await;
            if !owns {
                break;
            }
            if timeout_at(deadline, self.election.changed(self.last_turn)).await.is_err() {
                warn!("nobody has taken over what this host owns: it ends by its deadline");
                break;
            }
        }
        let peers = self.state.lock().await.drivers.peers.clone();
        if let Some(peers) = peers {
            peers.flush(FLUSH).await;
        }
    }

    /// Ends the agent.
    pub(super) async fn end(mut self, ending: Ending) {
        for announcer in &mut self.state.lock().await.drivers.announcers {
            announcer.leave(matches!(ending, Ending::Keep));
        }
        let takeover = match ending {
            Ending::Clear => Takeover::watch(&*self.state.lock().await),
            Ending::Keep => None,
        };
        self.hand_over().await;
        if let Some(takeover) = takeover {
            self.await_takeover(takeover).await;
        }
        match ending {
            Ending::Clear => info!("ending: the host is left as it was found"),
            Ending::Keep => info!(
                "ending: the data plane stays for the next agent (`kube-vip cleanup` removes it)"
            ),
        }
        self.election.stop().await;
        self.ipv6_upgrade.settle().await;
        let mut state = self.state.lock().await;
        state.drivers.stop_announcing().await;
        match ending {
            Ending::Clear => {
                // The peers stop forwarding here before their packets would be lost.
                if self.sources.probes_anybody() {
                    self.sources.notifier.goodbye().await;
                    sleep(PARTING).await;
                }
                state.drivers.close().await;
                self.parameters.close();
            }
            Ending::Keep => {
                vacate(&mut state).await;
                // Objects without a pin, and filters at clsact, would go with their driver.
                std::mem::forget(Arc::clone(&self.state));
            }
        }
        // The API server may take a second, for which no probe is to be answered and no lock held.
        drop((self.sources, self.pages, self.locks, self.heartbeat));
        let cluster = OptionFuture::from(state.cluster.take().map(Cluster::leave));
        let peers = state.drivers.peers.take().and_then(Arc::into_inner);
        tokio::join!(cluster, OptionFuture::from(peers.map(Peers::leave)));
    }
}

/// Prepares the remaining data plane for a successor that cannot remove it.
async fn vacate(state: &mut State) {
    let keeps_routes = state.config.routing.as_ref().is_some_and(Routing::restarts_gracefully);
    if keeps_routes || !state.config.election.fails_over() {
        return;
    }
    match links::snapshot().await {
        Ok(links) => state.drivers.dataplane.vacate(&state.desired.dataplane, &links),
        Err(error) => warn!("failed to list addresses; the fence stays until it expires: {error}"),
    }
}
