//! What becomes of virtual IPs and Services, as events of the Kubernetes API: each thing is told once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::CowMap;
use kube_vip_kubernetes::events::{Event, Subject};
use kube_vip_kubernetes::services::Name;
use tokio::time::Instant;

use crate::config::{Service, Trouble};
use crate::observe::conflicts::Claim;
use crate::plan::{Desired, Vip};

/// A trouble that ends within this time is not told: at first most Services wait for an address, or for Pods.
const SETTLED: Duration = Duration::from_secs(3);

/// So many addresses are named in one event.
const NAMED: usize = 16;

/// What was told last.
pub(super) struct Chronicle {
    node: String,
    vips: CowMap<IpAddr, Vip>,
    services: CowMap<Name, Arc<Service>>,
    /// Of those Services that have any.
    troubles: BTreeMap<Name, Troubles>,
}

/// Since when there is one that is yet to be told.
type Troubles = BTreeMap<Trouble, Option<Instant>>;

impl Chronicle {
    pub(super) fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            vips: CowMap::default(),
            services: CowMap::default(),
            troubles: BTreeMap::new(),
        }
    }

    /// Tells what is new. `leaving`: this node gives up what it owns, and means to. A trouble that `tell` does
    /// not take is told another time.
    pub(super) fn follow(
        &mut self,
        desired: &Desired,
        leaving: bool,
        now: Instant,
        mut tell: impl FnMut(Event) -> bool,
    ) {
        let (vips, news) = (&desired.dataplane.vips, &desired.news);
        let before = std::mem::replace(&mut self.vips, vips.clone());
        let services = std::mem::replace(&mut self.services, news.clone());
        // What nobody is to own any more is not lost.
        let moved = before.changes(vips).filter(|it| it.new.is_some()).map(|it| *it.key);
        let moved = moved.filter(|vip| owns(&before, vip) != owns(vips, vip));
        let (taken, lost): (BTreeSet<_>, BTreeSet<_>) = moved.partition(|vip| owns(vips, vip));
        for event in changes(&lost, &taken, leaving) {
            tell(event);
        }
        let changed = services.changes(news).map(|it| it.key.clone());
        let mut names: BTreeSet<Name> = changed.chain(self.troubles.keys().cloned()).collect();
        // A new address belongs to Services that have changed. Any other may be anybody's.
        let of_changed = names.iter().filter_map(|name| news.get(name)).flat_map(|it| &it.vips);
        let of_changed: BTreeSet<&IpAddr> = of_changed.collect();
        if taken.iter().any(|vip| before.contains_key(vip) || !of_changed.contains(vip)) {
            names.extend(news.keys().cloned());
        }
        for name in &names {
            let (last, troubles) = (services.get(name), self.troubles.remove(name));
            let Some(service) = news.get(name) else {
                if let Some(event) =
                    last.filter(|_| leaving).and_then(|it| self.released(it, &before))
                {
                    tell(event);
                }
                continue;
            };
            let last = last.filter(|last| last.uid == service.uid);
            let was_told =
                |vip: &IpAddr| owns(&before, vip) && last.is_some_and(|it| it.vips.contains(vip));
            let here = || service.vips.iter().filter(|vip| owns(vips, vip));
            if here().any(|vip| !was_told(vip)) {
                let (about, reason) = (about(service), "VirtualIPTaken");
                let note = format!("node {} answers for {} now", self.node, named(here()));
                tell(Event { about, warning: false, reason, action: "TakeOver", note });
            }
            let troubles = troubles.filter(|_| last.is_some()).unwrap_or_default();
            let left = follow_troubles(troubles, service, now, &mut tell);
            if !left.is_empty() {
                self.troubles.insert(name.clone(), left);
            }
        }
    }

    /// That this node gives up those addresses of a Service that it owned `before`, if there are any.
    fn released(&self, service: &Service, before: &CowMap<IpAddr, Vip>) -> Option<Event> {
        let mut were_here = service.vips.iter().filter(|vip| owns(before, vip)).peekable();
        were_here.peek()?;
        let (about, reason) = (about(service), "VirtualIPReleased");
        let (node, vips) = (&self.node, named(were_here));
        let note = format!("node {node} gives up {vips}, as kube-vip ends there");
        Some(Event { about, warning: false, reason, action: "Release", note })
    }

    /// How long nothing has to happen until there is something to tell.
    pub(super) fn settles_in(&self, now: Instant) -> Option<Duration> {
        let troubles = self.troubles.values().flat_map(|troubles| troubles.values().flatten());
        troubles.map(|since| (*since + SETTLED).duration_since(now)).min()
    }

    /// Somebody else's claim to a VIP, where this node owns that.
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
        std::iter::once(Subject::Node).chain(services.map(|it| about(it))).map(event).collect()
    }
}

