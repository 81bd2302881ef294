//! Computes the rates that `kube-vip top` shows.

pub(crate) mod screen;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use serde::Serialize;

use crate::status::host::{ServerReport, ServerState};
use crate::status::{
    BackendState, BackendStatus, Condition, DataPlaneKind, HandshakeStatus, Status,
};
use crate::text::words::printable;

/// The headings of the tables of VIPs, Services and backends.
pub(crate) const COLUMNS: [[&str; 5]; 3] = [
    ["VIP", "OWNER", "PACKETS/S", "BITS/S", ""],
    ["SERVICE", "READY", "PACKETS/S", "BITS/S", "REQUESTS/S"],
    ["BACKEND", "HOST", "PACKETS/S", "BITS/S", "HANDSHAKES/S"],
];

#[derive(Default)]
struct Counters {
    detail: String,
    packets: u64,
    bytes: u64,
    handshakes: Option<HandshakeStatus>,
    server: Option<Server>,
    /// A proxy's totals, by outcome.
    requests: Vec<(&'static str, u64)>,
}

/// What a plain host knows of a backend.
#[derive(Clone, Copy, Serialize)]
struct Server {
    state: ServerState,
    connections: Option<u64>,
}

/// The counters at one moment.
pub(crate) struct Sample {
    time: Instant,
    tables: [BTreeMap<String, Counters>; 3],
    /// The most severe problem.
    pub(crate) problem: Option<String>,
}

#[derive(Default, Serialize)]
pub(crate) struct Rate {
    name: String,
    /// The table's second column.
    detail: String,
    packets_per_second: u64,
    bits_per_second: u64,
    /// By outcome, for the backends that this host delivers to. Rounded up, so that a rare failure shows.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    handshakes_per_second: BTreeMap<&'static str, u64>,
    /// Those of a proxy; in TCP mode, its connections.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    requests_per_second: BTreeMap<&'static str, u64>,
    #[serde(flatten)]
    server: Option<Server>,
}

impl Sample {
    pub(crate) fn new(status: &Status, conditions: &[Condition], time: Instant) -> Self {
        let mut tables: [BTreeMap<String, Counters>; 3] = Default::default();
        let [vips, services, backends] = &mut tables;
        for vip in &status.vips {
            vips.entry(vip.address.to_string()).or_default().detail =
                vip.owner.clone().unwrap_or_else(|| "-".to_owned());
        }
        for frontend in &status.frontends {
            let (packets, bytes, protocol) = (frontend.packets, frontend.bytes, &frontend.protocol);
            let vip = vips.entry(frontend.address.to_string()).or_default();
            (vip.packets, vip.bytes) = (vip.packets + packets, vip.bytes + bytes);
            // A delegated port lists the service proxy too, under its own address.
            let is_proxy = |it: &BackendStatus| {
                !status.services.is_empty()
                    && (it.address, it.port) == (frontend.address, frontend.port)
            };
            let servers = frontend.backends.iter().filter(|it| !is_proxy(it));
            let ready = servers.clone().filter(|it| it.state == BackendState::Ready).count();
            let name = format!(
                "{} {}/{protocol}",
                frontend.name,
                SocketAddr::new(frontend.address, frontend.port)
            );
            services.insert(
                name,
                Counters {
                    detail: format!("{ready}/{}", servers.count()),
                    packets,
                    bytes,
                    ..Counters::default()
                },
            );
            // Frontends that share a backend report the same counters.
            for it in &frontend.backends {
                let state = if it.state == BackendState::Ready { "" } else { " (not ready)" };
                let detail = format!("{}{state}", it.node.as_deref().unwrap_or("-"));
                backends.insert(
                    format!("{}/{protocol}", SocketAddr::new(it.address, it.port)),
                    Counters {
                        detail,
                        packets: it.packets,
                        bytes: it.bytes,
                        handshakes: it.connections.handshakes,
                        ..Counters::default()
                    },
                );
            }
        }
        for proxy in status.proxies.iter().filter(|proxy| proxy.listening) {
            let name = format!("{} {}/tcp", proxy.name, SocketAddr::new(proxy.address, proxy.port));
            let ready =
                proxy.backends.iter().filter(|backend| backend.state == BackendState::Ready);

            let row = services.entry(name).or_default();
            row.detail = format!("{}/{}", ready.count(), proxy.backends.len());
            row.requests = vec![("received", proxy.requests), ("failed", proxy.failed)];
        }

        let problem = match &status.data_plane {
            Some(plane) if plane.kind != DataPlaneKind::Programs => {
                Some("packets are counted only with eBPF".to_owned())
            }
            _ => conditions.split_first().map(|(first, others)| {
                let more = if others.is_empty() {
                    String::new()
                } else {
                    format!(" (and {} more)", others.len())
                };
                format!("{}{more}", printable(&first.message))
            }),
        };
        Self { time, tables, problem }
    }

