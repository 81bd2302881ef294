//! Runs the DHCP clients that this host is responsible for, and records their leases for the other nodes.
//!
//! ```text
//! plan ──> runner ──> session (one per client) <──> socket
//!             └──> records <──> Lease object kube-vip-dhcp
//!                     └──> bindings, which the Kubernetes source turns into VIPs
//! ```

mod feature;
mod record;
mod records;
mod renewals;
mod runner;
mod session;
mod socket;
pub(crate) mod status;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::events::Events;
use kube_vip_kubernetes::store::Store;
use tokio::sync::watch;
use tokio::task::JoinSet;

#[cfg(feature = "testing")]
pub(crate) use self::record::dhcp_record;
use self::runner::Runner;
#[cfg(feature = "testing")]
pub(crate) use self::socket::parse as parse_frame;
use super::interface::{Registration, register};
use crate::config::{Config, DhcpBindings};
use crate::linux::boot_time;
use crate::plan::NetworkPlan;

pub(super) const REGISTRATION: Registration = register::<Dhcp>("dhcp");

/// Handle of the DHCP task. Dropping it does not release leases, so that the next owner can renew them.
pub(crate) struct Dhcp {
    inputs: watch::Sender<Option<Inputs>>,
    bindings: watch::Receiver<Option<DhcpBindings>>,
    reports: watch::Receiver<BTreeMap<String, Report>>,
    interfaces: watch::Receiver<BTreeSet<u32>>,
    _task: JoinSet<()>,
}

#[derive(Clone)]
struct Inputs {
    config: Arc<Config>,
    plan: NetworkPlan,
    /// Asks the fence whether this host owns a VIP now.
    owns: Arc<dyn Fn(&IpAddr) -> bool + Send + Sync>,
}

/// The state of one client.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    /// The protocol state, `standby` if another node runs the client, or `failed`.
    pub state: &'static str,
    /// The lease, with times since boot.
    pub lease: Option<kube_vip_dhcp::Lease>,
    /// The last error since a server confirmed the lease.
    pub error: Option<String>,
}

impl Dhcp {
    /// Starts the background task that runs the DHCP clients. It stays idle until the first client is configured.
    ///
    /// Leases are shared with the other nodes through `store`. Without one, those nodes learn the addresses from DNS.
    pub(crate) fn start(store: Option<Store>, events: Events) -> Self {
        let inputs = watch::Sender::default();
        let (bindings_sender, bindings) = watch::channel(None);
        let (reports_sender, reports) = watch::channel(BTreeMap::new());
        let (interfaces_sender, interfaces) = watch::channel(BTreeSet::new());

        let mut task = JoinSet::new();
        task.spawn(Runner::run(
            inputs.subscribe(),
            store,
            events,
            bindings_sender,
            reports_sender,
            interfaces_sender,
        ));
        Self { inputs, bindings, reports, interfaces, _task: task }
    }

    /// The recorded leases; `None` until they have been read.
    pub(crate) fn bindings(&self) -> watch::Receiver<Option<DhcpBindings>> {
        self.bindings.clone()
    }

    /// The indices of the interfaces that clients still need. A VLAN link must stay until the last DHCP release message
    /// has been sent on it.
    pub(crate) fn interfaces(&self) -> watch::Receiver<BTreeSet<u32>> {
        self.interfaces.clone()
    }

    /// Hands a new configuration and plan to the background task, which runs the plan's clients and releases the leases
    /// of those that have left the configuration. `owns` tells whether this host owns a VIP at that moment.
    pub(crate) fn apply(
        &self,
        config: &Arc<Config>,
        plan: &NetworkPlan,
        owns: impl Fn(&IpAddr) -> bool + Send + Sync + 'static,
    ) {
        // The task stays idle until it gets inputs, so none are sent before the first client is configured.
        let has_clients = !config.network.dhcp.is_empty();
        let is_task_active = self.inputs.borrow().is_some();
        if has_clients || is_task_active {
            let inputs =
                Inputs { config: Arc::clone(config), plan: plan.clone(), owns: Arc::new(owns) };
            self.inputs.send_replace(Some(inputs));
        }
    }

    /// The state of the client with this key.
    pub(crate) fn report(&self, key: &str) -> Option<Report> {
        self.reports.borrow().get(key).cloned()
    }
}

/// Unlike `Instant`, this clock runs while the host is suspended, as a lease does.
fn now() -> Duration {
    Duration::from_nanos(boot_time())
}
