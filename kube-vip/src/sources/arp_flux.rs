//! Detects ARP flux: other interfaces of this host that answer ARP on an uplink's segment.
//!
//! Linux answers for any of its addresses on any interface (`arp_ignore`, Documentation/networking/ip-sysctl.rst). A
//! second NIC on the same switch thus attracts VIP traffic, bypassing the eBPF programs and the fence.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::warn;

use super::links::Links;
use crate::config::is_network;
use crate::linux::prober::Prober;
use crate::view::{Link, Mac};

/// Seconds before each probe after a change of the links. A switch port with spanning tree forwards after 30 s;
/// RFC 5227 §2.1 forbids probing for ever.
const PAUSES: [u64; 5] = [0, 1, 4, 30, 30];

/// How long to wait for ARP replies.
const REPLY_TIMEOUT: Duration = Duration::from_millis(50);

/// The inputs of an ARP flux probe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FluxProbe {
    /// The local address to probe for.
    address: Option<IpAddr>,
    /// Index and MAC address of each uplink with a carrier.
    uplinks: Vec<(u32, Mac)>,
    /// The interfaces that might answer.
    others: BTreeMap<String, Mac>,
    /// Parents of macvlan uplinks. They receive clients' ARP requests but not our probes, so they always count.
    parents: BTreeSet<String>,
}

impl FluxProbe {
    pub fn of(uplinks: &[&String], links: &Links) -> Self {
        let uplinks: Vec<&Link> = uplinks.iter().filter_map(|name| links.get(*name)).collect();

        let mut others = BTreeMap::new();
        let mut parents = BTreeSet::new();
        for (name, link) in links.iter().filter(|(_, link)| may_answer(link, &uplinks)) {
            others.insert(name.clone(), link.mac);
            let is_parent = uplinks
                .iter()
                .any(|uplink| uplink.kind == "macvlan" && uplink.parent == Some(link.index));
            if is_parent {
                parents.insert(name.clone());
            }
        }

        let network = uplinks.iter().find_map(|uplink| ipv4_network(uplink));
        let connected = uplinks.iter().filter(|uplink| uplink.carrier);
        Self {
            address: network.map(|network| network.addr()),
            uplinks: connected.map(|uplink| (uplink.index, uplink.mac)).collect(),
            others,
            parents,
        }
    }

    /// The interfaces that answer a probe on an uplink.
    fn responders(&self) -> io::Result<BTreeSet<String>> {
        let mut found = BTreeSet::new();
        let Some(address) = self.address else { return Ok(found) };
        if self.others.is_empty() {
            return Ok(found);
        }

        let mut prober = Prober::open()?;
        for (index, mac) in &self.uplinks {
            // Ignore send errors: a link that is down has no clients either.
            let _ = prober.send(*index, *mac, address);
        }

        prober.listen(REPLY_TIMEOUT, |reply| {
            if reply.address == address
                && self.uplinks.iter().any(|(_, mac)| *mac == reply.destination)
            {
                let answering = self.others.iter().filter(|(_, mac)| **mac == reply.mac);
                found.extend(answering.map(|(name, _)| name.clone()));
            }
        })?;
        Ok(found)
    }
}

fn ipv4_network(link: &Link) -> Option<IpNet> {
    link.addresses.iter().find(|address| address.addr().is_ipv4() && is_network(address)).copied()
}

fn may_answer(link: &Link, uplinks: &[&Link]) -> bool {
    // Each Pod has a veth without a network.
    let belongs_to_pod = link.kind == "veth" && ipv4_network(link).is_none();
    let has_own_mac =
        link.mac != Mac::default() && uplinks.iter().all(|uplink| uplink.mac != link.mac);
    link.carrier && has_own_mac && !belongs_to_pod
}

/// Probes whenever the inputs change, and publishes the interfaces that answer. An interface stays listed while it
/// has a carrier, because the mitigation stops it from answering later probes.
pub fn follow(mut asked: watch::Receiver<FluxProbe>) -> watch::Receiver<BTreeSet<String>> {
    let (found, receiver) = watch::channel(BTreeSet::new());
    tokio::spawn(async move {
        // New inputs cancel the probes in progress.
        let mut is_open = asked.changed().await.is_ok();
        while is_open {
            let inputs = asked.borrow_and_update().clone();
            is_open = tokio::select! {
                changed = asked.changed() => changed.is_ok(),
                () = probe(inputs, &found) => asked.changed().await.is_ok(),
            };
        }
    });
    receiver
}

/// Probes after each of [`PAUSES`], and adds the interfaces that answer to `found`.
async fn probe(inputs: FluxProbe, found: &watch::Sender<BTreeSet<String>>) {
    for pause in PAUSES {
        sleep(Duration::from_secs(pause)).await;
        let flux_probe = inputs.clone();
        let task = spawn_blocking(move || flux_probe.responders());
        let result = task.await.map_err(io::Error::other).flatten();
        let mut responders = result.unwrap_or_else(|error| {
            warn!(%error, "failed to probe for ARP flux");
            BTreeSet::new()
        });

        responders.extend(inputs.parents.iter().cloned());
        found.send_if_modified(|before| {
            // The mitigation silences an interface, so it stays listed while it is a candidate.
            for name in before.iter() {
                if inputs.others.contains_key(name) {
                    responders.insert(name.clone());
                }
            }

            let has_changed = *before != responders;
            *before = responders;
            has_changed
        });
    }
}

#[deprecated = "renamed to `FluxProbe`"]
pub type Question = FluxProbe;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::link;

    #[test]
    fn only_interfaces_that_could_answer_for_the_uplink_are_probed() {
        let kind = |kind: &str, link| Link { kind: kind.to_owned(), carrier: true, ..link };
        let eth0 = kind("", link(1, &["10.1.0.1/24"]));
        let mv0 = link(2, &["10.0.0.1/24"]);
        let links = [
            ("lo", kind("", link(0, &["127.0.0.1/8"]))),
            ("mv0", Link { parent: Some(eth0.index), ..kind("macvlan", mv0.clone()) }),
            ("eth0", eth0),
            ("mv0.5", kind("vlan", mv0)),
            ("wlan0", kind("", link(3, &[]))),
            ("unplugged", Link { carrier: false, ..link(4, &["10.2.0.1/24"]) }),
            ("pod", kind("veth", link(5, &["fe80::1/64"]))),
        ];
        let links = links.map(|(name, link)| (name.to_owned(), link)).into();
        let inputs = FluxProbe::of(&[&"mv0".to_owned()], &links);
        assert_eq!(inputs.address, "10.0.0.1".parse().ok());
        assert!(inputs.others.keys().eq(["eth0", "wlan0"]), "{inputs:?}");
        assert!(inputs.parents.iter().eq(["eth0"]), "{inputs:?}");
    }
}
