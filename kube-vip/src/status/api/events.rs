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
    conditions: BTreeMap<Name, Problems>,
}

/// When each problem began; `None` once it has been reported.
type Problems = BTreeMap<ServiceCondition, Option<Instant>>;

impl EventState {
    pub(super) fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            vips: CowMap::default(),
            services: CowMap::default(),
            conditions: BTreeMap::new(),
        }
    }

    /// Emits events for changes. `leaving` means that VIPs are being released for shutdown. If `emit` returns `false`
    /// for a Service problem, it is retried later.
    pub(super) fn emit_changes(
        &mut self,
        desired: &Desired,
        leaving: bool,
        now: Instant,
        mut emit: impl FnMut(Event) -> bool,
    ) {
        let (vips, news) = (&desired.dataplane.vips, &desired.news);
        let before = std::mem::replace(&mut self.vips, vips.clone());
        let services = std::mem::replace(&mut self.services, news.clone());
        // A VIP removed from the configuration does not count as lost.
        let moved = before.changes(vips).filter(|it| it.new.is_some()).map(|it| *it.key);
        let moved = moved.filter(|vip| owns(&before, vip) != owns(vips, vip));
        let (taken, lost): (BTreeSet<_>, BTreeSet<_>) = moved.partition(|vip| owns(vips, vip));
        for event in changes(&lost, &taken, leaving) {
            emit(event);
        }
        let changed = services.changes(news).map(|it| it.key.clone());
        let mut names: BTreeSet<Name> = changed.chain(self.conditions.keys().cloned()).collect();
        if !taken.is_empty() {
            let served = news.values().filter(|it| it.vips.iter().any(|vip| taken.contains(vip)));
            names.extend(served.map(|it| it.name.clone()));
        }
        for name in &names {
            let (last, conditions) = (services.get(name), self.conditions.remove(name));
            let Some(service) = news.get(name) else {
                if let Some(event) =
                    last.filter(|_| leaving).and_then(|it| self.released(it, &before))
                {
                    emit(event);
                }
                continue;
            };
            let last = last.filter(|last| last.uid == service.uid);
            let was_reported =
                |vip: &IpAddr| owns(&before, vip) && last.is_some_and(|it| it.vips.contains(vip));
            let here = || service.vips.iter().filter(|vip| owns(vips, vip));
            if here().any(|vip| !was_reported(vip)) {
                let (about, reason) = (subject_of(service), "VirtualIPTaken");
                let note = format!("node {} now owns {}", self.node, format_addresses(here()));
                emit(Event { about, warning: false, reason, action: "TakeOver", note });
            }
            let conditions = conditions.filter(|_| last.is_some()).unwrap_or_default();
            let left = report_problems(conditions, service, now, &mut emit);
            if !left.is_empty() {
                self.conditions.insert(name.clone(), left);
            }
        }
    }

    /// The release event for a Service, if this node owned any of its VIPs `before`.
    fn released(&self, service: &Service, before: &CowMap<IpAddr, Vip>) -> Option<Event> {
        let mut were_here = service.vips.iter().filter(|vip| owns(before, vip)).peekable();
        were_here.peek()?;
        let (about, reason) = (subject_of(service), "VirtualIPReleased");
        let (node, vips) = (&self.node, format_addresses(were_here));
        let note = format!("node {node} released {vips} because kube-vip is shutting down");
        Some(Event { about, warning: false, reason, action: "Release", note })
    }

    /// Time until the next pending problem is due to be reported.
    pub(super) fn settles_in(&self, now: Instant) -> Option<Duration> {
        let conditions =
            self.conditions.values().flat_map(|conditions| conditions.values().flatten());
        conditions.map(|since| (*since + GRACE_PERIOD).duration_since(now)).min()
    }

    /// Events for an address conflict; empty unless this node owns the VIP.
    pub(super) fn conflict(&self, claim: &Claim) -> Vec<Event> {
        let Claim { address, mac, interface, by } = claim;
        if !owns(&self.vips, address) {
            return Vec::new();
        }
        let services = self.services.values().filter(|service| service.vips.contains(address));
        let event = |about| {
            let note = format!(
                "{mac} on {interface} claims {address} by {by}, which node {} owns",
                self.node
            );
            Event { about, warning: true, reason: "VirtualIPConflict", action: "Defend", note }
        };
        std::iter::once(Subject::Node).chain(services.map(|it| subject_of(it))).map(event).collect()
    }
}

fn owns(vips: &CowMap<IpAddr, Vip>, address: &IpAddr) -> bool {
    vips.get(address).is_some_and(|vip| vip.grant.is_some())
}

fn subject_of(service: &Service) -> Subject {
    Subject::Service { name: service.name.clone(), uid: Arc::clone(&service.uid) }
}

/// Emits events for problems that outlast the grace period. Returns the Service's current problems.
fn report_problems(
    mut known: Problems,
    service: &Service,
    now: Instant,
    emit: &mut impl FnMut(Event) -> bool,
) -> Problems {
    known.retain(|condition, _| service.troubles.contains(condition));
    for condition in &service.troubles {
        let since = known.entry(condition.clone()).or_insert(Some(now));
        if since.is_none_or(|since| now.duration_since(since) < GRACE_PERIOD) {
            continue;
        }
        let (about, note) = (subject_of(service), condition.text.clone());
        let (warning, reason) = (!condition.waits, condition.reason);
        if emit(Event { about, warning, reason, action: "Serve", note }) {
            *since = None;
        }
    }
    known
}

fn format_addresses<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>) -> String {
    let mut addresses = addresses.into_iter();
    let all: Vec<String> =
        addresses.by_ref().take(MAX_LISTED_ADDRESSES).map(ToString::to_string).collect();
    match addresses.count() {
        0 => all.join(", "),
        more => format!("{} and {more} more", all.join(", ")),
    }
}

fn changes(before: &BTreeSet<IpAddr>, now: &BTreeSet<IpAddr>, leaving: bool) -> Vec<Event> {
    let gone = format_addresses(before.difference(now));
    let new = format_addresses(now.difference(before));
    let mut events = Vec::new();
    let about = Subject::Node;
    if !gone.is_empty() {
        let (warning, reason, note) = if leaving {
            (
                false,
                "VirtualIPReleased",
                format!("released {gone} because kube-vip is shutting down"),
            )
        } else {
            (true, "VirtualIPLost", format!("lost ownership of {gone}"))
        };
        events.push(Event { about: about.clone(), warning, reason, action: "Release", note });
    }
    if !new.is_empty() {
        let (reason, note) = ("VirtualIPTaken", format!("now owns {new}"));
        events.push(Event { about, warning: false, reason, action: "TakeOver", note });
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
            let events = changes(&set(before), &set(now), leaving);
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
        let (mut event_state, start) = (EventState::new("n1"), Instant::now());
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
        let (mut event_state, start) = (EventState::new("n1"), Instant::now());
        assert_eq!(event_state.settles_in(start), None);
        let wrong = [news("1", &[], &[("AddressRefused", false)])];
        emit(&mut event_state, &wrong, (start, 1), false);
        assert_eq!(event_state.settles_in(start), Some(GRACE_PERIOD));
        assert_eq!(emit(&mut event_state, &wrong, (start + GRACE_PERIOD, 1), false).len(), 1);
        assert_eq!(event_state.settles_in(start + GRACE_PERIOD), None);
    }

    #[test]
    fn conditions_of_many_services_are_reported_gradually() {
        let (mut event_state, start) = (EventState::new("n1"), Instant::now());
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
        let (mut event_state, now) = (EventState::new("n1"), Instant::now());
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
