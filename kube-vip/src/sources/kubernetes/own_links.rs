//! Tracks this node's interfaces with VIPs filtered out, so that adding a VIP does not trigger a re-evaluation.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use tokio::sync::watch;

use super::channels::send_if_changed;
use crate::sources::links::Links;

/// The /32 and /128 addresses of each interface.
type HostPrefixes = BTreeMap<String, BTreeSet<IpNet>>;

/// Spawns a task that republishes this node's interfaces without their VIPs and up/down state, so that receivers are
/// not woken by changes to those.
pub(super) fn follow(mut links: watch::Receiver<Links>) -> watch::Receiver<Links> {
    let all = links.borrow_and_update().clone();
    // A /32 or /128 address counts as a VIP. Those present at startup are kept, because they may be the node's own.
    let at_startup = host_prefixes(&all);
    let (sender, receiver) = watch::channel(without_vips(&all, &at_startup));

    tokio::spawn(async move {
        loop {
            tokio::select! {
                () = sender.closed() => return,
                changed = links.changed() => if changed.is_err() { return },
            }

            let current = without_vips(&links.borrow_and_update(), &at_startup);
            send_if_changed(&sender, current);
        }
    });
    receiver
}

/// Returns a copy of `links` in which all are up and have no VIPs. Every /32 or /128 address counts as a VIP, except
/// those that were present `at_startup`, which may be the node's own.
fn without_vips(links: &Links, at_startup: &HostPrefixes) -> Links {
    let mut links = links.clone();
    for (name, link) in &mut links {
        let initial_addresses = at_startup.get(name);
        link.addresses.retain(|address| {
            !is_host_prefix(address)
                || initial_addresses.is_some_and(|initial| initial.contains(address))
        });
        link.addresses.shrink_to_fit();

        // Link state does not affect Service evaluation.
        link.up = true;
        link.carrier = true;
    }
    links
}

fn is_host_prefix(net: &IpNet) -> bool {
    net.prefix_len() == net.max_prefix_len()
}

fn host_prefixes(links: &Links) -> HostPrefixes {
    let mut by_link = HostPrefixes::new();
    for (name, link) in links {
        let prefixes = link.addresses.iter().copied().filter(is_host_prefix).collect();
        by_link.insert(name.clone(), prefixes);
    }
    by_link
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::link;

    #[tokio::test]
    async fn new_addresses_notify_but_vips_do_not() {
        let links = |addresses: &[&str]| Links::from([("eth0".to_owned(), link(2, addresses))]);
        let (sender, all) = watch::channel(links(&["10.0.0.1/24", "10.0.0.7/32"]));
        let mut own = follow(all);
        let mut seen = async |addresses: &[&str]| {
            sender.send_replace(links(addresses));
            // Let the task run.
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
            let changes = own.has_changed().unwrap();
            (changes, own.borrow_and_update()["eth0"].addresses.len())
        };
        assert_eq!(seen(&["10.0.0.1/24", "10.0.0.7/32", "10.0.0.100/32"]).await, (false, 2));
        assert_eq!(seen(&["10.0.0.2/24", "10.0.0.7/32", "10.0.0.100/32"]).await, (true, 2));
    }
}
