//! Election modes, and the part of an agent's configuration that follows from them and the Services.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kube_vip_kubernetes::lease::{LeaseName, Shards, index_of};

use crate::server::Service;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// `svc_leases`.
    Shared(u32),
    /// Another `svc_leasename`.
    Renamed,
    PerService,
    OnDemand,
}

impl Mode {
    pub(crate) const ALL: [Self; 6] = [
        Self::Shared(1),
        Self::Shared(2),
        Self::Shared(3),
        Self::Renamed,
        Self::PerService,
        Self::OnDemand,
    ];

    pub(crate) fn shared(self) -> Shards {
        let name = if self == Self::Renamed { "renamed" } else { "plndr-svcs-lock" };
        let number = if let Self::Shared(number) = self { number } else { 1 };
        Shards { first: LeaseName { namespace: "kube-system".into(), name: name.into() }, number }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Vip {
    pub(crate) lease: LeaseName,
    pub(crate) companions: BTreeSet<LeaseName>,
}

pub(crate) type Vips = BTreeMap<IpAddr, Vip>;

/// The oldest Service at an address chooses its Lease.
pub(crate) fn vips(mode: Mode, services: &[Service]) -> Vips {
    let (mut vips, shared) = (Vips::new(), mode.shared());
    for service in services {
        let has_own = mode == Mode::PerService || mode == Mode::OnDemand && service.forced;
        let own = has_own.then(|| service.own_lease());
        for address in &service.addresses {
            let lease =
                own.clone().unwrap_or_else(|| shared.name(index_of(address, shared.number)));
            let vip = vips.entry(*address).or_insert(Vip { lease, companions: BTreeSet::new() });
            vip.companions.extend(own.clone().filter(|own| *own != vip.lease));
        }
    }
    vips
}
