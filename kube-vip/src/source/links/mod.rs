//! This host's interfaces and their addresses.
//!
//! Events only say *that* something changed; what is then true is always read from the kernel as a
//! whole. So a lost event, one nobody understood and an ordinary one are all repaired by the same
//! few lines, and the order of addresses is the kernel's own.
//!
//! The exception is an agent's own addresses. A host may have thousands, which take the kernel tens of milliseconds to
//! list, so an event for one of them is believed.

use std::collections::BTreeMap;
use std::time::Duration;

use ipnet::IpNet;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{
    InfoData, InfoVlan, LinkAttribute, LinkExtentMask, LinkFlags, LinkInfo, LinkLayerType,
    LinkMessage, Prop,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, warn};

use super::throttle;
use crate::host::netlink::{EVENT_BUFFER, Event, Events, NetlinkError, Requests, local_address};
use crate::view::{Link, Mac};

const GROUPS: [MulticastGroup; 3] =
    [MulticastGroup::Link, MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];

/// Devices whose packets begin with the IP header (`include/linux/if_arp.h`, `dev_is_mac_header_xmit`).
const WITHOUT_ETHERNET: [LinkLayerType; 4] =
    [LinkLayerType::None, LinkLayerType::Tunnel, LinkLayerType::Tunnel6, LinkLayerType::Rawip];

/// A look for its own sake.
const AT_LEAST_EVERY: Duration = Duration::from_secs(60);
/// After a look that failed, and between tries to listen again.
const RETRY: Duration = Duration::from_secs(1);

/// After more events than this in a row it is sooner to list everything.
const FEW: usize = 32;

/// Interfaces by name.
pub type Links = BTreeMap<String, Link>;

/// What the kernel lists now.
pub async fn snapshot() -> Result<Links, NetlinkError> {
    let requests = Requests::open()?;
    let mut query = LinkMessage::default();
    // Statistics are most of what the kernel says of a link, and nothing here needs them.
    query.attributes.push(LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]));
    let links = requests.dump("list the interfaces", RouteNetlinkMessage::GetLink(query)).await?;
    let query = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    let addresses = requests.dump("list the addresses", query).await?;
    let mut links = assemble(links, addresses);
    for (name, link) in links.iter_mut().filter(|(_, link)| link.kind.is_empty()) {
        link.driver = driver(name).unwrap_or_default();
    }
    Ok(links)
}

fn driver(interface: &str) -> Option<String> {
    let path = std::fs::read_link(format!("/sys/class/net/{interface}/device/driver")).ok()?;
    Some(path.file_name()?.to_str()?.to_owned())
}

/// Follows the interfaces until every receiver is gone. Fails only if the first look does.
pub async fn follow() -> Result<watch::Receiver<Links>, NetlinkError> {
    follow_with(EVENT_BUFFER).await
}

async fn follow_with(buffer: usize) -> Result<watch::Receiver<Links>, NetlinkError> {
    // Listening first: what changes during the first look is seen as an event.
    let events = Events::open(&GROUPS, buffer)?;
    let (sender, receiver) = watch::channel(snapshot().await?);
    tokio::spawn(run(events, buffer, sender));
    Ok(receiver)
}

async fn run(mut events: Events, buffer: usize, links: watch::Sender<Links>) {
    let mut look_at = Instant::now() + AT_LEAST_EVERY;
    loop {
        let (alive, first) = tokio::select! {
            biased;
            () = links.closed() => return,
            () = sleep_until(look_at) => (true, None),
            event = events.next() => (event.is_some(), event),
        };
        if !alive {
            warn!("the kernel's events of interfaces have ended, listening again");
            sleep(RETRY).await;
            match Events::open(&GROUPS, buffer) {
                Ok(opened) => events = opened,
                Err(error) => warn!(%error, "cannot listen to events of interfaces"),
            }
        }
        let (mut vips, mut only_vips) = (Vec::new(), first.is_some());
        for event in first.into_iter().chain(std::iter::from_fn(|| events.waiting())) {
            if matches!(event, Event::Lost) {
                debug!("events of interfaces were lost, all are read again");
            }
            match VipEvent::read(&event).filter(|_| vips.len() < FEW) {
                Some(vip) => vips.push(vip),
                None => only_vips = false,
            }
        }
        if only_vips {
            links
                .send_if_modified(|links| vips.iter().fold(false, |any, it| it.apply(links) | any));
            sleep(throttle::after(Duration::ZERO, 0)).await;
            continue;
        }
        let started = Instant::now();
        look_at = started + AT_LEAST_EVERY;
        match snapshot().await {
            Ok(now) => {
                let entries = now.values().map(|link| 1 + link.addresses.len()).sum();
                links.send_if_modified(|known| {
                    let changed = *known != now;
                    *known = now;
                    changed
                });
                sleep(throttle::after(started.elapsed(), entries)).await;
            }
            Err(error) => {
                warn!(%error, "cannot look at the interfaces");
                sleep(RETRY).await;
                look_at = Instant::now();
            }
        }
    }
}

