//! Connects DHCP to the agent.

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
    /// Starts and stops DHCP clients to match the new plan. This is the hook for the last phase of a reconciliation,
    /// when the plan's links and addresses are in place.
    fn retire(&mut self, transition: &Transition<'_>, _: &mut Outcome) -> Step<'_> {
        let fence = transition.fence.clone();
        // A client may send from a VIP's MAC address only while the fence confirms that this host owns the VIP.
        self.apply(transition.config, &transition.to.network, move |vip| fence.may_announce(vip));
        // Nothing here is asynchronous, so return a completed future.
        done()
    }
}

impl Feature for Dhcp {
    /// Starts the DHCP driver; `None` outside Kubernetes.
    ///
    /// The nodes share their DHCP leases in a Kubernetes object, provided that the control plane or the Services are
    /// elected by a Kubernetes Lease. There is no such store if the only election is another kind, such as Raft or
    /// etcd, because those must work without the API server.
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let Some(cluster) = startup.cluster else { return Ok(None) };
        let Manager { control_plane, services, .. } = cluster.manager;

        // The store copies its settings from an election's Lease. Prefer the control plane's, if it is elected by one.
        let lease_settings = match control_plane {
            Some(plane) if plane.agreement == ElectionBackend::Lease => Some(&plane.lease),
            _ => services.as_ref().map(|services| &services.lease),
        };
        let store = match lease_settings {
            Some(settings) => Some(cluster.store(DHCP_STORE, settings)?),
            None => None,
        };

        // This calls the inherent constructor, which spawns the DHCP task.
        let dhcp = Self::start(store, cluster.start_event_sender());
        cluster.publisher.publish(dhcp.bindings());
        startup.watch(dhcp.interfaces());
        Ok(Some(dhcp))
    }

    /// Tells the planner on which interfaces DHCP clients still run, and which of their elections this host has won.
    ///
    /// Each client names a Kubernetes Lease (not a DHCP lease), where `None` is the main one. While no host owns the
    /// client's address, the holder of that Lease runs the client.
    fn observe(&self, view: &mut View, holds_lease: &dyn Fn(Option<&LeaseName>) -> bool) {
        let election_leases = view.config.network.dhcp.values().map(|client| &client.lease);
        view.held_leases =
            election_leases.filter(|lease| holds_lease(lease.as_ref())).cloned().collect();
        view.dhcp_interfaces.clone_from(&self.interfaces.borrow());
    }

    /// Fills in the status of the DHCP clients, sorted by Service. If the user has asked about only some Services
    /// (`applied.selects`), the other clients are left out.
    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        status.dhcp.clear();
        for (key, client) in &applied.config.network.dhcp {
            // This is the inherent method `Dhcp::report`, not this trait method.
            let Some(client_state) = self.report(key) else { continue };
            let entry = client_status(client, client_state, &applied.config.interface);
            if applied.selects(&entry.services) {
                status.dhcp.push(entry);
            }
        }
        status.dhcp.sort_by(|one, other| one.services.cmp(&other.services));
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        status::render(out, &status.dhcp, style);
    }

    fn diagnose(status: &Status) -> Vec<Condition> {
        status.dhcp.iter().filter_map(DhcpStatus::finding).collect()
    }
}

/// Builds a DHCP client's entry in the status from its configuration and the `report` of its current state.
fn client_status(client: &DhcpClient, report: Report, default_interface: &str) -> DhcpStatus {
    let Report { state, lease, error } = report;
    let lease = lease.as_ref();
    let identity = &client.identity;
    let interface = match &client.macvlan {
        Some(macvlan) => &macvlan.name,
        None => client.interface.as_deref().unwrap_or(default_interface),
    };

    DhcpStatus {
        services: client.services.iter().map(|(name, _)| name.to_string()).collect(),
        ip_version: if identity.ipv6 { 6 } else { 4 },
        mac: Mac(identity.mac).to_string(),
        hostname: (!identity.hostname.is_empty()).then(|| identity.hostname.clone()),
        interface: interface.to_owned(),
        state: state.to_owned(),
        address: lease.map(|lease| lease.address).or(client.address),
        expires_seconds: lease.map(|lease| lease.expires_at.saturating_sub(now()).as_secs()),
        server: lease.and_then(|lease| lease.server.as_ref()).map(ToString::to_string),
        error,
    }
}
