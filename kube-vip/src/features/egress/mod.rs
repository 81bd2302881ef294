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

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::services::Families;
use kube_vip_kubernetes::store::Store;
use tokio::sync::watch;
use tracing::{info, warn};

use self::claims::Request;
pub(super) use self::feature::EgressFeature;
use self::table::{Tables, remove_netdev_table, write_ingress};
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
const UNKNOWN_POD_BLOCK_TIME: Duration = Duration::from_mins(10);

/// The egress rules and port claims of one instance.
pub(crate) struct Egress {
    instance: String,
    nat_tables: Tables,
    relay_tables: Tables,
    strict_tables: Tables,
    /// What the tables hold; `None` while they may be an earlier agent's.
    nat: Option<(Nat, Policy)>,
    relays: Option<(BTreeMap<IpAddr, Relay>, Policy)>,
    written_strict_rules: Option<Strict>,
    requests: watch::Sender<Option<Request>>,
    error: Option<String>,
}

impl Egress {
    /// Creates the egress driver for the kube-vip `instance`, which names its nftables tables. Nothing is written to
    /// the kernel yet.
    pub(crate) fn new(instance: &str) -> Self {
        let nat_tables =
            Tables::new(format!("kube-vip-{instance}.egress"), Hook::SnatPostroutingFirst);
        let relay_tables = Tables::new(format!("kube-vip-{instance}.relay"), Hook::AfterConntrack);

        // These tables drop untranslated connections for `kube-vip.io/egress-strict`. One rule also blocks the Pods
        // that the agent has not seen yet. `lifetime` applies only to that rule: without an agent, it would block them
        // for ever.
        let mut strict_tables =
            Tables::new(format!("kube-vip-{instance}.strict"), Hook::SnatPostrouting);
        strict_tables.lifetime = Some(UNKNOWN_POD_BLOCK_TIME);

        Self {
            instance: instance.to_owned(),
            nat_tables,
            relay_tables,
            strict_tables,
            nat: None,
            relays: None,
            written_strict_rules: None,
            requests: watch::Sender::default(),
            error: None,
        }
    }

    /// Starts the task that claims source ports for this `node` in the shared `store`, as later plans need them.
    /// Returns a receiver for the claims of all nodes.
    pub(crate) fn claim_ports(
        &self,
        store: Store,
        node: &str,
    ) -> watch::Receiver<Arc<EgressPorts>> {
        let (sender, receiver) = watch::channel(Arc::default());
        let key = record::key(node, &self.instance);
        tokio::spawn(claims::run(store, node.to_owned(), key, self.requests.subscribe(), sender));
        receiver
    }

    /// Removes the rules that Go kube-vip has left.
    pub(crate) fn remove_leftovers(&self) {
        match leftovers::remove(&self.instance) {
            Ok(count) => info!(count, "removed egress rules of Go kube-vip"),
            Err(error) => warn!("egress_clean: failed to remove rules: {error}"),
        }
    }

    /// Writes the nftables rules for egress if they have changed, and stores any error. Then asks for the source ports
    /// that the plan needs. An audit, the periodic comparison with the kernel, also restores deleted tables.
    ///
    /// `plan` has the source NAT, and the relays that pass replies on to other nodes. `policy` adds details, such as
    /// which source ports stay untranslated. `strict` has the rules for `kube-vip.io/egress-strict`.
    fn apply_rules(
        &mut self,
        plan: &EgressPlan,
        policy: &Policy,
        strict: Option<Strict>,
        is_audit: bool,
    ) {
        let is_current = is_up_to_date(self.nat.as_ref(), &plan.nat, policy)
            && is_up_to_date(self.relays.as_ref(), &plan.relays, policy)
            && self.written_strict_rules == strict;
        // The planner lists the cluster's networks only if some Service has egress.
        let cluster_networks = &plan.nat.cluster;
        let has_egress = !cluster_networks.is_empty();

        if !is_current || (is_audit && has_egress) {
            let result = self.write_tables(plan, policy, strict);
            self.error = result.err().map(|error| {
                format!(
                    "failed to write egress rules: {error}; the kernel needs nft_nat, nft_hash, \
                     nft_dup_ipv4 and nft_dup_ipv6"
                )
            });
        }

        self.request_ports(plan);
    }

    /// Sends this node's need for source ports, and the ports that its NAT rules use, to the background task that
    /// claims them.
    ///
    /// The task is idle until its first message, so none is sent before there is an egress VIP. From then on one is
    /// always sent, so that the task releases the ports when the last VIP is gone.
    fn request_ports(&self, plan: &EgressPlan) {
        // `relays` has an entry for each egress VIP.
        let has_egress_vips = !plan.relays.is_empty();
        let is_task_active = self.requests.borrow().is_some();
        if !has_egress_vips && !is_task_active {
            return;
        }

        // A partial plan may lack Pods, so it does not show which ports are needed.
        let demand = if plan.is_partial { None } else { Some(plan.demand.clone()) };

        // Ports are claimed in blocks of 256.
        let installed = match &self.nat {
            Some((nat, _policy)) => nat.blocks.clone(),
            None => BTreeMap::new(),
        };
        send_if_changed(&self.requests, Some(Request { demand, installed }));
    }

