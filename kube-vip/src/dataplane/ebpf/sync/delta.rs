//! Which balanced ports are others than the maps have.

use std::sync::Arc;

use super::Mirror;
use crate::config::TransportAddr;
use crate::plan::{DataPlane, Frontend};

/// What is to be done of `FRONTENDS` and all that hangs on it.
#[derive(Default)]
pub(super) struct Delta {
    /// New, or not as they were.
    pub(super) changed: Vec<(TransportAddr, Arc<Frontend>)>,
    /// Desired no more.
    pub(super) gone: Vec<TransportAddr>,
    /// One of them is or was not for everybody.
    pub(super) restricted: bool,
}

impl Mirror {
    /// Compares with the last plan. Unless that is `sure` to be in the maps, they may have ports that it has not.
    pub(super) fn delta(&self, desired: &DataPlane, sure: bool) -> Delta {
        let mut delta = Delta::default();
        for change in self.frontends_from.changes(&desired.frontends) {
            delta.restricted |= change.values().any(|it| it.sources.is_some());
            match change.new {
                Some(new) => delta.changed.push((*change.key, Arc::clone(new))),
                None => delta.gone.push(*change.key),
            }
        }
        for port in &self.partial {
            let same =
                desired.frontends.get(port).filter(|it| self.frontends_from.get(port) == Some(it));
            delta.changed.extend(same.map(|it| (*port, Arc::clone(it))));
        }
        if !sure {
            let known = self.ports.keys().copied();
            delta.gone = known.filter(|port| !desired.frontends.contains_key(port)).collect();
        }
        delta
    }
}