/// An agent has added or removed a VIP.
struct VipEvent {
    interface: u32,
    address: IpNet,
    is_there: bool,
}

impl VipEvent {
    /// Agents' addresses are single ones with a metric, and deprecated (`address/entry.rs`).
    fn read(event: &Event) -> Option<Self> {
        let (message, is_there) = match event {
            Event::Message(RouteNetlinkMessage::NewAddress(message)) => (message, true),
            Event::Message(RouteNetlinkMessage::DelAddress(message)) => (message, false),
            _ => return None,
        };
        let address = IpNet::from(local_address(message)?);
        let has_metric = |it: &AddressAttribute| matches!(it, AddressAttribute::RoutePriority(_));
        let is_vip = message.header.prefix_len == address.prefix_len()
            && message.header.flags.contains(AddressHeaderFlags::Deprecated)
            && message.attributes.iter().any(has_metric);
        is_vip.then_some(Self { interface: message.header.index, address, is_there })
    }

    /// Says whether it is news.
    fn apply(&self, links: &mut Links) -> bool {
        let Some(link) = links.values_mut().find(|it| it.index == self.interface) else {
            return false;
        };
        match link.addresses.iter().rposition(|it| *it == self.address) {
            None if self.is_there => link.addresses.push(self.address),
            Some(place) if !self.is_there => drop(link.addresses.remove(place)),
            _ => return false,
        }
        true
    }
}

pub(crate) fn assemble(
    links: Vec<RouteNetlinkMessage>,
    addresses: Vec<RouteNetlinkMessage>,
) -> Links {
    let mut by_index: BTreeMap<u32, Vec<IpNet>> = BTreeMap::new();
    for message in addresses {
        if let RouteNetlinkMessage::NewAddress(message) = message
            && let Some(address) = local_address(&message)
            && let Ok(network) = IpNet::new(address, message.header.prefix_len)
        {
            by_index.entry(message.header.index).or_default().push(network);
        }
    }
    links
        .into_iter()
        .filter_map(|message| {
            let RouteNetlinkMessage::NewLink(message) = message else { return None };
            let addresses = by_index.remove(&message.header.index).unwrap_or_default();
            read_link(&message, addresses)
        })
        .collect()
}

/// A new attribute must also be listed in `host/netlink_message.rs`.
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
    let is_abroad = message.attributes.iter().any(|it| matches!(it, LinkAttribute::LinkNetNsId(_)));
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::Link(parent) if !is_abroad => link.parent = Some(*parent),
            LinkAttribute::IfName(found) => name = Some(found.clone()),
            LinkAttribute::Controller(index) => link.controller = Some(*index),
            LinkAttribute::Group(group) => link.group = *group,
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::PropList(found) => {
                link.other_names.extend(found.iter().filter_map(|it| match it {
                    Prop::AltIfName(name) => Some(name.clone()),
                    _ => None,
                }));
            }
            LinkAttribute::LinkInfo(infos) => {
                for info in infos {
                    match info {
                        LinkInfo::Kind(kind) => link.kind = kind.to_string(),
                        LinkInfo::Data(InfoData::Vlan(data)) => {
                            link.vlan = data.iter().find_map(|it| {
                                if let InfoVlan::Id(id) = it { Some(*id) } else { None }
                            });
                        }
                        _ => {}
                    }
                }
            }
            // Others than Ethernet's have other lengths, and are of no use to the data plane.
            LinkAttribute::Address(bytes) => {
                link.mac = bytes.as_slice().try_into().map(Mac).unwrap_or_default();
            }
            _ => {}
        }
    }
    Some((name?, link))
}

#[cfg(test)]
mod tests;
