//! Shards addresses over several Leases. Hosts must agree on the shard count, or two of them could own one address
//! through different Leases.
//!
//! The first shard has the unsharded Lease's name, and records the count for its holder's term. Holders of other
//! shards release them when that count differs or is missing.
//!
//! After acquiring a shard, a host lists all Leases. It serves no address while the first shard records a different
//! count, or a shard of a different count is held. Each host writes before it lists, so at least one of two
//! disagreeing hosts sees the other.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use kube::api::{ListParams, PostParams};
use kube::{Api, ResourceExt as _};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{LeaseName, Record, SharedWatch, api};
use crate::client::{Access, LazyClient};
use crate::error;
use crate::objects::Lease;

/// The annotation on the first shard: the shard count, and the `leaseTransitions` that it is valid for.
const COUNT_ANNOTATION: &str = "kube-vip.io/services-leases";

/// Builds the annotation with the shard count, tagged with the Lease's `leaseTransitions`.
///
/// Go kube-vip does not shard, but preserves annotations when it takes the Lease over. That changes `leaseTransitions`,
/// so the tag shows that the count is outdated.
pub(super) fn count_annotation(shard_count: u32, record: &Record) -> (String, String) {
    (COUNT_ANNOTATION.to_owned(), format!("{shard_count} {}", record.transitions))
}

/// The shard count recorded on the first shard; 1 if it is missing or outdated.
fn shard_count(first: &Lease) -> u32 {
    recorded_shard_count(first).unwrap_or(1)
}

/// Parses the annotation `COUNT TRANSITIONS` on the first of the Leases that addresses are sharded
/// over. `None` if it is missing, or was written for an earlier holder's `leaseTransitions`.
fn recorded_shard_count(first: &Lease) -> Option<u32> {
    let (number, written_for) = first.annotations().get(COUNT_ANNOTATION)?.split_once(' ')?;
    let transitions = record_of(first).transitions;
    if written_for != transitions.to_string() {
        return None;
    }
    number.parse().ok()
}

fn record_of(lease: &Lease) -> Record {
    lease.spec.as_ref().map(api::record).unwrap_or_default()
}

/// The zero-based shard of `address` among `number` shards. All versions must agree, so never change this hash.
pub fn index_of(address: &IpAddr, number: u32) -> u32 {
    let octets = match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
        IpAddr::V6(v6) => v6.octets(),
    };

    // FNV-1a mixes the last byte poorly into the upper bits, so add the splitmix64 finalizer.
    let hash = octets.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    });
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);

    // Scale the upper 32 bits to `0..number`.
    (((hash >> 32) * u64::from(number)) >> 32) as u32
}

/// The Leases that addresses are sharded over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shards {
    /// The first shard, which has the unsharded Lease's name.
    pub first: LeaseName,
    /// The shard count, including the first.
    pub number: u32,
}

impl Shards {
    /// The name of the shard with this zero-based index.
    pub fn name(&self, index: u32) -> LeaseName {
        let Self { first: LeaseName { namespace, name }, number: shard_count } = self;
        let name = match index {
            0 => name.clone(),
            _ => format!("{name}-{}-of-{shard_count}", index + 1),
        };
        LeaseName { namespace: namespace.clone(), name }
    }

    pub fn names(&self) -> impl Iterator<Item = LeaseName> {
        (0..self.number).map(|index| self.name(index))
    }

    /// Parses the shard count `N` from a Lease name of the form `FIRST-INDEX-of-N`; `None` for the
    /// first shard and unrelated Leases.
    fn count_in_name(&self, name: &str) -> Option<u32> {
        let suffix = name.strip_prefix(&self.first.name)?.strip_prefix('-')?;
        let (index, number) = suffix.split_once("-of-")?;
        index.parse::<u32>().ok()?;
        number.parse().ok()
    }

