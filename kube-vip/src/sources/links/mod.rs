//! Tracks this host's interfaces and addresses over netlink.
//!
//! Any event triggers a full dump, so lost and unparsable events need no special handling, and addresses stay in the
//! kernel's order.
//!
//! Events for VIPs are applied directly instead, because dumping thousands of addresses takes tens of milliseconds.

use std::collections::BTreeMap;
use std::time::Duration;

use ipnet::IpNet;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{
    InfoData, InfoVlan, LinkAttribute, LinkExtMask, LinkFlags, LinkInfo, LinkLayerType,
    LinkMessage, Prop,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, warn};

use super::throttle;
use crate::linux::netlink::{EVENT_BUFFER, Event, Events, NetlinkError, Requests, local_address};
use crate::view::{Link, Mac};

const GROUPS: [MulticastGroup; 3] =
    [MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];

/// Devices whose packets begin with the IP header (`include/linux/if_arp.h`, `dev_is_mac_header_xmit`).
const WITHOUT_ETHERNET: [LinkLayerType; 8] = [
    LinkLayerType::None,
    LinkLayerType::Ppp,
    LinkLayerType::Sit,
    LinkLayerType::Ipgre,
    LinkLayerType::Ip6gre,
    LinkLayerType::Tunnel,
    LinkLayerType::Tunnel6,
    LinkLayerType::Rawip,
];

/// Interval between full dumps in the absence of events.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Delay after a failed dump or subscription.
const RETRY: Duration = Duration::from_secs(1);

/// Above this many queued VIP events, a full dump is faster.
const MAX_VIP_EVENTS: usize = 32;

/// Interfaces by name.
pub(crate) type Links = BTreeMap<String, Link>;

/// Lists the current interfaces and their addresses.
pub(crate) async fn snapshot() -> Result<Links, NetlinkError> {
    let requests = Requests::open()?;

    let mut query = LinkMessage::default();
    // Statistics make up most of a link message and are not needed.
    query.attributes.push(LinkAttribute::ExtMask(LinkExtMask::SkipStats));
    let links = requests.dump("list the interfaces", RouteNetlinkMessage::GetLink(query)).await?;
    let query = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    let addresses = requests.dump("list the addresses", query).await?;

    let mut links = assemble(links, addresses);
    // Only virtual interfaces have a kind. For physical ones, look up the driver.
    for (name, link) in links.iter_mut().filter(|(_, link)| link.kind.is_empty()) {
        link.driver = driver(name).unwrap_or_default();
    }
    Ok(links)
}

fn driver(interface: &str) -> Option<String> {
    let path = std::fs::read_link(format!("/sys/class/net/{interface}/device/driver")).ok()?;
    Some(path.file_name()?.to_str()?.to_owned())
}

/// Tracks the interfaces until all receivers are dropped. Fails only if the initial subscription or dump does.
pub(crate) async fn follow() -> Result<watch::Receiver<Links>, NetlinkError> {
    follow_with(EVENT_BUFFER).await
}

/// Spawns a task that tracks this host's interfaces over netlink, and returns a channel with their current state.
/// `buffer` is the size of the buffer for netlink events.
async fn follow_with(buffer: usize) -> Result<watch::Receiver<Links>, NetlinkError> {
    // Subscribe first, so that no change during the initial dump is missed.
    let events = Events::open(&GROUPS, buffer)?;
    let (sender, receiver) = watch::channel(snapshot().await?);
    tokio::spawn(run(events, buffer, sender));
    Ok(receiver)
}

/// Keeps `links` up to date from netlink `events`, until all receivers are dropped. `buffer` is the size of the event
/// buffer, for subscribing again.
///
/// Added and removed VIPs are applied directly, because there may be thousands. Any other event, and a periodic timer,
/// causes a full dump of the interfaces.
async fn run(mut events: Events, buffer: usize, links: watch::Sender<Links>) {
    let mut next_dump = Instant::now() + RESYNC_INTERVAL;
    loop {
        // This is `None` if the timer has fired or the event stream has closed. Both call for a full dump.
        let first_event = tokio::select! {
            biased;
            () = links.closed() => return,
            () = sleep_until(next_dump) => None,
            event = events.next() => {
                if event.is_none() {
                    resubscribe(&mut events, buffer).await;
                }
                event
            }
        };

        if let Some(vips) = drain_vip_events(first_event, &mut events) {
            publish_vip_events(&links, &vips);
            // Pause briefly, so that a burst of events is handled as one batch.
            let dump_duration = Duration::ZERO;
            let dumped_entries = 0;
            sleep(throttle::pause_after(dump_duration, dumped_entries)).await;
        } else {
            // The timer has fired, or the events are not just a few changes of VIPs.
            next_dump = dump_and_pause(&links).await;
        }
    }
}

