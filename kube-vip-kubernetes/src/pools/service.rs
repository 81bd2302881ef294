//! The Service fields that address allocation reads and writes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt as _;
use kube_vip_types::pools::Family;
use serde_json::{Value, json};

use super::policy::Labels;
use crate::cache::Cached;
use crate::objects::Service as Object;
use crate::services::{METALLB, Name, boolean, name_of, sharing_key};

/// The annotation with the Service's addresses.
const ADDRESSES: &str = "kube-vip.io/loadbalancerIPs";
/// The annotation that repeats allocated addresses, to distinguish them from a user's later edits.
const FROM_POOL: &str = "kube-vip.io/from-pool";
/// The annotation with the interface for the addresses.
const INTERFACE: &str = "kube-vip.io/serviceInterface";
/// The label of Services whose address kube-vip manages.
const LABEL: &str = "implementation";
const OURS: &str = "kube-vip";
/// The label used by early versions of Go kube-vip.
const OLD_LABEL: &str = "ipam-address";
/// The finalizer added by Go kube-vip's cloud provider. No other controller would remove it.
const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";

/// The allocator's cached view of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Service {
    /// Distinguishes the Service from a deleted one of the same name.
    pub(super) uid: Arc<str>,
    /// The `resourceVersion`.
    pub(super) version: Option<String>,
    pub(super) created: Option<Time>,
    /// The Service is of type LoadBalancer, and is not being deleted.
    pub(super) is_active_load_balancer: bool,
    /// The annotation `kube-vip.io/ignore` is true.
    pub(super) ignored: bool,
    /// Its `loadBalancerClass`.
    pub(super) class: Option<String>,
    pub(super) ports: BTreeSet<u16>,
    /// `spec.ipFamilies`, primary first.
    pub(super) families: Vec<Family>,
    /// `ipFamilyPolicy` is `RequireDualStack`.
    pub(super) requires_dual_stack: bool,
    /// The addresses in `status.loadBalancer.ingress`.
    pub(super) ingress_ips: Vec<IpAddr>,
    pub(super) address_fields: AddressFields,
    pub(super) labels: Labels,
    pub(super) requested_pool: Option<String>,
    pub(super) sharing: Option<Sharing>,
    /// It has an annotation of MetalLB, so it may go back there.
    pub(super) is_from_metallb: bool,
}

/// Services with equal keys may share an address on different ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sharing {
    /// `allow-shared-ip`, and with policy Local the Pod selector.
    pub(super) key: (String, Labels),
    pub(super) ports: BTreeSet<(Option<String>, Option<i64>)>,
}

impl Sharing {
    /// Reads what the Service needs in order to share an address; `None` without the
    /// annotation `allow-shared-ip`. With `externalTrafficPolicy: Local`, only Services with the
    /// same selector may share, so that becomes part of the key.
    fn read(object: &Object) -> Option<Self> {
        let spec = &object.spec;
        let key = sharing_key(object)?.to_owned();

        let is_local = spec.external_traffic_policy.as_deref() == Some("Local");
        let selector = if is_local { spec.selector.clone() } else { Labels::new() };
        let ports = spec.ports.iter().map(|port| (port.protocol.clone(), port.port)).collect();
        Some(Self { key: (key, selector), ports })
    }

    /// Whether `service` may join the users of this address: it has the same sharing key, and
    /// different ports.
    pub(super) fn admits(&self, service: &Service) -> bool {
        service
            .sharing
            .as_ref()
            .is_some_and(|other| other.key == self.key && other.ports.is_disjoint(&self.ports))
    }
}

/// The Service fields that the allocator writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AddressFields {
    /// The [`ADDRESSES`] annotation.
    pub(super) addresses: Option<String>,
    /// Its `loadBalancerIP`.
    pub(super) load_balancer_ip: Option<String>,
    /// The addresses that the allocator wrote last.
    pub(super) from_pool: Option<String>,
    /// The [`INTERFACE`] annotation.
    pub(super) interface: Option<String>,
    /// The value of the `implementation` label.
    pub(super) label: Option<String>,
    pub(super) finalizers: Vec<String>,
    /// MetalLB's annotation `loadBalancerIPs`, which is only read.
    pub(super) metallb_request: Option<String>,
    /// Addresses and their pool. If set, they are written to the status, instead of the fields above.
    pub(super) status: Option<(Vec<IpAddr>, Option<String>)>,
}