    /// Watches the Lease that is the first shard, which records the number of shards that its holder uses. The value is
    /// `None` until that Lease is seen. The watch ends when the last receiver is dropped.
    pub fn follow(
        &self,
        shared_watch: &SharedWatch,
        server: &Access,
    ) -> watch::Receiver<Option<ShardCount>> {
        let (sender, receiver) = watch::channel(None);
        let mut updates = Box::pin(shared_watch.follow(server, &self.first));

        tokio::spawn(async move {
            loop {
                let update = tokio::select! {
                    () = sender.closed() => return,
                    update = updates.next() => update,
                };
                let Some(lease_if_present) = update else { return };
                // A deletion changes nothing, because the holder recreates the Lease.
                let Some(lease) = lease_if_present else { continue };

                let latest = Some(ShardCount::of(&lease));
                sender.send_if_modified(|published| {
                    let has_changed = *published != latest;
                    *published = latest;
                    has_changed
                });
            }
        });
        receiver
    }
}

/// The shard count and holder recorded on the first shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardCount {
    pub number: u32,
    /// Empty if the Lease was released.
    pub holder: String,
}

impl ShardCount {
    /// Reads the total number of shards, and the holder, from the Lease that is the first shard.
    fn of(first_shard: &Lease) -> Self {
        Self { number: shard_count(first_shard), holder: record_of(first_shard).holder }
    }
}

/// Detects hosts that hold Leases with a different shard count.
pub struct ShardChecker {
    shards: Shards,
    server: LazyClient,
    request_timeout: Duration,
    /// Held shards of other counts, each with its record and when that was first seen.
    differing_shards: BTreeMap<String, (Record, Instant)>,
}

impl ShardChecker {
    pub fn new(shards: Shards, server: Access, request_timeout: Duration) -> Self {
        Self {
            shards,
            server: LazyClient::new(server),
            request_timeout,
            differing_shards: BTreeMap::new(),
        }
    }

    /// Checks, with a timeout, whether another host shards the addresses over a different number of Leases. Returns a
    /// description of the conflict, if there is one. An error is the message of a failed or timed-out request.
    pub async fn look(&mut self) -> Result<Option<String>, String> {
        let found = match timeout(self.request_timeout, self.find_conflict()).await {
            Ok(checked) => checked.map_err(|error| error::of_request(&error)),
            Err(_) => Err(format!("request timed out after {:?}", self.request_timeout)),
        };

        if found.is_err() {
            // Drop the API client, so that the next check reconnects.
            self.server.renew();
        }
        found
    }

    /// Looks for Leases of a host that is configured with a different shard count, and describes
    /// the first that is in use. Those that have expired are released.
    async fn find_conflict(&mut self) -> kube::Result<Option<String>> {
        let Shards { first, number: shard_count } = &self.shards;
        let api: Api<Lease> = Api::namespaced(self.server.client().await?, &first.namespace);
        if *shard_count == 1 {
            // This host does not shard. Skip the list unless the Lease's annotation shows that another one has.
            let lease = api.get_opt(&first.name).await?;
            if lease.is_none_or(|lease| !lease.annotations().contains_key(COUNT_ANNOTATION)) {
                return Ok(None);
            }
        }

        let leases = api.list(&ListParams::default()).await?.items;
        let (conflict, expired) = self.find_differing_shards(&leases, Instant::now());

        for mut lease in expired {
            // Release the expired Lease, so that no host waits for it again. If that fails because it was renewed after
            // all, the next check reports it.
            let record = record_of(&lease);
            lease.spec = Some(api::spec(&record.released(record.renewed)));
            let _ = api.replace(&lease.name_any(), &PostParams::default(), &lease).await;
        }
        Ok(conflict)
    }

    /// Finds the Leases that were written with a different shard count than this host's. Returns a description of the
    /// first one that is in use, and the list of those that have expired.
    ///
    /// A Lease has expired if repeated calls have seen the same record for its whole duration.
    fn find_differing_shards(
        &mut self,
        leases: &[Lease],
        now: Instant,
    ) -> (Option<String>, Vec<Lease>) {
        let mut conflict = None;
        let mut expired = Vec::new();
        let mut previously_seen = std::mem::take(&mut self.differing_shards);

        for lease in leases {
            let name = lease.name_any();
            let record = record_of(lease);
            let holder = record.holder.clone();
            let Some(count) = self.differing_count(lease, &name, &holder) else { continue };

            // The first shard never expires, because all hosts use that Lease, whatever their shard count.
            if name != self.shards.first.name {
                let unchanged_since = match previously_seen.remove(&name) {
                    Some((previous_record, since)) if previous_record == record => since,
                    _ => now,
                };
                let has_expired = unchanged_since + record.duration() <= now;
                self.differing_shards.insert(name.clone(), (record, unchanged_since));
                if has_expired {
                    expired.push(lease.clone());
                    continue;
                }
            }

            conflict.get_or_insert_with(|| {
                format!("{name} is held by {holder}, which has svc_leases={count}")
            });
        }
        (conflict, expired)
    }

