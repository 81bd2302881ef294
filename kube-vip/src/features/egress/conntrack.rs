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

/// Deletes the entries that contradict new rules, in the background.
pub(super) fn flush((old, old_policy): (Nat, Policy), new: &Nat, policy: &Policy) {
    fn comparison_key<'a>((address, pod): (&'a IpAddr, &'a PodNat)) -> impl PartialEq {
        (address, &pod.uid, &pod.rules)
    }

    let has_same_pods = old.pods.iter().map(comparison_key).eq(new.pods.iter().map(comparison_key));
    if has_same_pods && (old_policy == *policy || new.pods.is_empty()) {
        return;
    }

    let new = new.clone();
    let policy = policy.clone();
    tokio::task::spawn_blocking(move || {
        let is_outdated = |connection: &Connection| {
            is_revoked(connection, &old, &new)
                || predates_rule(connection, &new)
                || has_wrong_port(connection, &old, &old_policy, &policy)
        };
        match Filter::open().and_then(|filter| filter.delete_connections(is_outdated)) {
            Ok(count) => debug!(count, "deleted conntrack entries for egress"),
            Err(error) => warn!("failed to delete conntrack entries for egress: {error}"),
        }
    });
}

/// Whether the connection's Pod has lost the VIP. A later Pod with that address could otherwise continue the flow.
fn is_revoked(connection: &Connection, old: &Nat, new: &Nat) -> bool {
    let [source, .., translated] = connection.addresses;
    let [old_user, new_user] = [old, new].map(|nat| {
        let pod = nat.pods.get(&source)?;
        let has_vip = pod.rules.iter().any(|rule| rule.vip == translated);
        has_vip.then_some(&pod.uid)
    });
    old_user.is_some() && old_user != new_user
}

/// Whether the Pod of a UDP flow has gained or lost the right to keep its source port.
fn has_wrong_port(connection: &Connection, nat: &Nat, old: &Policy, new: &Policy) -> bool {
    let Connection { addresses: [source, .., translated], protocol, client_port, .. } = *connection;
    let Some(pod) = nat.pods.get(&source) else { return false };
    if protocol != Protocol::Udp as u8 {
        return false;
    }

    pod.rules.iter().any(|rule| {
        let kept_port = keeps_port(old, rule.vip, source, client_port);
        let has_changed = kept_port != keeps_port(new, rule.vip, source, client_port);
        has_changed && (translated == rule.vip || translated == source)
    })
}

/// Whether the flows from this `port` of a `pod` keep it as their source port behind `vip`.
fn keeps_port(policy: &Policy, vip: IpAddr, pod: IpAddr, port: u16) -> bool {
    policy.ports.get(&vip).is_some_and(|ports| ports.keeps(pod, port))
}

/// Whether the connection began before the rule that selects it, and can still change its source address.
fn predates_rule(connection: &Connection, nat: &Nat) -> bool {
    let Connection { addresses: [source, .., translated], protocol, server, is_replied, .. } =
        *connection;
    let can_change_source = protocol == Protocol::Udp as u8 || !is_replied;
    if !can_change_source || nat.blocks.contains_key(&translated) {
        return false;
    }

    let Some(pod) = nat.pods.get(&source) else { return false };
    let is_selected = pod.rules.iter().any(|rule| rule.service.selects(protocol, server));
    is_selected && !nat.cluster.iter().any(|network| network.contains(&server.ip()))
}

/// Those of the blocks that no connection uses.
pub(super) fn idle(
    mut blocks: BTreeMap<IpAddr, Blocks>,
) -> Result<BTreeMap<IpAddr, Blocks>, NetfilterError> {
    Filter::open()?.connections(|connection| {
        let Connection { addresses: [.., translated], source_port, .. } = connection;
        if let Some(blocks) = blocks.get_mut(&translated) {
            blocks.remove(&block(source_port));
        }
    })?;
    Ok(blocks)
}