impl AddressFields {
    /// Reads the fields of a Service that the allocator uses for its addresses.
    fn read(object: &Object) -> Self {
        Self {
            metallb_request: metallb_annotation(object, "loadBalancerIPs"),
            // This field only carries a status that is to be written.
            status: None,
            addresses: annotation(object, ADDRESSES),
            load_balancer_ip: non_blank(object.spec.load_balancer_ip.as_ref()),
            from_pool: annotation(object, FROM_POOL),
            interface: annotation(object, INTERFACE),
            // The `implementation` label marks the Services whose address kube-vip manages.
            label: object.labels().get(LABEL).cloned(),
            finalizers: object.finalizers().to_vec(),
        }
    }

    /// Returns the addresses that the user requests in `spec.loadBalancerIP`, or else in MetalLB's annotation.
    pub(super) fn request(&self) -> Option<&String> {
        self.load_balancer_ip.as_ref().or(self.metallb_request.as_ref())
    }

    /// The IP addresses that the Service specifies; DNS names are skipped.
    pub(super) fn specified_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let text = self.addresses.as_ref().or(self.request()).map_or("", String::as_str);
        text.split(',').filter_map(|word| word.trim().parse().ok())
    }

    /// The value of the address annotation if an allocator has written it, and no user has changed it since. This
    /// allocator repeats the value in [`FROM_POOL`]. Go kube-vip's cloud provider does not, and is recognised by its
    /// label and a matching `loadBalancerIP`.
    pub(super) fn allocated_addresses(&self) -> Option<&str> {
        let addresses = self.addresses.as_deref()?;
        let is_from_allocator = match &self.from_pool {
            Some(text) => text == addresses,
            None => {
                self.has_kube_vip_label()
                    && self.load_balancer_ip.as_deref() == first_address(addresses)
            }
        };
        is_from_allocator.then_some(addresses)
    }

    /// Returns a corrected copy of the fields, or `None` if they need no correction. There are two cases. If the user
    /// has changed the requested address since the allocation, the request replaces the allocated address. And a
    /// `loadBalancerIP` that merely repeats MetalLB's annotation is removed.
    ///
    /// `addresses` and `from_pool` are both annotations with a list of addresses. If they are equal, the allocator
    /// wrote them.
    pub(super) fn with_changed_request(&self) -> Option<Self> {
        let allocated = self.allocated_addresses()?;
        let requested = self.request()?.as_str();

        // MetalLB refuses a Service that has both its annotation and `loadBalancerIP`. Earlier releases of kube-vip
        // wrote the latter.
        if self.repeats_metallb_request() {
            return Some(Self {
                load_balancer_ip: None,
                from_pool: self.addresses.clone(),
                ..self.clone()
            });
        }

        let is_request_met = allocated == requested || first_address(allocated) == Some(requested);
        if is_request_met {
            return None;
        }

        Some(Self {
            addresses: Some(requested.to_owned()),
            from_pool: Some(requested.to_owned()),
            ..self.clone()
        })
    }

    /// Whether `loadBalancerIP` is set to the first address in MetalLB's annotation `loadBalancerIPs`.
    fn repeats_metallb_request(&self) -> bool {
        let Some(load_balancer_ip) = self.load_balancer_ip.as_deref() else { return false };
        self.metallb_request.as_deref().and_then(first_address) == Some(load_balancer_ip)
    }

    /// Whether the Service has the label `implementation: kube-vip`. This allocator and Go kube-vip's cloud provider
    /// set it on the Services that they manage.
    pub(super) fn has_kube_vip_label(&self) -> bool {
        self.label.as_deref() == Some(OURS)
    }

    /// Returns a copy with the `implementation` label set.
    pub(super) fn with_label(&self) -> Self {
        Self { label: Some(OURS.to_owned()), ..self.clone() }
    }

    /// Returns a copy with the label that marks the Service as managed by kube-vip. If it has no
    /// addresses yet, the requested ones count as allocated.
    pub(super) fn adopted(&self) -> Self {
        let mut adopted = self.with_label();
        if self.addresses.is_none()
            && let Some(request) = self.request()
        {
            adopted.addresses = Some(request.clone());
            adopted.from_pool = Some(request.clone());
        }
        adopted
    }

    /// Returns a copy with the allocated `addresses` in the annotation `kube-vip.io/loadbalancerIPs`, the first of them
    /// as `loadBalancerIP`, and kube-vip's label. `interface` applies only if none is set.
    pub(super) fn with_addresses(&self, addresses: &[IpAddr], interface: Option<&str>) -> Self {
        let texts: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        Self {
            addresses: Some(texts.join(",")),
            load_balancer_ip: texts.first().cloned(),
            // This annotation repeats the addresses, so that a user's later edit can be recognised.
            from_pool: Some(texts.join(",")),
            interface: self.interface.clone().or_else(|| interface.map(str::to_owned)),
            ..self.with_label()
        }
    }

    /// Returns a copy without the finalizer of Go kube-vip's cloud provider. Returns `None` if there is no such
    /// finalizer, or if the Service lacks the label that marks it as managed by kube-vip.
    pub(super) fn without_finalizer(&self) -> Option<Self> {
        let mut released = self.clone();
        released.finalizers.retain(|finalizer| finalizer != FINALIZER);
        (self.has_kube_vip_label() && released != *self).then_some(released)
    }

    /// A merge patch that writes these fields to the Service and removes an obsolete label. It applies only if the
    /// `resourceVersion` is still `version`.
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
            "spec": { "loadBalancerIP": self.load_balancer_ip },
        })
    }
}

