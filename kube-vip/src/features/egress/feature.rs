//! Connects egress to the agent.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::pods::NodePods;
use kube_vip_kubernetes::store::EGRESS_STORE;
use tokio::sync::watch;

use super::status::{self, EgressStatus};
use super::{Egress, pods};
use crate::config;
use crate::drivers::dataplane::Fence;
use crate::drivers::{Driver, Outcome, Step, Transition, done};
use crate::features::events::ErrorEvents;
use crate::features::interface::{Applied, Cleanup, Feature, Startup};
use crate::plan::egress::policy::{Policy, Strict};
use crate::sources::links::Links;
use crate::status::{Code, Condition, Status, Style};
use crate::view::{EgressPods, EgressPorts, View};

pub(crate) struct EgressFeature {
    driver: Egress,
    events: ErrorEvents,
    /// The Services whose Pods are observed.
    services: watch::Sender<Arc<config::Egress>>,
    is_strict: watch::Sender<bool>,
    pods: watch::Receiver<Arc<EgressPods>>,
    ports: watch::Receiver<Arc<EgressPorts>>,
}

impl Driver for EgressFeature {
    /// The rules precede the addresses, or the kernel would reset the connections of other nodes.
    fn build(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) -> Step<'_> {
        let Transition { config, view, to, is_audit, .. } = *transition;
        self.driver.apply_with(&to.egress, &Policy::of(view, to), Strict::of(view, to), is_audit);
        let error = |name| Some((name, self.driver.error().or(to.egress.errors.get(name))?));
        outcome.events.extend(
            self.events.due_events(config, config.egress.services.keys().filter_map(error)),
        );
        done()
    }

    fn close(&mut self, _: &Fence, outcome: &mut Outcome) -> Step<'_> {
        outcome.fail(self.driver.leave().context("failed to remove egress rules").err());
        done()
    }
}

impl Feature for EgressFeature {
    /// Without Services, the driver only removes an earlier agent's rules.
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let mut egress = Self {
            driver: Egress::new(&startup.config.instance),
            events: ErrorEvents::new("EgressFailed", "Translate"),
            is_strict: watch::Sender::new(!startup.config.features.strict_egress.is_empty()),
            services: watch::Sender::new(Arc::clone(&startup.config.egress)),
            pods: watch::Sender::default().subscribe(),
            ports: watch::Sender::default().subscribe(),
        };
        if let Some(cluster) = startup.cluster
            && let Some(settings) = &cluster.manager.services
        {
            if settings.egress.clean {
                egress.driver.remove_leftovers();
            }
            let node = &cluster.manager.node;
            egress.ports =
                egress.driver.claim_ports(cluster.store(EGRESS_STORE, &settings.lease)?, node);
            let api =
                NodePods::new(cluster.server.clone(), settings.namespace.clone(), node.clone());
            egress.pods = pods::follow_strictly(
                api,
                egress.services.subscribe(),
                egress.is_strict.subscribe(),
            );
            startup.watch(egress.ports.clone());
            startup.watch(egress.pods.clone());
        }
        Ok(Some(egress))
    }

    fn observe(&self, view: &mut View, _: &dyn Fn(Option<&LeaseName>) -> bool) {
        let is_strict = !view.config.features.strict_egress.is_empty();
        self.is_strict.send_if_modified(|old| std::mem::replace(old, is_strict) != is_strict);
        let services = Arc::clone(&view.config.egress);
        self.services.send_if_modified(|old| std::mem::replace(old, services) != *old);
        view.egress_pods = Arc::clone(&self.pods.borrow());
        view.egress_ports = Arc::clone(&self.ports.borrow());
    }

    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        let plan = &applied.desired.egress;
        for (name, service) in &applied.config.egress.services {
            let error = self.driver.error().or(plan.errors.get(name)).cloned();
            let error =
                error.or_else(|| plan.is_partial.then(|| "waiting for the API server".to_owned()));
            if applied.config.features.strict_egress.contains(name)
                && applied.selects([&name.to_string()])
            {
                let served =
                    applied.config.services.get(name).map_or(&[][..], |served| &served.vips);
                let cause = if service.vips.is_empty() {
                    Some("outside connections; give it an address and valid annotations")
                } else {
                    (served.iter().any(IpAddr::is_ipv6)
                        && !service.vips.iter().any(IpAddr::is_ipv6))
                    .then_some("IPv6 connections; set kube-vip.io/egress-ipv6")
                };
                status.warnings.extend(
                    cause.map(|cause| format!("{name}: egress-strict drops its Pods' {cause}")),
                );
            }
            for vip in &service.vips {
                let pods = plan.nat.pods.iter().filter(|(_, pod)| {
                    pod.rules.iter().any(|it| it.name == *name && it.vip == *vip)
                });
                status.egress.push(EgressStatus {
                    service: name.to_string(),
                    address: *vip,
                    pods: pods.map(|it| *it.0).collect(),
                    ports: plan.nat.blocks.get(vip).map_or(0, |it| it.len() * 256),
                    error: error.clone(),
                });
            }
        }
        status.egress.retain(|source| applied.selects([&source.service]));
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        status::render(out, &status.egress, style);
    }

    fn diagnose(status: &Status) -> Vec<Condition> {
        let finding =
            |source: &EgressStatus| {
                Some(Code::EgressFailed.about(
                    &source.service,
                    format!("{}: {}", source.service, source.error.as_ref()?),
                ))
            };
        status.egress.iter().filter_map(finding).collect()
    }

    fn clean_up<'a>(instance: &'a str, _: &'a Links) -> Option<Cleanup<'a>> {
        Some(("egress rules", Box::pin(async { Egress::new(instance).clear() })))
    }
}
