//! The status of DHCP clients and UPnP mappings.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::agent::state::State;
use crate::config::DhcpClient;
use crate::features::{dhcp, upnp};
use crate::linux::boot_time;
use crate::status::{DhcpStatus, UpnpStatus};
use crate::view::Mac;

pub(super) fn dhcp(state: &State) -> Vec<DhcpStatus> {
    let (config, now) = (&state.config, Duration::from_nanos(boot_time()));
    let status = |(key, client): (&String, &Arc<DhcpClient>)| {
        let dhcp::Report { state, lease, error } = state.cluster.as_ref()?.dhcp.report(key)?;
        let interface = client.macvlan.as_ref().map(|it| &it.name).or(client.interface.as_ref());
        Some(DhcpStatus {
            services: client.services.iter().map(|(name, _)| name.to_string()).collect(),
            ip_version: if client.identity.ipv6 { 6 } else { 4 },
            mac: Mac(client.identity.mac).to_string(),
            hostname: Some(client.identity.hostname.clone()).filter(|it| !it.is_empty()),
            interface: interface.unwrap_or(&config.interface).clone(),
            state: state.to_owned(),
            address: lease.as_ref().map(|it| it.address).or(client.address),
            expires_seconds: lease.as_ref().map(|it| it.expires_at.saturating_sub(now).as_secs()),
            server: lease.and_then(|it| it.server).map(|it| it.to_string()),
            error,
        })
    };
    let mut all: Vec<_> = config.network.dhcp.iter().filter_map(status).collect();
    all.sort_by(|one, other| one.services.cmp(&other.services));
    all
}

pub(super) fn upnp(state: &State) -> Vec<UpnpStatus> {
    let mut all = Vec::new();
    for (address, report) in state.cluster.iter().flat_map(|it| it.upnp.reports()) {
        for (port, (service, state)) in report.ports {
            let (state, expires_seconds, error) = match state {
                upnp::State::Mapped(until) => {
                    ("mapped", Some((until - Instant::now()).as_secs()), None)
                }
                upnp::State::Unsupported => ("unsupported", None, None),
                upnp::State::Failed(error) => ("failed", None, Some(error)),
            };
            all.push(UpnpStatus {
                service: service.to_string(),
                address,
                port: port.number,
                protocol: port.protocol.to_lowercase(),
                state: state.to_owned(),
                gateway: report.gateway,
                external_address: report.external,
                expires_seconds,
                error,
            });
        }
    }
    all
}
