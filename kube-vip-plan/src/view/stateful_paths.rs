//! The results of the TCP test. They are stored like the observations in `transient`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::View;

/// By peer address, only for paths with a stateful firewall.
pub type StatefulPaths = BTreeMap<IpAddr, StatefulSides>;

/// Which ends of a path have a firewall that must see both directions of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StatefulSides {
    pub here: bool,
    pub at_peer: bool,
}

impl View {
    #[doc(hidden)]
    pub fn stateful_paths(&self) -> &StatefulPaths {
        static NONE: StatefulPaths = StatefulPaths::new();
        self.config.features.data.get().unwrap_or(&NONE)
    }

    #[doc(hidden)]
    pub fn set_stateful_paths(&mut self, paths: &StatefulPaths) {
        if paths != self.stateful_paths() {
            self.set_observation(paths.clone());
        }
    }
}
