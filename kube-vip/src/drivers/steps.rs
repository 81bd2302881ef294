//! What each of these drivers does in the three steps of a transition to a new plan: *build* prepares what the plan
//! needs, *switch* puts it into effect, and *retire* removes what only the old plan needed.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_base::CowSet;
use tracing::warn;

use super::addresses::{Addresses, Report};
use super::announce::Announcer;
use super::dataplane::{self, Changes, Fence, MapSnapshot};
use super::peers::Peers;
use super::proxy::Proxies;
use super::{Driver, Outcome, Step, Transition, done};
use crate::config::{Config, Holding};
use crate::plan::{self, Desired, HeldAddress, OpenFlows};

/// If more addresses than this are new, only the urgent ones are added before the switch.
const MAX_EAGER_ADDRESSES: usize = 50;

impl Driver for Addresses {
    /// Prepares for the new plan: adds its addresses, and removes the old ones that must be gone before the switch.
    ///
    /// If many addresses are new, those with a balanced port are postponed until `retire`, which runs afterwards.
    fn build<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        let Transition { view, from, to, has_programs, .. } = *transition;

        // If expiry gets turned on or off, all existing addresses must be rewritten.
        let was_expiry_enabled = self.are_limited();
        set_address_options(self, transition);
        let is_expiry_enabled = self.are_limited();
        // An audit compares with the kernel's state, instead of applying only the difference between the plans.
        let needs_full_comparison = transition.is_audit || is_expiry_enabled != was_expiry_enabled;

        // Adding thousands of addresses takes seconds, and the eBPF programs can balance without them. So only the
        // addresses that have no balanced port are urgent.
        let mut urgent_addresses = None;
        outcome.has_postponed_addresses = has_programs && transition.adds_many_addresses();
        if outcome.has_postponed_addresses {
            urgent_addresses = Some(plan::unbalanced(&to.addresses, &view.ports));
        }

        Box::pin(async move {
            // All three calls add addresses. `Addresses::build`, the inherent method, compares with all of the
            // kernel's. `build_from` adds only the difference between the plans.
            let report = match urgent_addresses {
                Some(urgent_addresses) => Addresses::build(self, &urgent_addresses).await,
                None if needs_full_comparison => Addresses::build(self, &to.addresses).await,
                None => self.build_from(&from.addresses, &to.addresses).await,
            };
            record_added(report, outcome);

            let report = remove_before_switch(self, transition).await;
            outcome.fail(report.errors);
        })
    }

    /// Runs once the new plan is in effect. Adds the addresses that `build` has left for later because there were many,
    /// and removes those that only the old plan had.
    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        Box::pin(async move {
            let wanted = &transition.to.addresses;
            if outcome.has_postponed_addresses {
                record_added(Addresses::build(self, wanted).await, outcome);
            }

            // An audit checks each of the kernel's addresses, with the inherent method that is also named `retire`. Any
            // other transition removes only the difference between the plans.
            let report = if transition.is_audit {
                Addresses::retire(self, wanted).await
            } else {
                self.retire_from(&transition.addresses_during_switch(), wanted).await
            };
            // This records the errors, if there are any.
            outcome.fail(report.errors);
        })
    }

    /// Extends the lifetimes of addresses that would expire.
    fn tick<'a>(&'a mut self, desired: &'a Desired) -> Step<'a> {
        Box::pin(async {
            for error in self.refresh(&desired.addresses).await {
                warn!("{:#}", anyhow::Error::from(error));
            }
        })
    }

    /// Removes all addresses that kube-vip has added, and records any errors in `outcome`.
    fn close<'a>(&'a mut self, _: &'a Fence, outcome: &'a mut Outcome) -> Step<'a> {
        Box::pin(async { outcome.fail(self.clear().await.errors) })
    }
}

