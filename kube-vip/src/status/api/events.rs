//! Generates Kubernetes events for VIP and Service changes, once per change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::CowMap;
use kube_vip_kubernetes::events::{Event, Subject};
use kube_vip_kubernetes::services::Name;
use tokio::time::Instant;

use crate::config::{Service, ServiceCondition};
use crate::plan::{Desired, Vip};
use crate::status::history::conflicts::Claim;

/// Shorter problems are not reported, since most new Services briefly wait for an address or Pods.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Maximum number of addresses listed in one event.
const MAX_LISTED_ADDRESSES: usize = 16;

/// The last reported state, used to detect changes.
pub(super) struct EventState {
    node: String,
    vips: CowMap<IpAddr, Vip>,
    services: CowMap<Name, Arc<Service>>,
    /// Current problems by Service.
    problems: BTreeMap<Name, Problems>,
}

/// When each problem began; `None` once it has been reported.
type Problems = BTreeMap<ServiceCondition, Option<Instant>>;

impl EventState {
    pub(super) fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            vips: CowMap::default(),
            services: CowMap::default(),
            problems: BTreeMap::new(),
        }
    }

    /// Compares the plan (`desired`) with that of the last call, and passes the resulting Kubernetes events to `emit`:
    /// for VIPs that this node has taken or lost, and for the Services' problems.
    ///
    /// `is_shutting_down` means that VIPs are being released on purpose. If `emit` returns `false` for a Service's
    /// problem, that event is retried later.
    pub(super) fn emit_changes(
        &mut self,
        desired: &Desired,
        is_shutting_down: bool,
        now: Instant,
        mut emit: impl FnMut(Event) -> bool,
    ) {
        let vips = &desired.dataplane.vips;
        // The plan's `news` has the Services for which this node is the one to emit events.
        let services = &desired.news;
        let old_vips = std::mem::replace(&mut self.vips, vips.clone());
        let old_services = std::mem::replace(&mut self.services, services.clone());

        let (taken, lost) = taken_and_lost(&old_vips, vips);
        for event in node_events(&lost, &taken, is_shutting_down) {
            emit(event);
        }

        // Visit the Services that have changed, have problems, or have a VIP that this node has just taken.
        for name in self.affected_services(&old_services, &taken) {
            let old_service = old_services.get(&name);
            if let Some(service) = services.get(&name) {
                self.emit_for_service(name, service, old_service, &old_vips, now, &mut emit);
                continue;
            }

            // This node no longer reports on the Service. At a shutdown, it sends one last event.
            self.problems.remove(&name);
            if is_shutting_down
                && let Some(old_service) = old_service
                && let Some(event) = self.release_event(old_service, &old_vips)
            {
                emit(event);
            }
        }
    }

    /// Emits a Service's Kubernetes events: one if this node has taken over its VIPs, and one for each problem that is
    /// due. The Service's problems are stored for the next call.
    ///
    /// `old_service` and `old_vips` are the Service of that name and all VIPs as they were at the last call.
    fn emit_for_service(
        &mut self,
        name: Name,
        service: &Service,
        old_service: Option<&Arc<Service>>,
        old_vips: &CowMap<IpAddr, Vip>,
        now: Instant,
        emit: &mut impl FnMut(Event) -> bool,
    ) {
        // A Service that was recreated under the same name has a new UID, and inherits no history.
        let old_service = old_service.filter(|old| old.uid == service.uid);
        let mut problems = self.problems.remove(&name).unwrap_or_default();
        if old_service.is_none() {
            problems.clear();
        }

        if let Some(event) = self.takeover_event(service, old_service, old_vips) {
            emit(event);
        }

        report_problems(&mut problems, service, now, emit);
        if !problems.is_empty() {
            self.problems.insert(name, problems);
        }
    }

    /// Returns the names of the Services that may need an event: those that differ from `old_services`, that have
    /// problems, or that have one of the VIPs which this node has just `taken`.
    fn affected_services(
        &self,
        old_services: &CowMap<Name, Arc<Service>>,
        taken: &BTreeSet<IpAddr>,
    ) -> BTreeSet<Name> {
        let changed = old_services.changes(&self.services).map(|change| change.key.clone());
        let mut names: BTreeSet<Name> = changed.chain(self.problems.keys().cloned()).collect();

        if !taken.is_empty() {
            for service in self.services.values() {
                if service.vips.iter().any(|vip| taken.contains(vip)) {
                    names.insert(service.name.clone());
                }
            }
        }
        names
    }

    /// Builds the event that says that this node now owns a Service's VIPs. Returns `None` unless one of them is newly
    /// owned, or newly added to the Service.
    ///
    /// `old_service` and `old_vips` are the Service and all VIPs as they were at the last call.
    fn takeover_event(
        &self,
        service: &Service,
        old_service: Option<&Arc<Service>>,
        old_vips: &CowMap<IpAddr, Vip>,
    ) -> Option<Event> {
        let owned_vips = service.vips.iter().filter(|vip| is_owned(&self.vips, vip));
        let are_all_reported = owned_vips.clone().all(|vip| {
            is_owned(old_vips, vip) && old_service.is_some_and(|old| old.vips.contains(vip))
        });
        if are_all_reported {
            return None;
        }

        Some(Event {
            about: subject_of(service),
            warning: false,
            reason: "VirtualIPTaken",
            action: "TakeOver",
            note: format!("node {} now owns {}", self.node, format_addresses(owned_vips)),
        })
    }

    /// Builds the event that says that this node has released a Service's VIPs to shut down. Returns `None` if it owned
    /// none of them in `old_vips`.
    fn release_event(&self, service: &Service, old_vips: &CowMap<IpAddr, Vip>) -> Option<Event> {
        let vips = format_addresses(service.vips.iter().filter(|vip| is_owned(old_vips, vip)));
        if vips.is_empty() {
            return None;
        }

        Some(Event {
            about: subject_of(service),
            warning: false,
            reason: "VirtualIPReleased",
            action: "Release",
            note: format!("node {} released {vips} because kube-vip is shutting down", self.node),
        })
    }

    /// Time until the next pending problem is due to be reported.
    pub(super) fn next_problem_due_in(&self, now: Instant) -> Option<Duration> {
        // A problem has a start time only until it is reported, so `flatten` skips the reported ones.
        let pending = self.problems.values().flat_map(|problems| problems.values().flatten());
        pending.map(|since| (*since + GRACE_PERIOD).duration_since(now)).min()
    }

    /// Builds the warning events for another host's `claim` to a VIP that this node owns: one for the Node, and one for
    /// each Service with that VIP. There are none if this node is not the owner.
    pub(super) fn conflict(&self, claim: &Claim) -> Vec<Event> {
        let Claim { address, mac, interface, by: protocol } = claim;
        if !is_owned(&self.vips, address) {
            return Vec::new();
        }

        let mut subjects = vec![Subject::Node];
        for service in self.services.values() {
            if service.vips.contains(address) {
                subjects.push(subject_of(service));
            }
        }

        let node = &self.node;
        let note =
            format!("{mac} on {interface} claims {address} by {protocol}, which node {node} owns");
        let mut events = Vec::new();
        for subject in subjects {
            events.push(Event {
                about: subject,
                warning: true,
                reason: "VirtualIPConflict",
                action: "Defend",
                note: note.clone(),
            });
        }
        events
    }
}

