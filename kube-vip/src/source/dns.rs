//! Where DNS names lead that stand for virtual IPs.
//!
//! Each name is looked up again and again, as this host's `/etc/nsswitch.conf` says: in `/etc/hosts` and by
//! DNS. A lookup that fails changes nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::config::unfit_as_vip;
use crate::settings::DnsMode;

/// Between two lookups of a name.
const PERIOD: Duration = Duration::from_secs(5);

/// An address stays for so long after the name has left it: clients and other nodes may know it still.
const STAYS: Duration = Duration::from_secs(60);

/// Lookups under way at once for all namespaces. Each has a thread, for many seconds where no server answers.
const AT_ONCE: usize = 128;

/// Those for one namespace, and for the settings, whose names wait for nobody else's.
const FOR_ONE: usize = 8;

/// The names to look up, each with the namespace that wants it; nothing where the settings do.
pub type Wanted = BTreeMap<String, Option<Arc<str>>>;

/// Names, and where they lead.
pub type Names = BTreeMap<String, Resolution>;

/// Where a name leads; nothing is known before the first answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resolution {
    /// The addresses, those among them that it has left a moment ago.
    pub addresses: Vec<IpAddr>,
    /// Why the last lookup found none.
    pub trouble: Option<String>,
}

/// Looks the wanted names up until every receiver is gone.
pub fn follow(mode: DnsMode, mut wanted: watch::Receiver<Wanted>) -> watch::Receiver<Names> {
    let (names, receiver) = watch::channel(Names::new());
    let mut followers = Followers {
        mode,
        names: Arc::new(names),
        slots: Arc::new(Semaphore::new(AT_ONCE)),
        own_slots: HashMap::new(),
        tasks: BTreeMap::new(),
    };
    tokio::spawn(async move {
        let names = Arc::clone(&followers.names);
        loop {
            let now = wanted.borrow_and_update().clone();
            followers.want(&now);
            tokio::select! {
                () = names.closed() => return,
                changed = wanted.changed() => if changed.is_err() { return },
            }
        }
    });
    receiver
}

struct Followers {
    mode: DnsMode,
    names: Arc<watch::Sender<Names>>,
    slots: Arc<Semaphore>,
    /// Those of each who wants names.
    own_slots: HashMap<Option<Arc<str>>, Arc<Semaphore>>,
    tasks: BTreeMap<String, AbortHandle>,
}

impl Followers {
    /// These are followed, and no others.
    fn want(&mut self, wanted: &Wanted) {
        for (_, task) in self.tasks.extract_if(.., |name, _| !wanted.contains_key(name)) {
            task.abort();
        }
        self.names.send_if_modified(|names| {
            names.retain(|name, _| wanted.contains_key(name));
            for name in wanted.keys() {
                names.entry(name.clone()).or_default();
            }
            false
        });
        let who: HashSet<_> = wanted.values().collect();
        self.own_slots.retain(|it, _| who.contains(it));
        for (name, who) in wanted {
            self.tasks.entry(name.clone()).or_insert_with(|| {
                let own = self.own_slots.entry(who.clone());
                let own = own.or_insert_with(|| Arc::new(Semaphore::new(FOR_ONE)));
                let of_all = who.as_ref().map(|_| Arc::clone(&self.slots));
                let slots = [Some(Arc::clone(own)), of_all].into_iter().flatten().collect();
                let names = Arc::clone(&self.names);
                tokio::spawn(follow_one(name.clone(), self.mode, names, slots)).abort_handle()
            });
        }
    }
}

impl Drop for Followers {
    fn drop(&mut self) {
        self.tasks.values().for_each(AbortHandle::abort);
    }
}

async fn follow_one(
    name: String,
    mode: DnsMode,
    names: Arc<watch::Sender<Names>>,
    slots: Vec<Arc<Semaphore>>,
) {
    let mut led = Led::default();
    loop {
        let answer = {
            let mut turns = Vec::new();
            for slots in &slots {
                let Ok(turn) = slots.acquire().await else { return };
                turns.push(turn);
            }
            look_up(&name, mode).await
        };
        let trouble = answer.map(|addresses| led.note(&addresses, Instant::now())).err();
        let new = Resolution { addresses: led.addresses(), trouble };
        names.send_if_modified(|names| match names.get_mut(&name) {
            Some(place) if *place != new => {
                tell(&name, place, &new);
                *place = new;
                true
            }
            _ => false,
        });
        sleep(PERIOD).await;
    }
}

/// The addresses that count, or why there are none.
async fn look_up(name: &str, mode: DnsMode) -> Result<Vec<IpAddr>, String> {
    let found = lookup_host((name, 0)).await.map_err(|error| error.to_string())?;
    let found: BTreeSet<IpAddr> = found.map(|it| it.ip().to_canonical()).collect();
    let fit = found.iter().copied().filter(|it| unfit_as_vip(*it).is_none()).collect();
    let chosen = mode.choose(&fit);
    if chosen.is_empty() {
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        return Err(format!("none of its addresses will do ({})", found.join(", ")));
    }
    Ok(chosen)
}

