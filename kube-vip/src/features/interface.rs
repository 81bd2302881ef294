//! What an optional feature gives the agent, and what it gets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;
use futures_util::future::BoxFuture;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::events::Events;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::pools::policy::Policy;
use kube_vip_kubernetes::services::Services;
use kube_vip_kubernetes::store::Store;
use tokio::sync::{Notify, mpsc, watch};

use crate::config::{Config, ConfigError};
use crate::connections::Verdicts;
use crate::drivers::Driver;
use crate::drivers::dataplane::Fence;
use crate::plan::Desired;
use crate::settings::{Lease, Manager};
use crate::sources::Change;
use crate::sources::kubernetes::{Publisher, lease_name};
use crate::sources::links::Links;
use crate::status::{Condition, Status, Style};
use crate::view::View;

/// An optional feature. The functions without `self` also run where no agent does.
pub(crate) trait Feature: Driver {
    /// Explains why the agent must not start with this configuration and these interfaces. Returns `None` if the
    /// feature has no objection, which is the default.
    fn check(_: &Config, _: &Links) -> Option<String>
    where
        Self: Sized,
    {
        None
    }

    /// `None` if this agent can never use the feature.
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>>
    where
        Self: Sized;

    /// Adds the feature's observations to the planner's input. `_holds` says whether this host holds a Lease.
    fn observe(&self, _: &mut View, _holds: &dyn Fn(Option<&LeaseName>) -> bool) {}

    /// Whether this feature creates network interfaces with this configuration. Services may be waiting for those.
    fn creates_uplinks(&self, _: &Config) -> bool {
        false
    }

    /// The VIPs that this host should leave to others.
    fn unservable(&self, _: &Config) -> Vec<IpAddr> {
        Vec::new()
    }

    /// Why the feature keeps the agent from being ready, if it does.
    fn unready(&self, _: &Applied<'_>) -> Option<Condition> {
        None
    }

    /// The feature's current problems. `kube-vip status` prints each one's message and severity below its tables.
    fn warnings(&self, _: &Applied<'_>) -> Vec<Condition> {
        Vec::new()
    }

    fn report(&self, _: &Applied<'_>, _: &mut Status) {}

    /// Appends the feature's table to the output of `kube-vip status`. By default it has none.
    fn render(_: &mut String, _: &Status, _: Style)
    where
        Self: Sized,
    {
    }

    /// Finds the feature's problems in a status, for `kube-vip doctor`, the status page and the metrics. By default
    /// there are none.
    fn diagnose(_: &Status) -> Vec<Condition>
    where
        Self: Sized,
    {
        Vec::new()
    }

    /// The Prometheus gauges that the feature exports. By default there are none.
    fn gauges() -> &'static [Gauge]
    where
        Self: Sized,
    {
        &[]
    }

    /// Returns the task that removes what this feature of a killed agent has left on the host, with a name for what it
    /// removes. It runs after the agent's addresses are removed. By default there is nothing to do.
    fn clean_up<'a>(_instance: &'a str, _: &'a Links) -> Option<Cleanup<'a>>
    where
        Self: Sized,
    {
        None
    }
}

type Started = Result<Option<Box<dyn Feature>>>;

/// The functions of a [`Feature`] that need no instance.
pub(crate) struct Registration {
    pub(crate) name: &'static str,
    pub(crate) check: fn(&Config, &Links) -> Option<String>,
    pub(super) start: fn(&mut Startup<'_>) -> Started,
    pub(crate) render: fn(&mut String, &Status, Style),
    pub(crate) diagnose: fn(&Status) -> Vec<Condition>,
    pub(crate) gauges: fn() -> &'static [Gauge],
    pub(crate) clean_up: for<'a> fn(&'a str, &'a Links) -> Option<Cleanup<'a>>,
}

/// Collects the associated functions of the feature `F` as function pointers, so that all features fit in one table.
pub(super) const fn register<F: Feature + 'static>(name: &'static str) -> Registration {
    Registration {
        name,
        check: F::check,
        start: |startup| Ok(F::start(startup)?.map(|feature| Box::new(feature) as _)),
        render: F::render,
        diagnose: F::diagnose,
        gauges: F::gauges,
        clean_up: F::clean_up,
    }
}

/// A metric, whose series are derived from the status on each scrape.
pub(crate) struct Gauge {
    pub(crate) name: &'static str,
    pub(crate) labels: &'static [&'static str],
    pub(crate) help: &'static str,
    pub(crate) series: fn(&Status) -> Vec<Sample>,
}

