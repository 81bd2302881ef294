//! Decides whether to release the control-plane VIP while the local API server, which serves its clients, is down. No
//! I/O.

use std::time::Duration;

use kube_vip_kubernetes::Participation;
use tokio::time::Instant;

use crate::view::Health;

/// Time for other hosts to take a released VIP. If none does, their servers are presumably down too.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Health history of the local API server.
#[derive(Debug, Default)]
pub(super) struct LocalServer {
    /// The server has been up since the agent started. If it never was, this node may not be meant to run one.
    was_up: bool,
    /// When this host released the VIPs because the server was down.
    released_at: Option<Instant>,
    /// Since when another node's server has been healthy while this one is not.
    better_peer_since: Option<Instant>,
}

#[derive(Clone, Copy)]
pub(super) struct Situation<'a> {
    pub(super) health: Option<&'a Health>,
    /// The server accepts no connections.
    pub(super) is_unreachable: bool,
    pub(super) owns: bool,
    /// Some agent reaches an API server. Otherwise a handover helps no client.
    pub(super) reaches_api: bool,
    /// Another agent reports a healthy server; `None` if the agents do not hear each other.
    pub(super) has_better_peer: Option<bool>,
    /// How much later than this one another agent may notice the same change.
    pub(super) check_time: Duration,
}

impl LocalServer {
    /// Decides from the health of the local API server whether this host competes for the control plane's VIP.
    ///
    /// While the server is up, this host acquires or keeps the VIP (`Takes`). While it is down, this host gives others
    /// a head start (`Waits`).
    ///
    /// An owner whose server goes down may first keep the VIP until another node's server has proved healthy. It then
    /// releases it (`Leaves`) for [`HANDOVER_TIMEOUT`], once per outage.
    pub(super) fn participation(
        &mut self,
        situation: Situation<'_>,
        now: Instant,
    ) -> Participation {
        // The server counts as up until enough probes have completed for a conclusive result, which `sure` marks.
        let known_health = situation.health.filter(|health| health.sure);
        let is_presumed_up = known_health.is_none_or(|health| health.up);
        if is_presumed_up {
            self.was_up |= known_health.is_some();
            self.released_at = None;
            self.better_peer_since = None;
            return Participation::Takes;
        }

        // Track since when another node has had a healthy server. `None` means that this is unknown.
        if situation.has_better_peer == Some(true) {
            self.better_peer_since.get_or_insert(now);
        } else {
            self.better_peer_since = None;
        }

        // If the server was never up, this node may not be meant to run one. Its absence is then no reason to release.
        let owns_vip = situation.owns;
        let may_release = self.was_up && owns_vip && self.released_at.is_none();
        if may_release {
            if self.awaits_better_peer(situation, now) {
                return Participation::Takes;
            }
            // Release only if some agent reaches an API server. Otherwise clients would gain nothing.
            if situation.reaches_api {
                self.released_at = Some(now);
            }
        }

        match self.released_at {
            Some(time) if now < time + HANDOVER_TIMEOUT => Participation::Leaves,
            _ => Participation::Waits,
        }
    }

    /// Whether to keep the VIPs although the local API server is unready, because no other node's server has been
    /// healthy for `check_time` yet.
    ///
    /// An unready server still has its connections, and a stall of etcd makes all servers unready. There is no wait if
    /// the server accepts no connections, or if the agents do not hear each other.
    fn awaits_better_peer(&self, situation: Situation<'_>, now: Instant) -> bool {
        let hears_peers = situation.has_better_peer.is_some();
        let has_lasting_better_peer =
            self.better_peer_since.is_some_and(|since| since + situation.check_time <= now);
        !situation.is_unreachable && hears_peers && !has_lasting_better_peer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unheard(health: Option<&Health>, owns: bool) -> Situation<'_> {
        Situation {
            health,
            is_unreachable: false,
            owns,
            reaches_api: true,
            has_better_peer: None,
            check_time: Duration::from_secs(3),
        }
    }

    #[test]
    fn an_unready_server_is_left_only_for_one_that_stays_healthy() {
        let start = Instant::now();
        let mut server = LocalServer::default();
        for (second, up, has_better_peer, expected) in [
            (0, true, true, Participation::Takes),
            (1, false, true, Participation::Takes),
            (3, false, false, Participation::Takes),
            (8, false, true, Participation::Takes),
            (11, false, true, Participation::Leaves),
        ] {
            let health = Health { up, sure: true, since: start, error: None };
            let situation = Situation {
                has_better_peer: Some(has_better_peer),
                ..unheard(Some(&health), true)
            };
            let now = start + Duration::from_secs(second);
            assert_eq!(server.participation(situation, now), expected, "after {second} s");
        }
    }

    #[test]
    fn an_unreachable_server_is_left_at_once() {
        let now = Instant::now();
        let health = Health { up: false, sure: true, since: now, error: None };
        let situation = Situation {
            is_unreachable: true,
            has_better_peer: Some(false),
            ..unheard(Some(&health), true)
        };

        let mut server = LocalServer { was_up: true, ..LocalServer::default() };
        assert_eq!(server.participation(situation, now), Participation::Leaves);
    }

    #[test]
    fn an_owner_with_a_failed_server_offers_its_vip_once() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let health = |sure, up| Health { up, sure, since: start, error: None };
        let up = health(true, true);
        let down = health(true, false);
        let mut server = LocalServer::default();
        assert_eq!(server.participation(unheard(None, true), at(0)), Participation::Takes);
        assert_eq!(
            server.participation(unheard(Some(&down), true), at(0)),
            Participation::Waits,
            "it was never there"
        );
        assert_eq!(server.participation(unheard(Some(&up), true), at(1)), Participation::Takes);
        assert_eq!(
            server.participation(unheard(Some(&health(false, false)), true), at(2)),
            Participation::Takes,
            "perhaps"
        );
        assert_eq!(server.participation(unheard(Some(&down), true), at(3)), Participation::Leaves);
        assert_eq!(server.participation(unheard(Some(&down), false), at(5)), Participation::Leaves);
        assert_eq!(server.participation(unheard(Some(&down), false), at(6)), Participation::Waits);
        assert_eq!(
            server.participation(unheard(Some(&down), true), at(60)),
            Participation::Waits,
            "nobody has taken it"
        );
        assert_eq!(server.participation(unheard(Some(&up), true), at(61)), Participation::Takes);
        assert_eq!(server.participation(unheard(Some(&down), true), at(62)), Participation::Leaves);
    }

    #[test]
    fn a_non_owner_with_a_failed_server_has_lower_priority() {
        let now = Instant::now();
        let health = |up| Health { up, sure: true, since: now, error: None };
        let mut server = LocalServer::default();
        assert_eq!(
            server.participation(unheard(Some(&health(true)), false), now),
            Participation::Takes
        );
        assert_eq!(
            server.participation(unheard(Some(&health(false)), false), now),
            Participation::Waits
        );
    }
}
