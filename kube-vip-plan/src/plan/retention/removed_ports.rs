//! Keeps a removed Service port in the maps for a while, so that its connections continue if it returns.
//!
//! That happens when a Service is recreated, hands the port to another, or has an edit undone.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::{Protocol, TransportAddr};
use crate::plan::{DataPlane, Frontend, Vip};

/// The port works as before for this long, which is about the delay of kube-proxy.
const SERVING_TIME: Duration = Duration::from_secs(2);

/// Until then it refuses new TCP connections and keeps open ones. That needs its address to remain a VIP, because
/// another load balancer on this host may have taken it.
const DRAINING_TIME: Duration = Duration::from_secs(30);

const MAX_PORTS: usize = 256;

#[derive(Default)]
pub(super) struct RemovedPorts {
    removed: BTreeMap<TransportAddr, RemovedPort>,
}

struct RemovedPort {
    frontend: Arc<Frontend>,
    is_draining: bool,
    /// The end of the current phase.
    deadline: Instant,
}

impl RemovedPorts {
    /// Starts to keep the frontend of a Service port that has just been removed, unless [`MAX_PORTS`] are kept already.
    pub(super) fn insert(&mut self, port: TransportAddr, frontend: &Arc<Frontend>, now: Instant) {
        if self.removed.len() >= MAX_PORTS {
            return;
        }

        let frontend = Arc::clone(frontend);
        let deadline = now + SERVING_TIME;
        self.removed.insert(port, RemovedPort { frontend, is_draining: false, deadline });
    }

    /// Puts the frontends of the removed ports back into `plan`, after forgetting the ports that have returned or
    /// expired.
    pub(super) fn add_to(&mut self, plan: &mut Cow<'_, DataPlane>, now: Instant) {
        // `update_phase` returns whether the port must still be kept.
        self.removed.retain(|port, removed| removed.update_phase(port, plan, now));

        for (port, removed) in &self.removed {
            plan.to_mut().frontends.insert(*port, Arc::clone(&removed.frontend));
        }
    }

    pub(super) fn clear(&mut self) {
        self.removed.clear();
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.removed.values().map(|removed| removed.deadline).min()
    }
}

impl RemovedPort {
    /// Advances a removed port through its two phases, and returns whether it must stay in the eBPF maps.
    ///
    /// At first it serves as before. Then it drains: it keeps its open connections, but has no backends for new ones. A
    /// port that is back in `desired` is no longer kept.
    fn update_phase(&mut self, port: &TransportAddr, desired: &DataPlane, now: Instant) -> bool {
        if desired.frontends.contains_key(port) {
            return false;
        }
        if !self.is_draining && now < self.deadline {
            return true;
        }

        // Only TCP ports drain, and only while their address remains a VIP.
        let (address, _, Protocol::Tcp) = port else { return false };
        let Some(vip) = desired.vips.get(address) else { return false };
        if !self.is_draining {
            // This moves `deadline` from the end of the first phase to the end of the second.
            self.start_draining(vip);
        }
        now < self.deadline
    }

    /// Removes the port's backends, so that it only keeps its open connections, and extends its deadline.
    fn start_draining(&mut self, vip: &Vip) {
        let frontend = Arc::make_mut(&mut self.frontend);
        frontend.replace_backends(BTreeMap::new());
        // The port must now behave like the VIP's closed ports. A `silent` frontend drops new connections instead of
        // refusing them.
        let drops_on_closed_ports = vip.guarded;
        frontend.silent = drops_on_closed_ports;

        self.is_draining = true;
        // The deadline was the time of removal plus `SERVING_TIME`. It becomes that time plus `DRAINING_TIME`.
        self.deadline += DRAINING_TIME - SERVING_TIME;
    }
}
