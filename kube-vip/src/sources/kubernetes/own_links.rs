//! Tracks this node's interfaces with VIPs filtered out, so that adding a VIP does not trigger a re-evaluation.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use tokio::sync::watch;

use crate::sources::links::Links;
use crate::view::Link;

/// The /32 and /128 addresses of each interface.
type Singles = BTreeMap<String, BTreeSet<IpNet>>;

/// Publishes `links` without VIPs and link state.
pub(super) fn follow(mut links: watch::Receiver<Links>) -> watch::Receiver<Links> {
    let all = links.borrow_and_update().clone();
    let on = |(name, link): (&String, &Link)| {
        (name.clone(), link.addresses.iter().copied().filter(is_host_prefix).collect())
    };
    let first: Singles = all.iter().map(on).collect();
    let (sender, receiver) = watch::channel(without_vips(&all, &first));
    tokio::spawn(async move {
        loop {
            tokio::select! {
                () = sender.closed() => return,
                changed = links.changed() => if changed.is_err() { return },
            }
            let now = without_vips(&links.borrow_and_update(), &first);
            sender.send_if_modified(|known| {
                let changed = *known != now;
                *known = now;
                changed
            });
        }
    });
    receiver
}

/// Removes /32 and /128 addresses as VIPs, except those present at startup, which may be the node's own.
fn without_vips(links: &Links, first: &Singles) -> Links {
    let mut links = links.clone();
    for (name, link) in &mut links {
        let before = first.get(name).filter(|it| !it.is_empty());
        link.addresses
            .retain(|it| !is_host_prefix(it) || before.is_some_and(|all| all.contains(it)));
        link.addresses.shrink_to_fit();
        // Link state does not affect Service evaluation.
        (link.up, link.carrier) = (true, true);
    }
    links
}

fn is_host_prefix(net: &IpNet) -> bool {
    net.prefix_len() == net.max_prefix_len()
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
