//! `L2Advertisement`, `BGPAdvertisement` and `Community`.

use std::collections::BTreeMap;

use anyhow::{Error, Result, anyhow, ensure};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube_vip_bgp::Community;
use serde::{Deserialize, Serialize};

use super::super::listing::{Kind, Listings};
use super::super::{Advertisement, Communities, Method, NamedPool, Selector, quote};
use super::Spec;

/// MetalLB returns to a preferred node at once. The delay lets a node that has just started settle.
const FAILBACK_SECONDS: u32 = 10;

/// An advertisement, and the pools that it applies to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(in super::super) struct Binding {
    pools: Vec<String>,
    pool_selector: Selector,
    pub(in super::super) advertisement: Advertisement,
    /// Of the IPv4 and IPv6 aggregates. Records of earlier releases lack them.
    pub(in super::super) prefix_lengths: [Option<u8>; 2],
}

impl Binding {
    /// Whether this advertisement applies to a MetalLB pool: it lists the pool's name, or its
    /// selector matches. With neither names nor a selector, it applies to all of them.
    pub(in super::super) fn covers(&self, name: &str, pool: &NamedPool) -> bool {
        if !pool.is_metallb {
            return false;
        }

        let is_named = self.pools.iter().any(|listed| listed == name);
        let uses_selector = self.pools.is_empty() || !self.pool_selector.is_empty();
        is_named || (uses_selector && self.pool_selector.matches(&pool.labels))
    }

    /// Takes the fields that `L2Advertisement` and `BGPAdvertisement` share: the pools, Services
    /// and nodes that they apply to.
    fn new(spec: &mut Spec, method: Method, listings: &Listings) -> Result<Self> {
        Ok(Self {
            pools: take_references(spec, "ipAddressPools", Kind::AddressPool, listings)?,
            pool_selector: spec.take_selector("ipAddressPoolSelectors")?,
            prefix_lengths: [None; 2],
            advertisement: Advertisement {
                method: Some(method),
                services: spec.take_selector("serviceSelectors")?,
                nodes: spec.take_selector("nodeSelectors")?,
                ..Advertisement::default()
            },
        })
    }
}

/// Takes a field with names of `kind` objects, and warns of each that does not exist.
fn take_references(
    spec: &mut Spec,
    field: &str,
    kind: Kind,
    listings: &Listings,
) -> Result<Vec<String>> {
    let names: Vec<String> = spec.take(field)?;
    for name in names.iter().filter(|name| listings.is_absent(kind, name)) {
        let kind = kind.name();
        let name = quote(name);
        spec.warnings
            .push(format!("{field}: there is no {kind} {name}; create it, or correct the name"));
    }
    Ok(names)
}

/// Translates an `L2Advertisement`. A preference for nodes applies only among the nodes that may announce the address,
/// and makes the address return to a preferred node after [`FAILBACK_SECONDS`].
pub(in super::super) fn l2(spec: &mut Spec, listings: &Listings) -> Result<Binding> {
    #[derive(Deserialize)]
    struct Preferred {
        weight: u8,
        preference: LabelSelector,
    }

    let mut binding = Binding::new(spec, Method::Arp, listings)?;
    let advertisement = &mut binding.advertisement;
    advertisement.interfaces = spec.take("interfaces")?;

    for Preferred { weight, preference } in spec.take::<Vec<_>>("preferredNodeSelectors")? {
        let preference =
            Selector::from_api("preferredNodeSelectors", vec![preference]).map_err(Error::msg)?;
        advertisement.preferred.push((weight.into(), preference.and(&advertisement.nodes)));
        advertisement.failback_seconds = Some(FAILBACK_SECONDS);
    }
    Ok(binding)
}

/// Translates MetalLB's `BGPAdvertisement` into an advertisement with the pools that it applies to (a `Binding`).
/// `listings` has the other objects that it may refer to. `aliases` maps the names from `Community` objects to their
/// values.
pub(in super::super) fn bgp(
    spec: &mut Spec,
    listings: &Listings,
    aliases: &BTreeMap<String, String>,
) -> Result<Binding> {
    let mut binding = Binding::new(spec, Method::Bgp, listings)?;
    let advertisement = &mut binding.advertisement;
    advertisement.routers = take_references(spec, "peers", Kind::BgpPeer, listings)?;
    advertisement.local_pref = spec.take_nonzero("localPref")?;
    advertisement.communities = take_communities(spec, aliases)?;

    let ipv4_length = take_aggregate_length(spec, "aggregationLength", /* host_length */ 32)?;
    let ipv6_length =
        take_aggregate_length(spec, "aggregationLengthV6", /* host_length */ 128)?;
    // Both arrays are [IPv4, IPv6]. `aggregates` only says whether to aggregate. The lengths are a separate field,
    // because the JSON that earlier releases have stored lacks them.
    advertisement.aggregates = [ipv4_length.is_some(), ipv6_length.is_some()];
    binding.prefix_lengths = [ipv4_length, ipv6_length];
    Ok(binding)
}

/// Takes the field `communities`, whose entries are BGP communities or names from `aliases`.
fn take_communities(spec: &mut Spec, aliases: &BTreeMap<String, String>) -> Result<Communities> {
    let mut values = Vec::new();
    for entry in spec.take::<Vec<String>>("communities")? {
        values.push(aliases.get(&entry).cloned().unwrap_or(entry));
    }
    Communities::try_from(values)
        .map_err(|error| anyhow!("{error}, or a name from a Community object"))
}

/// Takes the prefix length by which routes are aggregated. `None` if it is unset or equals `host_length`, the length of
/// a host route.
fn take_aggregate_length(spec: &mut Spec, field: &str, host_length: u8) -> Result<Option<u8>> {
    let length = spec.take::<Option<u8>>(field)?.unwrap_or(host_length);
    ensure!(length <= host_length, "{field} must be at most {host_length}");
    Ok((length < host_length).then_some(length))
}

/// Translates a `Community` object into pairs of a name and a BGP community. An invalid community
/// is an error.
pub(in super::super) fn aliases(spec: &mut Spec) -> Result<Vec<(String, String)>> {
    #[derive(Deserialize)]
    struct Alias {
        name: String,
        value: String,
    }

    let mut aliases = Vec::new();
    for Alias { name, value } in spec.take::<Vec<Alias>>("communities")? {
        value.parse::<Community>().map_err(Error::msg)?;
        aliases.push((name, value));
    }
    Ok(aliases)
}
