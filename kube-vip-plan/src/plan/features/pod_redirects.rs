//! Plans the Pod bridges on which the node must send no `ICMPv6` redirects.
//!
//! With `br_netfilter`, Linux answers each masqueraded reply with a redirect that places the client on the bridge: the
//! packet already has its route, so `ip6_rcv_core` records the outgoing interface as the incoming one. The Pod accepts
//! the redirect if it quotes an open connection, and then cannot reach that client any more.
//!
//! Such a connection exists only if kube-vip has delivered it, and one of its segments has then passed the service
//! proxy. That happens when a port is deleted, because the proxy learns of it later.

use std::collections::BTreeSet;

use crate::plan::reply_devices::is_pod_bridge;
use crate::view::View;

/// Returns the interface indices of the Pod bridges on which the kernel's `ICMPv6` redirects must be dropped.
///
/// Such a redirect wrongly tells a Pod that its client is on the bridge, so that the Pod's replies are lost. The kernel
/// sends one only if an IPv6 connection starts in the eBPF programs, and later passes through the service proxy.
pub fn plan(view: &View) -> BTreeSet<u32> {
    let is_ipv6_enabled = view.config.limits.ipv6;
    if !view.uses_ebpf() || !view.has_service_proxy || !is_ipv6_enabled {
        return BTreeSet::new();
    }

    let bridges = view.links.values().filter(|link| is_pod_bridge(view, link));
    bridges.map(|link| link.index).collect()
}
