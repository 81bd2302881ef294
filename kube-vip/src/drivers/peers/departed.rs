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
    agent_started: Instant,
    /// Bitmap filter, which may give false positives.
    removed_ports: Box<Filter>,
}

/// The flow table scans that a data plane change requires.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Effects {
    /// Some local flows may now hash to other hosts.
    pub(super) needs_location_scan: bool,
    /// This host acquired a VIP for which it may have NAT flows.
    pub(super) needs_nat_sync: bool,
}

/// How the frontends differ between two states of the data plane.
#[derive(Default)]
struct FrontendChanges {
    has_modified: bool,
    /// An added frontend may have been removed earlier.
    has_readded: bool,
    has_new_udp: bool,
}

impl Departed {
    /// Starts with no removed frontends. They are remembered in a bitmap, which may give false positives.
    pub(super) fn new() -> Self {
        Self { agent_started: Instant::now(), removed_ports: Box::new(Filter::EMPTY) }
    }

    /// Compares two states of the data plane, remembers the removed frontends, and returns which scans of the flow
    /// tables the change requires:
    ///
    /// * `needs_location_scan`: flows on this host may now hash to other hosts. A scan must tell those hosts to forward
    ///   the packets here.
    /// * `needs_nat_sync`: this host has taken over a VIP for which it may have NAT flows to replicate.
    pub(super) fn record_changes(&mut self, before: &MapSnapshot, after: &MapSnapshot) -> Effects {
        // A new frontend can have flows only if it has existed before, under this agent or under the previous one.
        let is_starting = self.agent_started.elapsed() < STARTUP_GRACE;
        let frontends = self.record_frontend_changes(before, after);
        let may_have_old_flows = is_starting || frontends.has_readded;

        let mut needs_nat_sync = false;
        let mut has_changed_owner = false;
        for change in before.vips.changes(&after.vips) {
            let is_taken_over = after.owns(change.key) && !before.owns(change.key);
            let has_existed = change.old.is_some();
            // A VIP that is new to the plan has no NAT flows, unless they are left from an earlier time.
            needs_nat_sync |= is_taken_over && (may_have_old_flows || has_existed);

            if let Some(old) = change.old
                && let Some(new) = change.new
            {
                has_changed_owner |= old.owner != new.owner;
            }
        }

        // The tables refer to hosts by index. `nodes` and `names` translate between indexes and host names.
        let have_hosts_changed = before.nodes != after.nodes || before.names != after.names;
        let may_have_moved_flows =
            frontends.has_modified || has_changed_owner || have_hosts_changed || may_have_old_flows;

        // A new UDP frontend needs a scan too, because that scan starts the periodic scans of UDP sessions.
        let needs_location_scan = may_have_moved_flows || frontends.has_new_udp;
        Effects { needs_location_scan, needs_nat_sync }
    }

    /// Classifies how the frontends differ between two states of the data plane, and remembers the removed ones.
    fn record_frontend_changes(
        &mut self,
        before: &MapSnapshot,
        after: &MapSnapshot,
    ) -> FrontendChanges {
        let mut changes = FrontendChanges::default();
        for change in before.frontends.changes(&after.frontends) {
            let (address, port, protocol) = *change.key;
            // The frontend's position in the bitmap of removed frontends.
            let bit = Bit::of_ip(address).with_port(port);

            let is_added = change.old.is_none();
            let is_removed = change.new.is_none();
            if is_added {
                changes.has_readded |= bit.is_set(&self.removed_ports);
                changes.has_new_udp |= protocol == Protocol::Udp;
            } else if is_removed {
                bit.set(&mut self.removed_ports);
            } else {
                changes.has_modified = true;
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Protocol;
    use crate::drivers::dataplane::ebpf::snapshot::FrontendSnapshot;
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
            let Effects { needs_location_scan, needs_nat_sync } =
                departed.record_changes(&before, &now);
            before = now;
            (needs_location_scan, needs_nat_sync)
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
