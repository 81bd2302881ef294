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

impl Delta {
    /// Takes in a port that is desired, and what the maps have of it.
    fn compare(
        &mut self,
        port: &TransportAddr,
        old: Option<&mut Arc<Frontend>>,
        new: &Arc<Frontend>,
    ) {
        if let Some(old) = old {
            if Arc::ptr_eq(old, new) {
                return;
            }
            if old == new {
                // Not to be compared again.
                *old = Arc::clone(new);
                return;
            }
            self.restricted |= old.sources.is_some();
        }
        self.restricted |= new.sources.is_some();
        self.changed.push((*port, Arc::clone(new)));
    }
}

impl Mirror {
    /// Compares only these ports, which are there still.
    pub(super) fn delta_of(&mut self, desired: &DataPlane, ports: &[TransportAddr]) -> Delta {
        let mut delta = Delta::default();
        for port in ports {
            let Some(frontend) = desired.frontends.get(port) else { continue };
            let is_whole = !self.partial.contains(port);
            let written = self.ports.get_mut(port).filter(|_| is_whole);
            delta.compare(port, written.and_then(|it| it.of.as_mut()), frontend);
        }
        delta
    }

    /// Compares; most of them are the same object as last time.
    pub(super) fn delta(&mut self, desired: &DataPlane) -> Delta {
        let mut delta = Delta::default();
        // Both are in the same order.
        let mut written = self.ports.iter_mut().peekable();
        let left = |delta: &mut Delta, port: &TransportAddr, of: &Option<Arc<Frontend>>| {
            delta.gone.push(*port);
            delta.restricted |= of.as_ref().is_some_and(|it| it.sources.is_some());
        };
        for (port, frontend) in desired.frontends.iter() {
            while let Some((other, it)) = written.next_if(|(other, _)| *other < port) {
                left(&mut delta, other, &it.of);
            }
            let before = written.next_if(|(other, _)| *other == port);
            let before = before.filter(|_| !self.partial.contains(port));
            delta.compare(port, before.and_then(|(_, it)| it.of.as_mut()), frontend);
        }
        written.for_each(|(port, it)| left(&mut delta, port, &it.of));
        delta
    }
}
