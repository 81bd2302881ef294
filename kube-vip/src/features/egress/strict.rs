//! The rules for `kube-vip.io/egress-strict`.
//!
//! Their NAT chain follows ours, so it sees only the first packets of untranslated connections. Conntrack forgets a
//! dropped one, and its retransmission is translated afresh.

use super::selection::{match_networks, match_other_mac, select, skip_cluster};
use super::table::{ENTRY, Writer, chain_name, equals, octets};
use crate::linux::netfilter::Expression::{Count, Do, Load};
use crate::linux::netfilter::Verdict::{Accept, Drop, Goto, Jump};
use crate::linux::netfilter::expiry::UNLESS_EXPIRED;
use crate::linux::netfilter::{Meta, Register};
use crate::plan::egress::policy::Strict;

const UNKNOWN: &str = "unknown";
const HELD: &str = "held";
const DROPPED: &str = "dropped";

/// Writes the rules for Services with `kube-vip.io/egress-strict`, whose Pods must never connect to the outside from
/// another address than the VIP. The rules see only connections that source NAT has not translated.
///
/// They drop such a connection if a strict Service selects it. They also drop it if it comes from an unknown address in
/// a Pod network (`strict.held`), which may be a new Pod of such a Service.
pub(super) fn write(out: &mut Writer<'_>, strict: &Strict) {
    let v4 = out.v4;
    let pods: Vec<_> = strict.pods.iter().filter(|(address, _)| address.is_ipv4() == v4).collect();
    let has_held_networks = strict.held.iter().any(|network| network.addr().is_ipv4() == v4);
    if pods.is_empty() && !has_held_networks {
        return;
    }

    // The node's own packets, which have no input interface, may come from an address in the Pod network.
    let no_interface = 0_u32.to_ne_bytes();
    out.add_rule(
        ENTRY,
        &[Load(Meta::InputInterface, Register::One), equals(&no_interface), Do(Accept)],
    );
    skip_cluster(out, ENTRY, &strict.cluster);

    for (address, pod) in pods {
        let chain = &chain_name("pod", *address);
        out.add_rule(ENTRY, &[out.source(), equals(&octets(*address)), Do(Goto(chain))]);
        match_other_mac(out, chain, pod.mac, Goto(UNKNOWN));

        for (name, service) in &pod.services {
            let selection = &format!("service-{name}");
            if out.declare_chain(selection) {
                select(out, selection, service, DROPPED);
            }
            out.add_rule(chain, &[Do(Jump(selection))]);
        }
    }

    // Any other source is unknown. The rule that holds it back expires unless an agent refreshes it, because new Pods
    // would otherwise stay blocked for ever.
    out.add_rule(ENTRY, &[Do(Goto(UNKNOWN))]);
    out.add_rule_from_parts(UNKNOWN, &[&UNLESS_EXPIRED, &[Do(Goto(HELD))]]);
    match_networks(out, HELD, out.source(), &strict.held, Goto(DROPPED));
    out.add_rule(DROPPED, &[Count, Do(Drop)]);
}
