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
    if old.pods.iter().map(comparison_key).eq(new.pods.iter().map(comparison_key))
        && (old_policy == *policy || new.pods.is_empty())
    {
        return;
    }
    let (new, policy) = (new.clone(), policy.clone());
    tokio::task::spawn_blocking(move || {
        let is_outdated = |connection: &Connection| {
            is_revoked(connection, &old, &new)
                || is_early(connection, &new)
                || has_wrong_port(connection, &old, [&old_policy, &policy])
        };
        match Filter::open().and_then(|filter| filter.delete_connections(is_outdated)) {
            Ok(count) => debug!(count, "deleted conntrack entries for egress"),
            Err(error) => warn!("failed to delete conntrack entries for egress: {error}"),
        }
    });
}

/// Its Pod has lost the VIP. A later Pod with that address could otherwise continue the flow.
fn is_revoked(connection: &Connection, old: &Nat, new: &Nat) -> bool {
    let [source, .., translated] = connection.addresses;
    let [old, new] = [old, new].map(|nat| {
        nat.pods
            .get(&source)
            .filter(|it| it.rules.iter().any(|it| it.vip == translated))
            .map(|it| &it.uid)
    });
    old.is_some() && old != new
}

/// Its Pod has gained or lost the right to keep its source port.
fn has_wrong_port(connection: &Connection, nat: &Nat, policies: [&Policy; 2]) -> bool {
    let Connection { addresses: [source, .., translated], protocol, client_port, .. } = *connection;
    let mut rules = nat.pods.get(&source).into_iter().flat_map(|pod| &pod.rules);
    protocol == Protocol::Udp as u8
        && rules.any(|rule| {
            let [old, new] = policies.map(|policy| {
                policy.ports.get(&rule.vip).is_some_and(|ports| ports.keeps(source, client_port))
            });
            old != new && [rule.vip, source].contains(&translated)
        })
}

/// It began before its rule, and can still change its source address.
fn is_early(connection: &Connection, nat: &Nat) -> bool {
    let Connection { addresses: [source, .., translated], protocol, server, is_replied, .. } =
        *connection;
    (protocol == Protocol::Udp as u8 || !is_replied)
        && !nat.blocks.contains_key(&translated)
        && nat
            .pods
            .get(&source)
            .is_some_and(|pod| pod.rules.iter().any(|it| it.service.selects(protocol, server)))
        && !nat.cluster.iter().any(|it| it.contains(&server.ip()))
}

/// Those of the blocks that no connection uses.
pub(super) fn idle(
    mut blocks: BTreeMap<IpAddr, Blocks>,
) -> Result<BTreeMap<IpAddr, Blocks>, NetfilterError> {
    Filter::open()?.connections(
        |Connection { addresses: [.., translated], source_port, .. }| {
            if let Some(blocks) = blocks.get_mut(&translated) {
                blocks.remove(&block(source_port));
            }
        },
    )?;
    Ok(blocks)
}