fn tell(name: &str, old: &Resolution, new: &Resolution) {
    let addresses: Vec<String> = new.addresses.iter().map(ToString::to_string).collect();
    let addresses = addresses.join(", ");
    match &new.trouble {
        Some(why) if addresses.is_empty() => {
            warn!("{name} leads nowhere, and is looked up every {PERIOD:?}: {why}");
        }
        Some(why) => warn!("{name} is not found, {addresses} stays: {why}"),
        None if old.addresses != new.addresses => info!("{name} leads to {addresses}"),
        None => info!("{name} is found again"),
    }
}

/// Where a name has led, and since when it does not any more.
#[derive(Default)]
struct Led(BTreeMap<IpAddr, Option<Instant>>);

impl Led {
    fn note(&mut self, addresses: &[IpAddr], now: Instant) {
        for (address, left) in &mut self.0 {
            *left = if addresses.contains(address) { None } else { left.or(Some(now)) };
        }
        self.0.extend(addresses.iter().map(|address| (*address, None)));
        self.0.retain(|_, left| left.is_none_or(|left| now.duration_since(left) < STAYS));
    }

    fn addresses(&self) -> Vec<IpAddr> {
        self.0.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn all_nodes_choose_the_same_whatever_the_order() {
        let all = ["fd00::9", "10.0.0.20", "10.0.0.9", "fd00::8"];
        for (mode, of, expected) in [
            (DnsMode::First, &all[..], &["10.0.0.9"][..]),
            (DnsMode::First, &all[..1], &["fd00::9"]),
            (DnsMode::Ipv4, &all, &["10.0.0.9"]),
            (DnsMode::Ipv6, &all, &["fd00::8"]),
            (DnsMode::Dual, &all, &["10.0.0.9", "fd00::8"]),
            (DnsMode::Dual, &all[1..3], &["10.0.0.9"]),
            (DnsMode::Ipv6, &all[1..3], &[]),
        ] {
            let of = addresses(of).into_iter().collect();
            assert_eq!(mode.choose(&of), addresses(expected), "{mode:?} of {of:?}");
        }
    }

    #[test]
    fn an_address_stays_for_a_while_after_the_name_has_left_it() {
        let (mut led, start) = (Led::default(), Instant::now());
        let mut at = |seconds, now: &[&str]| {
            led.note(&addresses(now), start + Duration::from_secs(seconds));
            led.addresses()
        };
        assert_eq!(at(0, &["10.0.0.9"]), addresses(&["10.0.0.9"]));
        // Nothing was heard for long: it has not been left by anybody's word.
        assert_eq!(at(600, &["10.0.0.8"]), addresses(&["10.0.0.8", "10.0.0.9"]));
        assert_eq!(at(659, &["10.0.0.8"]), addresses(&["10.0.0.8", "10.0.0.9"]));
        assert_eq!(at(660, &["10.0.0.8"]), addresses(&["10.0.0.8"]));
        assert_eq!(at(670, &["10.0.0.9"]), addresses(&["10.0.0.8", "10.0.0.9"]));
        assert_eq!(at(700, &["10.0.0.8"]), addresses(&["10.0.0.8", "10.0.0.9"]), "it is back");
    }

    /// Names that are looked up for ever keep those of nobody else waiting.
    #[tokio::test]
    async fn one_namespace_with_many_names_keeps_no_other_waiting() {
        let (names, _receiver) = watch::channel(Names::new());
        let mut followers = Followers {
            mode: DnsMode::First,
            names: Arc::new(names),
            slots: Arc::new(Semaphore::new(AT_ONCE)),
            own_slots: HashMap::new(),
            tasks: BTreeMap::new(),
        };
        let who = [Some("many".into()), Some("few".into()), None];
        let many = (0..1000).map(|it| (format!("127.1.{}.{}", it / 250, it % 250), who[0].clone()));
        let few = [("localhost".to_owned(), who[1].clone()), ("127.0.0.1".to_owned(), None)];
        followers.want(&many.chain(few).collect());
        let free = |who| followers.own_slots[who].available_permits();
        assert_eq!(who.each_ref().map(free), [FOR_ONE; 3]);
        // Whoever is looking up now has a place of its own.
        let taken = Arc::clone(&followers.own_slots[&who[0]]);
        let _taken = taken.acquire_many(FOR_ONE as u32).await.unwrap();
        let mut known = followers.names.subscribe();
        let found = |names: &Names| {
            ["localhost", "127.0.0.1"].iter().all(|name| names[*name].trouble.is_some())
        };
        tokio::time::timeout(Duration::from_secs(10), known.wait_for(found))
            .await
            .unwrap()
            .unwrap();
    }

    #[tokio::test]
    async fn a_name_of_this_host_alone_leads_nowhere() {
        let error = look_up("localhost", DnsMode::First).await.unwrap_err();
        assert!(error.contains("127.0.0.1"), "{error}");
    }
}