/// Replaces the closed stream `events` with a new subscription, after a delay. A failure is only logged.
async fn resubscribe(events: &mut Events, buffer: usize) {
    warn!("netlink link event stream closed; resubscribing");
    sleep(RETRY).await;
    match Events::open(&GROUPS, buffer) {
        Ok(opened) => *events = opened,
        Err(error) => warn!(%error, "failed to subscribe to netlink link events"),
    }
}

/// Lists all interfaces and publishes them in `links`, and then pauses to limit the CPU load. Returns the time of
/// the next dump if no event arrives. After a failure, that is at once.
async fn dump_and_pause(links: &watch::Sender<Links>) -> Instant {
    let started = Instant::now();
    match snapshot().await {
        Ok(current) => {
            let links_and_addresses = current.values().map(|link| 1 + link.addresses.len()).sum();
            publish_dump(links, current);
            sleep(throttle::pause_after(started.elapsed(), links_and_addresses)).await;
            started + RESYNC_INTERVAL
        }
        Err(error) => {
            warn!(%error, "failed to list interfaces");
            sleep(RETRY).await;
            Instant::now()
        }
    }
}

/// Applies added and removed VIPs to `links`, and wakes the receivers if that changes anything.
fn publish_vip_events(links: &watch::Sender<Links>, vips: &[VipEvent]) {
    links.send_if_modified(|links| {
        let mut changed = false;
        for vip in vips {
            changed |= vip.apply(links);
        }
        changed
    });
}

/// Replaces `links` with a full dump, and wakes the receivers if it differs.
fn publish_dump(links: &watch::Sender<Links>, current: Links) {
    links.send_if_modified(|known| {
        let changed = *known != current;
        *known = current;
        changed
    });
}

/// Consumes `first` and all queued netlink events. Returns them if they are just a few added or removed VIPs, which can
/// be applied directly.
///
/// Returns `None` if a full dump of the interfaces is needed. The caller asks for one by passing no `first` event, when
/// the periodic dump is due or events may have been missed.
fn drain_vip_events(first: Option<Event>, events: &mut Events) -> Option<Vec<VipEvent>> {
    let mut vips = Vec::new();
    let mut needs_dump = first.is_none();

    // The queue is emptied even if a dump is needed, because the dump covers those events too.
    let mut next = first.or_else(|| events.try_next());
    while let Some(event) = next {
        if matches!(event, Event::Lost) {
            debug!("lost netlink link events; listing all interfaces again");
        }
        match VipEvent::read(&event) {
            Some(vip) if vips.len() < MAX_VIP_EVENTS => vips.push(vip),
            _ => needs_dump = true,
        }
        next = events.try_next();
    }

    if needs_dump { None } else { Some(vips) }
}

/// An agent has added or removed a VIP.
struct VipEvent {
    interface: u32,
    address: IpNet,
    is_added: bool,
}

impl VipEvent {
    /// Parses a netlink event that adds or removes a VIP; `None` for any other event. Agents assign each VIP as a
    /// deprecated /32 or /128 address with a metric (see `drivers/addresses/entry.rs`), which identifies it.
    fn read(event: &Event) -> Option<Self> {
        let (message, is_added) = match event {
            Event::Message(RouteNetlinkMessage::NewAddress(message)) => (message, true),
            Event::Message(RouteNetlinkMessage::DelAddress(message)) => (message, false),
            _ => return None,
        };

        let address = IpNet::from(local_address(message)?);
        let has_metric = message
            .attributes
            .iter()
            .any(|attribute| matches!(attribute, AddressAttribute::RoutePriority(_)));
        let is_vip = message.header.prefix_len == address.prefix_len()
            && message.header.flags.contains(AddressHeaderFlags::Deprecated)
            && has_metric;
        is_vip.then_some(Self { interface: message.header.index, address, is_added })
    }

