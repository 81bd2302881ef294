//! The TCP ports that have left the maps most recently. A new frontend there may find an earlier one's flows.

use std::collections::VecDeque;

use crate::config::{Protocol, TransportAddr};

const MAX_PORTS: usize = 256;

#[derive(Default)]
pub(super) struct DeletedPorts(VecDeque<TransportAddr>);

impl DeletedPorts {
    /// Remembers a deleted TCP port, and forgets the oldest beyond [`MAX_PORTS`]. Other protocols are ignored.
    pub(super) fn insert(&mut self, port: TransportAddr) {
        if matches!(port, (_, _, Protocol::Tcp)) {
            self.0.push_front(port);
            self.0.truncate(MAX_PORTS);
        }
    }

    pub(super) fn contains(&self, port: &TransportAddr) -> bool {
        self.0.contains(port)
    }
}
