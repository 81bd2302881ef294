//! Sends ARP and NDP probes and collects the replies.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::thread::sleep;
use std::time::Duration;

use ipnet::IpNet;

use super::Segment;
use crate::linux::prober::{Prober, Reply};
use crate::view::Mac;

/// Probe count and reply timeout. RFC 5227 §1.1 waits for seconds, to allow for links that have just come up; here
/// the link is already up and clients are waiting.
const ROUNDS: u32 = 3;
const PERIOD: Duration = Duration::from_millis(80);

/// Probes are broadcast, so pause after this many.
const BURST: usize = 64;
const PAUSE: Duration = Duration::from_millis(2);

/// Number of random addresses probed to detect proxy ARP (RFC 1027). A host that answers for several of them is a
/// proxy, and does not count as a conflict.
const PROXY_ARP_SAMPLES: u32 = 4;

/// Probes `addresses` by ARP or NDP, each on its Ethernet segment. Returns those that another host uses, with that
/// host's MAC address.
///
/// Replies from the cluster's `nodes`, and from hosts that do proxy ARP, do not count.
pub(crate) async fn find_in_use(
    addresses: BTreeMap<IpAddr, Segment>,
    nodes: BTreeSet<IpAddr>,
) -> io::Result<BTreeMap<IpAddr, Mac>> {
    tokio::task::spawn_blocking(move || {
        let mut found = probe_all(&addresses)?;
        let segments_with_reply: BTreeSet<Segment> =
            found.keys().filter_map(|address| addresses.get(address)).copied().collect();

        for segment in segments_with_reply {
            let ignored = node_and_proxy_macs(segment, &nodes, &addresses)?;
            found.retain(|address, mac| {
                let is_on_segment = addresses.get(address) == Some(&segment);
                !is_on_segment || !ignored.contains(mac)
            });
        }
        Ok(found)
    })
    .await?
}

/// Returns the MAC addresses of the `nodes` on `segment`, and of the hosts there that do proxy ARP. Blocks while it
/// probes for them.
///
/// Proxies are found by probing random addresses. Those exclude `targets`, the addresses that are being checked for
/// duplicates, which may well be in use.
fn node_and_proxy_macs(
    segment: Segment,
    nodes: &BTreeSet<IpAddr>,
    targets: &BTreeMap<IpAddr, Segment>,
) -> io::Result<Vec<Mac>> {
    let on_link_nodes = nodes.iter().filter(|node| segment.network.contains(*node));
    let mut macs = responders(segment, on_link_nodes.copied().collect())?;

    // A host that answers for several random addresses is a proxy.
    let samples = random_addresses(&segment.network).filter(|sample| !targets.contains_key(sample));
    let sample_macs = responders(segment, samples.collect())?;
    for mac in &sample_macs {
        let answers = sample_macs.iter().filter(|other| *other == mac).count();
        if answers > 1 {
            macs.push(*mac);
        }
    }
    Ok(macs)
}

/// Probes `addresses` on `segment` by ARP or NDP, and returns the MAC address that answers for each one in use. The
/// thread blocks until the probes are done.
fn responders(segment: Segment, addresses: Vec<IpAddr>) -> io::Result<Vec<Mac>> {
    let targets = addresses.into_iter().map(|address| (address, segment)).collect();
    Ok(probe_all(&targets)?.into_values().collect())
}

/// Returns [`PROXY_ARP_SAMPLES`] random addresses in `network`, with which to detect hosts that do proxy ARP.
fn random_addresses(network: &IpNet) -> impl Iterator<Item = IpAddr> + use<> {
    let network = *network;
    let random = RandomState::new();
    let host_bits = u32::from(network.max_prefix_len() - network.prefix_len());
    let network_mask = u128::MAX.checked_shl(host_bits).unwrap_or(0);
    let host_mask = !network_mask;

    (0..PROXY_ARP_SAMPLES).map(move |number| {
        let host = u128::from(random.hash_one(number)) & host_mask;
        match network.network() {
            IpAddr::V4(v4) => Ipv4Addr::from_bits(v4.to_bits() | host as u32).into(),
            IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() | host).into(),
        }
    })
}

/// Sends ARP or NDP probes for `addresses`, and returns the MAC address of the other host that answers for each.
/// Unanswered probes are sent up to [`ROUNDS`] times. Blocks until the last round is over.
pub(crate) fn probe_all(
    addresses: &BTreeMap<IpAddr, Segment>,
) -> io::Result<BTreeMap<IpAddr, Mac>> {
    if addresses.is_empty() {
        return Ok(BTreeMap::new());
    }

    let own_macs: BTreeSet<Mac> = addresses.values().map(|segment| segment.mac).collect();
    let mut prober = Prober::open()?;
    let mut found = BTreeMap::new();

    for _ in 0..ROUNDS {
        let unanswered: Vec<(&IpAddr, &Segment)> =
            addresses.iter().filter(|(address, _)| !found.contains_key(*address)).collect();
        send_in_bursts(&mut prober, &unanswered);

        prober.listen(PERIOD, |Reply { address, mac, .. }| {
            if addresses.contains_key(&address) && !own_macs.contains(&mac) {
                found.insert(address, mac);
            }
        })?;
    }
    Ok(found)
}

/// Broadcasts an ARP or NDP probe for each address on its segment. If there are more than [`BURST`], sleeps after each
/// burst.
fn send_in_bursts(prober: &mut Prober, targets: &[(&IpAddr, &Segment)]) {
    for burst in targets.chunks(BURST) {
        for &(address, segment) in burst {
            // Ignore send errors: a link that is down has no conflicts, and a full queue drains by the next round.
            let _ = prober.send(segment.interface, segment.mac, *address);
        }
        if targets.len() > BURST {
            sleep(PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_probe_addresses_are_in_the_network() {
        for text in ["10.0.0.0/8", "10.1.2.0/24", "10.1.2.8/30", "fd00::/64", "0.0.0.0/0"] {
            let network: IpNet = text.parse().unwrap();
            let found: Vec<IpAddr> = random_addresses(&network).collect();
            assert!(found.len() == 4 && found.iter().all(|it| network.contains(it)), "{found:?}");
        }
        let network = "10.0.0.0/8".parse().unwrap();
        assert!(random_addresses(&network).ne(random_addresses(&network)));
    }
}
