//! Decides which Services keep their addresses and ports although no endpoint serves.
//!
//! Their open connections need both for as long as the Pods live. An unready Pod is still listed as an endpoint. One
//! that is no longer listed has been deleted, unless the Service has stopped selecting it.

use std::time::Duration;

use kube_vip_base::CowMap;
use kube_vip_kubernetes::saved::{Part, SavedState};
use kube_vip_kubernetes::services::{Name, Service, Services};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tokio::time::Instant;

use crate::plan;

/// A Pod's default termination grace period, for which it may outlive its object. It also covers the time between the
/// edit of a selector and its effect, which two watches deliver in any order.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The state of a Service's best endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoints {
    Serving,
    Unready,
    None,
}

/// The Services that may have open connections.
#[derive(Default)]
pub(super) struct Draining {
    records: Records,
    saved: Option<Part<Records>>,
}

#[derive(Clone, Default, PartialEq)]
struct Records {
    by_service: CowMap<Name, Record>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
struct Record {
    uid_hash: u64,
    selector_hash: u64,
    /// The endpoints are gone, but their Pods may not be.
    is_deselected: bool,
    #[serde(skip)]
    selector_edited: Option<Instant>,
    #[serde(skip)]
    expires: Option<Instant>,
}

impl Record {
    /// Notes whether a Service has lost its endpoints only because its selector was edited or removed. Its Pods may
    /// then still be running, with open connections. The flag stays set until an endpoint serves again.
    fn detect_unselected_pods(&mut self, service: &Service, endpoints: Endpoints, now: Instant) {
        if endpoints == Endpoints::Serving {
            self.is_deselected = false;
        } else {
            let was_edited = self.selector_edited.is_some_and(|time| now < time + GRACE_PERIOD);
            self.is_deselected |= was_edited || service.selector.is_empty();
        }
    }

    /// Starts the timer after which a Service counts as having no open connections, if all its Pods have been deleted.
    /// They may live on for [`GRACE_PERIOD`]. In any other case, stops the timer.
    fn update_expiry(&mut self, endpoints: Endpoints, now: Instant) {
        // `is_deselected` means that the selector was edited or removed, so the Pods may still run without being
        // endpoints.
        if endpoints == Endpoints::None && !self.is_deselected {
            self.expires.get_or_insert(now + GRACE_PERIOD);
        } else {
            self.expires = None;
        }
    }
}

impl Draining {
    /// Loads from disk which Services may have open connections, as the previous agent on this node has saved it.
    pub(super) fn restore(state: &SavedState) -> Self {
        let saved = Part::inherited(state, /* name on disk */ "served");
        Self { records: saved.get().unwrap_or_default(), saved: Some(saved) }
    }

    pub(super) fn save(&self) {
        if let Some(saved) = &self.saved {
            saved.set(self.records.clone());
        }
    }

    /// Records the state of a Service's endpoints, and returns whether it may have open connections. Such a Service
    /// keeps its addresses and ports even while no endpoint serves, so that the connections can drain.
    pub(super) fn update(
        &mut self,
        name: &Name,
        service: &Service,
        endpoints: Endpoints,
        now: Instant,
    ) -> bool {
        // `plan::seed` serves as a plain hash function here.
        let uid_hash = plan::seed(service.uid.as_bytes());
        let selector_hash = selector_hash(service);
        let has_been_served = match endpoints {
            Endpoints::Serving => true,
            // The annotation shows that some node has announced the Service before.
            Endpoints::Unready => service.annotations.get("vipHost").is_some(),
            Endpoints::None => false,
        };

        // Tracking starts once a Service has been served. A record with another UID is from a deleted namesake.
        let mut record = match self.records.by_service.get(name) {
            Some(record) if record.uid_hash == uid_hash => *record,
            _ if has_been_served => Record { uid_hash, selector_hash, ..Record::default() },
            _ => return false,
        };

        // Note when the selector was edited. An edit can remove all endpoints while their Pods still have connections.
        if record.selector_hash != selector_hash {
            record.selector_hash = selector_hash;
            record.selector_edited = Some(now);
        }

        record.detect_unselected_pods(service, endpoints, now);
        record.update_expiry(endpoints, now);

        let may_have_connections = record.expires.is_none_or(|time| now < time);
        self.records.by_service.set(name, may_have_connections.then_some(record));
        may_have_connections
    }

    /// Returns the time at which a Service whose Pods were deleted stops counting as having open connections.
    pub(super) fn expiry(&self, name: &Name) -> Option<Instant> {
        self.records.by_service.get(name)?.expires
    }

    pub(super) fn remove(&mut self, name: &Name) {
        self.records.by_service.remove(name);
    }

    /// Forgets each Service that is not in `services`, such as one that was deleted while no agent ran.
    pub(super) fn forget_deleted_services(&mut self, services: &Services) {
        for name in self.records.by_service.clone().keys() {
            if !services.contains_key(name) {
                self.remove(name);
            }
        }
    }
}

fn selector_hash(service: &Service) -> u64 {
    let mut text = String::new();
    for (key, value) in &service.selector {
        text.extend([key.as_str(), "=", value.as_str(), ","]);
    }
    plan::seed(text.as_bytes())
}

impl Serialize for Records {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let entries =
            self.by_service.iter().map(|(name, record)| (&*name.namespace, &*name.name, record));
        out.collect_seq(entries)
    }
}

impl<'de> Deserialize<'de> for Records {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let mut records = CowMap::new();
        for (namespace, name, record) in Vec::<(String, String, Record)>::deserialize(input)? {
            records.insert(Name { namespace: namespace.into(), name: name.into() }, record);
        }
        Ok(Self { by_service: records })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has the second, the selected app, the endpoints, and whether the Service is kept.
    fn check(steps: &[(u64, &str, Endpoints, bool)]) {
        let name = Name { namespace: "shop".into(), name: "web".into() };
        let start = Instant::now();
        let mut draining = Draining::default();
        for &(second, app, endpoints, expected) in steps {
            let selector = [("app".to_owned(), app.to_owned())].into();
            let service = Service { selector, ..Service::default() };
            let now = start + Duration::from_secs(second);
            assert_eq!(draining.update(&name, &service, endpoints, now), expected, "at {second} s");
        }
    }

    #[test]
    fn a_service_is_kept_from_its_first_ready_pod_until_its_pods_are_gone() {
        check(&[
            (0, "web", Endpoints::Unready, false),
            (1, "web", Endpoints::Serving, true),
            (2, "web", Endpoints::Unready, true),
            (900, "web", Endpoints::None, true),
            (929, "web", Endpoints::None, true),
            (930, "web", Endpoints::None, false),
            (931, "other", Endpoints::None, false),
        ]);
    }

    #[test]
    fn deselected_pods_keep_a_service_in_either_order_of_events() {
        for first in [(1, "typo", Endpoints::Serving, true), (1, "web", Endpoints::None, true)] {
            check(&[
                (0, "web", Endpoints::Serving, true),
                first,
                (2, "typo", Endpoints::None, true),
                (900, "typo", Endpoints::None, true),
                (901, "web", Endpoints::Serving, true),
                (950, "web", Endpoints::None, true),
                (980, "web", Endpoints::None, false),
            ]);
        }
    }
}
