//! Resolves VIPs that are configured as DNS names.
//!
//! Each name is resolved periodically with the system resolver. A failed lookup keeps the previous addresses.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::config::unfit_as_vip;
use crate::linux::nss;
use crate::settings::DnsMode;

/// Interval between lookups of a name.
const PERIOD: Duration = Duration::from_secs(5);

/// How long an address is retained after it disappears from DNS, since clients and other nodes may have cached it.
const RETENTION: Duration = Duration::from_secs(60);

/// Concurrent lookups across all namespaces. Each blocks a thread, for many seconds if no server answers.
const MAX_LOOKUPS: usize = 128;

/// Concurrent lookups per namespace. Names from the settings have their own quota, outside the global limit.
const MAX_LOOKUPS_PER_NAMESPACE: usize = 8;

/// The names to resolve, each with the requesting namespace, or `None` if it comes from the settings.
pub(crate) type Wanted = BTreeMap<String, Option<Arc<str>>>;

/// The current result for each DNS name.
pub(crate) type Names = BTreeMap<String, Resolution>;

/// The result of resolving a name; empty until the first lookup completes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Resolution {
    /// The name's addresses, including recently removed ones.
    pub addresses: Vec<IpAddr>,
    /// The error of the last lookup, if it failed.
    pub trouble: Option<String>,
}

/// Spawns a task that resolves the `wanted` DNS names periodically, and returns a channel with the latest result for
/// each. The task ends when either channel closes.
pub(crate) fn follow(mode: DnsMode, mut wanted: watch::Receiver<Wanted>) -> watch::Receiver<Names> {
    let (names, receiver) = watch::channel(Names::new());
    let mut resolvers = Resolvers {
        mode,
        names: Arc::new(names),
        global_limit: Arc::new(Semaphore::new(MAX_LOOKUPS)),
        namespace_limits: HashMap::new(),
        tasks: BTreeMap::new(),
    };

    tokio::spawn(async move {
        let names = Arc::clone(&resolvers.names);
        loop {
            let current = wanted.borrow_and_update().clone();
            resolvers.sync_tasks(&current);
            tokio::select! {
                () = names.closed() => return,
                changed = wanted.changed() => if changed.is_err() { return },
            }
        }
    });
    receiver
}

struct Resolvers {
    mode: DnsMode,
    names: Arc<watch::Sender<Names>>,
    /// The concurrency limit of all namespaces together.
    global_limit: Arc<Semaphore>,
    /// The concurrency limit of each namespace.
    namespace_limits: HashMap<Option<Arc<str>>, Arc<Semaphore>>,
    tasks: BTreeMap<String, AbortHandle>,
}

impl Resolvers {
    /// Starts a lookup task for each DNS name that is newly `wanted`, and drops the tasks and results of all names that
    /// no longer are.
    fn sync_tasks(&mut self, wanted: &Wanted) {
        for (_, task) in self.tasks.extract_if(.., |name, _| !wanted.contains_key(name)) {
            task.abort();
        }
        self.sync_results(wanted);

        let namespaces: HashSet<_> = wanted.values().collect();
        self.namespace_limits.retain(|namespace, _| namespaces.contains(namespace));

        for (name, namespace) in wanted {
            if !self.tasks.contains_key(name) {
                let limits = self.limits_for(namespace.clone());
                let task = poll_name(name.clone(), self.mode, Arc::clone(&self.names), limits);
                self.tasks.insert(name.clone(), tokio::spawn(task).abort_handle());
            }
        }
    }

    /// Adds an empty result for each DNS name that is newly `wanted`, and removes those of the names that no longer
    /// are.
    fn sync_results(&self, wanted: &Wanted) {
        self.names.send_if_modified(|names| {
            names.retain(|name, _| wanted.contains_key(name));
            for name in wanted.keys() {
                names.entry(name.clone()).or_default();
            }
            // Do not wake the receivers. Each lookup task does that when it has a result.
            false
        });
    }

    /// Returns the semaphores that limit the concurrent DNS lookups of a namespace, in the order in which to acquire
    /// them.
    ///
    /// `None` stands for the names in the agent's own settings, which are exempt from the global limit.
    fn limits_for(&mut self, namespace: Option<Arc<str>>) -> Vec<Arc<Semaphore>> {
        let is_from_settings = namespace.is_none();
        let namespace_limit = self
            .namespace_limits
            .entry(namespace)
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_LOOKUPS_PER_NAMESPACE)));

        let mut limits = vec![Arc::clone(namespace_limit)];
        if !is_from_settings {
            limits.push(Arc::clone(&self.global_limit));
        }
        limits
    }
}

impl Drop for Resolvers {
    fn drop(&mut self) {
        for task in self.tasks.values() {
            task.abort();
        }
    }
}

/// Resolves `name` every [`PERIOD`], and logs and publishes in `names` each result that differs from the last. The
/// result includes the addresses that have recently disappeared from DNS.
///
/// The semaphores in `limits` bound the number of concurrent lookups.
async fn poll_name(
    name: String,
    mode: DnsMode,
    names: Arc<watch::Sender<Names>>,
    limits: Vec<Arc<Semaphore>>,
) {
    let mut history = AddressHistory::default();
    loop {
        let Some(permits) = acquire_all(&limits).await else { return };
        let answer = look_up(&name, mode).await;
        drop(permits);

        if let Ok(addresses) = &answer {
            history.record(addresses, Instant::now());
        }

        let trouble = answer.err().map(|error| error.to_string());
        let new = Resolution { addresses: history.addresses(), trouble };
        names.send_if_modified(|names| match names.get_mut(&name) {
            Some(current) if *current != new => {
                log_change(&name, current, &new);
                *current = new;
                true
            }
            _ => false,
        });

        sleep(PERIOD).await;
    }
}

