//! Driver: source NAT for the Pods of Services with `kube-vip.io/egress`; see [`crate::plan::egress`].
//!
//! A failure concerns only those Services, so it does not make the agent unready.

mod claims;
mod conntrack;
mod feature;
mod ingress_relay;
mod leftovers;
mod nat;
pub(crate) mod pods;
mod record;
mod relay;
mod selection;
pub(crate) mod status;
mod strict;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::services::Families;
use kube_vip_kubernetes::store::Store;
use tokio::sync::watch;
use tracing::{info, warn};

use self::claims::Request;
pub(super) use self::feature::EgressFeature;
use self::table::{Tables, write_ingress};
use super::interface::send_if_changed;
use super::interface::{Registration, register};
use crate::linux::netfilter::{Family, Filter, Hook, NetfilterError};
use crate::plan::egress::policy::{Policy, Strict};
use crate::plan::egress::{EgressPlan, Nat, Relay};
use crate::view::EgressPorts;

pub(super) const REGISTRATION: Registration = register::<EgressFeature>("egress");

/// How long source NAT outlasts an agent that restores the host, in case it is only restarting.
const RESTART_TIME: Duration = Duration::from_secs(60);

/// How long unknown Pods are held without an agent.
const HOLD_TIME: Duration = Duration::from_mins(10);

/// The egress rules and port claims of one instance.
pub struct Egress {
    instance: String,
    nat_tables: Tables,
    relay_tables: Tables,
    strict_tables: Tables,
    /// What the tables hold; `None` while they may be an earlier agent's.
    nat: Option<(Nat, Policy)>,
    relays: Option<(BTreeMap<IpAddr, Relay>, Policy)>,
    strict: Option<Strict>,
    requests: watch::Sender<Option<Request>>,
    error: Option<String>,
}

impl Egress {
    /// Does not touch the kernel.
    pub fn new(instance: &str) -> Self {
        let nat_tables =
            Tables::new(format!("kube-vip-{instance}.egress"), Hook::TranslateLeavingFirst);
        let relay_tables = Tables::new(format!("kube-vip-{instance}.relay"), Hook::AfterConntrack);
        let mut strict_tables =
            Tables::new(format!("kube-vip-{instance}.strict"), Hook::TranslateLeaving);
        strict_tables.lifetime = Some(HOLD_TIME);

        Self {
            instance: instance.to_owned(),
            nat_tables,
            relay_tables,
            strict_tables,
            nat: None,
            relays: None,
            strict: None,
            requests: watch::Sender::default(),
            error: None,
        }
    }

    /// Claims the ports that plans demand. Returns the claims of all nodes.
    pub fn claim_ports(&self, store: Store, node: &str) -> watch::Receiver<Arc<EgressPorts>> {
        let (sender, receiver) = watch::channel(Arc::default());
        let key = record::key(node, &self.instance);
        tokio::spawn(claims::run(store, node.to_owned(), key, self.requests.subscribe(), sender));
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
        self.apply_with(plan, &Policy::default(), None, is_audit);
    }

    /// Like [`Self::apply`], with the rules of `policy` and `strict`. It then tells the claims task which ports are
    /// demanded and in use.
    fn apply_with(
        &mut self,
        plan: &EgressPlan,
        policy: &Policy,
        strict: Option<Strict>,
        is_audit: bool,
    ) {
        let is_current = is_up_to_date(self.nat.as_ref(), &plan.nat, policy)
            && is_up_to_date(self.relays.as_ref(), &plan.relays, policy)
            && self.strict == strict;
        let needs_audit = is_audit && !plan.nat.cluster.is_empty();
        if !is_current || needs_audit {
            let result = self.write(plan, policy, strict);
            self.error = result.err().map(|error| {
                format!(
                    "failed to write egress rules: {error}; the kernel needs nft_nat, nft_hash, \
                     nft_dup_ipv4 and nft_dup_ipv6"
                )
            });
        }

        if !plan.relays.is_empty() || self.requests.borrow().is_some() {
            let demand = (!plan.is_partial).then(|| plan.demand.clone());
            let installed = self.nat.iter().flat_map(|(nat, _)| nat.blocks.clone()).collect();
            send_if_changed(&self.requests, Some(Request { demand, installed }));
        }
    }