/// The first of several addresses.
fn first_address(addresses: &str) -> Option<&str> {
    addresses.split(',').next().map(str::trim)
}

fn non_blank(text: Option<&String>) -> Option<String> {
    text.filter(|text| !text.trim().is_empty()).cloned()
}

fn annotation(object: &Object, key: &str) -> Option<String> {
    non_blank(object.annotations().get(key))
}

fn metallb_annotation(object: &Object, name: &str) -> Option<String> {
    let annotations = object.annotations();
    non_blank(METALLB.iter().find_map(|prefix| annotations.get(&format!("{prefix}{name}"))))
}

fn is_metallb_key(key: &str) -> bool {
    METALLB.iter().any(|prefix| key.starts_with(prefix))
}

impl Cached for Service {
    type Object = Object;
    type Name = Name;

    fn name(object: &Object) -> Name {
        name_of(object)
    }

    /// Extracts the fields that allocation needs; `None` for a Service that is no load balancer.
    /// One that kube-vip has managed before is kept, so that it still has its addresses if its type
    /// changes back.
    fn read(object: &Object) -> Option<Self> {
        let Object { metadata, spec, status } = object;
        let address_fields = AddressFields::read(object);
        let is_load_balancer = spec.kind == "LoadBalancer";
        if !is_load_balancer && !address_fields.has_kube_vip_label() {
            return None;
        }

        let ingress = &status.load_balancer.ingress;
        let ingress_ips = ingress.iter().filter_map(|entry| entry.ip.as_ref()?.parse().ok());
        let pool = annotation(object, "kube-vip.io/pool")
            .or_else(|| metallb_annotation(object, "address-pool"));
        let ignore = annotation(object, "kube-vip.io/ignore");

        Some(Self {
            labels: object.labels().clone(),
            requested_pool: pool.map(|name| name.trim().to_owned()),
            sharing: Sharing::read(object),
            is_from_metallb: object.annotations().keys().any(|key| is_metallb_key(key)),
            uid: object.uid().unwrap_or_default().into(),
            version: object.resource_version(),
            created: metadata.creation_timestamp.clone(),
            is_active_load_balancer: is_load_balancer && metadata.deletion_timestamp.is_none(),
            ignored: ignore.and_then(|text| boolean(&text)) == Some(true),
            class: spec.load_balancer_class.clone(),
            ports: spec.ports.iter().filter_map(|port| u16::try_from(port.port?).ok()).collect(),
            families: ip_families(object),
            requires_dual_stack: spec.ip_family_policy.as_deref() == Some("RequireDualStack"),
            ingress_ips: ingress_ips.collect(),
            address_fields,
        })
    }
}

/// The Service's IP families, of which there is at least one.
fn ip_families(object: &Object) -> Vec<Family> {
    let mut families: Vec<Family> =
        object.spec.ip_families.iter().filter_map(|family| Family::read(family)).collect();
    if families.is_empty() {
        // Services from before dual-stack support have no `ipFamilies`.
        families.push(Family::V4);
    }
    families
}
