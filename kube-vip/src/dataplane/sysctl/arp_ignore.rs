//! Which addresses the kernel answers ARP for on interfaces that are no uplinks.

use std::path::Path;

use tracing::info;

use super::parameters::{IPV4, Parameters, name, read};

/// Those of the interface that was asked (`arp_ignore`, Documentation/networking/ip-sysctl.rst).
const ITS_OWN: &str = "1";

impl Parameters {
    /// Keeps interfaces on an uplink's segment from answering for VIPs. Nothing is lost by it, as the uplink answers
    /// there for all the host's addresses. Says what cannot be set.
    pub(crate) fn answer_only_for_their_own<'a>(
        &mut self,
        interfaces: impl IntoIterator<Item = &'a String>,
    ) -> Option<String> {
        for interface in interfaces {
            let path = Path::new(IPV4).join(interface).join("arp_ignore");
            if read(&path).as_deref() != Some("0") {
                continue;
            }
            if let Err(error) = self.set(&path, ITS_OWN) {
                return Some(format!(
                    "{error}, or {interface} answers for VIPs and balances nothing"
                ));
            }
            info!("{} is 1 now: {interface} must not answer for VIPs on other links", name(&path));
        }
        None
    }
}