    /// Rewrites the tables that are outdated or have been deleted. There are three kinds: the strict tables drop
    /// connections that must not leave untranslated, the NAT tables translate Pods' connections, and the relay tables
    /// pass replies on to other nodes.
    fn write_tables(
        &mut self,
        plan: &EgressPlan,
        policy: &Policy,
        strict: Option<Strict>,
    ) -> Result<(), NetfilterError> {
        let filter = &Filter::open()?;
        self.write_strict_tables(filter, strict)?;
        if self.must_keep_inherited_tables(filter, plan) {
            return Ok(());
        }

        let is_nat_current = is_up_to_date(self.nat.as_ref(), &plan.nat, policy);
        if !is_nat_current || self.nat_tables.is_any_deleted(filter) {
            self.nat_tables.write(filter, |out| nat::write(out, &plan.nat, policy))?;
            let replaced = self.nat.replace((plan.nat.clone(), policy.clone()));
            let (old_nat, old_policy) = replaced.unwrap_or_default();
            conntrack::delete_outdated(old_nat, old_policy, &plan.nat, policy);
        }

        let are_relays_current = is_up_to_date(self.relays.as_ref(), &plan.relays, policy);
        if !are_relays_current || self.relay_tables.is_any_deleted(filter) {
            self.write_relays(filter, &plan.relays, policy)?;
            self.relays = Some((plan.relays.clone(), policy.clone()));
        }
        Ok(())
    }

    /// Writes the `planned` rules for `kube-vip.io/egress-strict` if they have changed, or if a table has been deleted.
    /// If nothing is written, only restarts the timer of the rule that expires without an agent.
    fn write_strict_tables(
        &mut self,
        filter: &Filter,
        planned: Option<Strict>,
    ) -> Result<(), NetfilterError> {
        if let Some(planned) = planned
            && (self.written_strict_rules.as_ref() != Some(&planned)
                || self.strict_tables.is_any_deleted(filter))
        {
            self.strict_tables.write(filter, |out| strict::write(out, &planned))?;
            self.written_strict_rules = Some(planned);
            return Ok(());
        }
        self.strict_tables.restart_expiry(filter)
    }

    /// Whether the NAT and relay tables that an earlier agent has left must stay as they are. This agent's plan is
    /// partial until it has read the Pods and the claims on source ports. Writing that plan could remove rules that are
    /// still needed.
    fn must_keep_inherited_tables(&self, netfilter: &Filter, plan: &EgressPlan) -> bool {
        let has_egress_vips = !plan.relays.is_empty();
        let is_first_write = self.relays.is_none();
        let is_starting = plan.is_partial && has_egress_vips && is_first_write;
        is_starting && (self.nat_tables.exist(netfilter) || self.relay_tables.exist(netfilter))
    }

    /// Writes the rules that pass replies on to the node whose Pod they are for.
    ///
    /// The IPv4 and IPv6 tables do that with the nftables `dup` statement. A further table, of the netdev family,
    /// relays large IPv4 replies, and all replies of a family for which the kernel lacks `dup`.
    fn write_relays(
        &mut self,
        filter: &Filter,
        relays: &BTreeMap<IpAddr, Relay>,
        policy: &Policy,
    ) -> Result<(), NetfilterError> {
        // If there is nothing to relay, skip the test and assume that the kernel has `dup`.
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
            let consequence =
                if has_dup.ipv4 { "large replies may not reach" } else { "replies do not reach" };
            warn!(
                "egress: {consequence} other nodes' Pods: {error}; the kernel needs \
                 nft_fwd_netdev and nft_dup_netdev"
            );
        }

        // The netdev table's failure is an error only if IPv4 relaying depends wholly on it. For IPv6, it is only
        // logged.
        if has_dup.ipv4 { Ok(()) } else { result }
    }

    /// Cleans up when the agent stops. The relay rules are removed. The source NAT stays for [`RESTART_TIME`], in case
    /// the agent is only restarting, and the rules of strict Services stay too.
    ///
    /// If any source NAT may lead into a WireGuard tunnel, all source NAT is removed at once, because the tunnels end
    /// with the agent.
    fn shut_down(&mut self) -> Result<(), NetfilterError> {
        // A kernel without nftables has nothing to remove.
        let Ok(filter) = &Filter::open() else { return Ok(()) };
        self.relay_tables.remove(filter)?;
        remove_netdev_table(filter, &self.relay_tables.name)?;

        let may_use_tunnels = match &self.nat {
            // Each of the policy's firewall marks routes into a tunnel.
            Some((_nat, policy)) => !policy.marks.is_empty(),
            // The rules may be an earlier agent's, and are unknown.
            None => true,
        };
        if may_use_tunnels {
            self.nat_tables.remove(filter)?;
        }

        // If the NAT tables were kept, make their rules expire. This does nothing for removed tables.
        self.nat_tables.lifetime = Some(RESTART_TIME);
        self.nat_tables.restart_expiry(filter)
    }

    /// Deletes all egress tables, and returns whether there were any. The claims on source ports stay, since
    /// connections may outlive the agent.
    ///
    /// # Errors
    /// The kernel refused.
    pub(crate) fn clear(&mut self) -> anyhow::Result<bool> {
        // A kernel without nftables has nothing to remove.
        let Ok(filter) = Filter::open() else { return Ok(false) };
        // A netdev table of the same name supplements the IPv4 and IPv6 relay tables.
        remove_netdev_table(&filter, &self.relay_tables.name)?;

        // The strict tables are those for `kube-vip.io/egress-strict`.
        let mut found = false;
        for tables in [&mut self.strict_tables, &mut self.nat_tables, &mut self.relay_tables] {
            found |= tables.remove(&filter)?;
        }
        Ok(found)
    }

    /// Why the rules do not match the plan.
    pub(crate) fn error(&self) -> Option<&String> {
        self.error.as_ref()
    }
}

fn is_up_to_date<T: PartialEq>(written: Option<&(T, Policy)>, rules: &T, policy: &Policy) -> bool {
    written.is_some_and(|(old_rules, old_policy)| old_rules == rules && old_policy == policy)
}
