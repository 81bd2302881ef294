//! The task that claims this node's port blocks by compare-and-swap, and publishes the claims of all nodes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::store::{self, Store};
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
    last_records: Entries,
    nodes_missing_since: BTreeMap<String, Instant>,
    /// When the blocks that this node has just gained may be used.
    new_blocks_usable_at: Option<Instant>,
}

/// Publishes all nodes' claims on source ports to `ports`, and keeps this node's claim in line with the driver's
/// `requests`. A claim is a set of blocks of 256 ports, and is kept under `key` in the `store` that the nodes share.
///
/// It does not contact the API server until the driver has sent something. It runs until a channel closes. The return
/// type only serves to allow `?`.
pub(super) async fn run(
    mut store: Store,
    node: String,
    key: String,
    mut requests: watch::Receiver<Option<Request>>,
    ports: watch::Sender<Arc<EgressPorts>>,
) -> Option<()> {
    requests.changed().await.ok()?;
    let mut claimer = Claimer { node, key, ..Claimer::default() };
    let mut store_updates = store.follow();
    let mut next_idle_scan_at = Instant::now();
    let mut write_error = None;

    loop {
        let entries = wait_for_entries(&mut store_updates).await?;
        // `demand` is what this node needs, and `installed` the port blocks that its NAT rules use now.
        let Request { demand, installed } = requests.borrow_and_update().clone()?;

        let mut claims = claimer.load_claims(&entries, demand.as_ref());

        // Edit the claims that are published, so that new blocks are not used at once. The VIP's owner drops their
        // replies until it has learned of them.
        let new_blocks_usable_at = match claims.get_mut(&claimer.node) {
            Some(own_claim) => claimer.postpone_new_blocks(own_claim, &installed),
            None => None,
        };
        let published = EgressPorts { claims: Some(claims), error: write_error.take() };
        send_if_changed(&ports, Arc::new(published));

        // A block is idle, and can be released, once it is being given up and no connection uses it.
        let mut idle_blocks = BTreeMap::new();
        if next_idle_scan_at <= Instant::now() {
            idle_blocks = claimer.find_idle_blocks(&installed).await;
            next_idle_scan_at = Instant::now() + SCAN_INTERVAL;
        }

        if let Some(demand) = &demand
            && claimer.would_change(&entries, demand, &idle_blocks)
            && let Err(cause) = claimer.write_claims(&mut store, demand, &idle_blocks).await
        {
            // The next iteration publishes this error.
            write_error = Some(format!("cannot claim source ports: {cause}"));
            sleep(RETRY).await;
            continue;
        }

        tokio::select! {
            result = requests.changed() => result.ok()?,
            result = store_updates.changed() => result.ok()?,
            () = sleep_until(new_blocks_usable_at.unwrap_or(next_idle_scan_at)) => {}
        }
    }
}

/// Waits until the shared store has been read, and returns its entries, which are empty if its object does not exist.
/// Returns `None` if the watch ends first.
async fn wait_for_entries(
    store_updates: &mut watch::Receiver<Option<Option<store::Entries>>>,
) -> Option<Entries> {
    let object = store_updates.wait_for(Option::is_some).await.ok()?.clone().flatten();
    Some(object.map(|store::Entries(annotations)| annotations).unwrap_or_default())
}

/// Parses the stored claims on source ports, and groups them by node. Two kube-vip instances on one node have a record
/// each, and those are merged.
fn claims_by_node(entries: &Entries) -> BTreeMap<String, PortClaim> {
    let mut claims = BTreeMap::<String, PortClaim>::new();
    for (node, claim) in entries.values().filter_map(|text| record::parse(text)) {
        let merged = claims.entry(node).or_default();
        merged.tunnels |= claim.tunnels;
        merge_blocks(&mut merged.active, claim.active);
        merge_blocks(&mut merged.draining, claim.draining);
    }
    claims
}

fn merge_blocks(all: &mut BTreeMap<IpAddr, Blocks>, more: BTreeMap<IpAddr, Blocks>) {
    for (vip, blocks) in more {
        all.entry(vip).or_default().extend(blocks);
    }
}

impl Claimer {
    /// Parses the store's `entries`, each of which is a node's record of the source ports that it has claimed. Returns
    /// those claims by node.
    ///
    /// Also notes which of those nodes have left the cluster. `demand` has the list of the cluster's nodes, if it is
    /// known.
    fn load_claims(
        &mut self,
        entries: &Entries,
        demand: Option<&Demand>,
    ) -> BTreeMap<String, PortClaim> {
        let mut entries = entries.clone();
        self.restore_deleted_records(&mut entries);

        let claims = claims_by_node(&entries);
        self.note_missing_nodes(&claims, demand);

        // Keep a copy, to restore the entries if the store is deleted.
        let has_own_record = entries.contains_key(&self.key);
        if has_own_record {
            self.last_records = entries;
        }
        claims
    }

