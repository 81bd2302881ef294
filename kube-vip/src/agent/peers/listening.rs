//! Decides whether a peer whose data plane does not answer may still have connections. No I/O.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::cadence::{LISTENING_TIME, RESET_AFTER};
use kube_vip_kubernetes::lease::Liveness;
use tokio::time::Instant;

use crate::config::Peer;
use crate::view::{Probe, View};

type Pings = BTreeMap<IpAddr, Liveness>;

#[derive(Default)]
pub(super) enum UnheardPeers {
    #[default]
    New,
    ListeningUntil(Instant),
    /// A peer was silent at the start, so its connections were never reported here.
    AwaitingReportsUntil(Instant),
    Settled,
}

impl UnheardPeers {
    /// Adds the conclusions to `view`. `lacks_agent` is true for a node whose agent's messages have stopped.
    pub(super) fn update(
        &mut self,
        view: &mut View,
        pings: &Pings,
        lacks_agent: impl Fn(&str) -> bool,
        now: Instant,
    ) {
        match *self {
            Self::New => *self = Self::ListeningUntil(now + LISTENING_TIME),
            Self::ListeningUntil(time) if time <= now && has_silent_peer(view, pings) => {
                *self = Self::AwaitingReportsUntil(time - LISTENING_TIME + RESET_AFTER);
            }
            Self::ListeningUntil(time) | Self::AwaitingReportsUntil(time) if time <= now => {
                *self = Self::Settled;
            }
            _ => {}
        }

        match self {
            Self::New | Self::ListeningUntil(_) => view.cut_off |= has_silent_peer(view, pings),
            Self::AwaitingReportsUntil(_) => view.cut_off = true,
            Self::Settled => mark_departed(view, pings, lacks_agent),
        }
    }

    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        match self {
            Self::ListeningUntil(time) | Self::AwaitingReportsUntil(time) => {
                Some(time.saturating_duration_since(now))
            }
            Self::New | Self::Settled => None,
        }
    }
}

fn has_silent_peer(view: &View, pings: &Pings) -> bool {
    // The clients of a dead API server must not wait as long as those of Services.
    let balances_services = !view.ports.is_empty() && view.forwards.is_none();
    balances_services
        && view
            .config
            .probed_peers()
            .any(|peer| ignores_probes(view, peer) && !answers_ping(pings, peer))
}

/// Finds the peers that have lost their programs without a goodbye. Their service proxy would reset the segments that
/// visit them on the way to another host. A firewall stops probes too, but not an agent's broadcasts.
fn mark_departed(view: &mut View, pings: &Pings, lacks_agent: impl Fn(&str) -> bool) {
    if !view.has_service_proxy || view.forwards.is_some() {
        return;
    }

    let mut departed = Vec::new();
    for peer in view.config.probed_peers() {
        let is_up = answers_ping(pings, peer) && !view.silent_hosts().contains_key(&peer.id);
        if is_up && ignores_probes(view, peer) && lacks_agent(&peer.id) {
            departed.extend_from_slice(&peer.addresses);
        }
    }

    for address in departed {
        if let Some(probe) = view.probes.get_mut(&address) {
            *probe = Probe::Left;
        }
    }
}

fn ignores_probes(view: &View, peer: &Peer) -> bool {
    let mut probes =
        peer.addresses.iter().filter_map(|address| view.probes.get(address)).peekable();
    probes.peek().is_some() && probes.all(|probe| *probe == Probe::Silent)
}

fn answers_ping(pings: &Pings, peer: &Peer) -> bool {
    peer.addresses.iter().any(|address| pings.get(address) == Some(&Liveness::Up))
}