/// Takes a permit from each semaphore, in order. Returns `None` if one of them is closed.
async fn acquire_all(semaphores: &[Arc<Semaphore>]) -> Option<Vec<SemaphorePermit<'_>>> {
    let mut permits = Vec::new();
    for semaphore in semaphores {
        permits.push(semaphore.acquire().await.ok()?);
    }
    Some(permits)
}

/// Resolves `name`, and lets `mode` choose among those of its addresses that can be VIPs. Fails if it chooses none.
async fn look_up(name: &str, mode: DnsMode) -> anyhow::Result<Vec<IpAddr>> {
    let found = nss::host_addresses(name).await?;
    let found: BTreeSet<IpAddr> = found.into_iter().collect();
    let usable = found.iter().copied().filter(|address| unfit_as_vip(*address).is_none()).collect();

    let chosen = mode.choose(&usable);
    if chosen.is_empty() {
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        bail!("no usable address among {}", found.join(", "));
    }
    Ok(chosen)
}

/// Logs the `new` result of resolving `name`, which differs from the `old` one in its addresses or its error
/// (`trouble`).
fn log_change(name: &str, old: &Resolution, new: &Resolution) {
    let addresses: Vec<String> = new.addresses.iter().map(ToString::to_string).collect();
    let addresses = addresses.join(", ");

    match &new.trouble {
        Some(error) if addresses.is_empty() => {
            warn!(%error, "failed to resolve {name}; retrying every {PERIOD:?}");
        }
        Some(error) => {
            warn!(%addresses, %error, "failed to resolve {name}; keeping its addresses");
        }
        None if old.addresses != new.addresses => info!(%addresses, "resolved {name}"),
        None => info!("resolved {name} again"),
    }
}

/// A name's recent addresses, each with the time at which it disappeared from DNS, if it has.
#[derive(Default)]
struct AddressHistory {
    missing_since: BTreeMap<IpAddr, Option<Instant>>,
}

impl AddressHistory {
    /// Records the result of a lookup, and forgets the addresses that have been missing for [`RETENTION`].
    fn record(&mut self, resolved: &[IpAddr], now: Instant) {
        for (address, since) in &mut self.missing_since {
            if !resolved.contains(address) && since.is_none() {
                *since = Some(now);
            }
        }
        for address in resolved {
            self.missing_since.insert(*address, None);
        }

        self.missing_since
            .retain(|_, since| since.is_none_or(|since| now.duration_since(since) < RETENTION));
    }

    /// Returns all known addresses: those that DNS has now, and those that have recently disappeared from it.
    fn addresses(&self) -> Vec<IpAddr> {
        self.missing_since.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> Vec<IpAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn the_chosen_address_is_independent_of_order() {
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
    fn an_address_is_retained_for_a_while_after_it_leaves_dns() {
        let mut history = AddressHistory::default();
        let start = Instant::now();
        let mut at = |seconds, now: &[&str]| {
            history.record(&addresses(now), start + Duration::from_secs(seconds));
            history.addresses()
        };
        assert_eq!(at(0, &["10.0.0.9"]), addresses(&["10.0.0.9"]));
        // Retention starts with the first answer that lacks the address, however long the gap before it.
        assert_eq!(at(600, &["10.0.0.8"]), addresses(&["10.0.0.8", "10.0.0.9"]));
        assert_eq!(at(659, &["10.0.0.8"]), addresses(&["10.0.0.8", "10.0.0.9"]));
        assert_eq!(at(660, &["10.0.0.8"]), addresses(&["10.0.0.8"]));
        assert_eq!(at(670, &["10.0.0.9"]), addresses(&["10.0.0.8", "10.0.0.9"]));
        assert_eq!(at(700, &["10.0.0.8"]), addresses(&["10.0.0.8", "10.0.0.9"]), "it is back");
    }

    #[tokio::test]
    async fn a_namespace_with_many_names_does_not_starve_others() {
        let (names, _receiver) = watch::channel(Names::new());
        let mut resolvers = Resolvers {
            mode: DnsMode::First,
            names: Arc::new(names),
            global_limit: Arc::new(Semaphore::new(MAX_LOOKUPS)),
            namespace_limits: HashMap::new(),
            tasks: BTreeMap::new(),
        };
        let who = [Some("many".into()), Some("few".into()), None];
        let many = (0..1000).map(|it| (format!("127.1.{}.{}", it / 250, it % 250), who[0].clone()));
        let few = [("localhost".to_owned(), who[1].clone()), ("127.0.0.1".to_owned(), None)];
        resolvers.sync_tasks(&many.chain(few).collect());
        let free = |who| resolvers.namespace_limits[who].available_permits();
        assert_eq!(who.each_ref().map(free), [MAX_LOOKUPS_PER_NAMESPACE; 3]);
        // Occupy all lookup slots of the first namespace.
        let taken = Arc::clone(&resolvers.namespace_limits[&who[0]]);
        let _taken = taken.acquire_many(MAX_LOOKUPS_PER_NAMESPACE as u32).await.unwrap();
        let mut known = resolvers.names.subscribe();
        let found = |names: &Names| {
            ["localhost", "127.0.0.1"].iter().all(|name| names[*name].trouble.is_some())
        };
        tokio::time::timeout(Duration::from_secs(10), known.wait_for(found))
            .await
            .unwrap()
            .unwrap();
    }

    #[tokio::test]
    async fn a_host_local_name_resolves_to_nothing() {
        let error = look_up("localhost", DnsMode::First).await.unwrap_err().to_string();
        assert!(error.contains("127.0.0.1"), "{error}");
    }
}
