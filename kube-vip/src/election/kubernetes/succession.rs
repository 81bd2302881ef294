//! Addresses that come to hang on another Lease: Services that share one go by the Lease of the oldest of them, and a
//! Service may take the place of one that was deleted. Nodes hear of that one after the other, so for a moment two
//! Leases stand for one address. Whoever is to own it by the new Lease must have had the old one as well:
//!
//! ```text
//!  has the old Lease     owns by that until it has the new one, which others leave to it
//!  has the new one       owns nothing until it has had the old one, which was given back or has run out
//! ```
//!
//! Services of the same second have no order before all are known, so each of their Leases may be the old one.
//!
//! The old Lease is not given back after that: who has not heard would take it. Where a Service is deleted, its Lease
//! runs out in the same way, and the last owner of the address is the first for the next one.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::Part;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::time::Instant;

use crate::config::{Config, Owner, Vip, Vips};

/// A Lease's name; the one for all has none.
pub(super) type Key = Option<LeaseName>;

/// Who has a Lease, as far as this host knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    Nobody,
    This {
        /// Nobody has had it before.
        first: bool,
    },
    Another,
}

/// The addresses whose Lease has changed, until nobody can own them by the old one any more.
#[derive(Debug)]
pub(super) struct Successions {
    /// How long a Lease holds that nobody renews.
    length: Duration,
    /// Leases that addresses are spread over: an address goes by the same one whoever asks for it.
    spread: BTreeSet<Key>,
    by_vip: BTreeMap<IpAddr, Succession>,
    /// Old Leases that this host has, and nobody is to take before they have run out.
    done: BTreeSet<Key>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Succession {
    /// This host has still to have them.
    old: BTreeSet<Key>,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No other host has the old Lease: the address goes by that until the new one is somebody's.
    Goes,
    /// Another host may own by the old one: the address goes by none. One that cannot be had, as in a namespace that
    /// is gone, has run out by then.
    Waits { until: Instant },
    /// The same where this host knows of no owner yet, so that there is nobody to leave the new one to.
    Begins { until: Instant },
    /// No Service asks for the address any more, which another host may own.
    Vacant { until: Instant },
    /// No Service asked for the address any more, which this host owned. Nobody can take the old Lease yet, so the next
    /// one is this host's first.
    Ours { until: Instant },
}

impl Successions {
    pub(super) fn new(length: Duration, spread: BTreeSet<Key>) -> Self {
        Self { length, spread, by_vip: BTreeMap::new(), done: BTreeSet::new() }
    }

    /// Compares two configurations that follow each other; the first one follows none.
    pub(super) fn take_up(
        &mut self,
        before: Option<&Config>,
        config: &Config,
        holder: impl Fn(&Key) -> Holder,
        now: Instant,
    ) {
        let none = Vips::default();
        let (was, is) = (before.map_or(&none, |before| &before.vips), &config.vips);
        let changed = was.differences(is).filter(|vip| was.lease(vip) != is.lease(vip));
        let vips: BTreeSet<IpAddr> = changed.chain(self.by_vip.keys()).copied().collect();
        for vip in vips {
            let elected =
                [was, is].map(|vips| vips.get(&vip).filter(|it| it.owner != Owner::Everyone));
            let [old, new] = elected.map(|vip| vip.map(|vip| vip.lease().cloned()));
            if old == new {
                continue;
            }
            let next = match self.by_vip.remove(&vip) {
                None if old.is_none() => self.begin(&vip, config, now),
                known => self.next(known, old, new.as_ref(), &holder, now),
            };
            self.by_vip.extend(next.map(|next| (vip, next)));
        }
    }

    /// What is first heard of an address. Who knows of fewer Services there may take another Lease for the address's.
    fn begin(&self, vip: &IpAddr, config: &Config, now: Instant) -> Option<Succession> {
        let Owner::Lease { tied, .. } = &config.vips.get(vip)?.owner else { return None };
        let old: BTreeSet<Key> = tied.iter().cloned().map(Some).collect();
        (!old.is_empty())
            .then(|| Succession { old, state: State::Begins { until: now + 2 * self.length } })
    }

