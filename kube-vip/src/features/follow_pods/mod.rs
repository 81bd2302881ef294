//! Lets the address of a Service with policy Local follow its Pods, where the owner cannot forward to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::events::{Event, Events, Subject};
use kube_vip_kubernetes::services::Name;
use kube_vip_kubernetes::services::follow_pods::{FollowError, request};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::interface::send_if_changed;
use super::interface::{Feature, Registration, Startup, register};
use crate::drivers::{Driver, Outcome, Transition};
use crate::plan::stranded_services;
use crate::status::Code;

pub(super) const REGISTRATION: Registration = register::<FollowPods>("follow Pods");

/// The first attempt often conflicts with the write of a new Service's status.
const MIN_RETRY: Duration = Duration::from_millis(100);
const MAX_RETRY: Duration = Duration::from_secs(60);

/// The start of each event's text.
const ONLY_AN_OWNER_WITH_A_POD_CAN_SERVE: &str =
    "with policy Local, only an owner with a Pod can serve it here";

/// With their UIDs.
type Stranded = BTreeMap<Name, Arc<str>>;

pub(super) struct FollowPods {
    stranded: watch::Sender<Stranded>,
}

impl Driver for FollowPods {
    /// Tells the background task which Services are stranded: those with `externalTrafficPolicy: Local` whose address
    /// this host owns, but whose Pods it cannot reach. This hook runs when a reconciliation switches to a new plan.
    fn switch(&mut self, transition: &Transition<'_>, _: &mut Outcome) {
        let mut stranded = Stranded::new();
        for name in stranded_services(transition.view, &transition.to.dataplane) {
            if let Some(service) = transition.config.services.get(&name) {
                stranded.insert(name, Arc::clone(&service.uid));
            }
        }
        send_if_changed(&self.stranded, stranded);
    }
}

impl Feature for FollowPods {
    /// Starts the task that asks for a Service to get its own Lease, so that its address can move to a node with one of
    /// its Pods. It is needed for stranded Services: those with `externalTrafficPolicy: Local` whose Pods the current
    /// owner cannot reach.
    ///
    /// Returns `None` unless the agent handles Services, may update them, and lets them share a Lease.
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let Some(cluster) = startup.cluster else { return Ok(None) };
        let Some(settings) = &cluster.manager.services else { return Ok(None) };
        let all_have_own_lease = settings.elect_each;
        let may_update_services = settings.writes;
        if all_have_own_lease || !may_update_services {
            return Ok(None);
        }

        let requester = LeaseRequester {
            server: cluster.server.clone(),
            scope: settings.namespace.clone(),
            events: cluster.start_event_sender(),
            refused: BTreeSet::new(),
        };
        let stranded = watch::Sender::default();
        tokio::spawn(requester.run(stranded.subscribe()));
        Ok(Some(Self { stranded }))
    }
}

struct LeaseRequester {
    server: Access,
    scope: Option<String>,
    events: Events,
    /// The Services for which a request has been refused. Each has had an event for that.
    refused: BTreeSet<Name>,
}

impl LeaseRequester {
    /// Keeps requesting a separate Lease for each stranded Service. A Service is stranded if the node that owns its VIP
    /// cannot reach its Pods.
    ///
    /// The requests are repeated with a growing delay, which starts again whenever the set of Services changes.
    async fn run(mut self, mut updates: watch::Receiver<Stranded>) {
        let mut delay = MIN_RETRY;
        loop {
            let stranded = updates.borrow_and_update().clone();
            self.refused.retain(|name| stranded.contains_key(name));
            for (name, uid) in &stranded {
                // A refused request is repeated only at the slowest rate.
                let was_refused = self.refused.contains(name);
                if !was_refused || delay == MAX_RETRY {
                    self.request_own_lease(name, uid).await;
                }
            }

            tokio::select! {
                changed = updates.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    delay = MIN_RETRY;
                }
                () = sleep(delay), if !stranded.is_empty() => delay = MAX_RETRY.min(4 * delay),
            }
        }
    }

    /// Asks for a Service to get its own Lease. A success and the first refusal are logged and sent as events, while a
    /// failed API request is only logged.
    async fn request_own_lease(&mut self, name: &Name, uid: &Arc<str>) {
        let result = request(&self.server, self.scope.as_deref(), name).await;
        match result {
            Ok(true) => self.report_success(name, uid),
            // The Service had been given its own Lease before.
            Ok(false) => {}
            Err(error @ FollowError::Request(_)) => info!(service = %name, "{error}; retrying"),
            Err(error) => {
                let is_first_refusal = self.refused.insert(name.clone());
                if is_first_refusal {
                    self.report_refusal(name, uid, &error);
                }
            }
        }
    }

    /// Logs that a Service gets its own Lease, and sends that as an event.
    fn report_success(&self, name: &Name, uid: &Arc<str>) {
        let note = format!("{ONLY_AN_OWNER_WITH_A_POD_CAN_SERVE}, so it gets a Lease of its own");
        info!(service = %name, "{note}");

        self.events.tell(Event {
            about: Subject::Service { name: name.clone(), uid: Arc::clone(uid) },
            warning: false,
            reason: "FollowsPods",
            action: "Balance",
            note,
        });
    }

    /// Logs why a Service cannot get its own Lease, and sends that as a Kubernetes warning event.
    ///
    /// Without such a Lease, the address stays on a node that has none of the Service's Pods. The event's reason is
    /// therefore `NoLocalEndpoints`.
    fn report_refusal(&self, name: &Name, uid: &Arc<str>, error: &FollowError) {
        // The note reads "with policy Local, only an owner with a Pod can serve it here, but …".
        let note = format!("{ONLY_AN_OWNER_WITH_A_POD_CAN_SERVE}, but {error}");
        warn!(service = %name, "{note}");

        self.events.tell(Event {
            about: Subject::Service { name: name.clone(), uid: Arc::clone(uid) },
            warning: true,
            reason: Code::NoLocalEndpoints.name(),
            action: "Balance",
            note,
        });
    }
}
