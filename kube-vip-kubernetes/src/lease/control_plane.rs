//! Records the control plane's VIPs on its Lease, so that Service agents avoid them even while they have no owner.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube::api::ListParams;
use kube::{Api, ResourceExt as _};

use super::LeaseName;
use crate::client::{Access, LazyClient};
use crate::objects::Lease;

/// The annotation that lists the VIPs, comma-separated.
pub(super) const ADDRESSES: &str = "kube-vip.io/control-plane-addresses";

/// The annotation for the Lease that governs `addresses`.
pub fn control_plane_annotation(addresses: &[IpAddr]) -> (String, String) {
    let texts: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    (ADDRESSES.to_owned(), texts.join(","))
}

/// Lists the control-plane VIPs recorded on the Leases in `namespace`.
pub async fn control_planes(
    server: &Access,
    namespace: &str,
) -> kube::Result<BTreeMap<IpAddr, LeaseName>> {
    let client = LazyClient::new(server.clone()).client().await?;
    let leases = Api::<Lease>::namespaced(client, namespace).list(&ListParams::default()).await?;
    Ok(leases.iter().flat_map(parse_addresses).collect())
}

/// Parses the annotation that lists the control plane's VIPs, and pairs each with the Lease's name.
/// Invalid entries are skipped.
fn parse_addresses(lease: &Lease) -> impl Iterator<Item = (IpAddr, LeaseName)> + '_ {
    let list = lease.annotations().get(ADDRESSES).map_or("", String::as_str);
    let addresses = list.split(',').filter_map(|word| word.trim().parse::<IpAddr>().ok());
    addresses.map(move |address| {
        let name =
            LeaseName { namespace: lease.namespace().unwrap_or_default(), name: lease.name_any() };
        (address.to_canonical(), name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_annotation_round_trips() {
        let all: [IpAddr; 2] = ["10.0.0.100", "fd00::100"].map(|it| it.parse().unwrap());
        let mut lease = Lease::default();
        assert_eq!(parse_addresses(&lease).count(), 0);
        lease.metadata.name = Some("plndr-cp-lock".to_owned());
        lease.metadata.annotations = Some([control_plane_annotation(&all)].into());
        let found: Vec<_> =
            parse_addresses(&lease).map(|(address, lease)| (address, lease.name)).collect();
        assert_eq!(found, all.map(|address| (address, "plndr-cp-lock".to_owned())));
    }
}
