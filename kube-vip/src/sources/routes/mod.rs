//! Follows this host's routing tables.

pub(crate) mod next_hops;
pub(crate) mod unrouted;

use std::net::IpAddr;
use std::time::Duration;

use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkDeserializable as _, NetlinkHeader};
use rtnetlink::packet_route::route::{RouteAddress, RouteMessage};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::debug;

use crate::linux::cpu_time::timed;
use crate::linux::netlink::{Events, NetlinkError, dump_now};

/// IPv4 routes vanish with their link or address, without an event of their own.
const GROUPS: [MulticastGroup; 4] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
];

/// Any event causes a dump, so losing some does no harm.
const EVENT_BUFFER: usize = 4096;

const MIN_PAUSE: Duration = Duration::from_millis(500);
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after a reading is at least this multiple of its CPU time.
const PAUSE_FACTOR: u32 = 50;

/// The limit for the routes of an IP version, and for the gaps between them. Beyond it, the host is a router.
const MAX_ROUTES: usize = 8192;

/// Returns a channel with the results of `read`, which may block. Calls it once before it returns, and then whenever
/// the routes may have changed, until all receivers are dropped.
pub(crate) async fn follow<T>(read: fn() -> T) -> Result<watch::Receiver<T>, NetlinkError>
where
    T: Default + PartialEq + Send + Sync + 'static,
{
    let mut events = Events::open(&GROUPS, EVENT_BUFFER)?;
    let (sender, receiver) = watch::channel(T::default());
    let mut pause = publish(&sender, read).await;

    tokio::spawn(async move {
        while !sender.is_closed() {
            sleep(pause).await;
            let _ = timeout(RESYNC_INTERVAL, events.next()).await;
            // Discard the queued events, because one reading of the routes covers them all.
            while events.try_next().is_some() {}

            pause = publish(&sender, read).await;
        }
    });
    Ok(receiver)
}

/// Returns the pause before the next reading, which grows with the CPU time of this one.
async fn publish<T>(sender: &watch::Sender<T>, read: fn() -> T) -> Duration
where
    T: Default + PartialEq + Send + 'static,
{
    let (result, cost) = spawn_blocking(move || timed(read)).await.unwrap_or_default();
    if *sender.borrow() != result {
        sender.send_replace(result);
    }
    MIN_PAUSE.max(cost * PAUSE_FACTOR)
}

/// Lists the routes of all tables, up to [`MAX_ROUTES`] results. `select` gets `None` for one that cannot be parsed.
fn list<T>(family: AddressFamily, select: impl Fn(Option<RouteMessage>) -> Option<T>) -> Vec<T> {
    let mut query = RouteMessage::default();
    query.header.address_family = family;
    let mut header = NetlinkHeader::default();
    header.message_type = libc::RTM_NEWROUTE;

    let parse = |payload: &[u8]| match RouteNetlinkMessage::deserialize(&header, payload) {
        Ok(RouteNetlinkMessage::NewRoute(route)) => select(Some(route)),
        _ => select(None),
    };
    dump_now(RouteNetlinkMessage::GetRoute(query), MAX_ROUTES, parse)
        .inspect_err(|error| debug!(%error, "failed to list the routes"))
        .unwrap_or_default()
}

fn ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match *address {
        RouteAddress::Inet(address) => Some(address.into()),
        RouteAddress::Inet6(address) => Some(address.into()),
        _ => None,
    }
}
