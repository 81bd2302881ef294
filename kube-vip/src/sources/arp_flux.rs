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
pub(crate) struct FluxProbe {
    /// The local address to probe for.
    address: Option<IpAddr>,
    /// Index and MAC address of each uplink with a carrier.
    uplinks: Vec<(u32, Mac)>,
    /// The interfaces that might answer.
    possible_responders: BTreeMap<String, Mac>,
    /// Parents of macvlan uplinks. They receive clients' ARP requests but not our probes, so they always count.
    macvlan_parents: BTreeSet<String>,
}

impl FluxProbe {
    /// Collects what a probe for ARP flux needs: an address to ask for, the uplinks to ask on, and the interfaces that
    /// might answer. ARP flux means that another interface of this host answers ARP requests that are meant for an
    /// uplink.
    ///
    /// `uplinks` names the interfaces on which clients' traffic should arrive.
    pub(crate) fn of(uplinks: &[&String], links: &Links) -> Self {
        let uplinks: Vec<&Link> = uplinks.iter().filter_map(|name| links.get(*name)).collect();

        let mut possible_responders = BTreeMap::new();
        let mut macvlan_parents = BTreeSet::new();
        for (name, link) in links.iter().filter(|(_, link)| may_answer(link, &uplinks)) {
            possible_responders.insert(name.clone(), link.mac);
            // The parent of a macvlan uplink receives clients' ARP requests, but not our probes. So it is listed
            // separately, and always counts as answering.
            let is_parent = uplinks
                .iter()
                .any(|uplink| uplink.kind == "macvlan" && uplink.parent == Some(link.index));
            if is_parent {
                macvlan_parents.insert(name.clone());
            }
        }

        let subnet = uplinks.iter().find_map(|uplink| ipv4_subnet(uplink));
        let connected = uplinks.iter().filter(|uplink| uplink.carrier);
        Self {
            address: subnet.map(|subnet| subnet.addr()),
            uplinks: connected.map(|uplink| (uplink.index, uplink.mac)).collect(),
            possible_responders,
            macvlan_parents,
        }
    }

    /// Sends an ARP probe for one of this host's addresses on each uplink, and returns the names of the host's other
    /// interfaces that answer it. Blocks for [`REPLY_TIMEOUT`].
    fn responders(&self) -> io::Result<BTreeSet<String>> {
        let mut found = BTreeSet::new();
        let Some(address) = self.address else { return Ok(found) };
        if self.possible_responders.is_empty() {
            return Ok(found);
        }

        let mut prober = Prober::open()?;
        for (index, mac) in &self.uplinks {
            // Ignore send errors: a link that is down has no clients either.
            let _ = prober.send(*index, *mac, address);
        }

        prober.listen(REPLY_TIMEOUT, |reply| {
            let is_for_uplink = self.uplinks.iter().any(|(_, mac)| *mac == reply.destination);
            if reply.address == address && is_for_uplink {
                let answering =
                    self.possible_responders.iter().filter(|(_, mac)| **mac == reply.mac);
                found.extend(answering.map(|(name, _)| name.clone()));
            }
        })?;
        Ok(found)
    }
}

fn ipv4_subnet(link: &Link) -> Option<IpNet> {
    link.addresses.iter().find(|address| address.addr().is_ipv4() && is_network(address)).copied()
}

/// Whether `link` could answer ARP requests in place of one of the `uplinks`, with a different MAC address.
fn may_answer(link: &Link, uplinks: &[&Link]) -> bool {
    // A veth without an IPv4 subnet is the host's end of a Pod's interface.
    let belongs_to_pod = link.kind == "veth" && ipv4_subnet(link).is_none();
    let has_own_mac =
        link.mac != Mac::default() && uplinks.iter().all(|uplink| uplink.mac != link.mac);
    link.carrier && has_own_mac && !belongs_to_pod
}

/// Spawns a task that probes for ARP flux whenever `inputs` changes. The returned channel has the names of the other
/// interfaces that answer ARP on an uplink's segment.
pub(crate) fn follow(mut inputs: watch::Receiver<FluxProbe>) -> watch::Receiver<BTreeSet<String>> {
    let (found, receiver) = watch::channel(BTreeSet::new());
    tokio::spawn(async move {
        let mut next_change = inputs.changed().await;
        while next_change.is_ok() {
            let current = inputs.borrow_and_update().clone();
            next_change = tokio::select! {
                // New inputs cancel the probes in progress.
                change = inputs.changed() => change,
                // Once all probes are done, there is nothing to do until the inputs change.
                () = probe(current, &found) => inputs.changed().await,
            };
        }
    });
    receiver
}

/// Probes for ARP flux after each of [`PAUSES`], and publishes in `output` the names of this host's other interfaces
/// that answer ARP in place of an uplink.
async fn probe(inputs: FluxProbe, output: &watch::Sender<BTreeSet<String>>) {
    for pause in PAUSES {
        sleep(Duration::from_secs(pause)).await;
        let mut responders = probe_once(inputs.clone()).await;
        // Clients' ARP requests reach the parent of a macvlan uplink, but our probes do not. So it is always listed.
        responders.extend(inputs.macvlan_parents.iter().cloned());

        output.send_if_modified(|published| {
            // Once an interface is listed, the agent sets `arp_ignore` on it, so it answers no later probe. It
            // therefore stays listed for as long as it is among the interfaces that could answer.
            for name in published.iter() {
                if inputs.possible_responders.contains_key(name) {
                    responders.insert(name.clone());
                }
            }

            let has_changed = *published != responders;
            *published = responders;
            has_changed
        });
    }
}

/// Probes for ARP flux on a blocking thread, and returns the names of the interfaces that answer. A failure is logged,
/// and gives an empty set.
async fn probe_once(inputs: FluxProbe) -> BTreeSet<String> {
    let task = spawn_blocking(move || inputs.responders());
    let result = task.await.map_err(io::Error::other).flatten();
    result.unwrap_or_else(|error| {
        warn!(%error, "failed to probe for ARP flux");
        BTreeSet::new()
    })
}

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
        assert!(inputs.possible_responders.keys().eq(["eth0", "wlan0"]), "{inputs:?}");
        assert!(inputs.macvlan_parents.iter().eq(["eth0"]), "{inputs:?}");
    }
}
