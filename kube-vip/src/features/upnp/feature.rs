//! Connects UPnP to the agent.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::status::{self, UpnpStatus};
use super::{Ports, Report, State, Upnp, orphans, requests};
use crate::drivers::{Driver, Outcome, Step, Transition, done};
use crate::features::interface::{Applied, Feature, Startup};
use crate::plan::features::upnp::PortForwards;
use crate::sources::Change;
use crate::status::{Code, Condition, HOST, Status, Style};
use crate::view::View;

const STORE: &str = "kube-vip-forwards";

impl Driver for Upnp {
    fn retire(&mut self, transition: &Transition<'_>, _: &mut Outcome) -> Step<'_> {
        self.apply(&transition.to.network);
        let shared = &self.ports.0;
        shared.orphans.send_replace(orphans::find(transition.view, &shared.records.all()));
        done()
    }
}

impl Feature for Upnp {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let Some(cluster) = startup.cluster else { return Ok(None) };
        let Some(settings) = &cluster.manager.services else { return Ok(None) };
        if !settings.upnp {
            return Ok(None);
        }

        let mut upnp = Self::new(cluster.events());
        let shared = Arc::clone(&upnp.ports.0);
        cluster.publisher.publish(shared.forwards.subscribe());

        let namespace = settings.namespace.as_deref().unwrap_or_default();
        let scope = format!("{} {namespace}", settings.class.name);
        let store = cluster.store(STORE, &settings.lease)?;
        upnp.tasks.spawn(shared.records.clone().share(store, scope));
        upnp.tasks.spawn(orphans::run(shared));

        startup.watch(upnp.external_addresses());
        intercept(upnp.ports(), startup);
        Ok(Some(upnp))
    }

    fn observe(&self, view: &mut View, _: &dyn Fn(Option<&LeaseName>) -> bool) {
        view.external_addresses.clone_from(&self.ports.0.external.borrow());
        // An address is published together with its ports, which come through the configuration.
        view.external_addresses
            .retain(|name, _| PortForwards::of(&view.config).ports.contains_key(name));
    }

    fn warnings(&self, _: &Applied<'_>) -> Vec<Condition> {
        let Some(error) = self.ports.0.records.write_error() else { return Vec::new() };
        vec![Code::UPnPFailed.about(HOST, error)]
    }

    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        for (address, report) in self.reports() {
            add_mappings(status, address, report);
        }

        let records = &self.ports.0.records;
        for (record, error) in records.failures() {
            status.upnp.push(UpnpStatus {
                service: record.service,
                address: record.address,
                port: record.port,
                protocol: record.protocol.to_lowercase(),
                state: "closing".to_owned(),
                gateway: Some(record.gateway),
                external_address: None,
                expires_seconds: None,
                error: Some(error),
            });
        }

        status.upnp.retain(|mapping| applied.selects([&mapping.service]));
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        status::render(out, &status.upnp, style);
    }

    fn diagnose(status: &Status) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for UpnpStatus { service, error, .. } in &status.upnp {
            if let Some(error) = error {
                conditions.push(Code::UPnPFailed.about(service, format!("{service}: {error}")));
            }
        }
        conditions
    }
}

fn add_mappings(status: &mut Status, address: IpAddr, report: Report) {
    for (port, (service, state)) in report.ports {
        let (state, expires_seconds, error) = match state {
            State::Mapped(until) => ("mapped", Some((until - Instant::now()).as_secs()), None),
            State::Unsupported => ("unsupported", None, None),
            State::Failed(error) => ("failed", None, Some(error)),
        };
        status.upnp.push(UpnpStatus {
            service: service.to_string(),
            address,
            port: port.number,
            protocol: port.protocol.to_lowercase(),
            state: state.to_owned(),
            gateway: report.gateway,
            external_address: report.external,
            expires_seconds,
            error,
        });
    }
}

/// Passes each new configuration to `ports` before the agent gets it. The mappings of deleted Services are thus closed
/// while their VIPs are still held.
fn intercept(ports: Ports, startup: &mut Startup<'_>) {
    ports.0.requests.send_replace(requests(startup.config));

    let (sender, receiver) = mpsc::channel(1);
    let mut changes = std::mem::replace(startup.changes, receiver);
    tokio::spawn(async move {
        while let Ok(slot) = sender.reserve().await
            && let Some(change) = changes.recv().await
        {
            if let Ok(Change::All(config, _)) = &change {
                ports.configure(config).await;
            }
            slot.send(change);
        }
    });
}
