//! Keeps conntrack consistent with the NAT rules, which see only a connection's first packet.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_common::egress::block;
use tracing::{debug, warn};

use crate::config::Protocol;
use crate::linux::netfilter::{Connection, Filter, NetfilterError};
use crate::plan::egress::policy::Policy;
use crate::plan::egress::{Nat, PodNat};
use crate::view::Blocks;

/// Deletes, in the background, the conntrack entries that the change from the old egress rules to the new ones has made
/// wrong. NAT rules see only a connection's first packet, so such entries would keep their old translation.
pub(super) fn delete_outdated(
    old_nat: Nat,
    old_policy: Policy,
    new_nat: &Nat,
    new_policy: &Policy,
) {
    // The policy says which source ports Pods keep, so it matters only if there are Pods.
    if has_same_pod_rules(&old_nat, new_nat)
        && (old_policy == *new_policy || new_nat.pods.is_empty())
    {
        return;
    }

    let new_nat = new_nat.clone();
    let new_policy = new_policy.clone();
    tokio::task::spawn_blocking(move || {
        let result = Filter::open().and_then(|filter| {
            filter.delete_connections(|connection: &Connection| {
                has_lost_vip(connection, &old_nat, &new_nat)
                    || predates_rule(connection, &new_nat)
                    || has_wrong_port(connection, &old_nat, &old_policy, &new_policy)
            })
        });
        match result {
            Ok(count) => debug!(count, "deleted conntrack entries for egress"),
            Err(error) => warn!("failed to delete conntrack entries for egress: {error}"),
        }
    });
}

/// Whether both have the same Pods at the same addresses, with the same egress rules. MAC addresses are ignored.
fn has_same_pod_rules(old: &Nat, new: &Nat) -> bool {
    fn comparison_key<'a>((address, pod): (&'a IpAddr, &'a PodNat)) -> impl PartialEq {
        (address, &pod.uid, &pod.rules)
    }

    old.pods.iter().map(comparison_key).eq(new.pods.iter().map(comparison_key))
}

/// A connection's source address before and after source NAT. The latter is the destination of its replies.
fn source_before_and_after_nat(connection: &Connection) -> (IpAddr, IpAddr) {
    let [original_source, _, _, reply_destination] = connection.addresses;
    (original_source, reply_destination)
}

/// Whether the connection was translated to an egress VIP for a Pod that no longer has that VIP in the `new` rules. A
/// later Pod with the same address could otherwise continue the flow.
fn has_lost_vip(connection: &Connection, old: &Nat, new: &Nat) -> bool {
    let (source, translated) = source_before_and_after_nat(connection);
    let old_pod = pod_translated_to(old, source, translated);
    let new_pod = pod_translated_to(new, source, translated);
    old_pod.is_some() && old_pod != new_pod
}

/// The UID of the Pod at `address`, if one of its egress rules translates it to `vip`.
fn pod_translated_to(nat: &Nat, address: IpAddr, vip: IpAddr) -> Option<&str> {
    let pod = nat.pods.get(&address)?;
    let has_vip = pod.rules.iter().any(|rule| rule.vip == vip);
    has_vip.then_some(pod.uid.as_str())
}

/// Whether the connection is a Pod's UDP flow whose conntrack entry has the wrong source port. That is so if the policy
/// has changed between keeping the Pod's port and translating it.
fn has_wrong_port(connection: &Connection, nat: &Nat, old: &Policy, new: &Policy) -> bool {
    let Connection { protocol, client_port: pod_port, .. } = *connection;
    let (source, translated) = source_before_and_after_nat(connection);
    let Some(pod) = nat.pods.get(&source) else { return false };
    if protocol != Protocol::Udp as u8 {
        return false;
    }

    pod.rules.iter().any(|rule| {
        let kept_port_before = keeps_port(old, rule.vip, source, pod_port);
        let keeps_port_now = keeps_port(new, rule.vip, source, pod_port);
        // If the eBPF load balancer handles a flow's replies, conntrack must know the flow by the Pod's address. The
        // VIP is then written into the packets later.
        let may_use_rule = translated == rule.vip || translated == source;
        kept_port_before != keeps_port_now && may_use_rule
    })
}

/// Whether the flows from this `port` of a `pod` keep it as their source port behind `vip`.
fn keeps_port(policy: &Policy, vip: IpAddr, pod: IpAddr, port: u16) -> bool {
    policy.ports.get(&vip).is_some_and(|ports| ports.keeps(pod, port))
}

/// Whether an egress rule selects this connection to the outside, although it has not been translated to an egress VIP.
/// It must then have begun before the rule existed.
///
/// Only UDP flows and unanswered connections count, because others would break if their source address changed.
fn predates_rule(connection: &Connection, nat: &Nat) -> bool {
    let Connection { protocol, server, is_replied, .. } = *connection;
    let (source, translated) = source_before_and_after_nat(connection);
    let can_change_source = protocol == Protocol::Udp as u8 || !is_replied;
    // `nat.blocks` has an entry for each egress VIP in use on this node.
    let has_egress_source = nat.blocks.contains_key(&translated);
    if !can_change_source || has_egress_source {
        return false;
    }

    let Some(pod) = nat.pods.get(&source) else { return false };
    let is_selected = pod.rules.iter().any(|rule| rule.service.selects(protocol, server));
    is_selected && !is_in_cluster(nat, server.ip())
}

fn is_in_cluster(nat: &Nat, address: IpAddr) -> bool {
    nat.cluster.iter().any(|network| network.contains(&address))
}

/// Returns the `candidates` that no conntrack entry uses. They are blocks of 256 source ports, by VIP.
pub(super) fn unused_blocks(
    mut candidates: BTreeMap<IpAddr, Blocks>,
) -> Result<BTreeMap<IpAddr, Blocks>, NetfilterError> {
    Filter::open()?.connections(|connection| {
        let (_, translated) = source_before_and_after_nat(&connection);
        if let Some(blocks) = candidates.get_mut(&translated) {
            blocks.remove(&block(connection.source_port));
        }
    })?;
    Ok(candidates)
}