    /// A server in several load balancers has the sum of their connections.
    pub(crate) fn add_servers(&mut self, report: &ServerReport) {
        let [_, _, backends] = &mut self.tables;
        for status in &report.servers {
            let row =
                backends.entry(format!("{}/{}", status.address, status.protocol)).or_default();
            let server =
                row.server.get_or_insert(Server { state: status.state, connections: Some(0) });

            server.connections =
                server.connections.zip(status.connections).map(|(sum, open)| sum + open);
            if status.state != ServerState::Up {
                server.state = status.state;
            }
        }
    }

    /// The rates since `earlier`, highest first. New and restarted counters give 0.
    pub(crate) fn rates(&self, earlier: &Self) -> [Vec<Rate>; 3] {
        let millis = (self.time.duration_since(earlier.time).as_millis() as u64).max(1);
        std::array::from_fn(|index| {
            let rate = |(name, now): (&String, &Counters)| {
                let old = earlier.tables[index].get(name).unwrap_or(now);
                let outcomes = now.handshakes.into_iter().flat_map(HandshakeStatus::outcomes);
                let outcomes = outcomes.zip(old.handshakes.unwrap_or_default().outcomes());
                let per_second = |count: u64| (count * 1000).div_ceil(millis);
                let requests =
                    now.requests.iter().zip(&old.requests).map(|((name, now), (_, old))| {
                        (*name, per_second(now.saturating_sub(*old)))
                    });
                Rate {
                    requests_per_second: requests.collect(),
                    handshakes_per_second: outcomes
                        .map(|((name, now), (_, old))| (name, per_second(now.saturating_sub(old))))
                        .collect(),
                    server: now.server,
                    name: printable(name).into_owned(),
                    detail: printable(&now.detail).into_owned(),
                    packets_per_second: now.packets.saturating_sub(old.packets) * 1000 / millis,
                    bits_per_second: now.bytes.saturating_sub(old.bytes) * 8000 / millis,
                }
            };
            let mut rates: Vec<_> = self.tables[index].iter().map(rate).collect();
            rates.sort_by_key(|it| std::cmp::Reverse(it.packets_per_second));
            rates
        })
    }
}

impl Rate {
    pub(crate) fn cells(&self) -> [String; 5] {
        let all_outcomes = self.handshakes_per_second.iter().chain(&self.requests_per_second);
        let mut outcomes: Vec<_> = all_outcomes.filter(|(_, rate)| **rate > 0).collect();
        outcomes.sort_by_key(|(_, rate)| std::cmp::Reverse(**rate));
        let outcomes: Vec<_> =
            outcomes.iter().map(|(name, rate)| format!("{} {name}", scaled(**rate))).collect();

        let mut detail = self.detail.clone();
        if let Some(Server { state, connections }) = self.server {
            let open = connections.map(|count| format!(", {count} open")).unwrap_or_default();
            detail = format!("{detail} {}{open}", state.name()).trim_start().to_owned();
        }

        [
            self.name.clone(),
            detail,
            scaled(self.packets_per_second),
            scaled(self.bits_per_second),
            outcomes.join(", "),
        ]
    }
}

fn scaled(number: u64) -> String {
    let unit =
        [(1e9, 'G'), (1e6, 'M'), (1e3, 'k')].into_iter().find(|(size, _)| number as f64 >= *size);
    unit.map_or_else(
        || number.to_string(),
        |(size, prefix)| format!("{:.1}{prefix}", number as f64 / size),
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::status::FrontendStatus;

    #[test]
    fn a_vip_sums_its_ports_and_a_restart_causes_no_spike() {
        let start = Instant::now();
        let sample = |packets, seconds| {
            let frontend = |port| FrontendStatus {
                name: "web".into(),
                address: [10, 0, 0, 1].into(),
                port,
                protocol: "tcp".into(),
                packets,
                bytes: 100 * packets,
                backends: Vec::new(),
            };
            Sample::new(
                &Status { frontends: vec![frontend(80), frontend(443)], ..Status::default() },
                &[],
                start + Duration::from_secs(seconds),
            )
        };
        assert_eq!(
            sample(2500, 2).rates(&sample(1000, 0))[0][0].cells(),
            ["10.0.0.1", "", "1.5k", "1.2M", ""]
        );
        assert_eq!(
            sample(5, 2).rates(&sample(1000, 0))[1][0].cells(),
            ["web 10.0.0.1:443/tcp", "0/0", "0", "0", ""]
        );
    }
}