    /// Rewrites the strict, NAT and relay tables that are outdated or have been deleted.
    fn write(
        &mut self,
        plan: &EgressPlan,
        policy: &Policy,
        strict: Option<Strict>,
    ) -> Result<(), NetfilterError> {
        let filter = &Filter::open()?;
        if let Some(new) = strict
            && (self.strict.as_ref() != Some(&new) || self.strict_tables.are_lost(filter))
        {
            self.strict_tables.write(filter, |out| strict::write(out, &new))?;
            self.strict = Some(new);
        } else {
            self.strict_tables.refresh(filter)?;
        }

        // An earlier agent's rules are better than those of a partial plan.
        let is_waiting = plan.is_partial && !plan.relays.is_empty() && self.relays.is_none();
        if is_waiting && (self.nat_tables.exist(filter) || self.relay_tables.exist(filter)) {
            return Ok(());
        }

        let is_nat_current = is_up_to_date(self.nat.as_ref(), &plan.nat, policy);
        if !is_nat_current || self.nat_tables.are_lost(filter) {
            self.nat_tables.write(filter, |out| nat::write(out, &plan.nat, policy))?;
            let old = self.nat.replace((plan.nat.clone(), policy.clone()));
            conntrack::flush(old.unwrap_or_default(), &plan.nat, policy);
        }

        let are_relays_current = is_up_to_date(self.relays.as_ref(), &plan.relays, policy);
        if !are_relays_current || self.relay_tables.are_lost(filter) {
            self.write_relays(filter, &plan.relays, policy)?;
            self.relays = Some((plan.relays.clone(), policy.clone()));
        }
        Ok(())
    }

    /// Writes the relay rules, in the IP tables and in the netdev table. A failure of the latter is an error only if
    /// the kernel has no `dup` for IPv4.
    fn write_relays(
        &mut self,
        filter: &Filter,
        relays: &BTreeMap<IpAddr, Relay>,
        policy: &Policy,
    ) -> Result<(), NetfilterError> {
        let has_dup = Families {
            ipv4: relays.is_empty() || !filter.lacks_dup(Family::Ipv4),
            ipv6: relays.is_empty() || !filter.lacks_dup(Family::Ipv6),
        };
        self.relay_tables.write(filter, |out| {
            out.has_dup = if out.v4 { has_dup.ipv4 } else { has_dup.ipv6 };
            relay::write(out, relays, policy);
        })?;

        let result = write_ingress(filter, &self.relay_tables.name, &policy.devices, |out| {
            ingress_relay::write(out, relays, policy, has_dup);
        });
        if let Err(error) = &result {
            let lost = if has_dup.ipv4 { "large replies may" } else { "replies do" };
            warn!(
                "egress: {lost} not reach other nodes' Pods: {error}; the kernel needs \
                 nft_fwd_netdev and nft_dup_netdev"
            );
        }
        if has_dup.ipv4 { Ok(()) } else { result }
    }

    /// Lets the source NAT expire, unless its tunnels end with the agent. The rules of strict Services stay.
    fn leave(&mut self) -> Result<(), NetfilterError> {
        let Ok(filter) = &Filter::open() else { return Ok(()) };
        self.relay_tables.remove(filter)?;
        write_ingress(filter, &self.relay_tables.name, &BTreeSet::new(), |_| ())?;

        let may_use_tunnels = self.nat.as_ref().is_none_or(|(_, policy)| !policy.marks.is_empty());
        if may_use_tunnels {
            self.nat_tables.remove(filter)?;
        }
        self.nat_tables.lifetime = Some(RESTART_TIME);
        self.nat_tables.refresh(filter)
    }

    /// Deletes the rules, and returns whether there were any. Claims stay, since connections may outlive the agent.
    ///
    /// # Errors
    /// The kernel refused.
    pub fn clear(&mut self) -> anyhow::Result<bool> {
        let Ok(filter) = Filter::open() else { return Ok(false) };
        write_ingress(&filter, &self.relay_tables.name, &BTreeSet::new(), |_| ())?;

        let mut found = false;
        for tables in [&mut self.strict_tables, &mut self.nat_tables, &mut self.relay_tables] {
            found |= tables.remove(&filter)?;
        }
        Ok(found)
    }

    /// Why the rules do not match the plan.
    pub fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }
}

fn is_up_to_date<T: PartialEq>(written: Option<&(T, Policy)>, rules: &T, policy: &Policy) -> bool {
    written.is_some_and(|(old_rules, old_policy)| old_rules == rules && old_policy == policy)
}
