//! The table of a Service's settings: its annotations, without their prefix.

use self::Kind::{Switch, Text};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Switch,
    Text,
}

pub(super) const TABLE: &[(&str, Kind)] = &[
    ("allow-reconcile-without-endpoints", Switch),
    ("allow-shared-ip", Text),
    ("announce-only", Switch),
    ("bgp-communities", Text),
    ("bgp-local-pref", Text),
    ("bgp-med", Text),
    ("datapath", Text),
    ("ddns", Switch),
    ("dhcp-broadcast", Switch),
    ("egress", Switch),
    ("egress-allowed-networks", Text),
    ("egress-denied-networks", Text),
    ("egress-destination-ports", Text),
    ("egress-detect-api-server", Text),
    ("egress-internal", Text),
    ("egress-ipv6", Switch),
    ("egress-no-internal-traffic", Text),
    ("egress-source-ports", Text),
    ("egress-strict", Switch),
    ("failback-seconds", Text),
    ("flush-conntrack", Switch),
    ("follow-pods", Switch),
    ("forcePerServiceElection", Switch),
    ("forwardUPNP", Switch),
    ("hwaddr", Text),
    ("ignore", Switch),
    ("ignore-service-security", Switch),
    ("leaseName", Text),
    ("loadbalancerHostname", Text),
    ("loadbalancerIPs", Text),
    ("macvlanName", Text),
    ("nodes", Text),
    ("pool", Text),
    ("preferred-nodes", Text),
    ("requestedIP", Text),
    ("rp_filter", Text),
    ("serviceInterface", Text),
    ("serviceVLAN", Text),
    ("table-size", Text),
    ("upnp-external-ip", Text),
    ("upnp-external-ports", Text),
    ("upnp-lease-duration", Text),
    ("vipHost", Text),
];

pub(super) const NAMES: [&str; TABLE.len()] = {
    let mut names = [""; TABLE.len()];
    let mut index = 0;
    while index < names.len() {
        names[index] = TABLE[index].0;
        index += 1;
    }
    names
};