    /// The shard count that a Lease was written with, if it differs from this host's. The first
    /// shard has the count in an annotation. The others have it in their name, and are ignored
    /// unless they have a `holder`.
    fn differing_count(&self, lease: &Lease, name: &str, holder: &str) -> Option<u32> {
        let number = if name == self.shards.first.name {
            shard_count(lease)
        } else {
            self.shards.count_in_name(name).filter(|_| !holder.is_empty())?
        };
        (number != self.shards.number).then_some(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shards(number: u32) -> Shards {
        let first = LeaseName { namespace: "a".to_owned(), name: "lock".to_owned() };
        Shards { first, number }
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
        let annotations = number.map(|number| [count_annotation(number, &record)].into());
        lease.metadata.annotations = annotations;
        lease
    }

    fn judged(number: u32, leases: &[Lease]) -> Option<String> {
        let mut inspector = ShardChecker::new(shards(number), Access::default(), Duration::ZERO);
        inspector.find_differing_shards(leases, Instant::now()).0
    }

    #[test]
    fn the_first_shard_keeps_the_unsharded_name() {
        let names: Vec<_> = shards(3).names().map(|name| name.to_string()).collect();
        assert_eq!(names, ["a/lock", "a/lock-2-of-3", "a/lock-3-of-3"]);
        let numbers = ["lock-2-of-3", "lock", "lock-a-of-3", "other-2-of-3", "lock-2-of-"];
        let numbers = numbers.map(|name| shards(8).count_in_name(name));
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
    fn the_first_shards_count_applies_only_to_its_term() {
        let mut first = lease("lock", "n1", 7, Some(8));
        assert_eq!(shard_count(&first), 8);
        first.spec.as_mut().unwrap().lease_transitions = Some(8);
        assert_eq!(shard_count(&first), 1, "a Go agent has taken it, which keeps annotations");
        assert_eq!(shard_count(&lease("lock", "n1", 7, None)), 1);
    }

    #[test]
    fn hosts_with_different_shard_counts_never_both_answer() {
        let of = |first| [lease("lock", "n1", 7, first), lease("lock-2-of-3", "n2", 0, None)];
        assert_eq!(judged(3, &of(Some(3))), None);
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(judged(3, &of(None)), text("lock is held by n1, which has svc_leases=1"));
        assert_eq!(judged(1, &of(None)), text("lock-2-of-3 is held by n2, which has svc_leases=3"));
        assert_eq!(
            judged(8, &of(Some(8))),
            text("lock-2-of-3 is held by n2, which has svc_leases=3")
        );
        let given_back = [lease("lock", "n1", 7, Some(8)), lease("lock-2-of-3", "", 0, None)];
        assert_eq!(judged(8, &given_back), None);
    }

    #[test]
    fn a_shard_with_a_dead_holder_is_awaited_once() {
        let mut inspector = ShardChecker::new(shards(1), Access::default(), Duration::ZERO);
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        let held = [lease("lock-2-of-3", "n2", 0, None)];
        assert!(inspector.find_differing_shards(&held, now).0.is_some());
        assert!(inspector.find_differing_shards(&held, now + 14 * second).0.is_some());
        let renewed = [lease("lock-2-of-3", "n2", 1, None)];
        assert!(
            inspector.find_differing_shards(&renewed, now + 15 * second).0.is_some(),
            "it was renewed"
        );
        let (found, over) = inspector.find_differing_shards(&renewed, now + 30 * second);
        assert_eq!((found, over.len()), (None, 1));
    }
}
