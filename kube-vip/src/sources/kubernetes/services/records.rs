//! Builds the VIP records of a Service's addresses. At a shared address, the oldest Service's announcement applies.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_bgp::Attributes;
use kube_vip_kubernetes::services::{Name, Service, Slice};

use super::super::placement::{common_lease, own_lease};
use super::super::pools::Announcement;
use super::super::routing;
use super::Builder;
use crate::config::{AddressRule, Announce, Holding, Owner, Reach, ServiceCondition, Vip};

pub(super) type Announcements = Vec<(IpAddr, Announcement)>;

impl Builder<'_, '_> {
    /// Decides for each of the Service's `vips` how it is announced: by ARP or routes, from which nodes, and on which
    /// interface. Each result carries its warnings. Fails if some address cannot be announced at all.
    pub(super) fn announcements(
        &self,
        name: &Name,
        service: &Service,
        vips: &[IpAddr],
    ) -> Result<Announcements, ServiceCondition> {
        let mut announcements = Vec::with_capacity(vips.len());
        for &address in vips {
            let mut announcement = match self.pools {
                Some(pools) => pools.announcement_of(name, service, address, self.config)?,
                None => Announcement::from_settings(self.rules, service),
            };

            if uses_bgp(&announcement) {
                let (_, warnings) = routing::attributes(service);
                announcement.warnings.extend(warnings);
            }
            announcement.warnings.extend(self.shared_address_warning(address, &announcement));

            announcements.push((address, announcement));
        }
        Ok(announcements)
    }

    /// Returns a warning if the Service's choice of nodes and routes for `address` is ignored, because an older Service
    /// shares that address and has chosen differently.
    fn shared_address_warning(
        &self,
        address: IpAddr,
        announcement: &Announcement,
    ) -> Option<ServiceCondition> {
        let applied_rule = self.address_rules.get(&address).map(Arc::as_ref);
        let wants_other_rule =
            announcement.rule != AddressRule::default() && applied_rule != Some(&announcement.rule);
        let is_already_in_use = self.vips.contains_key(&address);
        if !wants_other_rule || !is_already_in_use {
            return None;
        }

        let text = format!(
            "{address} is shared, and is announced from the nodes that its oldest user chooses; \
             give all of them the same rules"
        );
        Some(ServiceCondition::new("FieldNotApplied", text))
    }

    /// Returns a warning if the Service has `externalTrafficPolicy: Local`, only certain nodes may announce its route,
    /// and none of those runs one of its Pods. Whenever that check applies, sets `depends_on_pods` so that the result
    /// is not cached.
    ///
    /// `announcements` says how each of the Service's addresses is announced. Only the first one that needs a local Pod
    /// is checked.
    pub(super) fn check_local_pod(
        &mut self,
        service: &Service,
        announcements: &Announcements,
        slices: &[Arc<Slice>],
    ) -> Option<ServiceCondition> {
        let (_, announcement) =
            announcements.iter().find(|(_, announcement)| announcement.needs_local_pod(service))?;
        self.depends_on_pods = true;
        // Only pools restrict which nodes announce a route.
        self.pools?.local_pod_warning(announcement, slices)
    }

    pub(super) fn needs_port_guard(&self, service: &Service) -> bool {
        // Go kube-vip's manifests allow this exception. An installation that protects its nodes does not.
        let is_exempt =
            service.annotations.is_on("ignore-service-security") && !self.rules.protects_node;
        self.rules.guards && !is_exempt
    }

    /// Creates the VIP for each address of a Service, or updates it if an older Service already uses that address.
    /// `announcements` says how each address is announced.
    pub(super) fn add_or_update_vips(
        &mut self,
        name: &Name,
        service: &Service,
        announcements: Announcements,
    ) {
        let service_lease = own_lease(self.rules, name, service);
        let needs_guard = self.needs_port_guard(service);

        for (address, mut announcement) in announcements {
            // A Lease for this Service alone overrides the election that the pool or the settings have chosen.
            if service_lease.is_some() {
                announcement.is_elected = true;
                announcement.lease.clone_from(&service_lease);
            }

            let mut vip = match self.vips.get(&address) {
                Some(known) => Vip::clone(known),
                None => self.register_address(address, service, announcement),
            };

            // A shared address stays under the Lease of its first Service. The other Services' Leases are listed too,
            // because Go kube-vip answers for the address under any of them.
            let is_only_for_services = vip.of_service;
            if let Owner::Lease { name: first_lease, tied: other_leases } = &mut vip.owner
                && *first_lease != service_lease
                && is_only_for_services
            {
                other_leases.extend(service_lease.clone());
            }

            // A guard drops traffic to all but the Services' ports, which must not happen on a control-plane VIP.
            let is_control_plane_vip = self.config.vips.contains(&address);
            if needs_guard && !is_control_plane_vip {
                vip.guarded = true;
            }
            // `flushed` is the setting to delete the VIP's conntrack entries at each takeover.
            vip.flushed |= service.annotations.is_on("flush-conntrack");

            let shared_vip = self.intern(vip);
            self.vips.insert(address, shared_vip);
        }
    }

    /// Returns an `Arc` of `vip` that all addresses with equal settings share, to save memory.
    fn intern(&mut self, vip: Vip) -> Arc<Vip> {
        if let Some(record) = self.interned_vips.get(&vip) {
            return Arc::clone(record);
        }

        let record = Arc::new(vip);
        self.interned_vips.insert(Arc::clone(&record));
        record
    }

    /// Builds the VIP settings for an address that no Service has used yet, from its `announcement`, which says how it
    /// is announced. Also stores its rules for nodes, routes and interfaces, unless they are the defaults.
    fn register_address(
        &mut self,
        address: IpAddr,
        service: &Service,
        announcement: Announcement,
    ) -> Vip {
        let attributes = if uses_bgp(&announcement) {
            let (attributes, _warnings) = routing::attributes(service);
            attributes
        } else {
            Attributes::default()
        };

        let Announcement { announce, is_elected, lease, interface, rule, reach, .. } = announcement;
        // `reach` has the further interfaces that answer for the address, and the aggregate routes that contain it.
        if reach != Reach::default() {
            self.reaches.insert(address, Arc::new(reach));
        }
        if rule != AddressRule::default() {
            self.address_rules.insert(address, Arc::new(rule));
        }

        let owner = if is_elected {
            // An address without its own Lease gets one of those that all Services share.
            Owner::lease(lease.or_else(|| common_lease(self.leases, &address)))
        } else {
            Owner::Everyone
        };
        // A VIP that is announced by ARP is assigned to its interface, and a routed one to the configured device.
        let device = if announce == Announce::Link { Holding::Interface } else { self.vip_device };
        Vip {
            interface,
            announce,
            attributes,
            holding: device,
            of_service: true,
            ..Vip::new(owner)
        }
    }
}

fn uses_bgp(announcement: &Announcement) -> bool {
    announcement.announce == Announce::Routers || announcement.rule.routes.is_some()
}