    /// Adds the VIP to its interface in `links`, or removes it. Returns whether that has changed anything.
    fn apply(&self, links: &mut Links) -> bool {
        let Some(link) = links.values_mut().find(|link| link.index == self.interface) else {
            return false;
        };

        match link.addresses.iter().rposition(|address| *address == self.address) {
            None if self.is_added => {
                link.addresses.push(self.address);
                true
            }
            Some(position) if !self.is_added => {
                link.addresses.remove(position);
                true
            }
            _ => false,
        }
    }
}

/// Joins the netlink dumps of the links and of their addresses into a map of interfaces by name.
pub(crate) fn assemble(
    links: Vec<RouteNetlinkMessage>,
    addresses: Vec<RouteNetlinkMessage>,
) -> Links {
    let mut addresses_by_link: BTreeMap<u32, Vec<IpNet>> = BTreeMap::new();
    for message in addresses {
        if let RouteNetlinkMessage::NewAddress(message) = message
            && let Some(address) = local_address(&message)
            && let Ok(network) = IpNet::new(address, message.header.prefix_len)
        {
            addresses_by_link.entry(message.header.index).or_default().push(network);
        }
    }

    let mut by_name = Links::new();
    for message in links {
        let RouteNetlinkMessage::NewLink(message) = message else { continue };
        let addresses = addresses_by_link.remove(&message.header.index).unwrap_or_default();
        if let Some((name, link)) = read_link(&message, addresses) {
            by_name.insert(name, link);
        }
    }
    by_name
}

/// Parses a netlink link message into the interface's name and state; `None` if it has no name. An attribute that is
/// added here must also be listed in `linux/netlink_message.rs`.
fn read_link(message: &LinkMessage, addresses: Vec<IpNet>) -> Option<(String, Link)> {
    let flags = message.header.flags;
    let mut link = Link {
        index: message.header.index,
        mac: Mac::default(),
        kind: String::new(),
        mtu: 0,
        up: flags.contains(LinkFlags::Up),
        carrier: flags.contains(LinkFlags::LowerUp),
        addresses,
        other_names: Vec::new(),
        parent: None,
        controller: None,
        driver: String::new(),
        group: 0,
        vlan: None,
        lacks_ethernet: WITHOUT_ETHERNET.contains(&message.header.link_layer_type),
    };

    let mut name = None;
    // A parent's index means nothing here if the parent is in another network namespace.
    let is_in_other_netns = message
        .attributes
        .iter()
        .any(|attribute| matches!(attribute, LinkAttribute::LinkNetNsId(_)));

    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::Link(parent) if !is_in_other_netns => link.parent = Some(*parent),
            LinkAttribute::IfName(primary_name) => name = Some(primary_name.clone()),
            LinkAttribute::Controller(index) => link.controller = Some(*index),
            LinkAttribute::Group(group) => link.group = *group,
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::PropList(properties) => {
                link.other_names.extend(properties.iter().filter_map(alternative_name));
            }
            LinkAttribute::LinkInfo(infos) => read_link_info(infos, &mut link),
            // Non-Ethernet addresses have other lengths and are ignored.
            LinkAttribute::Address(bytes) => {
                link.mac = bytes.as_slice().try_into().map(Mac).unwrap_or_default();
            }
            _ => {}
        }
    }
    Some((name?, link))
}

fn alternative_name(property: &Prop) -> Option<String> {
    match property {
        Prop::AltIfName(name) => Some(name.clone()),
        _ => None,
    }
}

/// Copies the kind of a virtual interface, and its VLAN id if it has one, into `link`.
fn read_link_info(infos: &[LinkInfo], link: &mut Link) {
    for info in infos {
        match info {
            LinkInfo::Kind(kind) => link.kind = kind.to_string(),
            LinkInfo::Data(InfoData::Vlan(data)) => {
                link.vlan = data.iter().find_map(|attribute| match attribute {
                    InfoVlan::Id(id) => Some(*id),
                    _ => None,
                });
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
