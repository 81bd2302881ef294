//! Keeps what has left the plan until its clients no longer need it.
//!
//! | Module | Keeps | Until |
//! |---|---|---|
//! | [`removed_ports`] | a Service's port | it has been gone for 30 s |
//! | [`retired_ports`] | a plain host's port | `drainTimeout` |
//! | [`replaced_pods`] | a UDP port's local Pods | all hosts have the new table |
//! | [`departed_vips`] | a removed VIP's fence | its owner has stopped answering |
//!
//! This is the last step before the eBPF maps are written. It performs no I/O and reads no clock.

mod departed_vips;
mod removed_ports;
mod replaced_pods;
mod retired_ports;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use kube_vip_base::CowMap;

use self::departed_vips::DepartedVips;
use self::removed_ports::RemovedPorts;
use self::replaced_pods::ReplacedPods;
use self::retired_ports::RetiredPorts;
use super::{DataPlane, Frontend};
use crate::config::{ServicePorts, TransportAddr};

type Frontends = CowMap<TransportAddr, Arc<Frontend>>;

#[derive(Default)]
pub struct Retention {
    service_ports: ServicePorts,
    is_plain_host: bool,
    /// The frontends of the last result.
    previous_frontends: Frontends,
    removed_service_ports: RemovedPorts,
    retired_file_ports: RetiredPorts,
    replaced_pods: ReplacedPods,
    departed_vips: DepartedVips,
}

/// Decides whether the maps have room for what is only kept.
#[derive(Clone, Copy)]
pub struct MapState {
    /// More than half of the frontends or backends are in use.
    pub is_crowded: bool,
    /// The last update has succeeded.
    pub is_synced: bool,
}

/// What a [`DataPlane`] cannot say about the things that are kept.
#[derive(Default)]
pub struct Retained {
    pub retired_ports: BTreeSet<TransportAddr>,
    /// By frontend, the local backends that stay in its table without slots.
    pub replaced_pods: BTreeMap<TransportAddr, Vec<SocketAddr>>,
    /// The frontends whose replaced Pods leave now.
    pub expired: BTreeSet<TransportAddr>,
}

impl Retention {
    /// Compares `service_ports` with those of the last call, and remembers the frontends of the ports that are gone.
    /// The next [`extend`](Self::extend) keeps them for their open connections.
    ///
    /// `is_plain_host` is true outside Kubernetes. It is stored for `extend`, which only then keeps the ports that are
    /// removed from the configuration file.
    pub fn observe(&mut self, service_ports: &ServicePorts, is_plain_host: bool, now: Instant) {
        for change in self.service_ports.changes(service_ports) {
            if change.new.is_none()
                && let Some(frontend) = self.previous_frontends.get(change.key)
            {
                self.removed_service_ports.insert(*change.key, frontend, now);
            }
        }

        self.service_ports = service_ports.clone();
        self.is_plain_host = is_plain_host;
    }

    /// Sets the addresses that have left the configuration, but that another agent still answers for.
    pub fn set_departed_vips(&mut self, addresses: &BTreeSet<IpAddr>) {
        self.departed_vips.set_claimed(addresses);
    }

    /// Adds recently removed ports and VIPs back to `desired`, for the sake of their open connections. `maps` says
    /// whether the eBPF maps have room for them. The second result lists what is kept but cannot be expressed in the
    /// plan.
    ///
    /// Each call remembers the frontends that it returns, so that later calls can tell what has been removed.
    pub fn extend<'a>(
        &mut self,
        desired: &'a DataPlane,
        maps: MapState,
        now: Instant,
    ) -> (Cow<'a, DataPlane>, Retained) {
        let mut plan = Cow::Borrowed(desired);
        // Ports are removed either from Services or, outside Kubernetes, from the host's configuration file.
        self.add_removed_service_ports(&mut plan, maps, now);
        self.add_retired_file_ports(&mut plan, maps, now);

        // The steps above give up a port whose VIP is gone. So the removed VIPs must be put back only after them.
        self.departed_vips.add_to(&mut plan);

        // A UDP port's local Pods are kept for a moment after Pods on another node have replaced them.
        let expired = self.replaced_pods.expire(now);
        self.replaced_pods.track_changes(&self.previous_frontends, &plan, &self.service_ports, now);
        self.previous_frontends = plan.frontends.clone();

        let retained = Retained {
            retired_ports: self.retired_file_ports.ports(),
            replaced_pods: self.replaced_pods.by_port(),
            expired,
        };
        (plan, retained)
    }

    /// Puts recently removed Service ports back into `plan`. They are given up as soon as the eBPF maps might lack
    /// room: if the maps are crowded, or if their last update failed.
    fn add_removed_service_ports(
        &mut self,
        plan: &mut Cow<'_, DataPlane>,
        maps: MapState,
        now: Instant,
    ) {
        let may_lack_room = maps.is_crowded || !maps.is_synced;
        if may_lack_room {
            self.removed_service_ports.clear();
        }
        self.removed_service_ports.add_to(plan, now);
    }

    /// Keeps ports in `plan` that were removed from the configuration file of a host outside Kubernetes, so that their
    /// open connections can finish.
    ///
    /// They are given up if the eBPF maps seem to be full: the maps are crowded, and their last update failed.
    fn add_retired_file_ports(
        &mut self,
        plan: &mut Cow<'_, DataPlane>,
        maps: MapState,
        now: Instant,
    ) {
        if self.is_plain_host {
            self.retired_file_ports.track_changes(plan, now);
        }

        let has_run_out_of_room = maps.is_crowded && !maps.is_synced;
        if has_run_out_of_room {
            self.retired_file_ports.clear();
        }
        self.retired_file_ports.add_to(plan);
    }

    /// The next time at which a retained port or Pod expires, so that [`extend`](Self::extend) must be called again
    /// even if the plan is unchanged.
    pub fn next_deadline(&self) -> Option<Instant> {
        let deadlines = [
            self.removed_service_ports.next_deadline(),
            self.retired_file_ports.next_deadline(),
            self.replaced_pods.next_deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }
}
