//! Reads the host's firewall, and warns of the rules that balancing defeats.
//!
//! ```text
//! nftables, legacy iptables ─> tables ─> walk ─> ruleset ─┬─> the plan, which chooses each port's delivery
//!                                                         └─> findings
//! ```

mod findings;
mod ruleset;
mod tables;
#[cfg(test)]
mod tests;
mod walk;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_base::CowMap;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::warn;

pub(crate) use self::findings::{check, conntrack_helper_reason};
pub(crate) use self::ruleset::{follow_rules, read};
pub(crate) use self::tables::is_managed;
use crate::config::TransportAddr;
use crate::linux::beat;
use crate::linux::cpu_time::timed;
use crate::plan::Frontend;
use crate::plan::delivery::DeliveryPolicy;
use crate::view::ProxyPorts;
use crate::view::firewall::Firewall;

const MIN_PAUSE: Duration = Duration::from_secs(1);

/// The pause after a check is at least this multiple of its CPU time.
const PAUSE_FACTOR: u32 = 200;

/// The frontends to check the firewall rules against.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Balanced {
    pub frontends: CowMap<TransportAddr, Arc<Frontend>>,
    /// Whether the nftables data plane is in use, in which case conntrack has the VIP as the original destination.
    pub by_nftables: bool,
}

/// Warnings by chain and frontend, which stay the same when a firewall is reloaded.
pub(crate) type Warnings = BTreeMap<(String, TransportAddr), String>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    pub warnings: Warnings,
    pub proxy_ports: ProxyPorts,
}

/// For callers from when [`follow`] reported only the warnings.
impl Deref for Report {
    type Target = Warnings;

    fn deref(&self) -> &Warnings {
        &self.warnings
    }
}

/// The rules that the last plan has seen, and what it has made of them.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Planned {
    pub(crate) firewall: Arc<Firewall>,
    pub(crate) policy: DeliveryPolicy,
    /// Clients that a route shuts out.
    pub(crate) route_ban: Option<IpNet>,
}

impl Planned {
    /// Reports what the packets of the `balanced` frontends bypass: firewall rules, and any route that shuts clients
    /// out.
    fn check(&self, balanced: &Balanced) -> Report {
        // The function `findings::check` covers the firewall rules.
        let mut report = check(&self.firewall, balanced, &self.policy);
        if let Some(banned_network) = self.route_ban {
            findings::warn_of_bypassed_route(&mut report, banned_network, balanced, &self.policy);
        }
        report
    }
}

impl From<Arc<Firewall>> for Planned {
    fn from(firewall: Arc<Firewall>) -> Self {
        Self { firewall, ..Self::default() }
    }
}

/// Returns a channel with the host's current firewall rules. It has no rules, and none are read, until `balanced` has
/// its first frontend.
pub(crate) fn follow_rules_once_needed(
    mut balanced: watch::Receiver<Balanced>,
) -> watch::Receiver<Arc<Firewall>> {
    let (rules, receiver) = watch::channel(Arc::default());
    tokio::spawn(async move {
        if balanced.wait_for(|balanced| !balanced.frontends.is_empty()).await.is_ok() {
            ruleset::publish_rules(rules).await;
        }
    });
    receiver
}

/// Spawns a task that checks the firewall `rules` against the `frontends` whenever either changes, and publishes the
/// findings. The task ends when one of the two senders is gone.
///
/// `rules` is either a bare [`Firewall`], or a [`Planned`], which also says for which frontends netfilter translates
/// the packets.
pub(crate) fn follow_planned(
    frontends: watch::Receiver<Balanced>,
    rules: watch::Receiver<impl Clone + Into<Planned> + Send + Sync + 'static>,
) -> watch::Receiver<Report> {
    let (reports, receiver) = watch::channel(Report::default());
    tokio::spawn(keep_checking(frontends, rules, reports));
    receiver
}

/// Checks the firewall rules against the frontends, and publishes a report. Repeats that whenever either changes, until
/// one of their channels closes.
///
/// The rules come as a bare [`Firewall`], or as a [`Planned`], which adds the planner's choice of eBPF or netfilter.
async fn keep_checking(
    mut frontend_updates: watch::Receiver<Balanced>,
    mut rule_updates: watch::Receiver<impl Clone + Into<Planned>>,
    reports: watch::Sender<Report>,
) {
    loop {
        let frontends = frontend_updates.borrow_and_update().clone();
        let rules: Planned = rule_updates.borrow_and_update().clone().into();

        let work = spawn_blocking(move || timed(|| rules.check(&frontends)));
        let Ok((report, cpu_time)) = work.await else { return };
        publish(&reports, report);

        // Pause in proportion to the check's CPU time, to bound the load that a large firewall causes.
        beat::sleep(MIN_PAUSE.max(cpu_time * PAUSE_FACTOR)).await;
        let change = tokio::select! {
            change = frontend_updates.changed() => change,
            change = rule_updates.changed() => change,
        };
        if change.is_err() {
            return;
        }
    }
}

/// Logs the new warnings, and publishes the report if it has changed.
fn publish(reports: &watch::Sender<Report>, found: Report) {
    reports.send_if_modified(|known| {
        for (key, warning) in &found.warnings {
            if !known.warnings.contains_key(key) {
                warn!("{warning}");
            }
        }
        let has_changed = *known != found;
        *known = found;
        has_changed
    });
}
