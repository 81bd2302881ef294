//! Converts a backend's algorithm and servers, and decides whether they need the TCP proxy.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;

use super::effects::{self, HEALTH_CHECK_OPTIONS};
use super::frontend::PortRange;
use super::proxy::Sections;
use super::server::{self, Options};
use super::{Proxy, Time, out_of_scope};
use crate::file::import::balancer::{Balancer, Server, check_server_count};
use crate::file::import::draft::Draft;
use crate::file::import::map::Map;
use crate::file::import::statement::Statement;

const SECOND: Duration = Duration::from_secs(1);
const MAX_AFFINITY_TIMEOUT: Duration = Duration::from_hours(24);

/// Adds the backend section's servers and settings to a load balancer, and chooses between kernel and TCP proxy.
///
/// `has_other_ports` says that the frontend has further load balancers.
pub(super) fn complete<'a>(
    mut balancer: Balancer<'a>,
    sections: Sections<'a, '_>,
    ports: PortRange,
    has_other_ports: bool,
    draft: &mut Draft<'_>,
) -> Result<Balancer<'a>> {
    let backend = sections.backend;
    let server_options = Options::of_servers(backend)?;
    let mut servers = convert_servers(&server_options, backend, ports, draft)?;
    let mut balancing = Balancing::read(backend, &server_options, &mut servers)?;
    let server_settings = ServerSettings::read(&server_options)?;

    // The kernel can balance the port unless it uses a feature that only the TCP proxy has.
    let is_sticky_across_ports = balancing.is_sticky() && has_other_ports;
    let proxy_only_feature = balancing
        .proxy_only_algorithm()
        .or(server_settings.proxy_only_setting())
        .or(proxy_only_network_feature(&balancer, &servers, sections, ports))
        .or(is_sticky_across_ports.then_some("giving a client one server on all its ports"));
    if !draft.options.prefers_kernel {
        balancer.needs_proxy = true;
    } else if let Some(feature) = proxy_only_feature {
        backend.section.report_difference(format!("uses the TCP proxy, for {feature}"));
        balancer.needs_proxy = true;
    } else {
        balancing.adapt_to_kernel(sections, &server_options);
    }

    let mut map = add_keys(balancer.map, &balancing, &server_settings);
    if balancer.needs_proxy {
        map = sections.add_proxy_keys(map, balancing.is_sticky())?;
    }

    let affinity_of = balancing.has_affinity.then_some(backend.section);
    Ok(Balancer { map, servers, affinity_of, ..balancer })
}

