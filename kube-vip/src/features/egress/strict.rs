//! The rules for Pods that the kubelet has not reported yet, and for `kube-vip.io/egress-strict`.
//!
//! Their NAT chain follows ours, so it sees only the first packets of untranslated connections. Conntrack forgets a
//! dropped one, and its retransmission is translated afresh.

use std::net::IpAddr;
use std::time::Duration;

use super::selection::{add_rule_for_other_mac, add_selection_rules, match_networks, skip_cluster};
use super::table::{ENTRY, Writer, chain_name, equals, octets};
use crate::linux::netfilter::Expression::{Count, Do, In, Insert, Load};
use crate::linux::netfilter::Verdict::{Accept, Drop, Goto, Jump};
use crate::linux::netfilter::expiry::UNLESS_EXPIRED;
use crate::linux::netfilter::{Meta, Register};
use crate::plan::egress::policy::{Strict, StrictPod};

const UNKNOWN: &str = "unknown";
const POD_NETWORKS: &str = "held";
const DROPPED: &str = "dropped";
const BRIEFLY: &str = "briefly";

/// How long an unknown source waits from its first packet. A kubelet typically reports a Pod within a second.
const WAITING: (&str, Duration) = ("waiting", Duration::from_secs(5));
/// It waits only once in this time. After that, another Pod may have its address.
const HAS_WAITED: (&str, Duration) = ("waited", Duration::from_secs(60));

/// Writes the rules for Services with `kube-vip.io/egress-strict`, whose Pods must never connect to the outside from
/// another address than the VIP. The rules see only connections that source NAT has not translated.
///
/// They drop such a connection if a strict Service selects it. They also drop it if it comes from an unknown address in
/// a Pod network, which may be a new Pod of any Service with egress.
pub(super) fn write(out: &mut Writer<'_>, strict: &Strict) {
    let v4 = out.v4;
    let pods: Vec<_> = strict.pods.iter().filter(|(address, _)| address.is_ipv4() == v4).collect();
    // These are the networks in which unknown addresses are held back.
    let pod_networks = &strict.held;
    let has_pod_networks = pod_networks.iter().any(|network| network.addr().is_ipv4() == v4);
    if pods.is_empty() && !has_pod_networks {
        return;
    }

    // Accept the node's own packets, which have no input interface. Their source may lie in a Pod network.
    let no_interface = 0_u32.to_ne_bytes();
    out.add_rule(
        ENTRY,
        &[Load(Meta::InputInterface, Register::One), equals(&no_interface), Do(Accept)],
    );

    // Accept the connections that stay inside the cluster.
    skip_cluster(out, ENTRY, &strict.cluster);

    for (address, pod) in pods {
        write_pod_chain(out, *address, pod);
    }

    // Any other source is unknown.
    out.add_rule(ENTRY, &[Do(Goto(UNKNOWN))]);

    // Drop it if it lies in a Pod network. This rule expires unless an agent refreshes it, so that new Pods do not stay
    // blocked for ever.
    out.add_rule_from_parts(UNKNOWN, &[&UNLESS_EXPIRED, &[Do(Goto(POD_NETWORKS))]]);
    let hold = if strict.is_brief { BRIEFLY } else { DROPPED };
    match_networks(out, POD_NETWORKS, out.source(), pod_networks, Goto(hold));
    out.add_rule(DROPPED, &[Count, Do(Drop)]);

    if strict.is_brief {
        let source = out.source();
        let [wait, remember] = [WAITING, HAS_WAITED].map(|(set, lifetime)| {
            out.declare_expiring_addresses(set);
            Insert { key: Register::One, set, lifetime }
        });
        out.add_rule(BRIEFLY, &[source, In(Register::One, WAITING.0), Do(Goto(DROPPED))]);
        out.add_rule(BRIEFLY, &[source, In(Register::One, HAS_WAITED.0), Do(Accept)]);
        out.add_rule(BRIEFLY, &[source, wait, remember, Do(Goto(DROPPED))]);
    }
}

/// Writes the chain that drops the connections of the Pod at `address` if one of its Services with
/// `kube-vip.io/egress-strict` selects them. This table sees only connections that source NAT has not translated.
fn write_pod_chain(out: &mut Writer<'_>, address: IpAddr, pod: &StrictPod) {
    let pod_chain = &chain_name("pod", address);
    let load_source_address = out.source();
    out.add_rule(ENTRY, &[load_source_address, equals(&octets(address)), Do(Goto(pod_chain))]);

    // A sender with another MAC address has only reused the Pod's IP address. The chain `UNKNOWN` drops its connections
    // if it is in a Pod network.
    add_rule_for_other_mac(out, pod_chain, pod.mac, Goto(UNKNOWN));

    for (name, service) in &pod.services {
        let service_chain = &format!("service-{name}");
        let is_new_chain = out.declare_chain(service_chain);
        if is_new_chain {
            add_selection_rules(out, service_chain, service, DROPPED);
        }
        out.add_rule(pod_chain, &[Do(Jump(service_chain))]);
    }
}