fn owns(vips: &CowMap<IpAddr, Vip>, address: &IpAddr) -> bool {
    vips.get(address).is_some_and(|vip| vip.grant.is_some())
}

fn about(service: &Service) -> Subject {
    Subject::Service { name: service.name.clone(), uid: Arc::clone(&service.uid) }
}

/// Tells what has troubled a Service for long enough. Returns what troubles it.
fn follow_troubles(
    mut known: Troubles,
    service: &Service,
    now: Instant,
    tell: &mut impl FnMut(Event) -> bool,
) -> Troubles {
    known.retain(|trouble, _| service.troubles.contains(trouble));
    for trouble in &service.troubles {
        let since = known.entry(trouble.clone()).or_insert(Some(now));
        if since.is_none_or(|since| now.duration_since(since) < SETTLED) {
            continue;
        }
        let (about, note) = (about(service), trouble.text.clone());
        let (warning, reason) = (!trouble.waits, trouble.reason);
        if tell(Event { about, warning, reason, action: "Serve", note }) {
            *since = None;
        }
    }
    known
}

fn named<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>) -> String {
    let mut addresses = addresses.into_iter();
    let all: Vec<String> = addresses.by_ref().take(NAMED).map(ToString::to_string).collect();
    match addresses.count() {
        0 => all.join(", "),
        more => format!("{} and {more} more", all.join(", ")),
    }
}