/// Checks whether the addresses, ports or headers of a load balancer need the TCP proxy, because the kernel cannot
/// handle them. Returns the first reason, as text for a message.
fn proxy_only_network_feature(
    balancer: &Balancer<'_>,
    servers: &[Server<'_>],
    sections: Sections<'_, '_>,
    ports: PortRange,
) -> Option<&'static str> {
    // So far, only the `bind` option `v6only` can have set `needs_proxy`.
    let is_ipv6_only = balancer.needs_proxy;
    let is_only_on_host_addresses =
        balancer.vips.is_empty() && !balancer.listen.iter().any(IpAddr::is_unspecified);

    let reasons = [
        (servers.iter().any(is_on_loopback), "a server on loopback"),
        (changes_ip_version(balancer, servers), "changing the IP version"),
        (is_ipv6_only, "v6only"),
        (is_only_on_host_addresses, "an address that no vrrp_instance holds"),
        (sections.forwards_client_address(), "forwardfor"),
        (!ports.is_single(), "a large range of ports"),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// Adds the keys that say how servers are chosen and treated.
fn add_keys(map: Map, balancing: &Balancing, settings: &ServerSettings) -> Map {
    map.text("algorithm", balancing.algorithm)
        .text("sessionAffinity", balancing.has_affinity.then_some("ClientIP"))
        .duration("sessionAffinityTimeout", balancing.affinity_timeout)
        .text("proxyProtocol", settings.proxy_protocol)
        .switch("closeFailed", settings.closes_failed)
        .switch("closeBackups", settings.closes_backups)
        .switch("allBackups", balancing.uses_all_backups)
        .duration("slowStart", settings.slow_start.filter(|time| *time >= SECOND))
}

/// The options that HAProxy has for each server, and kube-vip for the whole load balancer.
struct ServerSettings {
    proxy_protocol: Option<&'static str>,
    closes_failed: bool,
    closes_backups: bool,
    slow_start: Option<Duration>,
}

impl ServerSettings {
    /// Reads the `server` options that kube-vip sets once per load balancer. Fails if the servers disagree on the PROXY
    /// protocol. The first `slowstart` applies to all.
    fn read(server_options: &[Options<'_>]) -> Result<Self> {
        let proxy_protocol = server_options.first().and_then(Options::proxy_protocol);
        if let Some(other) =
            server_options.iter().find(|line| line.proxy_protocol() != proxy_protocol)
        {
            return Err(out_of_scope(other.line, "`send-proxy` on only some servers"));
        }

        let closes_failed = server_options.iter().any(|line| line.has("on-marked-down"));
        let closes_backups = server_options.iter().any(|line| line.has("on-marked-up"));

        let mut slow_start = None;
        for line in server_options {
            slow_start = line.time("slowstart")?;
            if slow_start.is_some() {
                break;
            }
        }
        Ok(Self { proxy_protocol, closes_failed, closes_backups, slow_start })
    }

    /// The first of these settings that only the TCP proxy supports.
    fn proxy_only_setting(&self) -> Option<&'static str> {
        if self.proxy_protocol.is_some() {
            return Some("send-proxy");
        }
        (self.closes_failed || self.closes_backups).then_some("closing connections")
    }
}

fn is_on_loopback(server: &Server<'_>) -> bool {
    server.host == "localhost" || server.host.parse().is_ok_and(|host: IpAddr| host.is_loopback())
}

fn changes_ip_version(balancer: &Balancer<'_>, servers: &[Server<'_>]) -> bool {
    let mut addresses = servers.iter().filter_map(|server| server.host.parse::<IpAddr>().ok());
    addresses.any(|address| balancer.vips.iter().any(|vip| vip.is_ipv4() != address.is_ipv4()))
}

/// Converts a backend section's `server` lines. First estimates the work and the size of the result, and fails if they
/// would exceed the import's limit.
fn convert_servers<'a>(
    server_options: &[Options<'a>],
    backend: &Proxy<'a>,
    ports: PortRange,
    draft: &mut Draft<'_>,
) -> Result<Vec<Server<'a>>> {
    check_server_count(backend.section, server_options.len())?;

    // Each server searches the section for settings, which is faster without the other servers.
    let mut settings = backend.clone();
    settings.statements.retain(|statement| !statement.is("server|server-template"));
    draft.count_lookups_toward_limit(
        backend.section,
        server_options.len(),
        settings.statements.len(),
    )?;

    // Each server gets a copy of the check.
    let check_lines = settings
        .matching("tcp-check|http-check|default-server")
        .chain(settings.matching(HEALTH_CHECK_OPTIONS));
    let check_size: usize = check_lines.map(Statement::cost).sum();
    draft.count_toward_limit(backend.section, server_options.len() * check_size)?;

    server_options.iter().map(|line| server::convert(line, &settings, ports, draft)).collect()
}