/// The VIPs that this node has taken and lost. A VIP removed from the configuration does not count as lost.
fn taken_and_lost(
    old_vips: &CowMap<IpAddr, Vip>,
    vips: &CowMap<IpAddr, Vip>,
) -> (BTreeSet<IpAddr>, BTreeSet<IpAddr>) {
    let mut taken = BTreeSet::new();
    let mut lost = BTreeSet::new();
    for change in old_vips.changes(vips).filter(|change| change.new.is_some()) {
        let vip = *change.key;
        let was_owned = is_owned(old_vips, &vip);
        let is_owned_now = is_owned(vips, &vip);
        if is_owned_now && !was_owned {
            taken.insert(vip);
        } else if was_owned && !is_owned_now {
            lost.insert(vip);
        }
    }
    (taken, lost)
}

/// Whether this node owns the VIP at `address`. Only the owner has a grant.
fn is_owned(vips: &CowMap<IpAddr, Vip>, address: &IpAddr) -> bool {
    vips.get(address).is_some_and(|vip| vip.grant.is_some())
}

fn subject_of(service: &Service) -> Subject {
    Subject::Service { name: service.name.clone(), uid: Arc::clone(&service.uid) }
}

/// Emits an event for each of a Service's problems that has lasted for [`GRACE_PERIOD`] and has not had one. `emit`
/// returns whether it has accepted the event.
///
/// `problems` maps each problem to when it was first seen, or to `None` once it is reported. It is brought up to date.
fn report_problems(
    problems: &mut Problems,
    service: &Service,
    now: Instant,
    emit: &mut impl FnMut(Event) -> bool,
) {
    problems.retain(|problem, _| service.troubles.contains(problem));

    for problem in &service.troubles {
        let unreported_since = problems.entry(problem.clone()).or_insert(Some(now));
        let is_due =
            unreported_since.is_some_and(|since| now.duration_since(since) >= GRACE_PERIOD);
        if !is_due {
            continue;
        }

        let is_accepted = emit(problem_event(service, problem));
        if is_accepted {
            *unreported_since = None;
        }
    }
}

