//! Allocation failures, and their reporting as events and log lines.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_types::pools::{Family, Pool};
use tracing::warn;

use crate::events::{Event, Events, Subject};
use crate::services::Name;

/// Why a Service gets no address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Problem {
    /// No pool applies to this namespace.
    #[error("no address pool for namespace {0}; add the key pool-default, cidr-{0} or cidr-global")]
    Missing(String),
    /// The pool's definition is invalid.
    #[error("address pool {key}: {what}")]
    Unreadable {
        key: String,
        /// The parse error.
        what: String,
    },
    /// All addresses are taken.
    #[error("address pool {key} has no free {family} address; extend it, or delete Services")]
    Exhausted { key: String, family: Family },
    #[error(
        "address pool {key} has no {family} range; add one, or change the Service's ipFamilies"
    )]
    NoRange { key: String, family: Family },
    #[error(
        "{address} of address pool {key} belongs to a node or the control plane; to use a node's own \
         address, {}",
        super::policy::NODE_ADDRESS_REMEDY
    )]
    Reserved { key: String, address: IpAddr },
    /// The address was removed from its pool, or came from `loadBalancerIP`.
    #[error(
        "{address} is not in address pool {key}, so it works only if it is served already or \
         svc_allowed_networks allows it; to get a new \
         address, remove the annotation kube-vip.io/loadbalancerIPs and spec.loadBalancerIP"
    )]
    Outside { key: String, address: IpAddr },
    #[error(
        "{0} is in no address pool any more, but stays in use; to get a new address, remove the \
         annotation kube-vip.io/loadbalancerIPs"
    )]
    Orphaned(IpAddr),
    #[error("there is no valid address pool {0:?}; create it, or correct the annotation")]
    Unknown(String),
    #[error(
        "no address pool assigns to this Service by itself; add one, or name one in the annotation \
         kube-vip.io/pool"
    )]
    NoPoolAssigns,
    /// The request breaks a pool's rules.
    #[error("{0}")]
    Refused(String),
    #[error("waiting for the labels of its Namespace")]
    NamespacePending,
}

impl Problem {
    /// Explains why the `ranges` of the pool `key` have no address of `family` to give: they have
    /// none at all, only reserved ones, or all are taken.
    pub(super) fn no_address<'a>(
        key: String,
        ranges: impl Iterator<Item = &'a Pool>,
        family: Family,
        reserved: &BTreeSet<IpAddr>,
    ) -> Self {
        // `0.0.0.0` and `::` in a pool stand for DHCP, and do not count.
        let all = ranges.flat_map(|range| range.addresses(family));
        let mut addresses = all.filter(|address| !address.is_unspecified()).peekable();
        let Some(&first) = addresses.peek() else { return Self::NoRange { key, family } };

        if addresses.all(|address| reserved.contains(&address)) {
            return Self::Reserved { key, address: first };
        }
        Self::Exhausted { key, family }
    }

    /// The event reason.
    fn reason(&self) -> &'static str {
        match self {
            Self::Missing(_) | Self::Unknown(_) | Self::NoPoolAssigns => "AddressPoolMissing",
            Self::Unreadable { .. } => "AddressPoolUnreadable",
            Self::Exhausted { .. } | Self::NoRange { .. } | Self::Reserved { .. } => {
                "AddressPoolExhausted"
            }
            Self::Outside { .. } | Self::Orphaned(_) => "AddressOutsidePool",
            Self::Refused(_) => "AddressRefused",
            Self::NamespacePending => "AddressPending",
        }
    }
}

/// Reports each Service's problem once, as an event and in the log.
pub(super) struct ProblemReporter<'a> {
    events: &'a Events,
    /// Where the pools are defined.
    source: String,
    /// The reported problems, each with its Service's UID.
    reported: BTreeMap<Name, (Arc<str>, Problem)>,
}

impl<'a> ProblemReporter<'a> {
    pub(super) fn new(events: &'a Events, source: String) -> Self {
        Self { events, source, reported: BTreeMap::new() }
    }

    /// Writes an event for each Service whose allocation problem is new, and one log line for each
    /// distinct problem. `problems` has each Service's UID and problem. Returns false if the event
    /// queue was full.
    pub(super) fn report(&mut self, problems: BTreeMap<Name, (Arc<str>, Problem)>) -> bool {
        self.reported.retain(|name, reported| problems.get(name) == Some(reported));

        let mut all_reported = true;
        let mut services_by_problem: BTreeMap<Problem, Vec<Name>> = BTreeMap::new();
        for (name, (uid, problem)) in problems {
            // Waiting for a Namespace's labels is temporary, and gets no report.
            if self.reported.contains_key(&name) || problem == Problem::NamespacePending {
                continue;
            }

            let is_queued = self.events.tell(self.event(&name, &uid, &problem));
            if !is_queued {
                all_reported = false;
                break;
            }
            services_by_problem.entry(problem.clone()).or_default().push(name.clone());
            self.reported.insert(name, (uid, problem));
        }

        for (problem, names) in services_by_problem {
            self.log(&problem, &names);
        }
        all_reported
    }

    /// The Warning event about a Service's allocation problem.
    fn event(&self, name: &Name, uid: &Arc<str>, problem: &Problem) -> Event {
        Event {
            about: Subject::Service { name: name.clone(), uid: Arc::clone(uid) },
            warning: true,
            reason: problem.reason(),
            action: "Allocate",
            note: format!("{problem} ({})", self.source),
        }
    }

    /// Logs a problem with the first of the affected Services, and their number. `names` must not be empty.
    fn log(&self, problem: &Problem, names: &[Name]) {
        let service = &names[0];
        let services = names.len();
        let source = &self.source;

        let keeps_its_address = matches!(problem, Problem::Outside { .. } | Problem::Orphaned(_));
        if keeps_its_address {
            warn!(%service, services, %source, "{problem}");
        } else {
            warn!(%service, services, %source, error = %problem, "address allocation failed");
        }
    }
}
