//! DHCP clients that lease the address of a DNS name.

use std::sync::Arc;

use kube_vip_dhcp::Identity;

use super::identities::{self, first_label};
use crate::config::{DhcpBindings, DhcpClient};
use crate::settings::Manager;
use crate::sources::dns::Names;

/// As in Go kube-vip, the first label is the identifier, and the address is an ordinary VIP. But `chaddr` is not the
/// node's, or a server would confuse this client with the node's own. No link has it, so replies must be broadcast.
pub(super) fn identity(name: &str) -> Identity {
    let label = first_label(name).to_owned();
    let base = identities::with_mac(identities::generate(name));
    Identity { client_id: label.clone(), hostname: label, ddns: true, broadcast: true, ..base }
}

/// The clients for `vip_ddns`. A node without a record of the lease uses the name's address in DNS.
pub(in super::super) fn control_plane_clients(
    manager: &Manager,
    names: &Names,
    bindings: Option<&DhcpBindings>,
) -> Vec<(String, Arc<DhcpClient>)> {
    let client = |name: &String, ipv6: bool| {
        let identity = Identity { ipv6, ..identity(name) };
        let key = identities::key(&identity, "control plane");
        let in_dns = names
            .get(name)
            .and_then(|it| it.addresses.iter().copied().find(|it| it.is_ipv6() == ipv6));
        let address = bindings.and_then(|it| it.get(&key)).map_or(in_dns, |it| it.address);
        let (attempts, is_admitted) = (manager.dhcp.attempts, bindings.is_some());
        (
            key,
            Arc::new(DhcpClient {
                identity,
                address,
                attempts,
                is_admitted,
                ..DhcpClient::default()
            }),
        )
    };
    let names =
        manager.control_plane.iter().filter(|plane| plane.ddns).flat_map(|plane| &plane.names);
    names
        .flat_map(|name| {
            manager.dhcp.families.wildcards().map(move |it| client(name, it.is_ipv6()))
        })
        .collect()
}