/// Builds the event for a Service's problem. It is a warning unless the Service is only pending.
fn problem_event(service: &Service, problem: &ServiceCondition) -> Event {
    Event {
        about: subject_of(service),
        warning: !problem.waits,
        reason: problem.reason,
        action: "Serve",
        note: problem.text.clone(),
    }
}

/// Joins addresses with commas for an event's text. Beyond [`MAX_LISTED_ADDRESSES`], only their number is given.
fn format_addresses<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>) -> String {
    let mut addresses = addresses.into_iter();
    let listed: Vec<String> =
        addresses.by_ref().take(MAX_LISTED_ADDRESSES).map(ToString::to_string).collect();
    match addresses.count() {
        0 => listed.join(", "),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

/// Builds the Node's Kubernetes events for a change of the VIPs that it owns: one for all lost VIPs, and one for all
/// taken VIPs. During a shutdown, the loss is reported as a planned release, without a warning.
fn node_events(
    owned_before: &BTreeSet<IpAddr>,
    owned_now: &BTreeSet<IpAddr>,
    is_shutting_down: bool,
) -> Vec<Event> {
    let mut events = Vec::new();

    let lost = format_addresses(owned_before.difference(owned_now));
    if !lost.is_empty() {
        let (reason, note) = if is_shutting_down {
            ("VirtualIPReleased", format!("released {lost} because kube-vip is shutting down"))
        } else {
            ("VirtualIPLost", format!("lost ownership of {lost}"))
        };
        events.push(Event {
            about: Subject::Node,
            warning: !is_shutting_down,
            reason,
            action: "Release",
            note,
        });
    }

    let taken = format_addresses(owned_now.difference(owned_before));
    if !taken.is_empty() {
        events.push(Event {
            about: Subject::Node,
            warning: false,
            reason: "VirtualIPTaken",
            action: "TakeOver",
            note: format!("now owns {taken}"),
        });
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Grant;

    #[test]
    fn each_change_of_ownership_is_one_event() {
        let set = |addresses: &[&str]| addresses.iter().map(|it| it.parse().unwrap()).collect();
        let reported = |before: &[&str], now: &[&str], leaving| {
            let events = node_events(&set(before), &set(now), leaving);
            let emit = |it: Event| (it.reason, it.warning, it.note);
            events.into_iter().map(emit).collect::<Vec<_>>()
        };
        let both = ["10.0.0.9", "fd00::9"];
        let taken = "now owns 10.0.0.9, fd00::9".to_owned();
        assert_eq!(reported(&[], &both, false), [("VirtualIPTaken", false, taken)]);
        assert_eq!(reported(&both, &both, false), []);
        let lost = "lost ownership of 10.0.0.9, fd00::9".to_owned();
        assert_eq!(reported(&both, &[], false), [("VirtualIPLost", true, lost)]);
        assert!(matches!(reported(&both, &[], true)[..], [("VirtualIPReleased", false, _)]));
    }

    #[test]
    fn long_address_lists_are_truncated() {
        let all: Vec<IpAddr> = (0..=99).map(|last| [10, 0, 0, last].into()).collect();
        assert!(
            format_addresses(&all).ends_with("10.0.0.15 and 84 more"),
            "{}",
            format_addresses(&all)
        );
    }

    /// A Service of which all addresses are owned here.
    fn news(uid: &str, owned: &[&str], conditions: &[(&'static str, bool)]) -> Service {
        let condition = |it: &(&'static str, bool)| ServiceCondition {
            reason: it.0,
            text: "it is wrong".to_owned(),
            waits: it.1,
        };
        Service {
            name: name(0),
            uid: uid.into(),
            policy: Default::default(),
            vips: owned.iter().map(|it| it.parse().unwrap()).collect(),
            ports: Vec::new(),
            last_owner: None,
            true_status: None,
            troubles: conditions.iter().map(condition).collect(),
        }
    }

    fn name(number: usize) -> Name {
        Name { namespace: "shop".into(), name: format!("web{number}").into() }
    }

    /// Returns the Service events emitted at `now`, accepting up to `most`.
    fn emit(
        event_state: &mut EventState,
        all: &[Service],
        (now, most): (Instant, usize),
        leaving: bool,
    ) -> Vec<(&'static str, bool)> {
        let news = all.iter().cloned().enumerate();
        let news =
            news.map(|(number, it)| (name(number), Service { name: name(number), ..it }.into()));
        let mut desired = Desired { news: news.collect(), ..Desired::default() };
        let grant = Some(Grant { epoch: 1 });
        let vips = all.iter().flat_map(|service| &service.vips);
        let vips = vips.map(|vip| (*vip, Vip { grant, ..Vip::default() }));
        desired.dataplane.vips = vips.collect();
        let mut events = Vec::new();
        event_state.emit_changes(&desired, leaving, now, |event| {
            let takes = events.len() < most && event.about != Subject::Node;
            events.extend(takes.then_some((event.reason, event.warning)));
            takes
        });
        events
    }

    #[test]
    fn each_service_transition_is_reported_once() {
        let mut event_state = EventState::new("n1");
        let start = Instant::now();
        let mut at = |seconds, news: &[Service], leaving| {
            let now = start + Duration::from_secs(seconds);
            emit(&mut event_state, news, (now, usize::MAX), leaving)
        };
        let waits = news("1", &[], &[("NoEndpoints", true)]);
        let wrong = news("1", &["10.0.0.9"], &[("PortTaken", false)]);
        assert_eq!(at(0, std::slice::from_ref(&waits), false), []);
        let served = news("1", &["10.0.0.9"], &[]);
        let taken = ("VirtualIPTaken", false);
        assert_eq!(at(1, &[served], false), [taken], "a brief wait causes no event");
        assert_eq!(at(2, std::slice::from_ref(&wrong), false), []);
        assert_eq!(at(9, std::slice::from_ref(&wrong), false), [("PortTaken", true)]);
        assert_eq!(at(99, std::slice::from_ref(&wrong), false), []);
        let again = news("2", &["10.0.0.9"], &[]);
        assert_eq!(at(100, &[again], false), [taken], "it is another one of that name");
        assert_eq!(at(101, std::slice::from_ref(&waits), false), []);
        assert_eq!(at(111, &[waits], false), [("NoEndpoints", false)]);
        assert_eq!(at(112, &[wrong], false), [taken]);
        assert_eq!(at(113, &[], true), [("VirtualIPReleased", false)]);
    }

    #[test]
    fn a_condition_is_reported_once_it_has_lasted() {
        let mut event_state = EventState::new("n1");
        let start = Instant::now();
        assert_eq!(event_state.next_problem_due_in(start), None);
        let wrong = [news("1", &[], &[("AddressRefused", false)])];
        emit(&mut event_state, &wrong, (start, 1), false);
        assert_eq!(event_state.next_problem_due_in(start), Some(GRACE_PERIOD));
        assert_eq!(emit(&mut event_state, &wrong, (start + GRACE_PERIOD, 1), false).len(), 1);
        assert_eq!(event_state.next_problem_due_in(start + GRACE_PERIOD), None);
    }

    #[test]
    fn conditions_of_many_services_are_reported_gradually() {
        let mut event_state = EventState::new("n1");
        let start = Instant::now();
        let many = vec![news("1", &[], &[("AddressRefused", false)]); 1000];
        let mut events = Vec::new();
        for seconds in 0..30 {
            let now = start + Duration::from_secs(seconds);
            events.push(emit(&mut event_state, &many, (now, 100), false).len());
        }
        assert!(events.iter().all(|count| *count <= 100));
        assert_eq!(events.iter().sum::<usize>(), many.len());
    }

    #[test]
    fn a_conflict_is_reported_to_the_services_of_its_address() {
        let mut event_state = EventState::new("n1");
        let now = Instant::now();
        let services = ["10.0.0.9", "10.0.0.8"].map(|vip| news("1", &[vip], &[]));
        let claim = |last| Claim {
            address: [10, 0, 0, last].into(),
            mac: crate::view::Mac([2, 0, 0, 0, 0, 9]),
            interface: "eth0".to_owned(),
            by: "ARP",
        };
        assert!(event_state.conflict(&claim(8)).is_empty(), "nobody owns it here");
        emit(&mut event_state, &services, (now, usize::MAX), false);
        let about: Vec<_> =
            event_state.conflict(&claim(8)).into_iter().map(|it| it.about).collect();
        let service = Subject::Service { name: name(1), uid: "1".into() };
        assert_eq!(about, [Subject::Node, service]);
    }
}
