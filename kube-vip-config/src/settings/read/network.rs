//! Reads the settings for DHCP, egress and VLAN links.

use kube_vip_types::services::Families;

use super::Reader;
use crate::config::EgressSettings;
use crate::settings::{Dhcp, Mode, Origin};
use crate::text::{is_dns_name, quote, words};

/// The default of `svc_dhcp_limit` if `svc_allowed_networks` is set.
const RESTRICTED_DHCP_LIMIT: usize = 16;

impl Reader<'_> {
    pub(super) fn dhcp(&self) -> Dhcp {
        let mode = self.settings.text("dhcp_mode");
        let families = Families { ipv4: mode != "ipv6", ipv6: mode != "ipv4" };
        Dhcp { families, attempts: self.settings.number("dhcp_backoff_attempts") }
    }

    /// Whether the control plane's DNS `names` get their addresses by DHCP (dynamic DNS). If so, records an error
    /// unless the mode is ARP and all names are valid.
    pub(super) fn read_ddns(&mut self, mode: Mode, names: &[String]) -> bool {
        if !self.settings.is_on("vip_ddns") || names.is_empty() {
            return false;
        }

        if mode != Mode::Arp {
            self.record_error(
                "vip_ddns",
                "needs ARP mode (--arp), because a leased address belongs to one link",
            );
        }
        if let Some(name) = names.iter().find(|name| !is_dns_name(name)) {
            self.record_error(
                "vip_ddns",
                format!("invalid DNS name {}: labels have 1 to 63 characters", quote(name)),
            );
        }
        true
    }

    /// The maximum number of DHCP leases per namespace. The default is lower if the administrator restricts the
    /// networks of Services, which suggests that not all namespaces are trusted.
    pub(super) fn dhcp_limit(&self) -> usize {
        let is_default = self.settings.value("svc_dhcp_limit").origin == Origin::Default;
        let restricts_services = self.non_empty_list("svc_allowed_networks").is_some();
        if is_default && restricts_services {
            RESTRICTED_DHCP_LIMIT
        } else {
            self.settings.number("svc_dhcp_limit")
        }
    }

    pub(super) fn read_egress(&mut self) -> EgressSettings {
        EgressSettings {
            pod_networks: self.read_networks("egress_podcidr"),
            service_networks: self.read_networks("egress_servicecidr"),
            // Despite its name, this setting turns SNAT off for traffic inside the cluster, as in Go kube-vip.
            forbids_internal: self.settings.is_on("egress_enableinternalsnat"),
            // Remove Go kube-vip's egress rules at startup.
            clean: self.settings.is_on("egress_clean"),
        }
    }

    /// The prefix lengths in `vip_subnet`: the first entry for IPv4, and the second for IPv6. An entry that is absent
    /// or not a number gives `None`.
    pub(super) fn subnet_prefix_lengths(&self) -> [Option<u8>; 2] {
        let mut lengths = words::list(self.settings.text("vip_subnet"))
            .map(|word| word.trim_start_matches('/').parse().ok());
        let ipv4 = lengths.next().flatten();
        let ipv6 = lengths.next().flatten();
        [ipv4, ipv6]
    }
}