    /// Tracks since when each node with a claim on source ports has been missing from the cluster. Besides this node's
    /// needs, `demand` lists the cluster's nodes. Without that list, no node counts as missing.
    fn note_missing_nodes(
        &mut self,
        claims: &BTreeMap<String, PortClaim>,
        demand: Option<&Demand>,
    ) {
        let old_missing_since = std::mem::take(&mut self.nodes_missing_since);
        if let Some(demand) = demand
            && !demand.nodes.is_empty()
        {
            for node in claims.keys().filter(|node| !demand.nodes.contains(*node)) {
                let since = old_missing_since.get(node).copied().unwrap_or_else(Instant::now);
                self.nodes_missing_since.insert(node.clone(), since);
            }
        }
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

    /// Updates this node's claim on source ports in the shared `store`: claims what it needs (`demand`), and releases
    /// the `idle` blocks of ports, which nothing uses any more.
    async fn write_claims(
        &mut self,
        store: &mut Store,
        demand: &Demand,
        idle: &BTreeMap<IpAddr, Blocks>,
    ) -> Result<(), String> {
        let result = store.update(|latest| self.update_claims(latest, demand, idle)).await;
        if result.is_err() {
            // The API server may be unreachable, and the list of Nodes stale. Forget how long nodes have been missing
            // from it, so that none loses its claim for that reason.
            self.nodes_missing_since.clear();
        }
        result
    }

    /// Keeps this node from using newly claimed blocks of source ports for [`SETTLE_TIME`], because the VIP's owner
    /// drops their replies until it has learned of them. Returns the end of the wait, if there is one.
    ///
    /// A block is new if it is `active` in the claim, but not yet `installed` in the NAT rules. A VIP that has only new
    /// blocks does not wait.
    fn postpone_new_blocks(
        &mut self,
        own_claim: &mut PortClaim,
        installed: &BTreeMap<IpAddr, Blocks>,
    ) -> Option<Instant> {
        let now = Instant::now();
        let usable_at = self.new_blocks_usable_at.unwrap_or(now + SETTLE_TIME);
        let must_wait = now < usable_at;

        let mut has_gained_blocks = false;
        for (vip, installed_blocks) in installed {
            let Some(active) = own_claim.active.get_mut(vip) else { continue };
            let has_old_blocks = !active.is_disjoint(installed_blocks);
            let has_new_blocks = !active.is_subset(installed_blocks);
            if !has_old_blocks || !has_new_blocks {
                continue;
            }

            has_gained_blocks = true;
            if must_wait {
                // `draining` means claimed, but not to be used for new connections. That suits these blocks too.
                let new_blocks = active.extract_if(.., |block| !installed_blocks.contains(block));
                own_claim.draining.entry(*vip).or_default().extend(new_blocks);
            }
        }

        // The deadline is kept until the new blocks are installed, so that the wait does not start again.
        self.new_blocks_usable_at = has_gained_blocks.then_some(usable_at);

        let is_waiting = has_gained_blocks && must_wait;
        is_waiting.then_some(usable_at)
    }

    /// Adds the last known records back to `entries` if the store has been deleted. A missing record for this node is
    /// the sign of that.
    fn restore_deleted_records(&self, entries: &mut Entries) {
        if !entries.contains_key(&self.key) {
            // Start from the old records, and overwrite them with those that have been written since.
            let newer = std::mem::replace(entries, self.last_records.clone());
            entries.extend(newer);
        }
    }

    /// Finds the blocks of 256 source ports that this node can release: those that it is draining, and that no
    /// conntrack entry uses.
    ///
    /// A VIP is skipped entirely while the `installed` NAT rules still use one of its draining blocks. Those rules are
    /// then outdated, and could start new connections there.
    async fn find_idle_blocks(
        &self,
        installed: &BTreeMap<IpAddr, Blocks>,
    ) -> BTreeMap<IpAddr, Blocks> {
        let own_record = self.last_records.get(&self.key).and_then(|text| record::parse(text));
        let mut draining = own_record.map(|(_node, claim)| claim.draining).unwrap_or_default();
        draining.retain(|vip, blocks| {
            let is_installed = installed.get(vip).is_some_and(|used| !used.is_disjoint(blocks));
            !is_installed
        });
        if draining.is_empty() {
            return draining;
        }

        let scan = spawn_blocking(|| {
            conntrack::unused_blocks(draining)
                .inspect_err(|error| warn!("failed to find idle egress ports: {error}"))
                .unwrap_or_default()
        });
        scan.await.unwrap_or_default()
    }

    /// Edits the stored claims on source ports: recomputes this node's from its `demand`, releasing the `idle` blocks,
    /// and removes those of nodes that have long been missing from the cluster.
    fn update_claims(
        &self,
        entries: &mut Entries,
        demand: &Demand,
        idle: &BTreeMap<IpAddr, Blocks>,
    ) {
        // If the store's object has been deleted, put the last known claims back, because their ports are still in use.
        self.restore_deleted_records(entries);
        let own_record = entries.remove(&self.key).and_then(|text| record::parse(&text));
        let (_node, old_claim) = own_record.unwrap_or_default();
        let other_claims = self.retain_claims_of_existing_nodes(entries);

        let new_claim = allocate(demand, &old_claim, &other_claims, idle);
        entries.insert(self.key.clone(), record::format(&self.node, &new_claim));
    }

    /// Removes the claims of the nodes that have been missing from the cluster for [`UNKNOWN_NODE_TIMEOUT`], and
    /// returns the remaining claims. Entries that are no valid claims stay untouched.
    fn retain_claims_of_existing_nodes(&self, entries: &mut Entries) -> Vec<PortClaim> {
        let mut remaining = Vec::new();
        entries.retain(|_, text| {
            let Some((node, claim)) = record::parse(text) else { return true };
            let missing_since = self.nodes_missing_since.get(&node);
            let is_kept = missing_since.is_none_or(|since| since.elapsed() < UNKNOWN_NODE_TIMEOUT);
            if is_kept {
                remaining.push(claim);
            }
            is_kept
        });
        remaining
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
