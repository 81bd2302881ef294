//! Reads the host's firewall again whenever it has changed.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::debug;

use super::tables::{read_legacy, read_nftables};
use super::walk::{add_table, is_alike};
use crate::linux::beat;
use crate::linux::cpu_time::timed;
use crate::linux::netfilter::{Filter, LegacyTable};
use crate::view::firewall::{Firewall, Rule};

const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a reading is at least this multiple of its CPU time.
const PAUSE_FACTOR: u32 = 50;

/// A firewall that is being reloaded lacks rules for a moment. Clients must not get around them afterwards.
const RELOAD_TIME: Duration = Duration::from_secs(3);

/// A legacy table looks unchanged if a rule was replaced with one of the same size.
const LEGACY_INTERVAL: Duration = Duration::from_secs(30);

/// A reading fails if a set, chain or legacy table changes meanwhile.
const ATTEMPTS: usize = 3;

/// Differs after a change of the rules.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Version {
    /// `None` without nftables.
    generation: Option<u32>,
    legacy: Vec<LegacyTable>,
}

impl Version {
    /// Reads what shows cheaply whether the firewall has changed: the generation number of the nftables ruleset, and
    /// the list of legacy iptables tables. `filter` is the nftables socket, if there is one.
    pub(super) fn read(filter: Option<&Filter>) -> Self {
        Self {
            generation: filter.and_then(|filter| filter.generation().ok()?),
            legacy: legacy_tables(),
        }
    }
}

/// The tables of legacy iptables and ip6tables.
fn legacy_tables() -> Vec<LegacyTable> {
    const IPV4: bool = true;
    const IPV6: bool = false;

    [IPV4, IPV6].map(LegacyTable::list).concat()
}

/// Reads the rules of nftables and of legacy iptables. Blocks.
pub(crate) fn read() -> Result<Firewall> {
    let mut firewall = Firewall::default();
    if let Some(filter) = Filter::open_if_supported()? {
        for table in filter.tables()? {
            add_table(&mut firewall, &read_nftables(&filter, &table)?);
        }
    }

    for table in legacy_tables() {
        add_table(&mut firewall, &read_legacy(&table)?);
    }
    Ok(firewall)
}

/// Returns a channel with the host's current firewall rules. Waits until they have been read once, so that they apply
/// to the very first client.
pub(crate) async fn follow_rules() -> watch::Receiver<Arc<Firewall>> {
    let (output, receiver) = watch::channel(Arc::default());
    publish_rules(output).await;
    receiver
}

/// Publishes the rules once, and then spawns a task that keeps them current.
pub(super) async fn publish_rules(output: watch::Sender<Arc<Firewall>>) {
    let mut reader = Reader {
        filter: Filter::open().ok(),
        output,
        version: None,
        read_at: Instant::now(),
        rules_missing_since: None,
    };

    // The pause grows with the CPU time of a reading, to bound the load that a large firewall causes.
    let mut cpu_time = reader.update().await;
    tokio::spawn(async move {
        while !reader.output.is_closed() {
            beat::sleep(INTERVAL.max(cpu_time * PAUSE_FACTOR)).await;
            cpu_time = reader.update().await;
        }
    });
}

struct Reader {
    filter: Option<Filter>,
    output: watch::Sender<Arc<Firewall>>,
    /// That of the published rules.
    version: Option<Version>,
    read_at: Instant,
    /// Since when rules have been missing, or unreadable.
    rules_missing_since: Option<Instant>,
}

