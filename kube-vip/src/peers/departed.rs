//! Whether this host can have connections at a frontend that has just been added: only if it was here before. Otherwise
//! nobody has to go through the flow tables for it. No I/O.

use std::time::Duration;

use kube_vip_common::filter::{Bit, Filter};
use tokio::time::Instant;

use crate::config::TransportAddr;
use crate::dataplane::World;

/// An earlier agent's frontends have come back by then.
const START: Duration = Duration::from_secs(60);

/// The frontends that have been here.
pub(super) struct Departed {
    began: Instant,
    /// A set bit means "perhaps".
    ports: Box<Filter>,
}

/// What a change of the maps means for the connections in them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Effects {
    /// Some may be looked for on other hosts now.
    pub(super) strays: bool,
    /// This host has taken a VIP at which it may know translated ones.
    pub(super) takeover: bool,
}

impl Departed {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), ports: Box::new(Filter::EMPTY) }
    }

    /// Takes in a change.
    pub(super) fn note(&mut self, before: &World, now: &World) -> Effects {
        let bit = |(address, port, _): &TransportAddr| Bit::of_ip(*address).with_port(*port);
        let (mut returns, mut strays) = (self.began.elapsed() < START, false);
        for change in before.frontends.changes(&now.frontends) {
            match (change.old, change.new) {
                (Some(_), Some(_)) => strays = true,
                (Some(_), None) => bit(change.key).set(&mut self.ports),
                (None, _) => returns |= bit(change.key).is_set(&self.ports),
            }
        }
        let mut takeover = false;
        for change in before.vips.changes(&now.vips) {
            let is_taken = now.owns(change.key) && !before.owns(change.key);
            takeover |= is_taken && (returns || change.old.is_some());
            strays |= change.old.zip(change.new).is_some_and(|(old, new)| old.owner != new.owner);
        }
        let has_other_hosts = (&before.nodes, &before.names) != (&now.nodes, &now.names);
        Effects { strays: strays || returns || has_other_hosts, takeover }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Protocol;
    use crate::dataplane::Balanced;
    use crate::plan::{Grant, Vip};

    /// One VIP with that owner and these ports, each with a table of that seed.
    fn world(owner: Option<&str>, ports: &[(u16, u64)]) -> World {
        let address = [10, 0, 0, 9].into();
        let grant = (owner == Some("here")).then_some(Grant { epoch: 1 });
        let vip =
            |owner: &str| (address, Vip { grant, owner: Some(owner.into()), ..Vip::default() });
        let frontend = |it: &(u16, u64)| ((address, it.0, Protocol::Tcp), Balanced::empty(it.1));
        World {
            vips: owner.map(vip).into_iter().collect(),
            frontends: ports.iter().map(frontend).collect(),
            local: Some("here".into()),
            ..World::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn flows_are_gone_through_only_where_there_can_be_any() {
        let (mut departed, mut before) = (Departed::new(), World::default());
        let mut after = |owner, ports: &[(u16, u64)]| {
            let now = world(owner, ports);
            let Effects { strays, takeover } = departed.note(&before, &now);
            before = now;
            (strays, takeover)
        };
        assert_eq!(after(Some("here"), &[(22, 1)]), (true, true), "an earlier agent's, perhaps");
        tokio::time::advance(START).await;
        assert_eq!(after(None, &[]), (false, false));
        assert_eq!(after(Some("here"), &[(80, 1)]), (false, false), "a new Service");
        assert_eq!(after(Some("here"), &[(80, 2)]), (true, false), "another table");
        assert_eq!(after(Some("there"), &[(80, 2)]), (true, false));
        assert_eq!(after(Some("here"), &[(80, 2)]), (true, true));
        assert_eq!(after(None, &[]), (false, false));
        assert_eq!(after(Some("here"), &[(80, 2)]), (true, true), "it has been here");
    }
}
