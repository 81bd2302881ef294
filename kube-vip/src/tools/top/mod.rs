//! Computes the rates that `kube-vip top` shows.

pub(crate) mod screen;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use serde::Serialize;

use crate::status::host::{ServerReport, ServerState};
use crate::status::{
    BackendState, BackendStatus, Condition, DataPlaneKind, FrontendStatus, HandshakeStatus,
    ProxyStatus, Status,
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
    /// Takes a sample of the counters in an agent's status, as the rows of three tables: VIPs, Services and backends.
    /// `conditions` are the agent's problems, of which the first is shown.
    pub(crate) fn new(status: &Status, conditions: &[Condition], time: Instant) -> Self {
        let mut tables: [BTreeMap<String, Counters>; 3] = Default::default();
        let [vips, services, backends] = &mut tables;

        for vip in &status.vips {
            let row = vips.entry(vip.address.to_string()).or_default();
            row.detail = vip.owner.clone().unwrap_or_else(|| "-".to_owned());
        }

        for frontend in &status.frontends {
            let vip = vips.entry(frontend.address.to_string()).or_default();
            vip.packets += frontend.packets;
            vip.bytes += frontend.bytes;

            let protocol = &frontend.protocol;
            let address = SocketAddr::new(frontend.address, frontend.port);
            let name = format!("{} {address}/{protocol}", frontend.name);
            services.insert(name, Counters::of_frontend(frontend, status));

            // Frontends that share a backend report the same counters.
            for backend in &frontend.backends {
                let address = SocketAddr::new(backend.address, backend.port);
                backends.insert(format!("{address}/{protocol}"), Counters::of_backend(backend));
            }
        }

        for proxy in status.proxies.iter().filter(|proxy| proxy.listening) {
            let name = format!("{} {}/tcp", proxy.name, SocketAddr::new(proxy.address, proxy.port));
            services.entry(name).or_default().set_proxy(proxy);
        }

        Self { time, tables, problem: worst_problem(status, conditions) }
    }

    /// Adds each server's state and open connections to the table of backends. A server in several load balancers gets
    /// the sum of their connections, and a state other than `Up` takes precedence.
    pub(crate) fn add_servers(&mut self, report: &ServerReport) {
        let [_, _, backends] = &mut self.tables;
        for status in &report.servers {
            let row =
                backends.entry(format!("{}/{}", status.address, status.protocol)).or_default();
            let server =
                row.server.get_or_insert(Server { state: status.state, connections: Some(0) });

            server.connections = match (server.connections, status.connections) {
                (Some(sum), Some(open)) => Some(sum + open),
                // One unknown count makes the sum unknown.
                _ => None,
            };
            if status.state != ServerState::Up {
                server.state = status.state;
            }
        }
    }

    /// Computes the rates since the `earlier` sample for the tables of VIPs, Services and backends, each sorted with
    /// the busiest row first. New and restarted counters give 0.
    pub(crate) fn rates(&self, earlier: &Self) -> [Vec<Rate>; 3] {
        let millis = (self.time.duration_since(earlier.time).as_millis() as u64).max(1);
        std::array::from_fn(|table| {
            table_rates(&earlier.tables[table], &self.tables[table], millis)
        })
    }
}

/// The rates of one table's rows, which were read `millis` apart, with the busiest first.
fn table_rates(
    old_rows: &BTreeMap<String, Counters>,
    new_rows: &BTreeMap<String, Counters>,
    millis: u64,
) -> Vec<Rate> {
    let mut rates = Vec::new();
    for (name, new) in new_rows {
        // A row that has just appeared is compared with itself, which gives rates of 0.
        let old = old_rows.get(name).unwrap_or(new);
        rates.push(Rate::between(name, old, new, millis));
    }

    rates.sort_by_key(|rate| std::cmp::Reverse(rate.packets_per_second));
    rates
}

/// The problem to show above the tables: that packets are not counted, or else the first of `conditions` and how many
/// more there are.
fn worst_problem(status: &Status, conditions: &[Condition]) -> Option<String> {
    if status.data_plane.as_ref().is_some_and(|plane| plane.kind != DataPlaneKind::Programs) {
        return Some("packets are counted only with eBPF".to_owned());
    }

    let (first, others) = conditions.split_first()?;
    let message = printable(&first.message);
    Some(match others.len() {
        0 => message.into_owned(),
        count => format!("{message} (and {count} more)"),
    })
}