/// The values of a series' labels, and its own.
pub(crate) type Sample = (Vec<String>, f64);

/// What is being removed, and whether there was any.
pub(crate) type Cleanup<'a> = (&'static str, BoxFuture<'a, Result<bool>>);

pub(crate) struct Startup<'a> {
    pub(crate) config: &'a Config,
    /// The later configurations. A feature that must see them first puts itself in between.
    pub(crate) changes: &'a mut mpsc::Receiver<Result<Change, ConfigError>>,
    /// `None` on a plain host.
    pub(crate) cluster: Option<ClusterAccess<'a>>,
    /// Starts a reconciliation.
    pub(crate) wake: &'a Arc<Notify>,
}

#[derive(Clone, Copy)]
pub(crate) struct ClusterAccess<'a> {
    pub(crate) manager: &'a Manager,
    pub(crate) server: &'a Access,
    /// For what the feature's pure part needs to know in the Kubernetes source.
    pub(crate) publisher: &'a Publisher,
    /// `None` without Services.
    pub(crate) pools: Option<&'a PoolInputs>,
}

#[derive(Clone)]
pub(crate) struct PoolInputs {
    pub(crate) policy: watch::Receiver<Option<Policy>>,
    pub(crate) services: watch::Receiver<Option<Services>>,
}

/// The last reconciliation.
pub(crate) struct Applied<'a> {
    pub(crate) config: &'a Config,
    pub(crate) view: &'a View,
    pub(crate) desired: &'a Desired,
    pub(crate) verdicts: Arc<Verdicts>,
    pub(crate) fence: Fence,
    /// The Services to report on, as `NAMESPACE/NAME`; `None` for everything.
    pub(crate) selection: Option<&'a BTreeSet<String>>,
}

impl Startup<'_> {
    /// Spawns a task that triggers a reconciliation whenever the value of `observation` changes.
    pub(super) fn watch<T: Send + Sync + 'static>(&self, mut observation: watch::Receiver<T>) {
        let wake = Arc::clone(self.wake);
        tokio::spawn(async move {
            while observation.changed().await.is_ok() {
                wake.notify_one();
            }
        });
    }
}

impl ClusterAccess<'_> {
    /// Starts a background task that sends Kubernetes events, and returns the handle for queueing them.
    pub(super) fn start_event_sender(self) -> Events {
        Events::start(self.server.clone(), &self.manager.node)
    }

    /// Opens a store that the nodes share, which keeps records in the Lease object `name` in the agent's namespace. The
    /// other Lease settings are copied from `election`.
    pub(super) fn store(self, name: &str, election: &Lease) -> Result<Store> {
        // A named installation has its own variant of the name.
        let object_name = self.server.installation().store(name);
        let agent_namespace = None;
        let lease = Lease { namespace: agent_namespace, name: object_name, ..election.clone() };
        Ok(Store::new(self.server.clone(), lease_name(&lease)?))
    }
}

impl Applied<'_> {
    /// Whether the status request asks about any of these Services. A request without a selection asks about all.
    pub(super) fn selects<'s>(&self, services: impl IntoIterator<Item = &'s String>) -> bool {
        self.selection.is_none_or(|names| services.into_iter().any(|name| names.contains(name)))
    }
}

/// Stores the value, but notifies the receivers only if it differs from the old one. Returns whether it does.
pub(super) fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, new: T) -> bool {
    sender.send_if_modified(|value| {
        let old = std::mem::replace(value, new);
        old != *value
    })
}

pub(super) fn insert_or_remove<T>(map: &mut BTreeMap<String, T>, key: String, value: Option<T>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}
