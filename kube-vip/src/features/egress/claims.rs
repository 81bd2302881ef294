//! The task that claims this node's port blocks by compare-and-swap, and publishes the claims of all nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::store::Store;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use super::{conntrack, record};
use crate::plan::egress::{Demand, allocate};
use crate::view::{Blocks, EgressPorts, PortClaim};

/// Between two scans of conntrack while blocks drain.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// A new node may claim ports before this agent has seen its Node.
const UNKNOWN_NODE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time for the owner to learn of further blocks. Until then it drops their replies.
const SETTLE_TIME: Duration = Duration::from_secs(2);

const RETRY: Duration = Duration::from_secs(2);

type Entries = BTreeMap<String, String>;

/// What the driver tells the task.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Request {
    /// `None` until the Pods are known.
    pub(super) demand: Option<Demand>,
    /// The blocks in the kernel's NAT rules, which are never idle.
    pub(super) installed: BTreeMap<IpAddr, Blocks>,
}

#[derive(Default)]
struct Claimer {
    node: String,
    key: String,
    /// The last records that included this node's. They are restored if the object is deleted.
    last: Entries,
    unknown_since: BTreeMap<String, Instant>,
    /// When the blocks that this node has just gained may be used.
    settles_at: Option<Instant>,
}

/// Sends no request to the API server before the first `requests`.
pub(super) async fn run(
    mut store: Store,
    (node, key): (String, String),
    mut requests: watch::Receiver<Option<Request>>,
    ports: watch::Sender<Arc<EgressPorts>>,
) -> Option<()> {
    requests.changed().await.ok()?;
    let mut claimer = Claimer { node, key, ..Claimer::default() };
    let (mut stored, mut scan_at, mut error) = (store.follow(), Instant::now(), None);
    loop {
        let entries: Entries = stored
            .wait_for(Option::is_some)
            .await
            .ok()?
            .iter()
            .flatten()
            .flat_map(|it| it.0.clone())
            .collect();
        let Request { demand, installed } = requests.borrow_and_update().clone()?;
        let mut claims = claimer.read(&entries, demand.as_ref());
        let settles_at = claims
            .get_mut(&claimer.node)
            .and_then(|own| claimer.postpone_new_blocks(own, &installed));
        let new = Arc::new(EgressPorts { claims: Some(claims), error: error.take() });
        ports.send_if_modified(|old| std::mem::replace(old, new) != *old);
        let mut idle = BTreeMap::new();
        if scan_at <= Instant::now() {
            idle = claimer.idle(&installed).await;
            scan_at = Instant::now() + SCAN_INTERVAL;
        }
        if let Some(demand) = &demand {
            let mut changed = entries.clone();
            claimer.change(&mut changed, demand, &idle);
            if changed != entries
                && let Err(cause) = store.update(|it| claimer.change(it, demand, &idle)).await
            {
                error = Some(format!("cannot claim source ports: {cause}"));
                // The Nodes may be stale too, so an outage must not count towards removing a claim.
                claimer.unknown_since.clear();
                sleep(RETRY).await;
                continue;
            }
        }
        tokio::select! {
            result = requests.changed() => result.ok()?,
            result = stored.changed() => result.ok()?,
            () = sleep_until(settles_at.unwrap_or(scan_at)) => {}
        }
    }
}

impl Claimer {
    /// Returns the claims by node. Two instances on one node have a record each.
    fn read(&mut self, entries: &Entries, demand: Option<&Demand>) -> BTreeMap<String, PortClaim> {
        let mut all = BTreeMap::<String, PortClaim>::new();
        let mut entries = entries.clone();
        self.restore(&mut entries);
        for (node, claim) in entries.values().filter_map(|it| record::parse(it)) {
            let merged = all.entry(node).or_default();
            merged.tunnels |= claim.tunnels;
            for (from, to) in
                [(claim.active, &mut merged.active), (claim.draining, &mut merged.draining)]
            {
                from.into_iter()
                    .for_each(|(vip, blocks)| to.entry(vip).or_default().extend(blocks));
            }
        }
        let unknown = all.keys().filter(|node| {
            demand.is_some_and(|it| !it.nodes.is_empty() && !it.nodes.contains(*node))
        });
        let since = |node| self.unknown_since.get(node).copied().unwrap_or_else(Instant::now);
        self.unknown_since = unknown.map(|node| (node.clone(), since(node))).collect();
        if entries.contains_key(&self.key) {
            self.last = entries;
        }
        all
    }

    /// Presents new blocks as draining while older ones can serve, and returns until when.
    fn postpone_new_blocks(
        &mut self,
        own: &mut PortClaim,
        installed: &BTreeMap<IpAddr, Blocks>,
    ) -> Option<Instant> {
        let now = Instant::now();
        let until = self.settles_at.take().unwrap_or(now + SETTLE_TIME);
        for (vip, used) in installed {
            let active = own.active.get_mut(vip);
            let Some(active) =
                active.filter(|active| !active.is_disjoint(used) && !active.is_subset(used))
            else {
                continue;
            };
            self.settles_at = Some(until);
            if now < until {
                own.draining
                    .entry(*vip)
                    .or_default()
                    .extend(active.extract_if(.., |block| !used.contains(block)));
            }
        }
        self.settles_at.filter(|until| now < *until)
    }

    fn restore(&self, entries: &mut Entries) {
        if !entries.contains_key(&self.key) {
            *entries = self.last.clone().into_iter().chain(std::mem::take(entries)).collect();
        }
    }

    async fn idle(&self, installed: &BTreeMap<IpAddr, Blocks>) -> BTreeMap<IpAddr, Blocks> {
        let (_, PortClaim { mut draining, .. }) =
            self.last.get(&self.key).and_then(|it| record::parse(it)).unwrap_or_default();
        draining.retain(|vip, blocks| installed.get(vip).is_none_or(|it| it.is_disjoint(blocks)));
        if draining.is_empty() {
            return draining;
        }
        let scan = || {
            conntrack::idle(draining)
                .inspect_err(|error| warn!("failed to find idle egress ports: {error}"))
                .unwrap_or_default()
        };
        spawn_blocking(scan).await.unwrap_or_default()
    }

    fn change(&self, entries: &mut Entries, demand: &Demand, idle: &BTreeMap<IpAddr, Blocks>) {
        self.restore(entries);
        let (_, own) =
            entries.remove(&self.key).and_then(|it| record::parse(&it)).unwrap_or_default();
        let mut others = Vec::new();
        entries.retain(|_, text| {
            let Some((node, claim)) = record::parse(text) else { return true };
            let exists =
                self.unknown_since.get(&node).is_none_or(|it| it.elapsed() < UNKNOWN_NODE_TIMEOUT);
            others.extend(exists.then_some(claim));
            exists
        });
        let next = allocate(demand, &own, &others, idle);
        entries.insert(self.key.clone(), record::format(&self.node, &next));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_additional_port_blocks_wait_for_the_owner() {
        let (mut claimer, vip) = (Claimer::default(), IpAddr::from([192, 0, 2, 1]));
        let mut usable = |installed: Blocks| {
            let mut own =
                PortClaim { active: [(vip, [4, 5].into())].into(), ..PortClaim::default() };
            claimer.postpone_new_blocks(&mut own, &[(vip, installed)].into());
            own.active[&vip].len()
        };
        assert_eq!([usable([].into()), usable([4].into())], [2, 1]);
        sleep(SETTLE_TIME).await;
        assert_eq!(usable([4].into()), 2);
    }
}