/// Sets the address manager's options for the new plan: which foreign VIPs it takes over, whether addresses expire, and
/// their scope.
fn set_address_options(addresses: &mut Addresses, transition: &Transition<'_>) {
    let Transition { config, to: new_plan, has_programs, .. } = *transition;

    // Tell it how to recognise the VIPs that another program has left on this host. It adopts or removes them later.
    if config.election.fails_over() {
        let config = Arc::clone(config);
        addresses.take_over(Box::new(move |link, address| is_vip_link(&config, link, address)));
    }

    // Without the eBPF programs, addresses get a limited lifetime, so that they vanish if the agent dies. But a BGP
    // graceful restart needs them to stay. The plan can also ask for a limited lifetime.
    let uses_graceful_restart = config.awaits_restart();
    let has_limited_lifetime =
        (!has_programs && !uses_graceful_restart) || new_plan.dataplane.addresses_expire;
    addresses.limit(has_limited_lifetime);

    addresses.set_global_scope(config.routing.as_ref().is_some_and(|routing| routing.global_scope));
}

/// Removes the addresses that must be gone before the new plan takes effect. The new plan stops blocking ARP and ND
/// replies for a VIP that it no longer has, so the kernel would answer for it.
async fn remove_before_switch(addresses: &mut Addresses, transition: &Transition<'_>) -> Report {
    if transition.may_have_leftovers() {
        // The old plan may not list them all, so check each of the kernel's addresses.
        return addresses.retain(|held| transition.may_stay_during_switch(held)).await;
    }

    let remaining = transition.addresses_during_switch();
    addresses.retire_from(&transition.from.addresses, &remaining).await
}

impl Transition<'_> {
    /// Whether the new plan adds more than [`MAX_EAGER_ADDRESSES`] addresses.
    fn adds_many_addresses(&self) -> bool {
        self.to.addresses.difference(&self.from.addresses).nth(MAX_EAGER_ADDRESSES).is_some()
    }

    /// Whether the host may have addresses that the last plan does not list.
    fn may_have_leftovers(&self) -> bool {
        // The agent starts from an empty plan, although a killed predecessor may have left addresses. The first plan is
        // always an audit, which compares the plan with the kernel's state.
        let may_be_first_plan = self.is_audit && self.from.dataplane.vips.is_empty();
        // A failed transition may have left some too.
        self.is_retry || may_be_first_plan
    }

    /// Whether an address may stay assigned while the new plan is put into effect.
    ///
    /// The data plane keeps the kernel from answering ARP and ND for a VIP that this host does not own, but only for
    /// the VIPs in the plan. Routed addresses need no such protection.
    fn may_stay_during_switch(&self, held: &HeldAddress) -> bool {
        self.config.is_only_routed() || self.to.dataplane.vips.contains_key(&held.address)
    }

    /// The addresses that are assigned while the new plan is put into effect: its own, and the old ones that may stay
    /// until afterwards.
    fn addresses_during_switch(&self) -> CowSet<HeldAddress> {
        let mut addresses = self.to.addresses.clone();
        for held in self.from.addresses.difference(&self.to.addresses) {
            if self.may_stay_during_switch(held) {
                addresses.insert(held.clone());
            }
        }
        addresses
    }
}

/// Whether `address` is a configured VIP, and `link` is a device to which it may be assigned: its tunnel, the uplink
/// that carries its traffic, or a device such as `lo` that is configured to hold it.
fn is_vip_link(config: &Config, link: &str, address: &IpAddr) -> bool {
    let Some(vip) = config.vips.get(address) else { return false };
    if config.tunnel(address).is_some_and(|tunnel| tunnel.name == link) {
        return true;
    }

    let assigned_to = vip.holding;
    match assigned_to {
        Holding::Nowhere => false,
        Holding::Device(name) if name == link => true,
        // The uplink counts even if another device holds the VIP, since another program may have left it there.
        Holding::Device(_) | Holding::Interface => {
            config.interface_of(address).is_some_and(|name| name == link)
        }
    }
}

/// Copies the result of adding addresses into a transition's `outcome`: the added addresses, those that another program
/// had already configured, and the errors.
fn record_added(report: Report, outcome: &mut Outcome) {
    outcome.added.extend(report.added);
    outcome.foreign = report.foreign;
    outcome.fail(report.errors);
}

