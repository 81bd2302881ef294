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
use crate::features::interface::send_if_changed;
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

/// Publishes all nodes' claims to `ports`, and adapts this node's claim to each request. Returns when a channel closes.
/// Sends no request to the API server before the first `requests`.
pub(super) async fn run(
    mut store: Store,
    node: String,
    key: String,
    mut requests: watch::Receiver<Option<Request>>,
    ports: watch::Sender<Arc<EgressPorts>>,
) -> Option<()> {
    requests.changed().await.ok()?;
    let mut claimer = Claimer { node, key, ..Claimer::default() };
    let mut stored = store.follow();
    let mut scan_at = Instant::now();
    let mut error = None;

    loop {
        let object = stored.wait_for(Option::is_some).await.ok()?.clone().flatten();
        let entries: Entries = object.map(|object| object.0).unwrap_or_default();
        let Request { demand, installed } = requests.borrow_and_update().clone()?;

        let mut claims = claimer.read(&entries, demand.as_ref());
        let own = claims.get_mut(&claimer.node);
        let settles_at = own.and_then(|own| claimer.postpone_new_blocks(own, &installed));
        let new = EgressPorts { claims: Some(claims), error: error.take() };
        send_if_changed(&ports, Arc::new(new));

        let mut idle = BTreeMap::new();
        if scan_at <= Instant::now() {
            idle = claimer.find_idle_blocks(&installed).await;
            scan_at = Instant::now() + SCAN_INTERVAL;
        }

        if let Some(demand) = &demand
            && claimer.would_change(&entries, demand, &idle)
        {
            let result = store.update(|latest| claimer.update_claims(latest, demand, &idle)).await;
            if let Err(cause) = result {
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

fn merge_blocks(all: &mut BTreeMap<IpAddr, Blocks>, more: BTreeMap<IpAddr, Blocks>) {
    for (vip, blocks) in more {
        all.entry(vip).or_default().extend(blocks);
    }
}

impl Claimer {
    /// Returns the claims by node. Two instances on one node have a record each. Also notes the nodes that `demand`
    /// does not know, and keeps the records for [`Self::restore`].
    fn read(&mut self, entries: &Entries, demand: Option<&Demand>) -> BTreeMap<String, PortClaim> {
        let mut entries = entries.clone();
        self.restore(&mut entries);

        let mut all = BTreeMap::<String, PortClaim>::new();
        for (node, claim) in entries.values().filter_map(|text| record::parse(text)) {
            let merged = all.entry(node).or_default();
            merged.tunnels |= claim.tunnels;
            merge_blocks(&mut merged.active, claim.active);
            merge_blocks(&mut merged.draining, claim.draining);
        }

        let previous = std::mem::take(&mut self.unknown_since);
        if let Some(demand) = demand
            && !demand.nodes.is_empty()
        {
            for node in all.keys().filter(|node| !demand.nodes.contains(*node)) {
                let since = previous.get(node).copied().unwrap_or_else(Instant::now);
                self.unknown_since.insert(node.clone(), since);
            }
        }

        if entries.contains_key(&self.key) {
            self.last = entries;
        }
        all
    }

    /// Tries [`Self::update_claims`] on a copy of `entries`, so that the store is written only if something differs.
    fn would_change(
        &self,
        entries: &Entries,
        demand: &Demand,
        idle: &BTreeMap<IpAddr, Blocks>,
    ) -> bool {
        let mut proposed = entries.clone();
        self.update_claims(&mut proposed, demand, idle);
        proposed != *entries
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
            let Some(active) = own.active.get_mut(vip) else { continue };
            let has_fallback = !active.is_disjoint(used);
            let has_new_blocks = !active.is_subset(used);
            if !has_fallback || !has_new_blocks {
                continue;
            }

            self.settles_at = Some(until);
            if now < until {
                let new_blocks = active.extract_if(.., |block| !used.contains(block));
                own.draining.entry(*vip).or_default().extend(new_blocks);
            }
        }
        self.settles_at.filter(|until| now < *until)
    }

    /// If this node's record is missing, adds the last known records back. Those in `entries` take precedence.
    fn restore(&self, entries: &mut Entries) {
        if !entries.contains_key(&self.key) {
            let newer = std::mem::replace(entries, self.last.clone());
            entries.extend(newer);
        }
    }

    /// This node's draining blocks that neither the NAT rules nor a connection use.
    async fn find_idle_blocks(
        &self,
        installed: &BTreeMap<IpAddr, Blocks>,
    ) -> BTreeMap<IpAddr, Blocks> {
        let own = self.last.get(&self.key).and_then(|text| record::parse(text));
        let mut draining = own.map(|(_, claim)| claim.draining).unwrap_or_default();
        draining.retain(|vip, blocks| {
            let is_installed = installed.get(vip).is_some_and(|used| !used.is_disjoint(blocks));
            !is_installed
        });
        if draining.is_empty() {
            return draining;
        }

        let scan = spawn_blocking(|| {
            conntrack::idle(draining)
                .inspect_err(|error| warn!("failed to find idle egress ports: {error}"))
                .unwrap_or_default()
        });
        scan.await.unwrap_or_default()
    }

    /// Replaces this node's record with a new allocation, and removes the records of nodes that have long been unknown.
    fn update_claims(
        &self,
        entries: &mut Entries,
        demand: &Demand,
        idle: &BTreeMap<IpAddr, Blocks>,
    ) {
        self.restore(entries);
        let own = entries.remove(&self.key).and_then(|text| record::parse(&text));
        let (_, own) = own.unwrap_or_default();

        // Drop the records of nodes that are gone, and collect the claims of the others.
        let mut others = Vec::new();
        entries.retain(|_, text| {
            let Some((node, claim)) = record::parse(text) else { return true };
            let unknown_since = self.unknown_since.get(&node);
            let exists = unknown_since.is_none_or(|since| since.elapsed() < UNKNOWN_NODE_TIMEOUT);
            if exists {
                others.push(claim);
            }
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
        let mut claimer = Claimer::default();
        let vip = IpAddr::from([192, 0, 2, 1]);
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