fn changes(before: &BTreeSet<IpAddr>, now: &BTreeSet<IpAddr>, leaving: bool) -> Vec<Event> {
    let gone = named(before.difference(now));
    let new = named(now.difference(before));
    let mut events = Vec::new();
    let about = Subject::Node;
    if !gone.is_empty() {
        let (warning, reason, note) = if leaving {
            (false, "VirtualIPReleased", format!("gave up {gone}, as kube-vip ends here"))
        } else {
            (true, "VirtualIPLost", format!("does not own {gone} any more"))
        };
        events.push(Event { about: about.clone(), warning, reason, action: "Release", note });
    }
    if !new.is_empty() {
        let (reason, note) = ("VirtualIPTaken", format!("owns {new} now"));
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
        let told = |before: &[&str], now: &[&str], leaving| {
            let events = changes(&set(before), &set(now), leaving);
            let tell = |it: Event| (it.reason, it.warning, it.note);
            events.into_iter().map(tell).collect::<Vec<_>>()
        };
        let both = ["10.0.0.9", "fd00::9"];
        let taken = "owns 10.0.0.9, fd00::9 now".to_owned();
        assert_eq!(told(&[], &both, false), [("VirtualIPTaken", false, taken)]);
        assert_eq!(told(&both, &both, false), []);
        let lost = "does not own 10.0.0.9, fd00::9 any more".to_owned();
        assert_eq!(told(&both, &[], false), [("VirtualIPLost", true, lost)]);
        assert!(matches!(told(&both, &[], true)[..], [("VirtualIPReleased", false, _)]));
    }

    #[test]
    fn of_many_addresses_some_are_named() {
        let all: Vec<IpAddr> = (0..=99).map(|last| [10, 0, 0, last].into()).collect();
        assert!(named(&all).ends_with("10.0.0.15 and 84 more"), "{}", named(&all));
    }

    /// A Service of which all addresses are owned here.
    fn news(uid: &str, owned: &[&str], troubles: &[(&'static str, bool)]) -> Service {
        let trouble = |it: &(&'static str, bool)| Trouble {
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
            troubles: troubles.iter().map(trouble).collect(),
        }
    }

    fn name(number: usize) -> Name {
        Name { namespace: "shop".into(), name: format!("web{number}").into() }
    }

    /// What is told of Services at one moment, while so much is taken.
    fn tell(
        chronicle: &mut Chronicle,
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
        let mut told = Vec::new();
        chronicle.follow(&desired, leaving, now, |event| {
            let takes = told.len() < most && event.about != Subject::Node;
            told.extend(takes.then_some((event.reason, event.warning)));
            takes
        });
        told
    }

    #[test]
    fn what_becomes_of_a_service_is_told_once() {
        let (mut chronicle, start) = (Chronicle::new("n1"), Instant::now());
        let mut at = |seconds, news: &[Service], leaving| {
            let now = start + Duration::from_secs(seconds);
            tell(&mut chronicle, news, (now, usize::MAX), leaving)
        };
        let waits = news("1", &[], &[("NoEndpoints", true)]);
        let wrong = news("1", &["10.0.0.9"], &[("PortTaken", false)]);
        assert_eq!(at(0, std::slice::from_ref(&waits), false), []);
        let served = news("1", &["10.0.0.9"], &[]);
        let taken = ("VirtualIPTaken", false);
        assert_eq!(at(1, &[served], false), [taken], "who waits for a moment has no trouble");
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
    fn a_trouble_is_told_as_soon_as_it_has_lasted() {
        let (mut chronicle, start) = (Chronicle::new("n1"), Instant::now());
        assert_eq!(chronicle.settles_in(start), None);
        let wrong = [news("1", &[], &[("AddressRefused", false)])];
        tell(&mut chronicle, &wrong, (start, 1), false);
        assert_eq!(chronicle.settles_in(start), Some(SETTLED));
        assert_eq!(tell(&mut chronicle, &wrong, (start + SETTLED, 1), false).len(), 1);
        assert_eq!(chronicle.settles_in(start + SETTLED), None);
    }

    #[test]
    fn troubles_of_many_services_are_told_bit_by_bit() {
        let (mut chronicle, start) = (Chronicle::new("n1"), Instant::now());
        let many = vec![news("1", &[], &[("AddressRefused", false)]); 1000];
        let mut told = Vec::new();
        for seconds in 0..30 {
            let now = start + Duration::from_secs(seconds);
            told.push(tell(&mut chronicle, &many, (now, 100), false).len());
        }
        assert!(told.iter().all(|count| *count <= 100));
        assert_eq!(told.iter().sum::<usize>(), many.len());
    }

    #[test]
    fn a_claim_is_told_of_the_services_at_the_address() {
        let (mut chronicle, now) = (Chronicle::new("n1"), Instant::now());
        let services = ["10.0.0.9", "10.0.0.8"].map(|vip| news("1", &[vip], &[]));
        let claim = |last| Claim {
            address: [10, 0, 0, last].into(),
            mac: crate::view::Mac([2, 0, 0, 0, 0, 9]),
            interface: "eth0".to_owned(),
            by: "ARP",
        };
        assert!(chronicle.conflict(&claim(8)).is_empty(), "nobody owns it here");
        tell(&mut chronicle, &services, (now, usize::MAX), false);
        let about: Vec<_> = chronicle.conflict(&claim(8)).into_iter().map(|it| it.about).collect();
        let service = Subject::Service { name: name(1), uid: "1".into() };
        assert_eq!(about, [Subject::Node, service]);
    }
}
