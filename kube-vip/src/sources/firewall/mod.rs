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

pub(crate) use self::findings::{check, helper_reason};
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
pub struct Balanced {
    pub frontends: CowMap<TransportAddr, Arc<Frontend>>,
    /// Whether the nftables data plane is in use, in which case conntrack has the VIP as the original destination.
    pub by_nftables: bool,
}

/// Warnings by chain and frontend, which stay the same when a firewall is reloaded.
pub type Warnings = BTreeMap<(String, TransportAddr), String>;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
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
    fn check(&self, balanced: &Balanced) -> Report {
        let mut report = check(&self.firewall, balanced, &self.policy);
        if let Some(clients) = self.route_ban {
            findings::add_route_ban(&mut report, clients, balanced, &self.policy);
        }
        report
    }
}

impl From<Arc<Firewall>> for Planned {
    fn from(firewall: Arc<Firewall>) -> Self {
        Self { firewall, ..Self::default() }
    }
}

/// Checks the ruleset after it or the frontends have changed, until the sender is gone. All frontends are taken to
/// use the fast path.
pub fn follow(balanced: watch::Receiver<Balanced>) -> watch::Receiver<Report> {
    follow_planned(balanced.clone(), follow_rules_once_needed(balanced))
}

/// Like [`follow_rules`], but reads nothing before the first frontend.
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

/// Like [`follow`], for the given rules. They may come with the plan's choice of each frontend's delivery.
pub(crate) fn follow_planned(
    balanced: watch::Receiver<Balanced>,
    planned: watch::Receiver<impl Clone + Into<Planned> + Send + Sync + 'static>,
) -> watch::Receiver<Report> {
    let (reports, receiver) = watch::channel(Report::default());
    tokio::spawn(keep_checking(balanced, planned, reports));
    receiver
}

async fn keep_checking(
    mut balanced: watch::Receiver<Balanced>,
    mut planned: watch::Receiver<impl Clone + Into<Planned>>,
    reports: watch::Sender<Report>,
) {
    loop {
        let frontends = balanced.borrow_and_update().clone();
        let planned_now: Planned = planned.borrow_and_update().clone().into();

        let work = spawn_blocking(move || timed(|| planned_now.check(&frontends)));
        let Ok((report, cost)) = work.await else { return };
        publish(&reports, report);

        beat::sleep(MIN_PAUSE.max(cost * PAUSE_FACTOR)).await;
        let change = tokio::select! {
            change = balanced.changed() => change,
            change = planned.changed() => change,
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
