//! Connects egress to the agent.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::pods::NodePods;
use kube_vip_kubernetes::services::Name;
use kube_vip_kubernetes::store::EGRESS_STORE;
use tokio::sync::watch;

use super::status::{self, EgressStatus};
use super::{Egress, pods};
use crate::config::{self, Config, EgressService};
use crate::drivers::dataplane::Fence;
use crate::drivers::{Driver, Outcome, Step, Transition, done};
use crate::features::events::ErrorEvents;
use crate::features::interface::send_if_changed;
use crate::features::interface::{Applied, Cleanup, Feature, Startup};
use crate::plan::egress::Nat;
use crate::plan::egress::policy::{Policy, Strict};
use crate::sources::links::Links;
use crate::status::{Code, Condition, Status, Style};
use crate::view::{Blocks, EgressPods, EgressPorts, View};

const PORTS_PER_BLOCK: usize = 256;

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
    /// Writes the egress rules of the new plan, and queues an event for each Service whose egress fails.
    ///
    /// This happens in the first phase of a reconciliation (`build`), before VIPs are assigned. A kernel that had a VIP
    /// but not the rules would reset the replies that are meant for other nodes. All work is done before this returns,
    /// so the returned future is empty.
    fn build(&mut self, transition: &Transition<'_>, outcome: &mut Outcome) -> Step<'_> {
        let Transition { config, view, to: desired, is_audit, .. } = *transition;
        let policy = Policy::of(view, desired);

        // These rules drop the untranslated connections of Services with `kube-vip.io/egress-strict`.
        let strict_rules = Strict::of(view, desired);

        // An audit is the periodic comparison with the kernel. It also restores deleted tables.
        self.driver.apply_rules(&desired.egress, &policy, strict_rules, is_audit);

        let mut errors = Vec::new();
        for name in config.egress.services.keys() {
            // A failure to write the rules concerns every Service.
            if let Some(error) = self.driver.error().or(desired.egress.errors.get(name)) {
                errors.push((name, error));
            }
        }
        outcome.events.extend(self.events.due_events(config, errors));
        done()
    }

    fn close(&mut self, _: &Fence, outcome: &mut Outcome) -> Step<'_> {
        outcome.fail(self.driver.shut_down().context("failed to remove egress rules").err());
        done()
    }
}

/// Describes the connections that are dropped because a Service has no VIP to translate them to,
/// followed by the remedy. Returns `None` if there are none.
fn dropped_traffic(config: &Config, name: &Name, egress: &EgressService) -> Option<&'static str> {
    if egress.vips.is_empty() {
        return Some("outside connections; give it an address and valid annotations");
    }

    let serves_ipv6 = config.services.get(name)?.vips.iter().any(IpAddr::is_ipv6);
    let translates_ipv6 = egress.vips.iter().any(IpAddr::is_ipv6);
    (config.features.strict_egress.contains(name) && serves_ipv6 && !translates_ipv6)
        .then_some("IPv6 connections; set kube-vip.io/egress-ipv6")
}

/// The addresses of the local Pods whose connections `service` translates to `vip`.
fn translated_pods(nat: &Nat, service: &Name, vip: IpAddr) -> Vec<IpAddr> {
    let mut addresses = Vec::new();
    for (address, pod) in &nat.pods {
        if pod.rules.iter().any(|rule| rule.name == *service && rule.vip == vip) {
            addresses.push(*address);
        }
    }
    addresses
}

impl Feature for EgressFeature {
    /// Starts the egress driver, and the tasks that claim source ports and watch this node's Pods.
    ///
    /// If the agent does not handle Services, no task starts. The driver then has no rules to write, so its first
    /// update deletes the tables of an earlier agent.
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let mut egress = Self {
            driver: Egress::new(&startup.config.instance),
            events: ErrorEvents::new("EgressFailed", "Translate"),
            is_strict: watch::Sender::new(!startup.config.features.strict_egress.is_empty()),
            services: watch::Sender::new(Arc::clone(&startup.config.egress)),
            // These receivers never get a value. If the agent handles Services, working ones replace them below.
            pods: watch::Sender::default().subscribe(),
            ports: watch::Sender::default().subscribe(),
        };
        let Some(cluster) = startup.cluster else { return Ok(Some(egress)) };
        let Some(settings) = &cluster.manager.services else { return Ok(Some(egress)) };

        if settings.egress.clean {
            // Remove the rules of Go kube-vip.
            egress.driver.remove_leftovers();
        }

        let node = &cluster.manager.node;
        let store = cluster.store(EGRESS_STORE, &settings.lease)?;
        egress.ports = egress.driver.claim_ports(store, node);

        // While a Service has `kube-vip.io/egress-strict`, all local Pods are followed, not only those with egress.
        let api = NodePods::new(cluster.server.clone(), settings.namespace.clone(), node.clone());
        egress.pods = pods::follow(api, egress.services.subscribe(), egress.is_strict.subscribe());

        startup.watch(egress.ports.clone());
        startup.watch(egress.pods.clone());
        Ok(Some(egress))
    }

    /// Tells the task that watches Pods which Services have egress, and whether any has `kube-vip.io/egress-strict`.
    /// Then adds the latest Pods and claims on source ports to the planner's `view`.
    fn observe(&self, view: &mut View, _holds_lease: &dyn Fn(Option<&LeaseName>) -> bool) {
        send_if_changed(&self.is_strict, !view.config.features.strict_egress.is_empty());
        send_if_changed(&self.services, Arc::clone(&view.config.egress));

        view.egress_pods = Arc::clone(&self.pods.borrow());
        view.egress_ports = Arc::clone(&self.ports.borrow());
    }

    /// Warns about each Service whose connections are dropped for lack of a VIP to translate them to.
    ///
    /// A status request may ask about only some Services. `applied.selects` tests for that.
    fn warnings(&self, applied: &Applied<'_>) -> Vec<Condition> {
        let config = applied.config;

        let mut warnings = Vec::new();
        for (name, service) in &config.egress.services {
            if applied.selects([&name.to_string()])
                && let Some(traffic) = dropped_traffic(config, name, service)
            {
                let message = format!("{name}: egress drops its Pods' {traffic}");
                warnings.push(Code::EgressFailed.about(name, message));
            }
        }
        warnings
    }

    /// Adds an entry to the status for each VIP of each Service with egress: its local Pods, its number of source
    /// ports, and any error.
    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        let config = applied.config;
        let plan = &applied.desired.egress;

        for (name, service) in &config.egress.services {
            let mut error = self.driver.error().or(plan.errors.get(name)).cloned();
            if error.is_none() && plan.is_partial {
                error = Some("waiting for the API server".to_owned());
            }

            for vip in &service.vips {
                let block_count = plan.nat.blocks.get(vip).map_or(0, Blocks::len);
                status.egress.push(EgressStatus {
                    service: name.to_string(),
                    address: *vip,
                    pods: translated_pods(&plan.nat, name, *vip),
                    ports: block_count * PORTS_PER_BLOCK,
                    error: error.clone(),
                });
            }
        }
        status.egress.retain(|entry| applied.selects([&entry.service]));
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        status::render(out, &status.egress, style);
    }

    fn diagnose(status: &Status) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for EgressStatus { service, error, .. } in &status.egress {
            if let Some(error) = error {
                conditions.push(Code::EgressFailed.about(service, format!("{service}: {error}")));
            }
        }
        conditions
    }

    fn clean_up<'a>(instance: &'a str, _: &'a Links) -> Option<Cleanup<'a>> {
        Some(("egress rules", Box::pin(async { Egress::new(instance).clear() })))
    }
}
