//! Builds the VIP records of a Service's addresses. At a shared address, the oldest Service's exposure applies.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::services::{Name, Service, Slice};

use super::super::placement::{common_lease, own_lease};
use super::super::pools::Exposure;
use super::super::routing;
use super::Builder;
use crate::config::{AddressRule, Announce, Holding, Owner, Reach, ServiceCondition, Vip};

pub(super) type Exposures = Vec<(IpAddr, Exposure)>;

impl Builder<'_, '_> {
    pub(super) fn exposures(
        &self,
        name: &Name,
        service: &Service,
        vips: &[IpAddr],
    ) -> Result<Exposures, ServiceCondition> {
        let of = |address: &IpAddr| {
            let mut exposure = match self.pools {
                Some(pools) => pools.expose((name, service), *address, self.config)?,
                None => Exposure::from_settings(self.rules, service),
            };
            if uses_bgp(&exposure) {
                exposure.warnings.extend(routing::attributes(service).1);
            }
            exposure.warnings.extend(self.overridden_rule_condition(*address, &exposure));
            Ok((*address, exposure))
        };
        vips.iter().map(of).collect()
    }

    fn overridden_rule_condition(
        &self,
        address: IpAddr,
        exposure: &Exposure,
    ) -> Option<ServiceCondition> {
        let applied = self.address_rules.get(&address).map(Arc::as_ref);
        let differs = exposure.rule != AddressRule::default() && applied != Some(&exposure.rule);
        (differs && self.vips.contains_key(&address)).then(|| {
            let text = format!("{address} is shared, and is announced from the nodes that its oldest user chooses; give all of them the same rules");
            ServiceCondition::new("FieldNotApplied", text)
        })
    }

    /// Warns if a route needs a Pod on particular nodes, and there is none.
    pub(super) fn lacks_local_pod(
        &mut self,
        service: &Service,
        exposures: &Exposures,
        slices: &[Arc<Slice>],
    ) -> Option<ServiceCondition> {
        let (_, exposure) = exposures.iter().find(|(_, it)| it.needs_local_pod(service))?;
        self.depends_on_pods = true;
        self.pools?.lacks_local_pod(exposure, slices)
    }

    pub(super) fn guards(&self, service: &Service) -> bool {
        self.rules.guards && !service.annotations.is_on("ignore-service-security")
    }

    /// Creates or updates the records.
    pub(super) fn upsert(&mut self, name: &Name, service: &Service, exposures: Exposures) {
        let own = own_lease(self.rules, name, service);
        let guards = self.guards(service);
        for (address, exposure) in exposures {
            let mut vip = match self.vips.get(&address) {
                Some(known) => Vip::clone(known),
                None => self.first_record(
                    address,
                    service,
                    Exposure {
                        is_elected: exposure.is_elected || own.is_some(),
                        lease: own.clone().or(exposure.lease),
                        ..exposure
                    },
                ),
            };
            if let Owner::Lease { name, tied } = &mut vip.owner
                && *name != own
                && vip.of_service
            {
                tied.extend(own.clone());
            }
            vip.guarded |= guards && !self.config.vips.contains(&address);
            vip.flushed |= service.annotations.is_on("flush-conntrack");
            let record = self.records.get(&vip).cloned().unwrap_or_else(|| {
                let record = Arc::new(vip);
                self.records.insert(Arc::clone(&record));
                record
            });
            self.vips.insert(address, record);
        }
    }

    fn first_record(&mut self, address: IpAddr, service: &Service, exposure: Exposure) -> Vip {
        let attributes = uses_bgp(&exposure).then(|| routing::attributes(service).0);
        let Exposure { announce, is_elected, lease, interface, rule, reach, .. } = exposure;
        if reach != Reach::default() {
            self.reaches.insert(address, Arc::new(reach));
        }
        if rule != AddressRule::default() {
            self.address_rules.insert(address, Arc::new(rule));
        }
        let owner = match is_elected {
            true => Owner::lease(lease.or_else(|| common_lease(self.leases, &address))),
            false => Owner::Everyone,
        };
        Vip {
            interface,
            announce,
            attributes: attributes.unwrap_or_default(),
            holding: if announce == Announce::Link { Holding::Interface } else { self.holding },
            of_service: true,
            ..Vip::new(owner)
        }
    }
}

fn uses_bgp(exposure: &Exposure) -> bool {
    exposure.announce == Announce::Routers || exposure.rule.routes.is_some()
}