    /// What follows where an address hung on the `old` Lease and hangs on the `new` one. No address hangs on nothing.
    fn next(
        &mut self,
        known: Option<Succession>,
        old: Option<Key>,
        new: Option<&Key>,
        holder: impl Fn(&Key) -> Holder,
        now: Instant,
    ) -> Option<Succession> {
        let Succession { mut old, state } = match known {
            Some(known) => known,
            None => Succession { old: [old?].into(), state: State::Goes },
        };
        if let Some(new) = new {
            old.remove(new);
        }
        let holder = || old.first().map(&holder);
        // Time for a holder that may have been alive until now, and once more to take its Lease.
        let until = now + 2 * self.length;
        let state = match (state, new.is_some()) {
            _ if old.is_empty() => return None,
            (State::Goes, false) if !self.spread.is_disjoint(&old) => return None,
            (State::Goes, true) if holder() != Some(Holder::Another) => State::Goes,
            (State::Goes, true) => State::Waits { until },
            (State::Goes, false) => match holder()? {
                // News of a Lease and of its Service come in any order: it may have a holder by now.
                Holder::Nobody | Holder::Another => State::Vacant { until },
                Holder::This { .. } => {
                    self.done.extend(old.clone());
                    State::Ours { until }
                }
            },
            (State::Vacant { .. }, true) => State::Waits { until },
            (State::Waits { .. } | State::Begins { .. }, false) => State::Vacant { until },
            (state, _) => state,
        };
        Some(Succession { old, state })
    }

    /// Ends what is over by now. Says whether anything has changed.
    pub(super) fn settle(
        &mut self,
        config: &Config,
        holder: impl Fn(&Key) -> Holder,
        now: Instant,
    ) -> bool {
        if self.by_vip.is_empty() {
            return false;
        }
        let (until, served) = (now + 2 * self.length, &config.vips);
        let (mut changes, done) = (false, &mut self.done);
        self.by_vip.retain(|vip, Succession { old, state }| {
            let is_new = served.contains(vip);
            let new = holder(&config.vips.lease(vip).cloned());
            let stays = match state {
                State::Vacant { until } => now < *until,
                State::Ours { until } => now < *until && !(is_new && new != Holder::Nobody),
                State::Begins { .. } if new == (Holder::This { first: false }) => false,
                State::Goes if old.iter().any(|old| holder(old) == Holder::Another) => {
                    *state = State::Waits { until };
                    changes = true;
                    new != Holder::Another
                }
                State::Goes | State::Waits { .. } | State::Begins { .. } => {
                    if matches!(new, Holder::This { .. }) {
                        let had = |old: &Key| matches!(holder(old), Holder::This { .. });
                        done.extend(old.extract_if(.., |old| had(old)));
                    }
                    let is_over = match state {
                        State::Waits { until } | State::Begins { until } => *until <= now,
                        _ => false,
                    };
                    new != Holder::Another && !old.is_empty() && !is_over
                }
            };
            changes |= !stays;
            stays
        });
        changes
    }

