//! Sets `arp_announce`, which selects the sender address of the kernel's ARP requests.

use std::path::Path;

use tracing::info;

use super::parameters::{IPV4, Sysctls, read, sysctl_name};

/// Use an address in the target's subnet (`arp_announce`, Documentation/networking/ip-sysctl.rst).
const TARGET_SUBNET: &str = "2";

impl Sysctls {
    /// Sets `arp_announce=2` on each uplink if the host has several, or has macvlans, so that the kernel sends ARP
    /// requests from an address in the target's subnet. Returns an error message on failure.
    ///
    /// By default an ARP request uses the source address of the packet that causes it, which may belong to another
    /// interface. Clients ignore requests from another subnet, and would learn the wrong MAC address from a request
    /// with a macvlan's address.
    pub(crate) fn set_arp_announce(
        &mut self,
        uplinks: &[&String],
        has_macvlans: bool,
    ) -> Option<String> {
        let global_value = read(&Path::new(IPV4).join("all/arp_announce"));
        let has_several_links = uplinks.len() >= 2 || has_macvlans;
        if !has_several_links || global_value.as_deref() == Some(TARGET_SUBNET) {
            return None;
        }

        for uplink in uplinks {
            let path = Path::new(IPV4).join(uplink).join("arp_announce");
            // Skip the uplinks that are gone or have the value already.
            if read(&path).is_none_or(|value| value == TARGET_SUBNET) {
                continue;
            }
            if let Err(error) = self.set(&path, TARGET_SUBNET) {
                return Some(format!("{error}, or replies may not reach clients"));
            }
            info!(sysctl = %sysctl_name(&path), value = 2, "set a sysctl because this host has VIPs on several links");
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;
    use crate::testing::namespace::{Peer, in_namespace};

    #[test]
    #[ignore = "needs root"]
    fn arp_announce_is_set_only_with_several_uplinks_and_restored() {
        in_namespace(|| async {
            let _peers = [Peer::new("up0", "far0"), Peer::new("up1", "far1")];
            let dir = TempDir::new();
            let uplinks = ["up0", "up1"].map(str::to_owned);
            let values = || {
                ["up0", "up1"]
                    .map(|it| read(&Path::new(IPV4).join(it).join("arp_announce")).unwrap())
            };
            let mut parameters = Sysctls::new(dir.path(), "a");
            assert_eq!(parameters.set_arp_announce(&[&uplinks[0]], false), None);
            assert_eq!(values(), ["0", "0"]);
            assert_eq!(parameters.set_arp_announce(&uplinks.each_ref(), false), None);
            assert_eq!(values(), ["2", "2"]);
            drop(parameters);
            assert_eq!(Sysctls::new(dir.path(), "a").close().len(), 2);
            assert_eq!(values(), ["0", "0"]);
        });
    }
}
