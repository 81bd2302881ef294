//! What the proxy passes to the process that replaces it, and reports while it drains.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Proxies;
use super::listener::{Listener, Sockets};
use super::selector::{Sessions, Verdict};

/// By load balancer and server.
pub(crate) type Verdicts = BTreeMap<String, BTreeMap<SocketAddr, Verdict>>;

/// Goes with one descriptor for each entry of `sockets`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Handover {
    sockets: Vec<SocketAddr>,
    /// By load balancer.
    sessions: BTreeMap<String, Sessions>,
}

/// What a load balancer's servers are busy with.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Load {
    /// Connections, or requests in progress, by server.
    pub(crate) open: BTreeMap<SocketAddr, u64>,
    pub(crate) queued: u64,
}

/// By load balancer.
pub(crate) type Loads = BTreeMap<String, Load>;

#[derive(Default)]
pub(super) struct Inherited {
    pub(super) sockets: Sockets,
    sessions: BTreeMap<String, Sessions>,
}

impl Load {
    pub(crate) fn add(&mut self, other: &Self) {
        for (server, open) in &other.open {
            *self.open.entry(*server).or_default() += open;
        }
        self.queued += other.queued;
    }
}

impl Proxies {
    /// Exports what the next agent needs to take over: the session affinity entries, and duplicates of the listening
    /// sockets, in the order of the addresses in the [`Handover`].
    ///
    /// This process goes on accepting connections until [`Self::stop_accepting`].
    pub(crate) fn hand_over(&self) -> io::Result<(Handover, Vec<OwnedFd>)> {
        let mut handover = Handover::default();
        let mut descriptors = Vec::new();
        for (address, socket) in self.listeners.values().flat_map(Listener::sockets) {
            handover.sockets.push(address);
            descriptors.push(socket.try_clone_to_owned()?);
        }

        for (name, selector) in &self.selectors {
            handover.sessions.insert(name.clone(), selector.sessions());
        }
        Ok((handover, descriptors))
    }

    /// Stores the listening sockets and session affinity entries that the previous agent has exported with
    /// [`Self::hand_over`]. The next [`Self::start_listeners`] uses them.
    pub(crate) fn take_over(&mut self, handover: Handover, descriptors: Vec<OwnedFd>) {
        for (address, socket) in handover.sockets.into_iter().zip(descriptors) {
            self.inherited.sockets.entry(address).or_default().push(socket.into());
        }
        self.inherited.sessions = handover.sessions;
    }

    /// Gives each load balancer the session affinity entries that the previous agent has handed over for it.
    pub(super) fn restore_session_affinity(&mut self) {
        for (name, sessions) in std::mem::take(&mut self.inherited.sessions) {
            if let Some(selector) = self.selectors.get(&name) {
                selector.restore(sessions);
            }
        }
    }

    pub(crate) fn stop_accepting(&mut self) {
        self.listeners.clear();
    }

    /// Closes all listeners, which frees their ports at once.
    pub(crate) fn close_listeners(&mut self) {
        for listener in std::mem::take(&mut self.listeners).values() {
            listener.close();
        }
    }

    /// Whether a client is still connected. Only meaningful after [`Self::stop_accepting`].
    pub(crate) fn has_connections(&self) -> bool {
        // Each open connection holds a reference to its load balancer's selector, besides the one in this map.
        self.selectors.values().any(|selector| Arc::strong_count(selector) > 1)
    }

    pub(crate) fn loads(&self) -> Loads {
        self.selectors.iter().map(|(name, selector)| (name.clone(), selector.load())).collect()
    }

    pub(crate) fn verdicts(&self) -> Verdicts {
        self.selectors.iter().map(|(name, selector)| (name.clone(), selector.verdicts())).collect()
    }

    /// Adopts the servers' weights and health from the agent that has replaced this one. This process only drains its
    /// connections by then, and runs no health checks of its own.
    pub(crate) fn follow(&self, verdicts: &Verdicts) {
        for (name, servers) in verdicts {
            if let Some(selector) = self.selectors.get(name) {
                selector.follow(servers);
            }
        }
    }
}
