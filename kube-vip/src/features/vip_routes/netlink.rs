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

/// Returns whether a route was removed. One that fails does not stop the others.
pub(super) async fn reconcile(instance: &str, wanted: &[Route]) -> Result<bool> {
    let file = StateFile::new(&run_dir(), instance, "routes", "");
    let known: Vec<Record> = recorded(&file)?;
    let (wanted, requests) = (Vec::from_iter(wanted.iter().map(Record::of)), Requests::open()?);
    let mut has_removed = false;
    for old in known.iter().rev().filter(|it| !wanted.contains(it)) {
        let action = format!("remove the route to {}/{}", old.network, old.prefix);
        match requests.change(&action, RouteNetlinkMessage::DelRoute(old.message()), 0).await {
            Err(error) if !matches!(error.errno(), Some(libc::ESRCH | libc::ENODEV)) => {
                return Err(error.into());
            }
            result => has_removed |= result.is_ok(),
        }
    }
    if known != wanted {
        let written =
            if wanted.is_empty() { std::fs::remove_file(file.path()) } else { file.write(&wanted) };
        written.with_context(|| format!("failed to write {}", file.path().display()))?;
    }
    let mut result = Ok(has_removed);
    for new in &wanted {
        let action = format!("add the route to {}/{}", new.network, new.prefix);
        // Without `NLM_F_REPLACE`, an existing IPv4 route stays behind this one (`fib_table_insert`).
        if let Err(error) = requests
            .change(&action, RouteNetlinkMessage::NewRoute(new.message()), NLM_F_CREATE)
            .await
            && error.errno() != Some(libc::EEXIST)
        {
            result = result.and(Err(error.into()));
        }
    }
    result
}

fn recorded(file: &StateFile) -> Result<Vec<Record>> {
    let path = file.path().display();
    match file.read() {
        Ok((records, _)) => return Ok(records),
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

    fn message(&self) -> RouteMessage {
        let mut message = RouteMessage::default();
        let header = &mut message.header;
        header.address_family =
            if self.network.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        (header.destination_prefix_length, header.protocol, header.kind) =
            (self.prefix, PROTOCOL.into(), RouteType::Unicast);
        header.scope = if self.gateway.is_some() { RouteScope::Universe } else { RouteScope::Link };
        message.attributes = vec![
            RouteAttribute::Destination(self.network.into()),
            RouteAttribute::Table(self.table),
            RouteAttribute::Priority(self.metric),
        ];
        message.attributes.extend(self.gateway.map(|it| RouteAttribute::Gateway(it.into())));
        message.attributes.extend(self.source.map(|it| RouteAttribute::PrefSource(it.into())));
        message.attributes.extend(self.interface.map(RouteAttribute::Oif));
        message
    }
}