/// Puts the load balancers that share a backend section's affinity into one `affinityGroup`, which needs the proxy.
///
/// HAProxy's affinity belongs to a backend section, so a client gets one server on all ports that lead there.
pub(super) fn share_affinity(balancers: &mut [Balancer<'_>]) {
    let mut port_counts = BTreeMap::new();
    for section in balancers.iter().filter_map(|balancer| balancer.affinity_of) {
        *port_counts.entry(section.id).or_insert(0) += 1;
    }

    for balancer in balancers {
        if let Some(section) = balancer.affinity_of
            && port_counts[&section.id] > 1
        {
            if !balancer.needs_proxy {
                section.report_difference(
                    "uses the TCP proxy, to give a client one server on all its ports",
                );
                balancer.needs_proxy = true;
            }
            balancer.map =
                std::mem::take(&mut balancer.map).text("affinityGroup", Some(section.peek(1)));
        }
    }
}

/// How a server is chosen.
#[derive(Default)]
struct Balancing {
    algorithm: Option<&'static str>,
    has_affinity: bool,
    affinity_timeout: Option<Duration>,
    uses_all_backups: bool,
}

impl Balancing {
    fn is_sticky(&self) -> bool {
        self.has_affinity || self.algorithm == Some("source")
    }

    /// The algorithm, as messages name it, if only the TCP proxy has it.
    fn proxy_only_algorithm(&self) -> Option<&'static str> {
        match self.algorithm? {
            "leastconn" => Some("leastconn"),
            "single" => Some("sticking to one server"),
            "first" => Some("`balance first`"),
            _ => None,
        }
    }

    /// Prepares an imported backend for kube-vip's in-kernel balancer: replaces source hashing with session affinity,
    /// and warns about each setting that will behave differently from HAProxy.
    fn adapt_to_kernel(&mut self, sections: Sections<'_, '_>, server_options: &[Options<'_>]) {
        // Only `source` gets here, since the other algorithms need the proxy. Session affinity replaces it.
        if self.algorithm.is_some() {
            self.algorithm = None;
            self.has_affinity = true;
            sections.backend.section.report_difference(
                "a client does not return to a server that has recovered, and may get other servers on the ports \
                 of other sections",
            );
        }

        for options in server_options.iter().filter(|options| options.has("maxconn")) {
            options
                .line
                .report_difference("connections beyond `maxconn` are passed on instead of queued");
        }
        for line in sections.statements() {
            if let Some(text) = effects::difference_in_kernel(line) {
                line.report_difference(text);
            }
        }
    }

    /// Reads the algorithm and session affinity from `balance` and the stick rules. The caller's `servers` change too:
    /// backups are sorted last, and `balance first` or a stick rule may change which servers are backups.
    fn read(
        backend: &Proxy<'_>,
        server_options: &[Options<'_>],
        servers: &mut [Server<'_>],
    ) -> Result<Self> {
        let mut balancing = Self {
            uses_all_backups: backend.take_last("option allbackups").is_some(),
            ..Self::default()
        };
        servers.sort_by_key(|server| server.is_backup);

        let candidates =
            servers.iter().filter(|server| !server.is_backup || balancing.uses_all_backups);
        let has_template = server_options.iter().any(|options| options.line.is("server-template"));
        let has_several_candidates = candidates.count() > 1 || has_template;
        if let Some(balance) = backend.take_last("balance") {
            balance.mark_imported();
            if has_several_candidates {
                balancing.apply_balance(balance, server_options, servers)?;
            }
        }

        for stick in backend.matching("stick on|stick match") {
            stick.mark_imported();
            balancing.apply_stick_rule(stick, backend, servers)?;
        }

        // `keeps_clients` means that a backup keeps its clients after the regular servers have returned. That needs
        // session affinity, and does not apply to regular servers.
        for server in servers {
            if !balancing.has_affinity || !server.is_backup {
                server.keeps_clients = false;
            }
        }
        Ok(balancing)
    }

    /// Sets the algorithm that `balance` names. Round robin and random need none.
    fn apply_balance(
        &mut self,
        balance: &Statement,
        server_options: &[Options<'_>],
        servers: &mut [Server<'_>],
    ) -> Result<()> {
        match (balance.peek(1), balance.peek(2)) {
            ("" | "roundrobin" | "static-rr", _) => {}
            (random, _) if random.starts_with("random") => {}
            ("source", _) | ("hash", "src") => {
                self.algorithm = Some("source");
                balance.report_difference("clients are hashed to other servers than by HAProxy");
            }
            ("leastconn", _) => self.algorithm = Some("leastconn"),
            // Without limits, `first` always picks the first server that is up, as a list of backups does.
            ("first", _) if !server_options.iter().any(|options| options.has("maxconn")) => {
                for server in servers.iter_mut().skip(1) {
                    server.is_backup = true;
                }
                self.uses_all_backups = false;
            }
            ("first", _) => self.algorithm = Some("first"),
            _ => return Err(out_of_scope(balance, "this algorithm")),
        }
        Ok(())
    }

    /// Converts HAProxy's `stick on KEY`. The key `src` becomes session affinity. A key that is the same for all
    /// clients sends them all to one server, which becomes the algorithm `single`.
    fn apply_stick_rule(
        &mut self,
        stick: &Statement,
        backend: &Proxy<'_>,
        servers: &mut [Server<'_>],
    ) -> Result<()> {
        // Further words would be a table or a condition.
        let ends_after_key = stick.words.len() == 3;

        match stick.peek(2) {
            "src" if ends_after_key => {
                let expiry = stick_table_expiry(backend)?;
                if expiry.is_some_and(|expiry| expiry > MAX_AFFINITY_TIMEOUT) {
                    stick
                        .report_difference("a client's backend is remembered for 24 hours at most");
                }

                self.affinity_timeout =
                    expiry.map(|expiry| expiry.clamp(SECOND, MAX_AFFINITY_TIMEOUT));
                self.has_affinity = true;
            }
            // All clients share one entry, which keeps even a backup in use.
            "dst" | "dst_port" | "be_id" | "int(1)" if ends_after_key => {
                for server in servers {
                    server.is_backup = false;
                }
                self.algorithm = Some("single");
            }
            _ => return Err(out_of_scope(stick, "this rule")),
        }
        Ok(())
    }
}

/// The `expire` time of the backend's `stick-table`, which is how long HAProxy remembers a client's server.
fn stick_table_expiry(backend: &Proxy<'_>) -> Result<Option<Duration>> {
    let Some(table) = backend.take_last("stick-table") else { return Ok(None) };
    table.mark_imported();
    let expiry = table.argument::<Time>(1, "expire")?;
    Ok(expiry.map(|Time(duration)| duration))
}