impl Driver for Proxies {
    /// Prepares for a new plan by opening its listeners before its VIPs are assigned, or the kernel would refuse their
    /// first clients.
    ///
    /// Errors are ignored here, because the next step, `switch`, tries again and reports them.
    fn build<'a>(&'a mut self, transition: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        if self.lacks_listener(&transition.to.proxies) {
            self.configure(transition.config);
            self.start_listeners(&transition.to.proxies);
        }
        done()
    }

    /// Puts the new plan into effect by starting and updating its listeners. Any errors are recorded in `outcome`.
    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        self.configure(transition.config);
        let errors = self.start_listeners(&transition.to.proxies);
        outcome.fail_with(errors);
    }

    /// Closes the listeners that only the old plan had. This runs after their VIPs are removed, so that the last
    /// clients are served rather than refused.
    fn retire<'a>(&'a mut self, _: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        self.close_outdated();
        done()
    }

    fn close(&mut self, _: &Fence, _: &mut Outcome) -> Step<'_> {
        self.close_listeners();
        *self = Self::default();
        done()
    }
}

impl Driver for dataplane::Driver {
    /// The first step of applying a plan. It runs the periodic upkeep (`tick`) at once, to renew the nftables rules
    /// that must be in place before any address is added.
    fn build<'a>(&'a mut self, transition: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        self.tick(transition.to)
    }

    /// Switches the data plane to the new plan, and leaves in `outcome` what the later drivers need.
    ///
    /// They need to know the interfaces on which the balancer runs at TC ingress. If flows are replicated to other
    /// hosts (`has_peers`), they also need a snapshot of the eBPF maps after each change.
    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        let Transition { config, from, to, has_peers, is_retry, is_audit, .. } = *transition;
        // This makes the `apply` below check the kernel's state too, such as whether the programs are still attached.
        if is_audit {
            self.audit();
        }

        // Tell the data plane what it must know to keep or end the open flows, such as which hosts stopped answering.
        let open_flows = OpenFlows::plan(transition.view, &from.dataplane, &to.dataplane);
        self.prepare_update(open_flows, transition.view, has_peers);

        match tokio::task::block_in_place(|| self.apply(&to.dataplane)) {
            Ok(changes) => {
                // A retry follows a failed attempt, which may have written some maps already.
                let may_have_changed_maps = is_retry || changes != Changes::default();
                // The snapshot is built from the plan too, so a changed plan needs one even if no map was written.
                let needs_snapshot =
                    has_peers && (may_have_changed_maps || from.dataplane != to.dataplane);
                if needs_snapshot {
                    outcome.snapshot = self.snapshot(&to.dataplane, config);
                }
                changes.log();
            }
            Err(error) => outcome.fail([error]),
        }

        outcome.tc_interfaces = self
            .attachments()
            .filter(|(_, attachment)| attachment.has_tc_ingress())
            .map(|(_, attachment)| attachment.uplink.index)
            .collect();
    }

    /// Does the upkeep of the nftables rules, once a second.
    fn tick(&mut self, desired: &Desired) -> Step<'_> {
        // The rules that block ARP and ND replies for unowned VIPs expire, and must last as long as any address does.
        if !desired.addresses.is_empty() {
            self.refresh_rules();
        }
        // A firewall reload may have flushed the rules that deliver packets to backends.
        self.repair_deliveries();
        done()
    }

    fn close(&mut self, _: &Fence, outcome: &mut Outcome) -> Step<'_> {
        // Closing consumes the driver, so an idle one takes its place.
        let driver = std::mem::replace(self, Self::idle());
        let interfaces_with_our_qdisc = driver.close();
        outcome.qdiscs.extend(interfaces_with_our_qdisc);
        done()
    }
}

impl Driver for Option<Arc<Peers>> {
    /// Passes the data plane's new snapshot to flow replication, if the data plane has changed. `self` is `None` if
    /// this agent replicates no flows.
    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        if let (Some(peers), Some(snapshot)) = (self, outcome.snapshot.take()) {
            // While the IPv6 programs are loading, replication must ask peers to resend IPv6 flows later.
            peers.set_snapshot(MapSnapshot { awaits_ipv6: transition.awaits_ipv6, ..snapshot });
        }
    }
}

impl Driver for Vec<Box<dyn Announcer>> {
    fn switch(&mut self, transition: &Transition<'_>, _: &mut Outcome) {
        for announcer in self {
            announcer.configure(transition.config);
            announcer.apply(&transition.to.announcements);
        }
    }
}
