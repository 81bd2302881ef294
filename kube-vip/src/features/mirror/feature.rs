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
    /// Installs or removes the TC filters that mirror an interface. This is the hook for the last phase of a
    /// reconciliation, when it is known which interfaces have the eBPF programs.
    fn retire(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) -> Step<'_> {
        let desired = &transition.to.dataplane;
        // The eBPF programs do the mirroring themselves on an interface where they run at TC.
        let mirror =
            desired.mirror.filter(|mirror| !outcome.tc_interfaces.contains(&mirror.source));
        // An earlier agent may have left mirror filters on the uplinks, which `apply` removes.
        let uplinks = desired.uplinks.values().map(|uplink| uplink.index).collect();
        Box::pin(self.apply(mirror, uplinks, transition.is_audit))
    }

    /// Removes the installed mirror filters.
    fn close(&mut self, _: &Fence, _: &mut Outcome) -> Step<'_> {
        let no_mirror = None;
        let no_uplinks = BTreeSet::new();
        let is_audit = false;
        Box::pin(self.apply(no_mirror, no_uplinks, is_audit))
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
