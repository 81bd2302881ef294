//! Several Leases that addresses are spread over, and how hosts keep from counting them differently: two
//! that did would own one address by different Leases.
//!
//! The first is the one that there would be alone, and says how many there are until somebody takes it who
//! does not. Owners of the others give them back when it says another number, or none.
//!
//! Whoever has taken one answers only after a look at all: not while the first says another number, nor
//! while somebody holds one of another number. Of two hosts that count differently each writes before it
//! looks, so at least one sees the other.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use kube::api::{ListParams, PostParams};
use kube::{Api, ResourceExt as _};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{LeaseName, Many, Record, api};
use crate::client::{Access, Occasional};
use crate::error;
use crate::objects::Lease;

/// On the first Lease: how many there are, and the number of the tenure whose holder says so.
const KEY: &str = "kube-vip.io/services-leases";

/// What the first Lease is to say besides its holder. Go agents leave annotations as they are, so this
/// counts for one tenure only.
pub(super) fn written(number: u32, record: &Record) -> (String, String) {
    (KEY.to_owned(), format!("{number} {}", record.transitions))
}

/// How many Leases there are, by what the first one says.
fn said(first: &Lease) -> u32 {
    let transitions = first.spec.as_ref().map(api::record).unwrap_or_default().transitions;
    let number = || {
        let (number, tenure) = first.annotations().get(KEY)?.split_once(' ')?;
        number.parse().ok().filter(|_| tenure == transitions.to_string())
    };
    number().unwrap_or(1)
}

/// Which of so many Leases an address hangs on, counted from zero. All hosts have to come to the same, whatever
/// version they are: this never changes.
pub fn index_of(address: &IpAddr, number: u32) -> u32 {
    let octets = match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    };
    // FNV-1a, and the end of splitmix64: the last byte has reached only the lower bits by then.
    let hash = octets.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    // The upper half as a part of the whole.
    (((hash >> 32) * u64::from(number)) >> 32) as u32
}

/// Leases that addresses are spread over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Several {
    /// The first, which there would be alone.
    pub first: LeaseName,
    /// How many there are, with the first.
    pub number: u32,
}

impl Several {
    /// One of them, counted from zero.
    pub fn name(&self, index: u32) -> LeaseName {
        let Self { first: LeaseName { namespace, name }, number } = self;
        let name = match index {
            0 => name.clone(),
            _ => format!("{name}-{}-of-{number}", index + 1),
        };
        LeaseName { namespace: namespace.clone(), name }
    }

    /// All of them.
    pub fn names(&self) -> impl Iterator<Item = LeaseName> {
        (0..self.number).map(|index| self.name(index))
    }

    /// How many Leases hosts have that use one of this name; nothing for the first and for strangers.
    fn number_of(&self, name: &str) -> Option<u32> {
        let (index, number) =
            name.strip_prefix(&self.first.name)?.strip_prefix('-')?.split_once("-of-")?;
        index.parse::<u32>().ok().and(number.parse().ok())
    }

    /// What the first says, now and whenever that changes; nothing until it is known.
    pub fn follow(&self, many: &Many, server: &Access) -> watch::Receiver<Option<Said>> {
        let (sender, receiver) = watch::channel(None);
        let mut heard = Box::pin(many.follow(server, &self.first));
        tokio::spawn(async move {
            loop {
                let lease = tokio::select! {
                    () = sender.closed() => return,
                    lease = heard.next() => lease,
                };
                match lease {
                    None => return,
                    // One that was deleted is made again by its holder.
                    Some(None) => {}
                    Some(Some(lease)) => {
                        let new = Some(Said::by(&lease));
                        sender.send_if_modified(|said| std::mem::replace(said, new.clone()) != new);
                    }
                }
            }
        });
        receiver
    }
}

/// What the first of several Leases says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    /// How many there are.
    pub number: u32,
    /// Who says so; empty where it was given back.
    pub holder: String,
}

impl Said {
    fn by(first: &Lease) -> Self {
        let record = first.spec.as_ref().map(api::record).unwrap_or_default();
        Self { number: said(first), holder: record.holder }
    }
}

/// Looks whether anybody owns by Leases of another number.
pub struct Inspector {
    several: Several,
    server: Occasional,
    /// No request takes longer.
    patience: Duration,
    /// Held ones of other numbers: what they say, and since when.
    others: BTreeMap<String, (Record, Instant)>,
}

impl Inspector {
    /// One that has seen nothing yet.
    pub fn new(several: Several, server: Access, patience: Duration) -> Self {
        Self { several, server: Occasional::new(server), patience, others: BTreeMap::new() }
    }

    /// Who owns by Leases of another number, in words; nothing where nobody does.
    ///
    /// # Errors
    /// The API server does not say.
    pub async fn look(&mut self) -> Result<Option<String>, String> {
        let looked = timeout(self.patience, self.ask()).await;
        let looked = looked.map_err(|_| format!("no answer within {:?}", self.patience));
        let found = looked.and_then(|found| found.map_err(|error| error::of_request(&error)));
        if found.is_err() {
            self.server.renew();
        }
        found
    }

    async fn ask(&mut self) -> kube::Result<Option<String>> {
        let Several { first, number } = &self.several;
        let api: Api<Lease> = Api::namespaced(self.server.client().await?, &first.namespace);
        if *number == 1 {
            // Where there have never been several, there is nothing to look for.
            let lease = api.get_opt(&first.name).await?;
            if lease.is_none_or(|lease| !lease.annotations().contains_key(KEY)) {
                return Ok(None);
            }
        }
        let leases = api.list(&ListParams::default()).await?.items;
        let (found, over) = self.judge(&leases, Instant::now());
        for mut lease in over {
            // Nobody has to wait for it again. Whoever has changed it meanwhile is seen next time.
            let record = lease.spec.as_ref().map(api::record).unwrap_or_default();
            lease.spec = Some(api::spec(&record.released(record.renewed)));
            let _ = api.replace(&lease.name_any(), &PostParams::default(), &lease).await;
        }
        Ok(found)
    }

