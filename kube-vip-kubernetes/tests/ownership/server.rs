//! The API server: Services, Leases and the registry, with optimistic concurrency.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_kubernetes::lease::{Answer, LeaseName, ObservedLease, Request, Snapshot};

#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub(crate) name: char,
    pub(crate) addresses: Vec<IpAddr>,
    /// The annotation `forcePerServiceElection`.
    pub(crate) forced: bool,
    /// The annotation `leaseName`.
    pub(crate) lease: Option<char>,
}

impl Service {
    pub(crate) fn own_lease(&self) -> LeaseName {
        lease_of(self.lease.unwrap_or(self.name))
    }
}

pub(crate) fn lease_of(service: char) -> LeaseName {
    LeaseName { namespace: "default".into(), name: format!("kubevip-{service}") }
}

/// A Lease with its `resourceVersion`.
pub(crate) type Object = (u64, Snapshot);

pub(crate) fn sight(object: Option<&Object>) -> ObservedLease {
    ObservedLease {
        lease: object.map(|(version, lease)| (version.to_string(), lease.record.clone())),
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Call {
    Elect { lease: LeaseName, request: Request, is_legacy: bool },
    ReadRegistry,
    WriteRegistry(u64, String),
    ReadLeases(BTreeSet<LeaseName>),
    Probe(BTreeSet<IpAddr>),
}

#[derive(Clone, Debug)]
pub(crate) enum Reply {
    Elected(Answer, Option<Snapshot>),
    Registry(u64, String),
    Written(bool),
    Leases(BTreeMap<LeaseName, Option<Snapshot>>),
    Responders(BTreeMap<IpAddr, String>),
    Timeout,
}

#[derive(Default)]
pub(crate) struct Server {
    /// Oldest first.
    pub(crate) services: Vec<Service>,
    pub(crate) leases: BTreeMap<LeaseName, Object>,
    pub(crate) registry: (u64, String),
    version: u64,
}

impl Server {
    pub(crate) fn elect(&mut self, name: &LeaseName, request: Request, is_legacy: bool) -> Reply {
        let old = self.leases.get(name);
        let answer = match request {
            Request::Look => Answer::Is(sight(old)),
            Request::Write { over, .. } if over != old.map(|it| it.0.to_string()) => {
                return Reply::Elected(Answer::Conflict, None);
            }
            Request::Write { record, .. } => {
                self.version += 1;
                let uid = old.map_or_else(|| format!("u{}", self.version), |it| it.1.uid.clone());
                let lease = Snapshot { uid, record, is_legacy, ..Snapshot::default() };
                self.leases.insert(name.clone(), (self.version, lease));
                Answer::Written(self.version.to_string())
            }
        };
        Reply::Elected(answer, self.lease(name))
    }

    pub(crate) fn lease(&self, name: &LeaseName) -> Option<Snapshot> {
        self.leases.get(name).map(|(_, lease)| lease.clone())
    }

    pub(crate) fn write_registry(&mut self, over: u64, text: String) -> bool {
        let is_current = over == self.registry.0;
        if is_current && text != self.registry.1 {
            self.registry = (over + 1, text);
        }
        is_current
    }
}
