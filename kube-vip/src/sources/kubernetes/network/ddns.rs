//! DHCP clients that lease the address of a DNS name.

use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_dhcp::Identity;

use super::identities::{self, first_label};
use crate::config::{DhcpBindings, DhcpClient};
use crate::settings::Manager;
use crate::sources::dns::Names;

/// Builds the DHCP identity with which to lease an address for the DNS `name`. As in Go kube-vip, the first label is
/// the client identifier, and the address becomes an ordinary VIP.
///
/// The MAC address (`chaddr`) is generated, because with the node's a server would confuse this client with the node's
/// own. No interface has that MAC address, so replies must be broadcast.
pub(super) fn identity(name: &str) -> Identity {
    let label = first_label(name).to_owned();
    let base = identities::with_mac(identities::generate_mac(name));
    Identity { client_id: label.clone(), hostname: label, ddns: true, broadcast: true, ..base }
}

/// Returns the DHCP clients that lease addresses for the control plane's DNS names (`vip_ddns`), one for each name and
/// IP version, with their keys.
///
/// `bindings` has the recorded leases, once they have been read. A client without one uses the name's address in DNS.
pub(in super::super) fn control_plane_clients(
    manager: &Manager,
    names: &Names,
    bindings: Option<&DhcpBindings>,
) -> Vec<(String, Arc<DhcpClient>)> {
    let Some(plane) = &manager.control_plane else { return Vec::new() };
    if !plane.ddns {
        return Vec::new();
    }

    let mut clients = Vec::new();
    for name in &plane.names {
        // A wildcard address, `0.0.0.0` or `::`, stands for an IP version.
        for wildcard in manager.dhcp.families.wildcards() {
            let identity = Identity { ipv6: wildcard.is_ipv6(), ..identity(name) };
            let key = identities::key(&identity, "control plane");
            let address = match bindings.and_then(|bindings| bindings.get(&key)) {
                Some(binding) => binding.address,
                None => address_in_dns(names, name, &identity),
            };

            let client = DhcpClient {
                identity,
                address,
                attempts: manager.dhcp.attempts,
                // A client may start only once the recorded leases have been read.
                is_admitted: bindings.is_some(),
                ..DhcpClient::default()
            };
            clients.push((key, Arc::new(client)));
        }
    }
    clients
}

fn address_in_dns(names: &Names, name: &str, identity: &Identity) -> Option<IpAddr> {
    let resolution = names.get(name)?;
    resolution.addresses.iter().copied().find(|address| address.is_ipv6() == identity.ipv6)
}
