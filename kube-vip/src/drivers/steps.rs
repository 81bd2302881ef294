//! What each of these drivers does in the steps of a transition.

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
    /// Adds the new addresses, and removes the old ones that would have no fence after the switch.
    fn build<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        let Transition { config, view, from, to, has_programs, .. } = *transition;
        if config.election.fails_over() {
            let config = Arc::clone(config);
            self.take_over(Box::new(move |link, address| is_vip_link(&config, link, address)));
        }

        let routing = config.routing.as_ref();
        let awaits_restart = config.awaits_restart();
        let were_limited = self.are_limited();
        let must_expire = (!has_programs && !awaits_restart) || to.dataplane.addresses_expire;
        self.limit(must_expire);
        // A change between expiring and permanent addresses concerns all of them, not only the new ones.
        let is_audit = transition.is_audit || were_limited != self.are_limited();
        self.set_global_scope(routing.is_some_and(|routing| routing.global_scope));

        // Adding thousands of addresses takes seconds, and the eBPF programs can balance without them.
        outcome.postponed = has_programs
            && to.addresses.difference(&from.addresses).nth(MAX_EAGER_ADDRESSES).is_some();
        let urgent = outcome.postponed.then(|| plan::unbalanced(&to.addresses, &view.ports));

        Box::pin(async move {
            let report = match urgent {
                Some(urgent) => Addresses::build(self, &urgent).await,
                None if is_audit => Addresses::build(self, &to.addresses).await,
                None => self.build_from(&from.addresses, &to.addresses).await,
            };
            record_added(report, outcome);

            // The switch lifts the fence of a removed VIP, and the kernel would answer for its address.
            let report = if transition.may_have_leftovers() {
                self.retain(|held| !transition.unfences(held)).await
            } else {
                self.retire_from(&from.addresses, &transition.fenced_addresses()).await
            };
            outcome.fail(report.errors);
        })
    }

    /// Adds the postponed addresses, and removes those that only the old plan had.
    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        Box::pin(async move {
            let wanted = &transition.to.addresses;
            if outcome.postponed {
                record_added(Addresses::build(self, wanted).await, outcome);
            }

            let report = if transition.is_audit {
                Addresses::retire(self, wanted).await
            } else {
                self.retire_from(&transition.fenced_addresses(), wanted).await
            };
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

    fn close<'a>(&'a mut self, _: &'a Fence, outcome: &'a mut Outcome) -> Step<'a> {
        Box::pin(async { outcome.fail(self.clear().await.errors) })
    }
}

impl Transition<'_> {
    /// Whether the host may have addresses that the last plan does not list, as after a killed agent.
    fn may_have_leftovers(&self) -> bool {
        self.is_retry || (self.is_audit && self.from.dataplane.vips.is_empty())
    }

    /// Whether the switch would leave this address without a fence. Routed addresses never have one.
    fn unfences(&self, held: &HeldAddress) -> bool {
        !self.config.is_only_routed() && !self.to.dataplane.vips.contains_key(&held.address)
    }

    /// The addresses that are assigned during the switch.
    fn fenced_addresses(&self) -> CowSet<HeldAddress> {
        let mut addresses = self.to.addresses.clone();
        for held in self.from.addresses.difference(&self.to.addresses) {
            if !self.unfences(held) {
                addresses.insert(held.clone());
            }
        }
        addresses
    }
}

/// Whether `address` is a VIP that the configuration may put on `link`.
fn is_vip_link(config: &Config, link: &str, address: &IpAddr) -> bool {
    let Some(vip) = config.vips.get(address) else { return false };
    if config.tunnel(address).is_some_and(|tunnel| tunnel.name == link) {
        return true;
    }

    let is_its_interface = || config.interface_of(address).is_some_and(|name| name == link);
    match vip.holding {
        Holding::Interface => is_its_interface(),
        Holding::Device(name) => name == link || is_its_interface(),
        Holding::Nowhere => false,
    }
}

fn record_added(report: Report, outcome: &mut Outcome) {
    outcome.added.extend(report.added);
    outcome.foreign = report.foreign;
    outcome.fail(report.errors);
}

impl Driver for Proxies {
    /// Listens before a VIP is assigned, or the kernel would refuse its first clients. The switch reports any error.
    fn build<'a>(&'a mut self, transition: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        if self.lacks_listener(&transition.to.proxies) {
            self.configure(transition.config);
            self.start_listeners(&transition.to.proxies);
        }
        done()
    }

    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        self.configure(transition.config);
        outcome.fail_with(self.start_listeners(&transition.to.proxies));
    }

    /// Runs after the removal of the addresses.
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
    fn build<'a>(&'a mut self, transition: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        self.tick(transition.to)
    }

    /// Applies the plan to the data plane, and leaves a snapshot for replication if anything may have changed.
    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        let Transition { config, from, to, has_peers, is_retry, is_audit, .. } = *transition;
        if is_audit {
            self.audit();
        }
        let flows = OpenFlows::plan(transition.view, &from.dataplane, &to.dataplane);
        self.prepare_update(flows, transition.view, has_peers);

        match tokio::task::block_in_place(|| self.apply(&to.dataplane)) {
            Ok(changes) => {
                if has_peers
                    && (is_retry || changes != Changes::default() || from.dataplane != to.dataplane)
                {
                    outcome.snapshot = self.snapshot(&to.dataplane, config);
                }
                changes.log();
            }
            Err(error) => outcome.fail([error]),
        }

        let at_tc = self.attachments().filter(|(_, attachment)| attachment.has_tc_ingress());
        outcome.tc_interfaces = at_tc.map(|(_, attachment)| attachment.uplink.index).collect();
    }

    /// The nftables fence must outlive the addresses.
    fn tick(&mut self, desired: &Desired) -> Step<'_> {
        if !desired.addresses.is_empty() {
            self.refresh_rules();
        }
        self.repair_deliveries();
        done()
    }

    fn close(&mut self, _: &Fence, outcome: &mut Outcome) -> Step<'_> {
        outcome.qdiscs.extend(std::mem::replace(self, Self::idle()).close());
        done()
    }
}

impl Driver for Option<Arc<Peers>> {
    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        if let (Some(peers), Some(snapshot)) = (self, outcome.snapshot.take()) {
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
