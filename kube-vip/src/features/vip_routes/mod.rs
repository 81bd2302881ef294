//! Keeps the routes that follow a VIP.

mod netlink;

use anyhow::Result;

use crate::drivers::dataplane::Fence;
use crate::drivers::{Driver, Outcome, Step, Transition};
use crate::features::interface::{Cleanup, Feature, Registration, Startup, register};
use crate::plan::features::vip_routes;
use crate::sources::links::Links;

pub(super) const REGISTRATION: Registration = register::<VipRoutes>("routes");

pub(super) struct VipRoutes {
    instance: String,
    /// False once the kernel is known to have none, not even of a killed agent.
    may_have_routes: bool,
}

impl Driver for VipRoutes {
    /// Adds and removes kernel routes to match the VIPs that this host has. This is the hook for the last phase of a
    /// reconciliation, because a route may need its VIP to be assigned.
    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        let (wanted, errors) = vip_routes::plan(transition.view, transition.to);
        outcome.fail_with(errors);
        Box::pin(async move { self.apply(&wanted, outcome).await })
    }

    fn close<'a>(&'a mut self, _: &'a Fence, outcome: &'a mut Outcome) -> Step<'a> {
        Box::pin(self.apply(&[], outcome))
    }
}

impl VipRoutes {
    /// Makes the kernel have exactly the `wanted` routes of this agent. It skips the kernel if none is wanted, and none
    /// is known to be left.
    async fn apply(&mut self, wanted: &[vip_routes::Route], outcome: &mut Outcome) {
        if self.may_have_routes || !wanted.is_empty() {
            let result = netlink::reconcile(&self.instance, wanted).await;
            self.may_have_routes = result.is_err() || !wanted.is_empty();
            outcome.fail(result.err());
        }
    }
}

impl Feature for VipRoutes {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let instance = startup.config.instance.clone();
        Ok(startup.cluster.is_none().then_some(Self { instance, may_have_routes: true }))
    }

    fn clean_up<'a>(instance: &'a str, _: &'a Links) -> Option<Cleanup<'a>> {
        Some(("routes of VIPs", Box::pin(netlink::reconcile(instance, &[]))))
    }
}
