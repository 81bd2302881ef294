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
use crate::view::firewall::Firewall;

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
    pub(super) fn read(filter: Option<&Filter>) -> Self {
        Self {
            generation: filter.and_then(|filter| filter.generation().ok()?),
            legacy: legacy_tables(),
        }
    }
}

/// The tables of legacy iptables and ip6tables.
fn legacy_tables() -> Vec<LegacyTable> {
    let is_ipv4 = [true, false];
    is_ipv4.map(LegacyTable::list).concat()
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

/// Returns after the first reading, so that the first client already meets the rules.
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
        shrunk_at: None,
    };

    let mut cost = reader.update().await;
    tokio::spawn(async move {
        while !reader.output.is_closed() {
            beat::sleep(INTERVAL.max(cost * PAUSE_FACTOR)).await;
            cost = reader.update().await;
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
    shrunk_at: Option<Instant>,
}

impl Reader {
    /// Reads and publishes the rules if they may have changed. Returns the CPU time of the reading.
    async fn update(&mut self) -> Duration {
        let version = Version::read(self.filter.as_ref());
        let is_legacy_due = !version.legacy.is_empty() && self.read_at.elapsed() >= LEGACY_INTERVAL;
        if self.version.as_ref() == Some(&version) && !is_legacy_due {
            return Duration::ZERO;
        }

        let Ok((mut firewall, cost)) = spawn_blocking(|| timed(read_with_retries)).await else {
            return Duration::ZERO;
        };
        self.read_at = Instant::now();
        self.version = None;

        let old = Arc::clone(&self.output.borrow());
        firewall.has_kube_proxy |= old.has_kube_proxy;
        // Lost rules stay in force while the firewall may be reloading. The version then stays
        // unset, so that the next update reads again.
        if let Some(merged) = with_lost_rules(&old, &firewall)
            && self.shrunk_at.get_or_insert(self.read_at).elapsed() < RELOAD_TIME
        {
            firewall = merged;
        } else {
            self.shrunk_at = None;
            if firewall.error.is_none() {
                self.version = Some(version);
            }
        }

        if firewall != *old {
            self.output.send_replace(Arc::new(firewall));
        }
        cost
    }
}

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

/// The rules to follow if `new` is only half loaded; `None` if it lacks nothing that matters.
pub(super) fn with_lost_rules(old: &Firewall, new: &Firewall) -> Option<Firewall> {
    if has_only_lost_rules(old, new) {
        return Some(old.clone());
    }

    // A new rule counts at once. Only the lost rules that need netfilter are kept: they cannot
    // overrule it, and their return would cut off the fast path.
    let mut merged = new.clone();
    for rule in &old.rules {
        let needs_netfilter = rule.closes_forwarding() || rule.selector.reads_nat_status;
        if needs_netfilter && !new.rules.iter().any(|kept| is_alike(kept, rule)) {
            merged.rules.push(rule.clone());
        }
    }
    (merged.rules.len() > new.rules.len()).then_some(merged)
}

fn has_only_lost_rules(old: &Firewall, new: &Firewall) -> bool {
    let mut remaining = old.rules.iter();
    new.rules.len() < old.rules.len()
        && new.rules.iter().all(|rule| remaining.any(|known| is_alike(known, rule)))
}
