//! A Service as far as its address is concerned.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::pool::Family;
use crate::cache::Kept;
use crate::objects::Service as Object;
use crate::services::{Name, boolean};

/// The annotation with its addresses.
const ADDRESSES: &str = "kube-vip.io/loadbalancerIPs";
/// The annotation with those that a pool has given, which tells them from what people write later.
const FROM_POOL: &str = "kube-vip.io/from-pool";
/// The annotation with the interface that they are for.
const INTERFACE: &str = "kube-vip.io/serviceInterface";
/// The label of Services whose address kube-vip sees to.
const LABEL: &str = "implementation";
const OURS: &str = "kube-vip";
/// The label that the first versions of the Go program had instead.
const OLD_LABEL: &str = "ipam-address";
/// The Go program asks by this to be told of a Service's end. Nobody else would let it go.
const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";

/// What is read of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Service {
    /// Tells it from an earlier one of its name.
    pub(super) uid: Arc<str>,
    /// Another one after each write of the object.
    pub(super) version: Option<String>,
    /// When its object was made.
    pub(super) created: Option<Time>,
    /// It is of type LoadBalancer, and not about to be deleted.
    pub(super) stays: bool,
    /// An annotation says that it is none of kube-vip's.
    pub(super) ignored: bool,
    /// Its `loadBalancerClass`.
    pub(super) class: Option<String>,
    /// The numbers of its ports.
    pub(super) ports: BTreeSet<u16>,
    /// The IP versions that it is of, the first one first.
    pub(super) families: Vec<Family>,
    /// It must have an address of each of them.
    pub(super) needs_all: bool,
    /// Where its status tells clients to find it.
    pub(super) told: Vec<IpAddr>,
    /// What is written too.
    pub(super) says: Says,
}

/// What is read of a Service and written to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Says {
    /// Its addresses, by the annotation.
    pub(super) addresses: Option<String>,
    /// Its `loadBalancerIP`.
    pub(super) address: Option<String>,
    /// What the addresses were when they were written here last.
    pub(super) from_pool: Option<String>,
    /// The interface that they are for.
    pub(super) interface: Option<String>,
    /// Who sees to its address.
    pub(super) label: Option<String>,
    /// Who wants to be asked before it is deleted.
    pub(super) finalizers: Vec<String>,
}

impl Says {
    /// The addresses that are its own. Names are nobody's to give out.
    pub(super) fn own(&self) -> impl Iterator<Item = IpAddr> {
        let texts = self.addresses.as_ref().or(self.address.as_ref()).into_iter();
        texts.flat_map(|text| text.split(',')).filter_map(|word| word.trim().parse().ok())
    }

    /// The addresses that were written here, where nobody has written others since. The Go program's provider left no
    /// word of it, but wrote the first one in two places.
    pub(super) fn written(&self) -> Option<&str> {
        let addresses = self.addresses.as_deref()?;
        let is_ours = match &self.from_pool {
            Some(text) => text == addresses,
            None => {
                self.label.as_deref() == Some(OURS) && self.address.as_deref() == first(addresses)
            }
        };
        is_ours.then_some(addresses)
    }

    /// The same where somebody has changed `loadBalancerIP` since: that is what counts.
    pub(super) fn moved(&self) -> Option<Self> {
        let (written, wish) = (self.written()?, self.address.as_deref()?);
        (first(written) != Some(wish)).then(|| Self {
            addresses: Some(wish.to_owned()),
            from_pool: Some(wish.to_owned()),
            ..self.clone()
        })
    }

    /// The same, with the label.
    pub(super) fn labelled(&self) -> Self {
        Self { label: Some(OURS.to_owned()), ..self.clone() }
    }

    /// The same with the addresses that it has been given.
    pub(super) fn given(&self, addresses: &[IpAddr], interface: Option<&str>) -> Self {
        let texts: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        Self {
            addresses: Some(texts.join(",")),
            address: texts.first().cloned(),
            from_pool: Some(texts.join(",")),
            interface: self.interface.clone().or_else(|| interface.map(str::to_owned)),
            ..self.labelled()
        }
    }

    /// The same without the Go program's wish to be asked, where there is one.
    pub(super) fn released(&self) -> Option<Self> {
        let mut released = self.clone();
        released.finalizers.retain(|it| it != FINALIZER);
        let is_ours = self.label.as_deref() == Some(OURS);
        (is_ours && released != *self).then_some(released)
    }

    /// Has the API server write it, if the object is still what was read.
    pub(super) fn patch(&self, version: Option<&str>) -> Value {
        json!({
            "metadata": {
                "resourceVersion": version,
                "annotations": {
                    (ADDRESSES): self.addresses,
                    (FROM_POOL): self.from_pool,
                    (INTERFACE): self.interface,
                },
                "labels": { (LABEL): self.label, (OLD_LABEL): null },
                "finalizers": self.finalizers,
            },
            "spec": { "loadBalancerIP": self.address },
        })
    }
}

/// The first of several addresses.
fn first(addresses: &str) -> Option<&str> {
    addresses.split(',').next().map(str::trim)
}

impl Kept for Service {
    type Object = Object;
    type Name = Name;

    fn name(object: &Object) -> Name {
        Name::of(object)
    }

    /// One of another type keeps the addresses it was given, in case it changes back.
    fn read(object: &Object) -> Option<Self> {
        let Object { metadata, spec, status } = object;
        let text = |text: Option<&String>| text.filter(|text| !text.trim().is_empty()).cloned();
        let annotation = |key: &str| text(object.annotations().get(key));
        let says = Says {
            addresses: annotation(ADDRESSES),
            address: text(spec.load_balancer_ip.as_ref()),
            from_pool: annotation(FROM_POOL),
            interface: annotation(INTERFACE),
            label: object.labels().get(LABEL).cloned(),
            finalizers: object.finalizers().to_vec(),
        };
        let balances = spec.kind == "LoadBalancer";
        if !balances && says.label.as_deref() != Some(OURS) {
            return None;
        }
        let mut families: Vec<Family> =
            spec.ip_families.iter().filter_map(|it| Family::read(it)).collect();
        if families.is_empty() {
            // What there was before there were two.
            families.push(Family::V4);
        }
        let told =
            status.load_balancer.ingress.iter().filter_map(|it| it.ip.as_ref()?.parse().ok());
        Some(Self {
            uid: object.uid().unwrap_or_default().into(),
            version: object.resource_version(),
            created: metadata.creation_timestamp.clone(),
            stays: balances && metadata.deletion_timestamp.is_none(),
            ignored: annotation("kube-vip.io/ignore").and_then(|it| boolean(&it)) == Some(true),
            class: spec.load_balancer_class.clone(),
            ports: spec.ports.iter().filter_map(|it| u16::try_from(it.port?).ok()).collect(),
            families,
            needs_all: spec.ip_family_policy.as_deref() == Some("RequireDualStack"),
            told: told.collect(),
            says,
        })
    }
}