    /// Who owns by another number, and Leases of other numbers whose holders have let them run out.
    fn judge(&mut self, leases: &[Lease], now: Instant) -> (Option<String>, Vec<Lease>) {
        let (mut found, mut over, mut others) = (None, Vec::new(), BTreeMap::new());
        for lease in leases {
            let name = lease.name_any();
            let record = lease.spec.as_ref().map(api::record).unwrap_or_default();
            let holder = record.holder.clone();
            let number = if name == self.several.first.name {
                said(lease)
            } else {
                match self.several.number_of(&name) {
                    Some(number) if !holder.is_empty() => number,
                    _ => continue,
                }
            };
            if number == self.several.number {
                continue;
            }
            if name != self.several.first.name {
                let known = self.others.remove(&name).filter(|(known, _)| *known == record);
                let (_, since) = known.unwrap_or_else(|| (record.clone(), now));
                let is_over = since + record.duration() <= now;
                others.insert(name.clone(), (record, since));
                if is_over {
                    over.push(lease.clone());
                    continue;
                }
            }
            found.get_or_insert_with(|| {
                format!("{name} is {holder}'s, which has svc_leases={number}")
            });
        }
        self.others = others;
        (found, over)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn several(number: u32) -> Several {
        let first = LeaseName { namespace: "a".to_owned(), name: "lock".to_owned() };
        Several { first, number }
    }

    fn lease(name: &str, holder: &str, transitions: u32, number: Option<u32>) -> Lease {
        let record = Record {
            holder: holder.to_owned(),
            seconds: 15,
            renewed: 5,
            transitions,
            ..Record::default()
        };
        let mut lease = Lease { spec: Some(api::spec(&record)), ..Lease::default() };
        lease.metadata.name = Some(name.to_owned());
        let annotations = number.map(|number| [written(number, &record)].into());
        lease.metadata.annotations = annotations;
        lease
    }

    fn judged(number: u32, leases: &[Lease]) -> Option<String> {
        let mut inspector = Inspector::new(several(number), Access::default(), Duration::ZERO);
        inspector.judge(leases, Instant::now()).0
    }

    #[test]
    fn the_first_has_the_name_that_there_would_be_alone() {
        let names: Vec<_> = several(3).names().map(|name| name.to_string()).collect();
        assert_eq!(names, ["a/lock", "a/lock-2-of-3", "a/lock-3-of-3"]);
        let numbers = ["lock-2-of-3", "lock", "lock-a-of-3", "other-2-of-3", "lock-2-of-"];
        let numbers = numbers.map(|name| several(8).number_of(name));
        assert_eq!(numbers, [Some(3), None, None, None, None]);
    }

    #[test]
    fn addresses_are_spread_evenly_and_always_alike() {
        let mut counts = [0; 8];
        for number in 0..1000u16 {
            let [high, low] = number.to_be_bytes();
            counts[index_of(&[10, 0, high, low].into(), 8) as usize] += 1;
        }
        assert!(counts.iter().all(|count| (90..160).contains(count)), "{counts:?}");
        let of = |address: &str| index_of(&address.parse().unwrap(), 64);
        assert_eq!(["10.0.0.9", "192.0.2.1", "fd00::9"].map(of), [4, 14, 42]);
    }

    #[test]
    fn what_the_first_says_counts_for_its_tenure_only() {
        let mut first = lease("lock", "n1", 7, Some(8));
        assert_eq!(said(&first), 8);
        first.spec.as_mut().unwrap().lease_transitions = Some(8);
        assert_eq!(said(&first), 1, "a Go agent has taken it, which keeps annotations");
        assert_eq!(said(&lease("lock", "n1", 7, None)), 1);
    }

    #[test]
    fn nobody_answers_beside_one_who_counts_differently() {
        let of = |first| [lease("lock", "n1", 7, first), lease("lock-2-of-3", "n2", 0, None)];
        assert_eq!(judged(3, &of(Some(3))), None);
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(judged(3, &of(None)), text("lock is n1's, which has svc_leases=1"));
        assert_eq!(judged(1, &of(None)), text("lock-2-of-3 is n2's, which has svc_leases=3"));
        assert_eq!(judged(8, &of(Some(8))), text("lock-2-of-3 is n2's, which has svc_leases=3"));
        let given_back = [lease("lock", "n1", 7, Some(8)), lease("lock-2-of-3", "", 0, None)];
        assert_eq!(judged(8, &given_back), None);
    }

    #[test]
    fn one_that_is_held_by_nobody_alive_is_waited_for_once() {
        let mut inspector = Inspector::new(several(1), Access::default(), Duration::ZERO);
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        let held = [lease("lock-2-of-3", "n2", 0, None)];
        assert!(inspector.judge(&held, now).0.is_some());
        assert!(inspector.judge(&held, now + 14 * second).0.is_some());
        let renewed = [lease("lock-2-of-3", "n2", 1, None)];
        assert!(inspector.judge(&renewed, now + 15 * second).0.is_some(), "it was renewed");
        let (found, over) = inspector.judge(&renewed, now + 30 * second);
        assert_eq!((found, over.len()), (None, 1));
    }
}
