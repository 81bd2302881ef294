//! Connects mirroring to the agent.

use std::collections::BTreeSet;

use anyhow::Result;

use super::MirrorFilters;
use super::check::mirror_error;
use crate::config::Config;
use crate::drivers::dataplane::Fence;
use crate::drivers::{Driver, Outcome, Step, Transition};
use crate::features::interface::{Applied, Cleanup, Feature, Startup};
use crate::sources::links::Links;
use crate::status::Status;

impl Driver for MirrorFilters {
    /// Filters mirror an interface only where the eBPF programs do not.
    fn retire(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) -> Step<'_> {
        let desired = &transition.to.dataplane;
        let mirror =
            desired.mirror.filter(|mirror| !outcome.tc_interfaces.contains(&mirror.source));
        let uplinks = desired.uplinks.values().map(|uplink| uplink.index).collect();
        Box::pin(self.apply(mirror, uplinks, transition.is_audit))
    }

    fn close(&mut self, _: &Fence, _: &mut Outcome) -> Step<'_> {
        Box::pin(self.apply(None, BTreeSet::new(), false))
    }
}

impl Feature for MirrorFilters {
    fn check(config: &Config, links: &Links) -> Option<String> {
        mirror_error(config, links)
    }

    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        Ok(Some(Self::new(&startup.config.instance)))
    }

    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        status.notices.extend(self.error.clone());
        status.notices.extend(mirror_error(applied.config, &applied.view.links));
    }

    fn clean_up<'a>(instance: &'a str, links: &'a Links) -> Option<Cleanup<'a>> {
        let interfaces = links.values().map(|link| link.index).collect();
        Some(("mirror filters", Box::pin(async { Self::new(instance).remove(interfaces).await })))
    }
}
