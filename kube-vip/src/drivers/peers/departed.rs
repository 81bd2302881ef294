//! Remembers removed frontends to avoid needless flow table scans: a newly added frontend can have flows only if it
//! existed before. No I/O.

use std::time::Duration;

use kube_vip_common::filter::{Bit, Filter};
use tokio::time::Instant;

use crate::config::Protocol;
use crate::drivers::dataplane::MapSnapshot;

/// For this long after startup, any new frontend may have flows from a previous agent.
const STARTUP_GRACE: Duration = Duration::from_secs(60);

/// The set of removed frontends.
pub(super) struct Departed {
    began: Instant,
    /// Bitmap filter, which may give false positives.
    ports: Box<Filter>,
}

/// The flow table scans that a data plane change requires.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Effects {
    /// Some local flows may now hash to other hosts.
    pub(super) strays: bool,
    /// This host acquired a VIP for which it may have NAT flows.
    pub(super) takeover: bool,
}

impl Departed {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), ports: Box::new(Filter::EMPTY) }
    }

    /// Records removed frontends, and returns the scans that the change requires.
    pub(super) fn record_changes(&mut self, before: &MapSnapshot, now: &MapSnapshot) -> Effects {
        let mut may_have_flows = self.began.elapsed() < STARTUP_GRACE;
        let mut strays = false;
        for change in before.frontends.changes(&now.frontends) {
            let (address, port, protocol) = *change.key;
            // A new frontend can have flows only if it was removed earlier, which the filter remembers.
            let bit = Bit::of_ip(address).with_port(port);
            match (change.old, change.new) {
                (Some(_), Some(_)) => strays = true,
                (Some(_), None) => bit.set(&mut self.ports),
                (None, _) => {
                    may_have_flows |= bit.is_set(&self.ports);
                    // This starts the periodic scans for its sessions.
                    strays |= protocol == Protocol::Udp;
                }
            }
        }

        let mut takeover = false;
        for change in before.vips.changes(&now.vips) {
            let is_taken = now.owns(change.key) && !before.owns(change.key);
            let has_existed = change.old.is_some();
            takeover |= is_taken && (may_have_flows || has_existed);

            if let Some(old) = change.old
                && let Some(new) = change.new
            {
                strays |= old.owner != new.owner;
            }
        }

        let hosts_changed = before.nodes != now.nodes || before.names != now.names;
        Effects { strays: strays || may_have_flows || hosts_changed, takeover }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Protocol;
    use crate::drivers::dataplane::FrontendSnapshot;
    use crate::plan::{Grant, Vip};

    /// One VIP with the given owner and `(port, table seed)` frontends.
    fn snapshot(owner: Option<&str>, ports: &[(u16, u64)]) -> MapSnapshot {
        let address = [10, 0, 0, 9].into();
        let grant = (owner == Some("here")).then_some(Grant { epoch: 1 });
        let vip =
            |owner: &str| (address, Vip { grant, owner: Some(owner.into()), ..Vip::default() });
        let frontend =
            |it: &(u16, u64)| ((address, it.0, Protocol::Tcp), FrontendSnapshot::empty(it.1));
        MapSnapshot {
            vips: owner.map(vip).into_iter().collect(),
            frontends: ports.iter().map(frontend).collect(),
            local: Some("here".into()),
            ..MapSnapshot::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn flows_are_scanned_only_where_some_can_exist() {
        let mut departed = Departed::new();
        let mut before = MapSnapshot::default();
        let mut after = |owner, ports: &[(u16, u64)]| {
            let now = snapshot(owner, ports);
            let Effects { strays, takeover } = departed.record_changes(&before, &now);
            before = now;
            (strays, takeover)
        };
        assert_eq!(after(Some("here"), &[(22, 1)]), (true, true), "an earlier agent's, perhaps");
        tokio::time::advance(STARTUP_GRACE).await;
        assert_eq!(after(None, &[]), (false, false));
        assert_eq!(after(Some("here"), &[(80, 1)]), (false, false), "a new Service");
        assert_eq!(after(Some("here"), &[(80, 2)]), (true, false), "another table");
        assert_eq!(after(Some("there"), &[(80, 2)]), (true, false));
        assert_eq!(after(Some("here"), &[(80, 2)]), (true, true));
        assert_eq!(after(None, &[]), (false, false));
        assert_eq!(after(Some("here"), &[(80, 2)]), (true, true), "it has been here");
    }
}
