//! Sets `arp_ignore`, so that only uplinks answer ARP for VIPs.

use std::collections::BTreeMap;
use std::path::Path;

use tracing::info;

use super::parameters::{IPV4, Sysctls, read, sysctl_name};
use crate::config::is_network;
use crate::view::Link;

/// Answer only for the receiving interface's addresses (`arp_ignore`, Documentation/networking/ip-sysctl.rst).
const ONLY_OWN_ADDRESSES: &str = "1";

impl Sysctls {
    /// Makes each interface with an IPv4 network answer ARP only for its own addresses. Unnumbered interfaces are left
    /// alone, because they depend on answering for the addresses of others. Returns an error message on failure.
    pub(crate) fn confine_arp(&mut self, links: &BTreeMap<String, Link>) -> Option<String> {
        let numbered = links.iter().filter(|(name, link)| {
            *name != "lo"
                && link.addresses.iter().any(|net| net.addr().is_ipv4() && is_network(net))
        });
        self.set_arp_ignore(numbered.map(|(name, _)| name))
    }

    /// Sets `arp_ignore=1` on those of `interfaces` that have the default of 0, so that they answer ARP only for their
    /// own addresses, and not for VIPs. Returns an error message on failure.
    ///
    /// That is safe for an interface on the same segment as an uplink, because the uplink answers for all the host's
    /// addresses.
    pub(crate) fn set_arp_ignore<'a>(
        &mut self,
        interfaces: impl IntoIterator<Item = &'a String>,
    ) -> Option<String> {
        for interface in interfaces {
            let path = Path::new(IPV4).join(interface).join("arp_ignore");
            if read(&path).as_deref() != Some("0") {
                continue;
            }

            if let Err(error) = self.set(&path, ONLY_OWN_ADDRESSES) {
                // `error` ends with a remedy, which this message continues.
                return Some(format!(
                    "{error}, or {interface} answers ARP for VIPs and their traffic bypasses \
                     the load balancer"
                ));
            }
            info!(sysctl = %sysctl_name(&path), value = 1, "set a sysctl so that only uplinks answer ARP for VIPs");
        }
        None
    }
}
