//! Duplicate address detection for new Service addresses (RFC 5227 §2.1, RFC 4862 §5.4). It protects hosts that
//! Kubernetes does not know, such as routers and DNS servers.

mod incumbents;
mod probe;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

pub(crate) use self::incumbents::Incumbents;
pub(crate) use self::probe::{find_in_use, probe_all};
use self::state::ProbeHistory;
use crate::config::is_network;
use crate::view::{Link, Mac};

/// In IPVS mode, kube-proxy puts Service addresses on this device, and without `strictARP` every node answers for them.
pub(crate) const IPVS_DEVICE: &str = "kube-ipvs0";

/// The Ethernet segment on which to probe for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Segment {
    /// The interface index.
    pub interface: u32,
    /// The interface's MAC address.
    pub mac: Mac,
    /// The interface's subnet that contains the address.
    pub network: IpNet,
}

impl Segment {
    /// Returns the Ethernet segment on which `link` reaches `address` directly. Returns `None` if the address is in
    /// none of the link's subnets, or the link is not Ethernet.
    pub(crate) fn of(address: IpAddr, link: &Link) -> Option<Self> {
        if link.mac == Mac::default() {
            return None;
        }

        let network =
            link.addresses.iter().find(|own| is_network(own) && own.contains(&address))?;
        Some(Self { interface: link.index, mac: link.mac, network: network.trunc() })
    }
}

/// The inputs of duplicate address detection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProbeTargets {
    /// Addresses that Services request.
    pub addresses: BTreeMap<IpAddr, Segment>,
    /// Node addresses, probed to learn the nodes' MAC addresses.
    pub nodes: BTreeSet<IpAddr>,
}

/// The result of probing for an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    /// The address is free.
    Nobody,
    /// The host with this MAC address uses the address. Nodes do not count, since another agent may already have
    /// assigned it.
    Somebody(Mac),
}

/// Probe results. An address has no entry until its first probe completes.
pub(crate) type ProbeResults = BTreeMap<IpAddr, ProbeResult>;

/// Spawns a task that uses ARP and NDP probes to detect whether other hosts use the requested addresses, and returns a
/// channel with the results. The task ends when either channel closes.
///
/// A free address is probed once. One that is in use is probed until it has been silent for long enough.
pub(crate) fn follow(mut requests: watch::Receiver<ProbeTargets>) -> watch::Receiver<ProbeResults> {
    let (sender, receiver) = watch::channel(ProbeResults::new());
    tokio::spawn(async move {
        let mut histories: BTreeMap<IpAddr, ProbeHistory> = BTreeMap::new();
        loop {
            let targets = requests.borrow_and_update().clone();
            histories.retain(|address, _| targets.addresses.contains_key(address));

            let now = Instant::now();
            probe_due(&targets, &mut histories, now).await;
            publish(&sender, &histories);

            let next_probe = histories.values().filter_map(ProbeHistory::due).min();
            tokio::select! {
                () = sender.closed() => return,
                changed = requests.changed() => if changed.is_err() { return },
                () = sleep_until(next_probe.unwrap_or(now)), if next_probe.is_some() => {}
            }
        }
    });
    receiver
}

/// Publishes the current result for each address, and wakes the receivers if any has changed.
fn publish(sender: &watch::Sender<ProbeResults>, histories: &BTreeMap<IpAddr, ProbeHistory>) {
    let results: ProbeResults =
        histories.iter().map(|(address, history)| (*address, history.answer().clone())).collect();

    sender.send_if_modified(|published| {
        let has_changed = *published != results;
        *published = results;
        has_changed
    });
}

/// Probes whether other hosts use the target addresses that are new or due for another probe, and records the results
/// in `histories`. If probing fails, all of them count as unanswered.
async fn probe_due(
    targets: &ProbeTargets,
    histories: &mut BTreeMap<IpAddr, ProbeHistory>,
    now: Instant,
) {
    let mut due = BTreeMap::new();
    for (address, segment) in &targets.addresses {
        if histories.get(address).is_none_or(|history| history.is_due(now)) {
            due.insert(*address, *segment);
        }
    }
    if due.is_empty() {
        return;
    }

    let in_use = find_in_use(due.clone(), targets.nodes.clone()).await;
    let mut in_use = in_use.unwrap_or_else(|error| {
        warn!(%error, "duplicate address detection failed");
        BTreeMap::new()
    });

    let finished = Instant::now();
    for address in due.into_keys() {
        let result = in_use.remove(&address).map_or(ProbeResult::Nobody, ProbeResult::Somebody);
        histories.entry(address).or_default().record_probe(result, finished);
    }
}
