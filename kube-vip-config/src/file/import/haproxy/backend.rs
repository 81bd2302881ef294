//! Converts a backend's algorithm and servers, and decides whether they need the TCP proxy.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;

use super::effects::{self, HEALTH_CHECK_OPTIONS};
use super::frontend::PortRange;
use super::proxy::Sections;
use super::server::{self, ServerOptions};
use super::{HaproxyTime, ProxySection, unsupported};
use crate::file::import::balancer::{Balancer, Server, check_server_count};
use crate::file::import::draft::Draft;
use crate::file::import::map::Map;
use crate::file::import::statement::Statement;

const SECOND: Duration = Duration::from_secs(1);
const MAX_AFFINITY_TIMEOUT: Duration = Duration::from_hours(24);

/// Adds the servers and settings of an HAProxy backend section to the load balancer for `ports`. It uses the TCP proxy,
/// unless the user prefers the kernel and no feature needs the proxy.
///
/// `has_other_ports` says that the frontend also listens on other ports, which get load balancers of their own.
pub(super) fn add_to_balancer<'a>(
    mut balancer: Balancer<'a>,
    sections: Sections<'a, '_>,
    ports: PortRange,
    has_other_ports: bool,
    draft: &mut Draft<'_>,
) -> Result<Balancer<'a>> {
    let backend = sections.backend;
    let server_options = ServerOptions::of_servers(backend)?;
    let mut servers = convert_servers(&server_options, backend, ports, draft)?;
    let mut balancing = Balancing::read(backend, &server_options, &mut servers)?;
    let server_settings = ServerSettings::read(&server_options)?;

    // Find the first feature that only the TCP proxy has, to name it in a message.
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

    let mut map = add_balancing_keys(balancer.map, &balancing, &server_settings);
    if balancer.needs_proxy {
        map = sections.add_proxy_keys(map, balancing.is_sticky())?;
    }

    let affinity_section = balancing.has_affinity.then_some(backend.section);
    Ok(Balancer { map, servers, affinity_section, ..balancer })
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
    // Small ranges have already been split into single ports.
    let is_large_range = !ports.is_single();

    let reasons = [
        (servers.iter().any(is_on_loopback), "a server on loopback"),
        (changes_ip_version(balancer, servers), "changing the IP version"),
        (is_ipv6_only, "v6only"),
        (balancer.is_only_on_host_addresses(), "an address that no vrrp_instance holds"),
        (sections.forwards_client_address(), "forwardfor"),
        (is_large_range, "a large range of ports"),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// Adds a load balancer's keys for choosing and treating servers. A slow start of under a second is dropped, because
/// that is kube-vip's minimum.
fn add_balancing_keys(map: Map, balancing: &Balancing, settings: &ServerSettings) -> Map {
    map.text("algorithm", balancing.algorithm)
        .text("sessionAffinity", balancing.has_affinity.then_some("ClientIP"))
        .duration("sessionAffinityTimeout", balancing.affinity_timeout)
        .text("proxyProtocol", settings.proxy_protocol)
        .true_if("closeFailed", settings.closes_on_failure)
        .true_if("closeBackups", settings.closes_backups_on_recovery)
        .true_if("allBackups", balancing.uses_all_backups)
        .duration("slowStart", settings.slow_start.filter(|time| *time >= SECOND))
}

/// The options that HAProxy has for each server, and kube-vip for the whole load balancer.
struct ServerSettings {
    proxy_protocol: Option<&'static str>,
    closes_on_failure: bool,
    closes_backups_on_recovery: bool,
    slow_start: Option<Duration>,
}

impl ServerSettings {
    /// Reads the `server` options that kube-vip sets once per load balancer. Fails if the servers disagree on the PROXY
    /// protocol. The first `slowstart` applies to all.
    fn read(server_options: &[ServerOptions<'_>]) -> Result<Self> {
        let proxy_protocol = server_options.first().and_then(ServerOptions::proxy_protocol);
        if let Some(other) =
            server_options.iter().find(|server| server.proxy_protocol() != proxy_protocol)
        {
            return Err(unsupported(other.line, "`send-proxy` on only some servers"));
        }

        // This option closes the connections of a server that fails.
        let closes_on_failure = server_options.iter().any(|server| server.has("on-marked-down"));
        // This one closes the connections of the backup servers when a regular server recovers.
        let closes_backups_on_recovery =
            server_options.iter().any(|server| server.has("on-marked-up"));

        let mut slow_start = None;
        for server in server_options {
            slow_start = server.time("slowstart")?;
            if slow_start.is_some() {
                break;
            }
        }
        Ok(Self { proxy_protocol, closes_on_failure, closes_backups_on_recovery, slow_start })
    }

    /// The first of these settings that only the TCP proxy supports.
    fn proxy_only_setting(&self) -> Option<&'static str> {
        if self.proxy_protocol.is_some() {
            return Some("send-proxy");
        }
        (self.closes_on_failure || self.closes_backups_on_recovery).then_some("closing connections")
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
    server_options: &[ServerOptions<'a>],
    backend: &ProxySection<'a>,
    ports: PortRange,
    draft: &mut Draft<'_>,
) -> Result<Vec<Server<'a>>> {
    let server_count = server_options.len();
    check_server_count(backend.section, server_count)?;

    // Converting a server searches the section for settings, which is faster in a copy without the `server` lines.
    let mut settings = backend.clone();
    settings.statements.retain(|statement| !statement.is("server|server-template"));
    draft.count_lookups_toward_limit(backend.section, server_count, settings.statements.len())?;

    // Each server gets its own copy of the health check.
    draft.count_toward_limit(backend.section, server_count * health_check_cost(&settings))?;

    server_options.iter().map(|options| server::convert(options, &settings, ports, draft)).collect()
}

/// Estimates how much one copy of a backend section's health check counts toward the import's size limit.
fn health_check_cost(backend: &ProxySection<'_>) -> usize {
    let rules = backend.matching("tcp-check|http-check|default-server");
    rules.chain(backend.matching(HEALTH_CHECK_OPTIONS)).map(Statement::cost).sum()
}

/// Puts the load balancers that take their session affinity from the same backend section into one `affinityGroup`,
/// and switches them to the TCP proxy, which such a group needs.
///
/// HAProxy's affinity belongs to a backend section, so a client gets one server on all ports that lead there.
pub(super) fn share_affinity(balancers: &mut [Balancer<'_>]) {
    let mut balancer_counts = BTreeMap::new();
    for backend in balancers.iter().filter_map(|balancer| balancer.affinity_section) {
        *balancer_counts.entry(backend.id).or_insert(0) += 1;
    }

    for balancer in balancers {
        let Some(backend) = balancer.affinity_section else { continue };
        let is_shared = balancer_counts[&backend.id] > 1;
        if !is_shared {
            continue;
        }

        if !balancer.needs_proxy {
            backend.report_difference(
                "uses the TCP proxy, to give a client one server on all its ports",
            );
            balancer.needs_proxy = true;
        }
        let map = std::mem::take(&mut balancer.map);
        balancer.map = map.text("affinityGroup", Some(backend.name()));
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
    fn adapt_to_kernel(
        &mut self,
        sections: Sections<'_, '_>,
        server_options: &[ServerOptions<'_>],
    ) {
        // The only possible algorithm here is `source`, because the others need the TCP proxy.
        let hashes_source = self.algorithm.is_some();
        if hashes_source {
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

    /// Reads how an HAProxy backend chooses servers, from `balance` and the stick rules. This also changes `servers`:
    /// backups are sorted last, and `balance first` or a stick rule may change which servers are backups.
    fn read(
        backend: &ProxySection<'_>,
        server_options: &[ServerOptions<'_>],
        servers: &mut [Server<'_>],
    ) -> Result<Self> {
        let mut balancing = Self {
            uses_all_backups: backend.take_last("option allbackups").is_some(),
            ..Self::default()
        };
        servers.sort_by_key(|server| server.is_backup);

        if let Some(balance) = backend.take_last("balance") {
            balance.mark_imported();
            // With a single server to choose from, the algorithm makes no difference.
            if balancing.has_several_candidates(server_options, servers) {
                balancing.apply_balance(balance, server_options, servers)?;
            }
        }

        for stick in backend.matching("stick on|stick match") {
            stick.mark_imported();
            balancing.apply_stick_rule(stick, backend, servers)?;
        }

        // `keeps_clients` lets a backup keep its clients after the regular servers have returned. That needs session
        // affinity, and does not apply to regular servers.
        for server in servers {
            if !balancing.has_affinity || !server.is_backup {
                server.keeps_clients = false;
            }
        }
        Ok(balancing)
    }

    /// Whether the algorithm may have several servers to choose from. Backups count only with `option allbackups`, and
    /// a `server-template` stands for several servers.
    fn has_several_candidates(
        &self,
        server_options: &[ServerOptions<'_>],
        servers: &[Server<'_>],
    ) -> bool {
        let candidates = servers.iter().filter(|server| !server.is_backup || self.uses_all_backups);
        let has_template = server_options.iter().any(|options| options.line.is("server-template"));
        candidates.count() > 1 || has_template
    }

    /// Converts HAProxy's `balance ALGORITHM [ARGUMENT]`, and fails for an algorithm that kube-vip lacks. Round robin
    /// and random keep kube-vip's default. `first` without connection limits turns every server after the first into a
    /// backup.
    fn apply_balance(
        &mut self,
        balance: &Statement,
        server_options: &[ServerOptions<'_>],
        servers: &mut [Server<'_>],
    ) -> Result<()> {
        let algorithm = balance.peek(1);
        let argument = balance.peek(2);

        match (algorithm, argument) {
            ("" | "roundrobin" | "static-rr", _) => {}
            _ if algorithm.starts_with("random") => {}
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
            _ => return Err(unsupported(balance, "this algorithm")),
        }
        Ok(())
    }

    /// Converts HAProxy's `stick on KEY`. The key `src` becomes session affinity. A key that is the same for all
    /// clients sends them all to one server, which becomes the algorithm `single`. Fails for any other rule.
    fn apply_stick_rule(
        &mut self,
        stick: &Statement,
        backend: &ProxySection<'_>,
        servers: &mut [Server<'_>],
    ) -> Result<()> {
        const KEY_INDEX: usize = 2;

        // Further words would name another table or a condition, which kube-vip cannot express.
        let ends_after_key = stick.words.len() == KEY_INDEX + 1;

        match stick.peek(KEY_INDEX) {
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
            // All clients share one entry of the stick table. They stay on its server even if that is a backup, so
            // backups become regular servers.
            "dst" | "dst_port" | "be_id" | "int(1)" if ends_after_key => {
                for server in servers {
                    server.is_backup = false;
                }
                self.algorithm = Some("single");
            }
            _ => return Err(unsupported(stick, "this rule")),
        }
        Ok(())
    }
}

/// The `expire` time of the backend's `stick-table`, which is how long HAProxy remembers a client's server.
fn stick_table_expiry(backend: &ProxySection<'_>) -> Result<Option<Duration>> {
    let Some(table) = backend.take_last("stick-table") else { return Ok(None) };
    table.mark_imported();
    let expiry = table.take_option_value::<HaproxyTime>(1, "expire")?;
    Ok(expiry.map(|HaproxyTime(duration)| duration))
}
