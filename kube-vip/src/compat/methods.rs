//! The former names of methods.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_quorum::readiness::CheckResult;
use tokio::sync::watch;

use crate::config::Config;
use crate::drivers::dataplane::{Driver, Fence, Loading, MapSnapshot, MapSync};
use crate::drivers::peers::{OwnerReadiness, Peers};
use crate::election::quorum::Member;
use crate::plan::DataPlane;

impl Driver {
    #[deprecated = "renamed to `started_empty`"]
    pub fn begins_anew(&self) -> bool {
        self.started_empty()
    }

    #[deprecated = "renamed to `reload`"]
    pub fn load_whole(&self, ipv6: bool) -> Option<Loading> {
        self.reload(ipv6)
    }

    #[deprecated = "renamed to `nftables_error`"]
    pub fn unruled(&self) -> Option<&str> {
        self.nftables_error()
    }

    #[deprecated = "renamed to `snapshot`"]
    pub fn world(&self, desired: &DataPlane, config: &Config) -> Option<MapSnapshot> {
        self.snapshot(desired, config)
    }
}

impl Fence {
    #[deprecated = "renamed to `may_announce`"]
    pub fn lets_speak(&self, vip: &IpAddr) -> bool {
        self.may_announce(vip)
    }
}

impl MapSync {
    #[deprecated = "renamed to `snapshot`"]
    pub fn world(&self, desired: &DataPlane, config: &Config) -> MapSnapshot {
        self.snapshot(desired, config)
    }
}

impl Member {
    #[deprecated = "renamed to `report_health`"]
    pub fn tell(&mut self, results: &BTreeMap<String, CheckResult>) {
        self.report_health(results);
    }

    #[deprecated = "renamed to `has_undecided_checks`"]
    pub fn was_unsure(&self) -> bool {
        self.has_undecided_checks()
    }
}

impl Peers {
    #[deprecated = "renamed to `report_excluded`"]
    pub fn leave_out(&self, backends: Option<BTreeSet<String>>) {
        self.report_excluded(backends);
    }

    #[deprecated = "renamed to `owner_readiness`"]
    pub fn said(&self) -> watch::Receiver<OwnerReadiness> {
        self.owner_readiness()
    }

    #[deprecated = "renamed to `set_snapshot`"]
    pub fn show(&self, snapshot: MapSnapshot) {
        self.set_snapshot(snapshot);
    }
}
