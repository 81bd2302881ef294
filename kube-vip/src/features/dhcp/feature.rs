//! Connects DHCP to the agent.

use std::sync::Arc;

use anyhow::Result;
use kube_vip_kubernetes::lease::LeaseName;
use kube_vip_kubernetes::store::DHCP_STORE;

use super::status::{self, DhcpStatus};
use super::{Dhcp, Report, now};
use crate::config::DhcpClient;
use crate::drivers::{Driver, Outcome, Step, Transition, done};
use crate::features::interface::{Applied, Feature, Startup};
use crate::settings::{ElectionBackend, Manager};
use crate::status::{Condition, Status, Style};
use crate::view::{Mac, View};

impl Driver for Dhcp {
    fn retire(&mut self, transition: &Transition<'_>, _: &mut Outcome) -> Step<'_> {
        let fence = transition.fence.clone();
        self.apply(transition.config, &transition.to.network, move |vip| fence.may_announce(vip));
        done()
    }
}

impl Feature for Dhcp {
    /// Leases are recorded, except with Raft and etcd, which must work without the API server.
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let Some(cluster) = startup.cluster else { return Ok(None) };
        let Manager { control_plane, services, .. } = cluster.manager;
        let plane =
            control_plane.as_ref().filter(|plane| plane.agreement == ElectionBackend::Lease);
        let lease =
            plane.map(|plane| &plane.lease).or(services.as_ref().map(|services| &services.lease));
        let store = lease.map(|lease| cluster.store(DHCP_STORE, lease)).transpose()?;
        let dhcp = Self::start(store, cluster.events());
        cluster.publisher.publish(dhcp.bindings());
        startup.watch(dhcp.interfaces());
        Ok(Some(dhcp))
    }

    fn observe(&self, view: &mut View, holds: &dyn Fn(Option<&LeaseName>) -> bool) {
        let leases = view.config.network.dhcp.values().map(|client| &client.lease);
        view.held_leases = leases.filter(|lease| holds(lease.as_ref())).cloned().collect();
        view.dhcp_interfaces.clone_from(&self.interfaces.borrow());
    }

    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        let config = applied.config;
        let describe = |(key, client): (&String, &Arc<DhcpClient>)| {
            let Report { state, lease, error } = self.report(key)?;
            let interface =
                client.macvlan.as_ref().map(|it| &it.name).or(client.interface.as_ref());
            Some(DhcpStatus {
                services: client.services.iter().map(|(name, _)| name.to_string()).collect(),
                ip_version: if client.identity.ipv6 { 6 } else { 4 },
                mac: Mac(client.identity.mac).to_string(),
                hostname: Some(client.identity.hostname.clone()).filter(|it| !it.is_empty()),
                interface: interface.unwrap_or(&config.interface).clone(),
                state: state.to_owned(),
                address: lease.as_ref().map(|it| it.address).or(client.address),
                expires_seconds: lease
                    .as_ref()
                    .map(|it| it.expires_at.saturating_sub(now()).as_secs()),
                server: lease.and_then(|it| it.server).map(|it| it.to_string()),
                error,
            })
        };
        status.dhcp = config.network.dhcp.iter().filter_map(describe).collect();
        status.dhcp.retain(|client| applied.selects(&client.services));
        status.dhcp.sort_by(|one, other| one.services.cmp(&other.services));
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        status::render(out, &status.dhcp, style);
    }

    fn diagnose(status: &Status) -> Vec<Condition> {
        status.dhcp.iter().filter_map(DhcpStatus::finding).collect()
    }
}
