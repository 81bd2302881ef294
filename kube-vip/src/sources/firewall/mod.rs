//! Finds the host firewall's rules that balancing would defeat, because the destination is rewritten to a backend's
//! before netfilter sees the packet.

mod rules;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::CowMap;
use nix::time::ClockId;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tracing::{debug, info, warn};

use self::rules::HostRule;
pub(crate) use self::rules::{for_each_rule, is_managed};
use crate::config::{Protocol, TransportAddr};
use crate::linux::beat;
use crate::linux::netfilter::{Action, Destinations, Filter, NetfilterError};
use crate::plan::{ForwardingPath, Frontend};
use crate::view::ProxyPorts;

const INTERVAL: Duration = Duration::from_secs(3);
/// The pause after a scan is at least this multiple of its CPU time.
const PAUSE_FACTOR: u32 = 200;
const MAX_WARNINGS: usize = 16;

/// The frontends to check the firewall rules against.
#[derive(Clone, Default, PartialEq)]
pub struct Balanced {
    pub frontends: CowMap<TransportAddr, Arc<Frontend>>,
    /// Whether the nftables data plane is in use, in which case conntrack has the VIP as the original destination.
    pub by_nftables: bool,
}

/// Warnings by chain and frontend, which stay the same when a firewall is reloaded.
pub type Warnings = BTreeMap<(String, TransportAddr), String>;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub warnings: Warnings,
    pub proxy_ports: ProxyPorts,
}

/// Scans the ruleset after it or the frontends have changed, until the sender is gone.
pub fn follow(mut balanced: watch::Receiver<Balanced>) -> watch::Receiver<Report> {
    let (reports, receiver) = watch::channel(Report::default());
    tokio::spawn(async move {
        if balanced.wait_for(|it| !it.frontends.is_empty()).await.is_err() {
            return;
        }
        log_legacy_iptables();
        let mut scanned = None;
        while let Ok(has_changed) = balanced.has_changed() {
            let (input, known) =
                (balanced.borrow_and_update().clone(), scanned.filter(|_| !has_changed));
            let Ok((result, cost)) = spawn_blocking(move || timed(|| rescan(&input, known))).await
            else {
                return;
            };
            match result {
                Ok(None) => {}
                Ok(Some((generation, found))) => {
                    scanned = generation;
                    publish(&reports, found);
                }
                // The kernel has no nf_tables, or a set was deleted during the scan.
                Err(error) => {
                    scanned = None;
                    debug!(%error, "failed to list the host's filter rules");
                }
            }
            beat::sleep(INTERVAL.max(cost * PAUSE_FACTOR)).await;
        }
    });
    receiver
}

fn log_legacy_iptables() {
    let files = ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"];
    if files.into_iter().flat_map(std::fs::read_to_string).any(|it| it.contains("filter")) {
        info!(
            "legacy iptables rules are not inspected; rules for balanced ports must name the \
             backend's address and port, not the VIP"
        );
    }
}

fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let used = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from).unwrap_or_default();
    let before = used();
    (work(), used().saturating_sub(before))
}

fn publish(reports: &watch::Sender<Report>, found: Report) {
    reports.send_if_modified(|known| {
        for (_, warning) in
            found.warnings.iter().filter(|(key, _)| !known.warnings.contains_key(*key))
        {
            warn!("{warning}");
        }
        std::mem::replace(known, found) != *known
    });
}

/// Returns the ruleset's generation and report, or `None` if the generation is still `known`.
fn rescan(
    balanced: &Balanced,
    known: Option<u32>,
) -> Result<Option<(Option<u32>, Report)>, NetfilterError> {
    let filter = Filter::open()?;
    let generation = filter.generation()?;
    if known.is_some() && generation == known {
        return Ok(None);
    }
    Ok(Some((generation, scan(&filter, balanced)?)))
}

pub(crate) fn scan(filter: &Filter, balanced: &Balanced) -> Result<Report, NetfilterError> {
    let mut report = Report::default();
    for_each_rule(filter, !balanced.by_nftables, |rule| {
        if !balanced.by_nftables && rule.destinations.conntrack_use.is_some() {
            report.add_proxy_ports(rule, balanced);
        }
        if rule.destinations.action != Action::Continue && report.warnings.len() < MAX_WARNINGS {
            report.add_warning(rule, balanced);
        }
    })?;
    Ok(report)
}

impl Report {
    fn add_proxy_ports(&mut self, rule: &HostRule, balanced: &Balanced) {
        for port in balanced.frontends.keys() {
            if let Some(reason) = rule.needs_nat(port) {
                self.proxy_ports.entry(*port).or_insert(reason);
            }
        }
    }

    fn add_warning(&mut self, rule: &HostRule, balanced: &Balanced) {
        let HostRule { chain, handle, destinations, .. } = rule;
        let Some((port, frontend)) = named_frontend(destinations, balanced) else { return };

        let warning = format!(
            "firewall rule with handle {handle} in chain `{chain}` names {} {}, but netfilter sees \
             only the backend's address; {}",
            port.2.name(),
            SocketAddr::new(port.0, port.1),
            remedy(destinations.action, port.2, frontend),
        );
        self.warnings.entry((chain.clone(), *port)).or_insert(warning);
    }
}

fn named_frontend<'a>(
    rule: &Destinations,
    balanced: &'a Balanced,
) -> Option<(&'a TransportAddr, &'a Arc<Frontend>)> {
    for range in rule.addresses() {
        // A rule that accepts a whole network is seldom meant for a VIP.
        let is_single = range.start() == range.end();
        if !is_single && rule.action == Action::Accept {
            continue;
        }

        let ports = balanced.frontends.starting_at(&(*range.start(), 0, Protocol::Tcp));
        for (port, frontend) in ports.take_while(|((vip, ..), _)| range.contains(vip)) {
            let (vip, number, protocol) = *port;

            // A delegated port's packets reach netfilter unchanged.
            let is_translated = !frontend.host_address && frontend.delegated.is_none();
            if !is_translated || !rule.matches(vip, protocol as u8, number) {
                continue;
            }

            let backends = frontend.served_by();
            let covers_backends =
                backends.keys().all(|backend| rule.matches(backend.ip(), protocol as u8, number));
            if is_single || !covers_backends {
                return Some((port, frontend));
            }
        }
    }
    None
}

fn remedy(action: Action, protocol: Protocol, frontend: &Frontend) -> String {
    let local = frontend.backends.iter().find(|(_, backend)| backend.way == ForwardingPath::Here);
    let condition = match local {
        Some((backend, _)) => {
            let family = if backend.is_ipv4() { "ip" } else { "ip6" };
            let (address, port) = (backend.ip(), backend.port());
            format!("`{family} daddr {address} {} dport {port}`", protocol.name())
        }
        None if frontend.pods.is_some() => {
            "the Pods' addresses and target port in the forward chain".to_owned()
        }
        None => "each backend's address and port on its host".to_owned(),
    };
    match action {
        Action::Accept => format!("match {condition} instead"),
        Action::Deny | Action::Other | Action::Continue => format!(
            "restrict clients with sourceRanges (for a Service, loadBalancerSourceRanges), or match \
             {condition} instead"
        ),
    }
}

#[cfg(test)]
mod tests;