    /// By which Lease an address goes now; nothing where this host may own it by none.
    pub(super) fn lease_of<'a>(
        &'a self,
        vip: &IpAddr,
        config: &'a Config,
    ) -> Option<Option<&'a LeaseName>> {
        match self.by_vip.get(vip) {
            None | Some(Succession { state: State::Ours { .. }, .. }) => {
                Some(config.vips.lease(vip))
            }
            Some(Succession { old, state: State::Goes }) => old.first().map(Option::as_ref),
            Some(_) => None,
        }
    }

    /// The addresses that may go by another Lease than their records name.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &IpAddr> {
        self.by_vip.keys()
    }

    /// The old Leases, which this host has to hear of.
    pub(super) fn old(&self) -> impl Iterator<Item = &Key> {
        let has_to = |it: &&Succession| !matches!(it.state, State::Ours { .. });
        self.by_vip.values().filter(has_to).flat_map(|succession| &succession.old)
    }

    /// What this host does about the Leases: whoever has the old one is to have the new one, or the other way round.
    pub(super) fn parts(
        &self,
        config: &Config,
        holder: impl Fn(&Key) -> Holder,
    ) -> BTreeMap<Key, Part> {
        let mut parts = BTreeMap::new();
        if self.by_vip.is_empty() {
            return parts;
        }
        let served = &config.vips;
        let in_use: HashSet<Option<&LeaseName>> = served.records().map(Vip::lease).collect();
        let mut note = |lease: Key, part: Part| {
            let known = parts.entry(lease).or_insert(part);
            if part == Part::Takes {
                *known = part;
            }
        };
        for (vip, Succession { old, state }) in &self.by_vip {
            let new = served.contains(vip).then(|| config.vips.lease(vip).cloned());
            let is_this = |lease: &Key| matches!(holder(lease), Holder::This { .. });
            let has_new = new.as_ref().is_some_and(is_this);
            if !matches!(state, State::Goes | State::Ours { .. }) {
                for old in old.iter().filter(|old| !in_use.contains(&old.as_ref())) {
                    note(old.clone(), if has_new { Part::Takes } else { Part::Leaves });
                }
            }
            let is_first = match state {
                State::Goes => old.iter().any(is_this),
                State::Ours { .. } => true,
                State::Waits { .. } => false,
                State::Begins { .. } | State::Vacant { .. } => continue,
            };
            if let Some(new) = new {
                note(new, if is_first { Part::Takes } else { Part::Waits });
            }
        }
        parts
    }

    /// The old Leases that this host has had and is to let run out, if no other address hangs on them.
    pub(super) fn take_done(&mut self) -> BTreeSet<Key> {
        std::mem::take(&mut self.done)
    }

    /// How long nothing ends by itself.
    pub(super) fn changes_in(&self, now: Instant) -> Option<Duration> {
        let ends = self.by_vip.values().filter_map(|succession| match succession.state {
            State::Goes => None,
            State::Waits { until }
            | State::Begins { until }
            | State::Vacant { until }
            | State::Ours { until } => Some(until.saturating_duration_since(now)),
        });
        ends.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Vip;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));
    const SECOND: Duration = Duration::from_secs(1);
    const THIS: Holder = Holder::This { first: true };

    fn lease(name: &str) -> Key {
        Some(LeaseName { namespace: "default".to_owned(), name: name.to_owned() })
    }

    /// The address hangs on that Lease, if anybody asks for it.
    fn config(on: Option<&str>) -> Config {
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.100\n";
        let mut config = Config::parse(text, "test", "a").unwrap();
        config.vips =
            on.map(|name| (VIP, Vip::new(Owner::lease(lease(name))))).into_iter().collect();
        config
    }

    /// One host: who has the old Lease and the new one, as it knows.
    struct Host {
        successions: Successions,
        start: Instant,
    }

    impl Host {
        fn new(configs: &[Option<&str>], old: Holder) -> Self {
            let mut host = Self {
                successions: Successions::new(15 * SECOND, BTreeSet::new()),
                start: Instant::now(),
            };
            for pair in configs.windows(2) {
                let holder = |it: &Key| if *it == lease("old") { old } else { Holder::Nobody };
                let [before, after] = [pair[0], pair[1]].map(config);
                host.successions.take_up(Some(&before), &after, holder, host.start);
            }
            host
        }

        /// The name of the Lease that the address goes by after so many seconds.
        fn after(&mut self, seconds: u32, old: Holder, new: Holder) -> Option<String> {
            let (config, now) = (config(Some("new")), self.start + seconds * SECOND);
            let holder = |it: &Key| if *it == lease("old") { old } else { new };
            self.successions.settle(&config, holder, now);
            let lease = self.successions.lease_of(&VIP, &config)?;
            Some(lease.unwrap().name.clone())
        }

        /// For the old Lease and the new one.
        fn parts(&self, old: Holder, new: Holder) -> [Option<Part>; 2] {
            let holder = |it: &Key| if *it == lease("old") { old } else { new };
            let parts = self.successions.parts(&config(Some("new")), holder);
            ["old", "new"].map(|name| parts.get(&lease(name)).copied())
        }
    }

    const CHANGED: [Option<&str>; 2] = [Some("old"), Some("new")];
    const REPLACED: [Option<&str>; 3] = [Some("old"), None, Some("new")];

    fn by(name: &str) -> Option<String> {
        Some(name.to_owned())
    }

    #[test]
    fn an_owner_goes_by_the_old_lease_until_it_has_the_new_one() {
        use Holder::Nobody;
        let mut host = Host::new(&CHANGED, THIS);
        assert_eq!(host.parts(THIS, Nobody), [None, Some(Part::Takes)]);
        assert_eq!(host.after(0, THIS, Nobody), by("old"));
        assert_eq!(host.after(60, THIS, Nobody), by("old"), "nobody lets it have the new one");
        assert_eq!(host.after(61, THIS, THIS), by("new"));
    }

    #[test]
    fn others_own_by_the_new_lease_once_they_have_had_the_old_one() {
        use Holder::{Another, Nobody};
        let mut host = Host::new(&CHANGED, Another);
        assert_eq!(host.parts(Another, Nobody), [Some(Part::Leaves), Some(Part::Waits)]);
        assert_eq!(host.after(1, Another, Nobody), None);
        assert_eq!(host.after(14, Another, THIS), None, "it was free, or held for another address");
        assert_eq!(host.parts(Another, THIS), [Some(Part::Takes), Some(Part::Waits)]);
        assert_eq!(host.after(15, THIS, THIS), by("new"));
        assert_eq!(
            host.successions.take_done(),
            [lease("old")].into(),
            "nobody is to take it soon"
        );
        assert_eq!(host.parts(THIS, THIS), [None; 2]);
    }

    #[test]
    fn an_old_lease_that_cannot_be_had_has_run_out() {
        use Holder::{Another, Nobody};
        let mut host = Host::new(&CHANGED, Another);
        assert_eq!(host.after(29, Nobody, THIS), None);
        assert_eq!(host.successions.changes_in(host.start + 29 * SECOND), Some(SECOND));
        assert_eq!(host.after(30, Nobody, THIS), by("new"));
    }

    #[test]
    fn what_an_owner_has_taken_along_goes_on_from_host_to_host() {
        use Holder::Another;
        let mut host = Host::new(&CHANGED, Another);
        assert_eq!(host.after(1, Another, Another), by("new"));
        assert_eq!(host.after(2, Another, THIS), by("new"));
    }

    #[test]
    fn where_nobody_had_the_old_lease_one_takes_both() {
        use Holder::{Another, Nobody};
        let mut host = Host::new(&CHANGED, Nobody);
        assert_eq!(host.parts(Nobody, Nobody), [None, Some(Part::Waits)]);
        assert_eq!(host.after(1, Nobody, THIS), by("old"), "others may not have heard");
        assert_eq!(host.after(2, THIS, THIS), by("new"));
        let mut host = Host::new(&CHANGED, Nobody);
        assert_eq!(host.after(1, Another, Nobody), None, "another one was faster");
        assert_eq!(host.after(2, THIS, THIS), by("new"), "and has given it back");
    }

    #[test]
    fn the_next_service_at_an_address_is_its_last_owners_first() {
        use Holder::{Another, Nobody};
        let mut owner = Host::new(&REPLACED, THIS);
        assert_eq!(owner.successions.take_done(), [lease("old")].into());
        assert_eq!(owner.successions.old().count(), 0);
        assert_eq!(owner.parts(Nobody, Nobody), [None, Some(Part::Takes)]);
        assert_eq!(owner.after(1, Nobody, THIS), by("new"));
        assert_eq!(owner.parts(Nobody, THIS), [None; 2]);
        let mut host = Host::new(&REPLACED, Another);
        assert_eq!(host.parts(Another, Nobody), [Some(Part::Leaves), Some(Part::Waits)]);
        assert_eq!(host.after(14, Another, THIS), None);
        assert_eq!(host.after(15, THIS, THIS), by("new"), "the last owner has not taken it");
        let again = Host::new(&[Some("old"), None, Some("old")], Another);
        let old = config(Some("old"));
        let lease_of =
            |host: &Host| host.successions.lease_of(&VIP, &old).map(Option::<&_>::cloned);
        assert_eq!(lease_of(&again), Some(lease("old")), "the same Lease");
    }

    #[test]
    fn a_deleted_services_lease_is_waited_for_though_no_holder_was_known() {
        use Holder::{Another, Nobody};
        let mut host = Host::new(&REPLACED, Nobody);
        assert_eq!(host.after(1, Nobody, THIS), None);
        assert_eq!(host.parts(Nobody, THIS), [Some(Part::Takes), Some(Part::Waits)]);
        assert_eq!(host.after(2, Another, THIS), None, "the news of its holder was late");
        assert_eq!(host.after(15, THIS, THIS), by("new"));
    }

    #[test]
    fn among_services_of_the_same_second_each_lease_may_be_the_old_one() {
        use Holder::{Another, Nobody};
        let begin = || {
            let mut config = config(Some("new"));
            let tied = ["old", "older"].map(|name| lease(name).unwrap());
            config
                .vips
                .insert(VIP, Vip::new(Owner::Lease { name: lease("new"), tied: tied.into() }));
            let mut host = Host::new(&[], Nobody);
            host.successions.take_up(None, &config, |_| Nobody, host.start);
            host
        };
        let mut host = begin();
        assert_eq!(host.parts(Nobody, Nobody), [Some(Part::Leaves), None], "no owner is known");
        assert_eq!(host.after(1, Another, THIS), None);
        assert_eq!(host.parts(Another, THIS), [Some(Part::Takes), None]);
        assert_eq!(host.after(2, THIS, THIS), by("new"));
        assert_eq!(host.successions.take_done(), ["old", "older"].map(lease).into());
        let again = Holder::This { first: false };
        assert_eq!(begin().after(0, Another, again), by("new"), "another host has had it");
        assert_eq!(begin().after(30, Another, THIS), by("new"), "it cannot be had");
    }

    #[test]
    fn an_address_that_comes_back_to_its_lease_has_never_left() {
        let mut host = Host::new(&[Some("new"), Some("old"), Some("new")], Holder::Nobody);
        assert_eq!(host.after(0, Holder::Nobody, Holder::Nobody), by("new"));
    }
}
