//! Connects UPnP to the agent.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::Result;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::status::{self, UpnpStatus};
use super::{Ports, Report, State, Upnp, orphans, requested_ports};
use crate::drivers::{Driver, Outcome, Step, Transition, done};
use crate::features::interface::{Applied, Feature, Startup};
use crate::plan::features::upnp::PortForwards;
use crate::sources::Change;
use crate::status::{Code, Condition, HOST, Status, Style};
use crate::view::View;

const STORE: &str = "kube-vip-forwards";

impl Driver for Upnp {
    /// Starts and stops the tasks that maintain each VIP's port mappings, and updates the list of former VIPs whose
    /// ports must be closed. This is the hook for the last phase of a reconciliation, when the VIPs are assigned.
    fn retire(&mut self, transition: &Transition<'_>, _: &mut Outcome) -> Step<'_> {
        let new_plan = transition.to;
        self.apply(&new_plan.network);

        // Orphans are addresses that may still have open ports on a gateway, but that no Service uses any more.
        let task_state = &self.ports.shared;
        task_state.orphans.send_replace(orphans::find(transition.view, &task_state.records.all()));
        done()
    }
}

impl Feature for Upnp {
    /// Starts the UPnP driver, with its tasks that share the records of open ports and close those of former VIPs.
    /// Returns `None` unless the agent handles Services and UPnP is enabled.
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let Some(cluster) = startup.cluster else { return Ok(None) };
        let Some(settings) = &cluster.manager.services else { return Ok(None) };
        if !settings.upnp {
            return Ok(None);
        }

        let mut upnp = Self::new(cluster.start_event_sender());
        let task_state = Arc::clone(&upnp.ports.shared);

        // Make the forwarded ports part of the configuration that the planner sees.
        cluster.publisher.publish(task_state.forwards.subscribe());

        // The nodes share their records of open ports in a Kubernetes object, the store. Installations with another
        // class or namespace may use it too, so the scope separates their records.
        let namespace = settings.namespace.as_deref().unwrap_or_default();
        let scope = format!("{} {namespace}", settings.class.name);
        let store = cluster.store(STORE, &settings.lease)?;
        upnp.tasks.spawn(task_state.records.clone().share(store, scope));
        // This task closes the ports of former VIPs.
        upnp.tasks.spawn(orphans::run(task_state));

        // Trigger a reconciliation whenever a gateway's external address changes.
        startup.watch(upnp.external_addresses());

        // A request to delete a mapping must have the VIP as its source address. So UPnP must see each configuration
        // before the VIP is removed.
        intercept_config_changes(upnp.ports(), startup);
        Ok(Some(upnp))
    }

    /// Adds the gateway's external address for each Service to `view`.
    fn observe(&self, view: &mut View, _holds_lease: &dyn Fn(Option<&LeaseName>) -> bool) {
        let external_addresses = &self.ports.shared.external;
        view.external_addresses.clone_from(&external_addresses.borrow());
        // A Service's status must get the address together with the ports that the gateway forwards. Those reach the
        // view later, as part of its configuration, so an address is left out until they are there.
        view.external_addresses
            .retain(|name, _| PortForwards::of(&view.config).ports.contains_key(name));
    }

    fn warnings(&self, _: &Applied<'_>) -> Vec<Condition> {
        let Some(error) = self.ports.shared.records.write_error() else { return Vec::new() };
        vec![Code::UPnPFailed.about(HOST, error)]
    }

    /// Adds the UPnP port mappings to the status, followed by the ports that should be closed but may still be open.
    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        for (address, report) in self.reports() {
            add_mappings(status, address, report);
        }

        let records = &self.ports.shared.records;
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

/// Adds an entry to the status for each port of a VIP's UPnP `report`.
fn add_mappings(status: &mut Status, address: IpAddr, report: Report) {
    for (port, (service, state)) in report.ports {
        let (state, expires_seconds, error) = match state {
            State::Mapped(expires_at) => {
                let remaining = expires_at - Instant::now();
                ("mapped", Some(remaining.as_secs()), None)
            }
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
fn intercept_config_changes(ports: Ports, startup: &mut Startup<'_>) {
    ports.shared.requests.send_replace(requested_ports(startup.config));

    // The agent reads from a new channel, into which the task below forwards the original one.
    let (to_agent, agent_receiver) = mpsc::channel(1);
    let mut changes = std::mem::replace(startup.changes, agent_receiver);

    tokio::spawn(async move {
        while let Ok(permit) = to_agent.reserve().await
            && let Some(change) = changes.recv().await
        {
            if let Ok(Change::All(config, _)) = &change {
                ports.configure(config).await;
            }
            permit.send(change);
        }
    });
}