impl Counters {
    /// Records how many of the proxy's backends are ready, and its request totals.
    fn set_proxy(&mut self, proxy: &ProxyStatus) {
        let ready = proxy.backends.iter().filter(|backend| backend.state == BackendState::Ready);
        self.detail = format!("{}/{}", ready.count(), proxy.backends.len());
        self.requests = vec![("received", proxy.requests), ("failed", proxy.failed)];
    }

    /// A frontend's row: its traffic counters, and how many of its backends are ready.
    fn of_frontend(frontend: &FrontendStatus, status: &Status) -> Self {
        // If a Service's port is left to kube-proxy, the status lists kube-proxy as a backend with the frontend's own
        // address. That entry is not counted.
        let has_services = !status.services.is_empty();
        let servers = frontend.backends.iter().filter(|backend| {
            let is_service_proxy = has_services
                && backend.address == frontend.address
                && backend.port == frontend.port;
            !is_service_proxy
        });
        let ready = servers.clone().filter(|server| server.state == BackendState::Ready).count();

        Self {
            detail: format!("{ready}/{}", servers.count()),
            packets: frontend.packets,
            bytes: frontend.bytes,
            ..Self::default()
        }
    }

    fn of_backend(backend: &BackendStatus) -> Self {
        let state = if backend.state == BackendState::Ready { "" } else { " (not ready)" };
        Self {
            detail: format!("{}{state}", backend.node.as_deref().unwrap_or("-")),
            packets: backend.packets,
            bytes: backend.bytes,
            handshakes: backend.connections.handshakes,
            ..Self::default()
        }
    }
}

impl Rate {
    /// Computes the row `name` from two readings of its counters that are `millis` apart.
    fn between(name: &str, old: &Counters, new: &Counters, millis: u64) -> Self {
        let handshakes_per_second = match new.handshakes {
            Some(new_handshakes) => {
                let old_handshakes = old.handshakes.unwrap_or_default();
                outcome_rates(&old_handshakes.outcomes(), &new_handshakes.outcomes(), millis)
            }
            None => BTreeMap::new(),
        };

        Self {
            name: printable(name).into_owned(),
            detail: printable(&new.detail).into_owned(),
            packets_per_second: new.packets.saturating_sub(old.packets) * 1000 / millis,
            bits_per_second: new.bytes.saturating_sub(old.bytes) * 8 * 1000 / millis,
            handshakes_per_second,
            requests_per_second: outcome_rates(&old.requests, &new.requests, millis),
            server: new.server,
        }
    }

    /// The texts for the [`COLUMNS`] of its table.
    pub(crate) fn cells(&self) -> [String; 5] {
        [
            self.name.clone(),
            self.detail_cell(),
            scaled(self.packets_per_second),
            scaled(self.bits_per_second),
            self.outcomes_cell(),
        ]
    }

    /// The detail, followed by a server's state and open connections if they are known.
    fn detail_cell(&self) -> String {
        let Some(Server { state, connections }) = self.server else { return self.detail.clone() };
        let open = connections.map(|count| format!(", {count} open")).unwrap_or_default();
        format!("{} {}{open}", self.detail, state.name()).trim_start().to_owned()
    }

    /// The outcomes of handshakes and requests that have occurred, most frequent first.
    fn outcomes_cell(&self) -> String {
        let all_outcomes = self.handshakes_per_second.iter().chain(&self.requests_per_second);
        let mut outcomes: Vec<_> = all_outcomes.filter(|(_, rate)| **rate > 0).collect();
        outcomes.sort_by_key(|(_, rate)| std::cmp::Reverse(**rate));

        let texts: Vec<_> =
            outcomes.iter().map(|(name, rate)| format!("{} {name}", scaled(**rate))).collect();
        texts.join(", ")
    }
}

/// The rate per second of each outcome, rounded up. `old` and `new` are totals that were read `millis` apart, and list
/// the same outcomes in the same order.
fn outcome_rates(
    old: &[(&'static str, u64)],
    new: &[(&'static str, u64)],
    millis: u64,
) -> BTreeMap<&'static str, u64> {
    let mut rates = BTreeMap::new();
    for ((outcome, new_total), (_, old_total)) in new.iter().zip(old) {
        let increase = new_total.saturating_sub(*old_total);
        rates.insert(*outcome, (increase * 1000).div_ceil(millis));
    }
    rates
}

/// Formats a number with an SI prefix, such as `1.5M`.
fn scaled(number: u64) -> String {
    for (size, prefix) in [(1e9, 'G'), (1e6, 'M'), (1e3, 'k')] {
        if number as f64 >= size {
            return format!("{:.1}{prefix}", number as f64 / size);
        }
    }
    number.to_string()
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
