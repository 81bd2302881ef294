//! Adds and removes the routes. Each is recorded first, so that a later agent or `cleanup` removes exactly these.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use rtnetlink::packet_core::NLM_F_CREATE;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteScope, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use serde::{Deserialize, Serialize};

use crate::linux::netlink::Requests;
use crate::linux::{StateFile, StateFileError, run_dir};
use crate::plan::features::vip_routes::Route;

/// `rtm_protocol`, the number that our addresses have too. A deletion spares another program's equal route.
const PROTOCOL: u8 = 250;

#[derive(Clone, PartialEq, Deserialize, Serialize)]
struct Record {
    network: IpAddr,
    prefix: u8,
    gateway: Option<IpAddr>,
    interface: Option<u32>,
    source: Option<IpAddr>,
    metric: u32,
    table: u32,
}

/// Removes the routes that the state file records but that are not `wanted`, then records and adds the wanted ones.
/// Returns whether a route was removed.
///
/// If a route cannot be added, the others are still tried, and the first error is returned.
pub(super) async fn reconcile(instance: &str, wanted: &[Route]) -> Result<bool> {
    let file = StateFile::new(&run_dir(), instance, "routes", "");
    let recorded: Vec<Record> = read_recorded_routes(&file)?;
    let wanted: Vec<Record> = wanted.iter().map(Record::of).collect();
    let requests = Requests::open()?;

    let mut has_removed = false;
    for old in recorded.iter().rev().filter(|record| !wanted.contains(record)) {
        has_removed |= remove(&requests, old).await?;
    }

    if recorded != wanted {
        let result =
            if wanted.is_empty() { std::fs::remove_file(file.path()) } else { file.write(&wanted) };
        result.with_context(|| format!("failed to write {}", file.path().display()))?;
    }

    let mut first_error = None;
    for new in &wanted {
        if let Err(error) = add(&requests, new).await {
            first_error.get_or_insert(error);
        }
    }
    match first_error {
        Some(error) => Err(error),
        None => Ok(has_removed),
    }
}

/// Deletes a route from the kernel, and returns whether it existed.
async fn remove(requests: &Requests, route: &Record) -> Result<bool> {
    let action = format!("remove the route to {}/{}", route.network, route.prefix);
    match requests.change(&action, RouteNetlinkMessage::DelRoute(route.message()), 0).await {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.errno(), Some(libc::ESRCH | libc::ENODEV)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Adds a route to the kernel. It is no error if the same route exists already.
async fn add(requests: &Requests, route: &Record) -> Result<()> {
    let action = format!("add the route to {}/{}", route.network, route.prefix);
    let message = RouteNetlinkMessage::NewRoute(route.message());

    // Without `NLM_F_REPLACE`, another IPv4 route to the same destination is kept, and this one takes precedence (Linux
    // `fib_table_insert`).
    match requests.change(&action, message, NLM_F_CREATE).await {
        Err(error) if error.errno() != Some(libc::EEXIST) => Err(error.into()),
        _ => Ok(()),
    }
}

/// The routes that the state file lists. A file from another boot lists none, and a corrupt one is deleted.
fn read_recorded_routes(file: &StateFile) -> Result<Vec<Record>> {
    let path = file.path().display();
    match file.read() {
        Ok((records, _age)) => return Ok(records),
        Err(StateFileError::Missing | StateFileError::OtherBoot) => {}
        Err(StateFileError::Io(error)) => {
            return Err(error).context(format!("failed to read {path}"));
        }
        Err(error) => {
            tracing::warn!(
                "discarding {path}: {error}; look for outdated routes with `ip route show table all proto {PROTOCOL}`"
            );
            std::fs::remove_file(file.path())
                .with_context(|| format!("failed to remove {path}"))?;
        }
    }
    Ok(Vec::new())
}

impl Record {
    fn of(&Route { destination, gateway, interface, source, metric, table }: &Route) -> Self {
        Self {
            network: destination.addr(),
            prefix: destination.prefix_len(),
            gateway,
            interface,
            source,
            metric,
            table,
        }
    }

    /// The netlink message that describes this route, for adding or deleting it.
    fn message(&self) -> RouteMessage {
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        header.address_family =
            if self.network.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        header.destination_prefix_length = self.prefix;
        header.protocol = PROTOCOL.into();
        header.kind = RouteType::Unicast;
        header.scope = if self.gateway.is_some() { RouteScope::Universe } else { RouteScope::Link };

        message.attributes = vec![
            RouteAttribute::Destination(self.network.into()),
            RouteAttribute::Table(self.table),
            RouteAttribute::Priority(self.metric),
        ];
        if let Some(gateway) = self.gateway {
            message.attributes.push(RouteAttribute::Gateway(gateway.into()));
        }
        if let Some(source) = self.source {
            message.attributes.push(RouteAttribute::PrefSource(source.into()));
        }
        if let Some(interface) = self.interface {
            message.attributes.push(RouteAttribute::Oif(interface));
        }
        message
    }
}
