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

/// Writes the rules that drop the untranslated connections of strict Services' Pods, and those of unknown Pods in the
/// held networks.
pub(super) fn write(out: &mut Writer<'_>, strict: &Strict) {
    let v4 = out.v4;
    let pods: Vec<_> = strict.pods.iter().filter(|(address, _)| address.is_ipv4() == v4).collect();
    let has_held_networks = strict.held.iter().any(|network| network.addr().is_ipv4() == v4);
    if pods.is_empty() && !has_held_networks {
        return;
    }

    // The node's own packets may come from an address in the Pod network.
    out.add(ENTRY, &[Load(Meta::InputInterface, Register::One), equals(&[0; 4]), Do(Accept)]);
    skip_cluster(out, ENTRY, &strict.cluster);

    for (address, pod) in pods {
        let chain = &chain_name("pod", *address);
        out.add(ENTRY, &[out.source(), equals(&octets(*address)), Do(Goto(chain))]);
        match_other_mac(out, chain, pod.mac, Goto(UNKNOWN));

        for (name, service) in &pod.services {
            let selection = &format!("service-{name}");
            if out.declare(selection) {
                select(out, selection, service, DROPPED);
            }
            out.add(chain, &[Do(Jump(selection))]);
        }
    }

    out.add(ENTRY, &[Do(Goto(UNKNOWN))]);
    out.join(UNKNOWN, &[&UNLESS_EXPIRED, &[Do(Goto(HELD))]]);
    match_networks(out, HELD, out.source(), &strict.held, Goto(DROPPED));
    out.add(DROPPED, &[Count, Do(Drop)]);
}
