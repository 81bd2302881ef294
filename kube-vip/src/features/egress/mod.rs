//! Driver: source NAT for the Pods of Services with `kube-vip.io/egress`; see [`crate::plan::egress`].
//!
//! A failure concerns only those Services, so it does not make the agent unready.

mod claims;
mod conntrack;
mod events;
mod feature;
mod leftovers;
mod nat;
pub(crate) mod pods;
mod record;
mod relay;
pub(crate) mod status;
mod table;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::store::Store;
use tokio::sync::watch;
use tracing::{info, warn};

use self::claims::Request;
pub(super) use self::feature::EgressFeature;
use self::table::Tables;
use crate::linux::netfilter::{Filter, Hook, NetfilterError};
use crate::plan::egress::{EgressPlan, Nat, Relay};
use crate::view::EgressPorts;

/// The egress rules and port claims of one instance.
pub struct Egress {
    instance: String,
    nat_tables: Tables,
    relay_tables: Tables,
    /// What the tables hold; `None` while they may be an earlier agent's.
    nat: Option<Nat>,
    relays: Option<BTreeMap<IpAddr, Relay>>,
    requests: watch::Sender<Option<Request>>,
    error: Option<String>,
}

impl Egress {
    /// Does not touch the kernel.
    pub fn new(instance: &str) -> Self {
        Self {
            instance: instance.to_owned(),
            nat_tables: Tables::new(format!("kube-vip-{instance}.egress"), Hook::TranslateLeaving),
            relay_tables: Tables::new(format!("kube-vip-{instance}.relay"), Hook::AfterConntrack),
            nat: None,
            relays: None,
            requests: watch::Sender::default(),
            error: None,
        }
    }

    /// Claims the ports that plans demand. Returns the claims of all nodes.
    pub fn claim_ports(&self, store: Store, node: &str) -> watch::Receiver<Arc<EgressPorts>> {
        let (sender, receiver) = watch::channel(Arc::default());
        let identity = (node.to_owned(), record::key(node, &self.instance));
        tokio::spawn(claims::run(store, identity, self.requests.subscribe(), sender));
        receiver
    }

    /// Removes the rules that Go kube-vip has left.
    pub fn remove_leftovers(&self) {
        match leftovers::remove(&self.instance) {
            Ok(count) => info!(count, "removed egress rules of Go kube-vip"),
            Err(error) => warn!("egress_clean: failed to remove rules: {error}"),
        }
    }

    /// Writes what has changed. An audit also restores deleted tables.
    pub fn apply(&mut self, plan: &EgressPlan, is_audit: bool) {
        let is_current =
            self.nat.as_ref() == Some(&plan.nat) && self.relays.as_ref() == Some(&plan.relays);
        if !is_current || is_audit && !plan.relays.is_empty() {
            self.error = self.write(plan).err().map(|error| format!("failed to write egress rules: {error}; the kernel needs nft_nat, nft_hash, nft_dup_ipv4 and nft_dup_ipv6"));
        }
        if !plan.relays.is_empty() || self.requests.borrow().is_some() {
            let demand = (!plan.is_partial).then(|| plan.demand.clone());
            let installed = self.nat.iter().flat_map(|it| it.blocks.clone()).collect();
            self.requests
                .send_if_modified(|old| old.replace(Request { demand, installed }) != *old);
        }
    }

    fn write(&mut self, plan: &EgressPlan) -> Result<(), NetfilterError> {
        let filter = &Filter::open()?;
        if plan.is_partial && self.relays.is_none() && self.relay_tables.exist(filter) {
            return Ok(());
        }
        if self.nat.as_ref() != Some(&plan.nat) || self.nat_tables.are_lost(filter) {
            self.nat_tables.write(filter, |out| nat::write(out, &plan.nat))?;
            conntrack::flush(self.nat.replace(plan.nat.clone()).unwrap_or_default(), &plan.nat);
        }
        if self.relays.as_ref() != Some(&plan.relays) || self.relay_tables.are_lost(filter) {
            self.relay_tables.write(filter, |out| relay::write(out, &plan.relays))?;
            self.relays = Some(plan.relays.clone());
        }
        Ok(())
    }

    /// Deletes the rules, and returns whether there were any. Claims stay, since connections may outlive the agent.
    ///
    /// # Errors
    /// The kernel refused.
    pub fn clear(&mut self) -> anyhow::Result<bool> {
        let Ok(filter) = Filter::open() else { return Ok(false) };
        let mut found = false;
        for tables in [&mut self.nat_tables, &mut self.relay_tables]
            .into_iter()
            .filter(|it| it.exist(&filter))
        {
            tables.write(&filter, |_| ())?;
            found = true;
        }
        Ok(found)
    }

    /// Why the rules do not match the plan.
    pub fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }
}
