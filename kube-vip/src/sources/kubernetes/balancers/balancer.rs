//! The load balancers that can be told apart, and what is known about one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kube_vip_kubernetes::Installation;
use kube_vip_kubernetes::services::{Annotations, Service};
use serde::{Deserialize, Serialize};

/// The class that Go kube-vip and the unnamed installation serve by default.
pub(super) const KUBE_VIP_CLASS: &str = "kube-vip.io/kube-vip-class";

/// Stands for Services without a `loadBalancerClass`.
pub(super) const NO_CLASS: &str = "";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Balancer {
    /// Go kube-vip or an unnamed installation. Their statuses look the same.
    KubeVip,
    Installation(String),
    Metallb,
    Servicelb,
    Cilium,
    /// Known only by its field manager.
    Other(String),
    /// It only allocates, so it comes last when several would take a Service.
    CloudProvider,
}

impl Balancer {
    /// Identifies the load balancer that has written a Service's status, from the name of the status's field manager.
    /// `None` if the status is empty.
    pub(super) fn of_status(service: &Service) -> Option<Self> {
        if service.ingress.is_empty() {
            return None;
        }
        let Some(manager) = service.annotations.get(Annotations::STATUS_MANAGER) else {
            // With no sign of another writer, the status is attributed to kube-vip.
            return Some(Self::KubeVip);
        };
        if let Some(name) = manager.strip_prefix(Installation::MANAGER_PREFIX) {
            return Some(Self::Installation(name.to_owned()));
        }

        // A Go program's field manager is the name of its executable, which may have been renamed. kube-vip is
        // therefore also recognised by its annotations on the Service.
        let has_kube_vip_annotations =
            service.has_own_addresses() || service.annotations.get("vipHost").is_some();
        Some(match manager {
            _ if manager.starts_with("metallb") => Self::Metallb,
            _ if manager.starts_with("k3s") || manager.starts_with("rke2") => Self::Servicelb,
            _ if manager.starts_with("cilium") => Self::Cilium,
            _ if manager.starts_with("kube-vip") || has_kube_vip_annotations => Self::KubeVip,
            _ => Self::Other(manager.to_owned()),
        })
    }

    /// Whether this load balancer is some kube-vip, and so reads the same annotations and writes the same statuses.
    pub(super) fn is_kube_vip(&self) -> bool {
        // `KubeVip` is Go kube-vip or an installation of this program without a name. `Installation` has a name.
        matches!(self, Self::KubeVip | Self::Installation(_))
    }
}

impl fmt::Display for Balancer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KubeVip => f.write_str("Go kube-vip"),
            Self::Installation(name) => write!(f, "the kube-vip installation {name}"),
            Self::Metallb => f.write_str("MetalLB"),
            Self::Servicelb => f.write_str("ServiceLB"),
            Self::Cilium => f.write_str("Cilium"),
            Self::Other(manager) => write!(f, "the controller {manager:?}"),
            Self::CloudProvider => f.write_str("kube-vip-cloud-provider"),
        }
    }
}

/// Whether a load balancer, or one sign of it, is alive. Stronger evidence is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum State {
    Stopped,
    /// It has not been watched for long enough.
    Suspected,
    #[default]
    Running,
}

/// What is known about another load balancer. Its JSON is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Presence {
    pub(crate) name: String,
    pub(crate) state: State,
    pub(crate) evidence: String,
    /// The classes of the Services that it takes.
    pub(crate) classes: BTreeSet<String>,
    /// It holds the Lease that these agents would use for Services.
    pub(crate) has_our_lease: bool,
}

pub(super) type OtherBalancers = BTreeMap<Balancer, Presence>;

pub(super) fn class_of(service: &Service) -> &str {
    service.class.as_deref().unwrap_or(NO_CLASS)
}
