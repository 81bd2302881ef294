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
    left: Option<Instant>,
}

impl LocalServer {
    /// Decides this host's election action from the server's health.
    pub(super) fn participation(
        &mut self,
        health: Option<&Health>,
        owns: bool,
        now: Instant,
    ) -> Participation {
        let known = health.filter(|health| health.sure);
        if known.is_none_or(|health| health.up) {
            self.was_up |= known.is_some();
            self.left = None;
            return Participation::Takes;
        }
        if self.was_up && owns && self.left.is_none() {
            self.left = Some(now);
        }
        match self.left {
            Some(left) if now < left + HANDOVER_TIMEOUT => Participation::Leaves,
            _ => Participation::Waits,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_with_a_failed_server_offers_its_vip_once() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let health = |sure, up| Health { up, sure, since: start, error: None };
        let (up, down) = (health(true, true), health(true, false));
        let mut server = LocalServer::default();
        assert_eq!(server.participation(None, true, at(0)), Participation::Takes);
        assert_eq!(
            server.participation(Some(&down), true, at(0)),
            Participation::Waits,
            "it was never there"
        );
        assert_eq!(server.participation(Some(&up), true, at(1)), Participation::Takes);
        assert_eq!(
            server.participation(Some(&health(false, false)), true, at(2)),
            Participation::Takes,
            "perhaps"
        );
        assert_eq!(server.participation(Some(&down), true, at(3)), Participation::Leaves);
        assert_eq!(server.participation(Some(&down), false, at(5)), Participation::Leaves);
        assert_eq!(server.participation(Some(&down), false, at(6)), Participation::Waits);
        assert_eq!(
            server.participation(Some(&down), true, at(60)),
            Participation::Waits,
            "nobody has taken it"
        );
        assert_eq!(server.participation(Some(&up), true, at(61)), Participation::Takes);
        assert_eq!(server.participation(Some(&down), true, at(62)), Participation::Leaves);
    }

    #[test]
    fn a_non_owner_with_a_failed_server_has_lower_priority() {
        let now = Instant::now();
        let health = |up| Health { up, sure: true, since: now, error: None };
        let mut server = LocalServer::default();
        assert_eq!(server.participation(Some(&health(true)), false, now), Participation::Takes);
        assert_eq!(server.participation(Some(&health(false)), false, now), Participation::Waits);
    }
}