impl Reader {
    /// Reads and publishes the host's firewall rules if they may have changed. Returns the CPU time of the reading,
    /// which is zero if there was none.
    async fn update(&mut self) -> Duration {
        let version = Version::read(self.filter.as_ref());
        if self.is_up_to_date(&version) {
            return Duration::ZERO;
        }

        let Ok((mut firewall, cpu_time)) = spawn_blocking(|| timed(read_with_retries)).await else {
            return Duration::ZERO;
        };
        self.read_at = Instant::now();

        let published = Arc::clone(&self.output.borrow());
        // Once kube-proxy has been seen, it counts as present for good, because a reload of the firewall may flush its
        // rules.
        firewall.has_kube_proxy |= published.has_kube_proxy;

        // While the host's firewall is being reloaded, it lacks rules for a moment. Those rules are kept for a while,
        // so that no client gets around them.
        if let Some(restored) = self.keep_rules_during_reload(&published, &firewall) {
            firewall = restored;
            // Without a version, the next update reads the rules again.
            self.version = None;
        } else {
            self.version = firewall.error.is_none().then_some(version);
        }

        if firewall != *published {
            self.output.send_replace(Arc::new(firewall));
        }
        cpu_time
    }

    /// Whether the published rules still hold for a firewall with this `version`.
    fn is_up_to_date(&self, version: &Version) -> bool {
        // The version does not show every change of legacy iptables, so those tables are also read periodically.
        let has_legacy_tables = !version.legacy.is_empty();
        let is_legacy_due = has_legacy_tables && self.read_at.elapsed() >= LEGACY_INTERVAL;
        self.version.as_ref() == Some(version) && !is_legacy_due
    }

    /// Returns `new` with the missing rules of `old` restored, because a firewall lacks rules while it reloads. Keeps
    /// track of how long they have been missing, and returns `None` after [`RELOAD_TIME`], or if there is nothing to
    /// restore.
    fn keep_rules_during_reload(&mut self, old: &Firewall, new: &Firewall) -> Option<Firewall> {
        // Stop the timer. If it was not running, any missing rules have only just been noticed.
        let missing_since = self.rules_missing_since.take().unwrap_or(self.read_at);
        let restored = restore_missing_rules(old, new)?;
        if missing_since.elapsed() >= RELOAD_TIME {
            return None;
        }

        // The firewall may still be reloading, so the timer runs on.
        self.rules_missing_since = Some(missing_since);
        Some(restored)
    }
}

/// Reads the host's firewall, trying again because a concurrent change makes a reading fail. If all attempts fail,
/// returns a firewall that has no rules, but the last error.
fn read_with_retries() -> Firewall {
    let mut unreadable = Firewall::default();
    for _ in 0..ATTEMPTS {
        match read() {
            Ok(firewall) => return firewall,
            Err(error) => {
                debug!("failed to read the host's firewall: {error:#}");
                unreadable.error = Some(format!("{error:#}"));
            }
        }
    }
    unreadable
}

/// Returns a copy of `new` with those rules of `old` that it may lack only because the firewall is being reloaded, or
/// `None` if there are none. The host's real firewall is not changed.
pub(super) fn restore_missing_rules(old: &Firewall, new: &Firewall) -> Option<Firewall> {
    // If rules have only been removed, all of them are restored.
    if is_proper_subsequence(&new.rules, &old.rules) {
        return Some(old.clone());
    }

    // Otherwise the new rules count at once. Of the old ones, keep only those that need netfilter's NAT, since they
    // cannot override a new rule. If kube-vip forgot them, it would translate new connections in eBPF, and the rules
    // would drop those connections after the reload.
    let mut merged = new.clone();
    for rule in &old.rules {
        // Such a rule either drops all forwarded packets that lack kube-proxy's mark, or tests whether netfilter has
        // translated the connection.
        let needs_netfilter = rule.closes_forwarding() || rule.selector.reads_nat_status;
        if needs_netfilter && !new.rules.iter().any(|new_rule| is_alike(new_rule, rule)) {
            merged.rules.push(rule.clone());
        }
    }
    (merged.rules.len() > new.rules.len()).then_some(merged)
}

/// Whether `part` is what remains of `whole` after removing one or more rules.
fn is_proper_subsequence(part: &[Rule], whole: &[Rule]) -> bool {
    // Each search continues where the previous one has stopped, so the order must match too.
    let mut unsearched = whole.iter();
    part.len() < whole.len()
        && part.iter().all(|rule| unsearched.any(|candidate| is_alike(candidate, rule)))
}
