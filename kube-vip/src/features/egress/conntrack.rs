//! Keeps conntrack consistent with the NAT rules, which see only a connection's first packet.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kube_vip_common::egress::block;
use tracing::{debug, warn};

use crate::config::Protocol;
use crate::linux::netfilter::{Connection, Filter, NetfilterError};
use crate::plan::egress::{Nat, PodNat};
use crate::view::Blocks;

/// Deletes the entries that contradict new rules, in the background.
pub(super) fn flush(old: Nat, new: &Nat) {
    fn essence<'a>((address, pod): (&'a IpAddr, &'a PodNat)) -> impl PartialEq {
        (address, &pod.uid, &pod.rules)
    }
    if old.pods.iter().map(essence).eq(new.pods.iter().map(essence)) {
        return;
    }
    let new = new.clone();
    tokio::task::spawn_blocking(move || {
        match Filter::open()
            .and_then(|it| it.forget(|it| is_revoked(it, &old, &new) || is_early(it, &new)))
        {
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
