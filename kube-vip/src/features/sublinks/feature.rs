//! Connects macvlans and VLAN links to the agent.

use std::collections::BTreeSet;

use anyhow::Result;
use kube_vip_kubernetes::events::{Event, Subject};

use super::Sublinks;
use crate::config::{Config, Network};
use crate::drivers::dataplane::Fence;
use crate::drivers::{Driver, Outcome, Step, Transition};
use crate::features::interface::{Applied, Cleanup, Feature, Startup};
use crate::sources::links::Links;
use crate::status::Status;

impl Driver for Sublinks {
    /// Creates and configures the planned macvlan and VLAN links, in the first phase of a reconciliation. Each new
    /// failure becomes an event for the Services on that link.
    fn build<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        Box::pin(async {
            // `Self::build` is the inherent method of `Sublinks`.
            let errors = Self::build(self, &transition.to.network, transition.is_audit).await;
            for (link, error) in errors {
                outcome.events.extend(failure_events(&transition.config.network, &link, &error));
            }
        })
    }

    /// Returns the future for the last phase of a reconciliation (`retire`). It restores the VLAN links' routes, and
    /// deletes the links that are no longer needed.
    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        Box::pin(async {
            // The kernel deletes a link's routes with its last IPv4 address, and this host may just have given up a
            // VIP.
            self.restore_routes().await;
            // The inherent method `Sublinks::retire` deletes the links. Its error, if any, is recorded.
            let deletion = Self::retire(self, &transition.to.network).await;
            outcome.fail(deletion.err());
        })
    }

    fn close<'a>(&'a mut self, _: &'a Fence, outcome: &'a mut Outcome) -> Step<'a> {
        Box::pin(async { outcome.fail(self.clear().await.err()) })
    }
}

impl Feature for Sublinks {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        Ok(Some(Self::new(&startup.config.instance)))
    }

    fn creates_uplinks(&self, config: &Config) -> bool {
        !config.network.vlans.is_empty()
    }

    fn report(&self, _: &Applied<'_>, status: &mut Status) {
        status.notices.extend(self.errors().cloned());
    }

    fn clean_up<'a>(instance: &'a str, _: &'a Links) -> Option<Cleanup<'a>> {
        Some(("macvlan and VLAN links", Box::pin(async { Self::new(instance).clear().await })))
    }
}

/// Builds a warning event with `error` for each Service that uses the macvlan or VLAN interface `link`.
fn failure_events(network: &Network, link: &str, error: &str) -> impl Iterator<Item = Event> {
    let mut services = BTreeSet::new();
    for client in network.dhcp.values() {
        if client.macvlan.as_ref().is_some_and(|macvlan| macvlan.name == link) {
            services.extend(client.services.iter().cloned());
        }
    }
    if let Some(vlan) = network.vlans.get(link) {
        services.extend(vlan.services.iter().cloned());
    }

    services.into_iter().map(|(name, uid)| Event {
        about: Subject::Service { name, uid },
        warning: true,
        reason: "LinkFailed",
        action: "CreateLink",
        note: error.to_owned(),
    })
}
