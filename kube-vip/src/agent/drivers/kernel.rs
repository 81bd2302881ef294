//! The build, switch and retire steps of each driver that configures the kernel.

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use kube_vip_base::CowSet;
use tracing::warn;

use super::{Outcome, Transition};
use crate::config::{Holding, Routing};
use crate::drivers::addresses::{Addresses, Report};
use crate::drivers::dataplane::{self, Changes};
use crate::drivers::proxy::Proxies;
use crate::features::egress::Egress;
use crate::features::sublinks::Sublinks;
use crate::linux::netfilter;
use crate::linux::netlink;
use crate::plan::{self, HeldAddress};

/// If more addresses than this are new, only the urgent ones are added before the switch.
const MAX_EAGER_ADDRESSES: usize = 50;

type Step<'a> = BoxFuture<'a, ()>;

/// One driver's share of the steps of [`Drivers`](super::Drivers). Every step is idempotent.
pub(super) trait KernelDriver {
    fn build<'a>(&'a mut self, _: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        Box::pin(async {})
    }

    fn switch(&mut self, _: &Transition<'_>, _: &mut Outcome) {}

    fn retire<'a>(&'a mut self, _: &'a Transition<'_>, _: &'a mut Outcome) -> Step<'a> {
        Box::pin(async {})
    }

    fn close(&mut self) -> Step<'_>;
}

impl KernelDriver for Addresses {
    fn build<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        let Transition { config, ports, from, to, has_programs, .. } = *transition;
        if config.election.fails_over() {
            let config = Arc::clone(config);
            self.take_over(Box::new(move |link, address| {
                let is_its = || config.interface_of(address).is_some_and(|name| name == link);
                config.vips.get(address).is_some_and(|vip| match vip.holding {
                    _ if config.tunnel(address).is_some_and(|it| it.name == link) => true,
                    Holding::Interface => is_its(),
                    Holding::Device(name) => name == link || is_its(),
                    Holding::Nowhere => false,
                })
            }));
        }
        let routing = config.routing.as_ref();
        let is_awaited = routing.is_some_and(Routing::restarts_gracefully);
        let were_limited = self.are_limited();
        self.limit(!has_programs && !is_awaited || to.dataplane.addresses_expire);
        let is_audit = transition.is_audit || were_limited != self.are_limited();
        self.set_global_scope(routing.is_some_and(|routing| routing.global_scope));
        // Adding thousands of addresses takes seconds, and the eBPF programs can balance without them.
        outcome.postponed = has_programs
            && to.addresses.difference(&from.addresses).nth(MAX_EAGER_ADDRESSES).is_some();
        let urgent = outcome.postponed.then(|| plan::unbalanced(&to.addresses, ports));
        Box::pin(async move {
            let report = match urgent {
                Some(urgent) => Addresses::build(self, &urgent).await,
                None if is_audit => Addresses::build(self, &to.addresses).await,
                None => self.build_from(&from.addresses, &to.addresses).await,
            };
            record_added(report, transition, outcome);
            // The switch lifts the fence of a removed VIP, and the kernel would answer for its address.
            let report = match transition.may_have_leftovers() {
                true => self.retain(|held| !transition.unfences(held)).await,
                false => self.retire_from(&from.addresses, &transition.fenced_addresses()).await,
            };
            outcome.failures.extend(report.errors.into_iter().map(describe));
        })
    }

    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        Box::pin(async move {
            let wanted = &transition.to.addresses;
            if outcome.postponed {
                record_added(Addresses::build(self, wanted).await, transition, outcome);
            }
            let report = match transition.is_audit {
                true => Addresses::retire(self, wanted).await,
                false => self.retire_from(&transition.fenced_addresses(), wanted).await,
            };
            outcome.failures.extend(report.errors.into_iter().map(describe));
        })
    }

    fn close(&mut self) -> Step<'_> {
        Box::pin(async {
            self.clear().await.errors.into_iter().for_each(|error| warn!("{}", describe(error)));
        })
    }
}

impl Transition<'_> {
    /// Whether the host may have addresses that the last plan does not list, as after a killed agent.
    fn may_have_leftovers(&self) -> bool {
        self.is_retry || self.is_audit && self.from.dataplane.vips.is_empty()
    }

    /// Whether the switch would leave this address without a fence. Routed addresses never have one.
    fn unfences(&self, held: &HeldAddress) -> bool {
        self.config.routing.is_none() && !self.to.dataplane.vips.contains_key(&held.address)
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

/// Flushes conntrack entries of newly added VIPs if configured, and records the report in `outcome`.
fn record_added(report: Report, transition: &Transition<'_>, outcome: &mut Outcome) {
    let is_flushed = |vip: &IpAddr| transition.config.vips.get(vip).is_some_and(|vip| vip.flushed);
    let flushed: Vec<_> = report.added.iter().map(|held| held.address).filter(is_flushed).collect();
    netfilter::forget(&flushed, |it| {
        let mut services = transition.config.egress.services.values();
        let egress =
            services.find(|egress| egress.vips.iter().any(|vip| it.addresses.contains(vip)));
        egress.is_none_or(|egress| egress.flushes(it.protocol, it.addresses[0], it.target))
    });
    outcome.foreign = report.foreign;
    outcome.failures.extend(report.errors.into_iter().map(describe));
}

impl KernelDriver for Sublinks {
    fn build<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        Box::pin(async {
            outcome.link_errors =
                Sublinks::build(self, &transition.to.network, transition.is_audit).await;
        })
    }

    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        Box::pin(async {
            outcome
                .failures
                .extend(Sublinks::retire(self, &transition.to.network).await.err().map(describe));
        })
    }

    fn close(&mut self) -> Step<'_> {
        Box::pin(async {
            if let Err(error) = self.clear().await {
                warn!("{error:#}");
            }
        })
    }
}

impl KernelDriver for Egress {
    fn close(&mut self) -> Step<'_> {
        if let Err(error) = self.clear() {
            warn!("failed to remove egress rules: {error}");
        }
        Box::pin(async {})
    }
}

impl KernelDriver for Proxies {
    fn switch(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) {
        outcome.failures.extend(self.apply(&transition.to.proxies));
    }

    fn close(&mut self) -> Step<'_> {
        *self = Self::default();
        Box::pin(async {})
    }
}

impl KernelDriver for dataplane::Driver {
    fn switch(
        &mut self,
        Transition { from, to, is_retry, is_audit, .. }: &Transition<'_>,
        outcome: &mut Outcome,
    ) {
        if *is_audit {
            self.audit();
        }
        match tokio::task::block_in_place(|| self.apply(&to.dataplane)) {
            Ok(changes) => {
                outcome.switched =
                    *is_retry || changes != Changes::default() || from.dataplane != to.dataplane;
                changes.log();
            }
            Err(error) => outcome.failures.push(describe(error)),
        }
    }

    fn close(&mut self) -> Step<'_> {
        let qdiscs = std::mem::replace(self, Self::idle()).close();
        Box::pin(async {
            for ifindex in qdiscs {
                if let Err(error) = netlink::delete_clsact(ifindex).await {
                    warn!(%error, ifindex, "failed to remove the clsact qdisc");
                }
            }
        })
    }
}

/// An error with its causes, on one line.
pub(super) fn describe(error: impl Into<anyhow::Error>) -> String {
    format!("{:#}", error.into())
}
