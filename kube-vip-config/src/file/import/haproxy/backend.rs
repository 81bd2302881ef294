//! Converts a backend's algorithm and servers, and decides whether they need the TCP proxy.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::Result;

use super::effects::{self, CHECKS};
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
    let lines = Options::of_servers(backend)?;
    let mut servers = servers(&lines, backend, ports, draft)?;
    let mut choice = Choice::read(backend, &lines, &mut servers)?;

    let server_settings = ServerSettings::read(&lines)?;

    let has_shared_choice = choice.is_sticky() && has_other_ports;
    let proxy_reason = choice
        .proxy_reason()
        .or(server_settings.proxy_reason())
        .or(proxy_reason(&balancer, &servers, sections, ports))
        .or(has_shared_choice.then_some("giving a client one server on all its ports"));
    if !draft.options.prefers_kernel {
        balancer.needs_proxy = true;
    } else if let Some(reason) = proxy_reason {
        backend.section.differs(format!("uses the TCP proxy, for {reason}"));
        balancer.needs_proxy = true;
    } else {
        choice.adapt_to_kernel(sections, &lines);
    }

    let mut map = add_keys(balancer.map, &choice, &server_settings);
    if balancer.needs_proxy {
        map = sections.add_proxy_keys(map, choice.is_sticky())?;
    }

    let affinity_of = choice.has_affinity.then_some(backend.section);
    Ok(Balancer { map, servers, affinity_of, ..balancer })
}

/// The first thing about the addresses, ports or headers that keeps a port from the kernel.
fn proxy_reason(
    balancer: &Balancer<'_>,
    servers: &[Server<'_>],
    sections: Sections<'_, '_>,
    ports: PortRange,
) -> Option<&'static str> {
    let reasons = [
        (servers.iter().any(is_on_loopback), "a server on loopback"),
        (changes_ip_version(balancer, servers), "changing the IP version"),
        (balancer.needs_proxy, "v6only"),
        (balancer.is_proxied(), "an address that no vrrp_instance holds"),
        (sections.forwards_client_address(), "forwardfor"),
        (!ports.is_single(), "a large range of ports"),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

/// Adds the keys that say how servers are chosen and treated.
fn add_keys(map: Map, choice: &Choice, settings: &ServerSettings) -> Map {
    map.text("algorithm", choice.algorithm)
        .text("sessionAffinity", choice.has_affinity.then_some("ClientIP"))
        .duration("sessionAffinityTimeout", choice.affinity_timeout)
        .text("proxyProtocol", settings.proxy_protocol)
        .switch("closeFailed", settings.closes_failed)
        .switch("closeBackups", settings.closes_backups)
        .switch("allBackups", choice.uses_all_backups)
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
    fn read(lines: &[Options<'_>]) -> Result<Self> {
        let proxy_protocol = lines.first().and_then(Options::proxy_protocol);
        if let Some(other) = lines.iter().find(|line| line.proxy_protocol() != proxy_protocol) {
            return Err(out_of_scope(other.line, "`send-proxy` on only some servers"));
        }

        let closes_failed = lines.iter().any(|line| line.has("on-marked-down"));
        let closes_backups = lines.iter().any(|line| line.has("on-marked-up"));

        let mut slow_start = None;
        for line in lines {
            slow_start = line.time("slowstart")?;
            if slow_start.is_some() {
                break;
            }
        }
        Ok(Self { proxy_protocol, closes_failed, closes_backups, slow_start })
    }

    /// The first of these settings that only the TCP proxy supports.
    fn proxy_reason(&self) -> Option<&'static str> {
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

/// Converts the `server` lines, after counting their cost against the import's limits.
fn servers<'a>(
    lines: &[Options<'a>],
    backend: &Proxy<'a>,
    ports: PortRange,
    draft: &mut Draft<'_>,
) -> Result<Vec<Server<'a>>> {
    check_server_count(backend.section, lines.len())?;

    // Each server searches the section for settings, which is faster without the other servers.
    let mut settings = backend.clone();
    settings.statements.retain(|statement| !statement.is("server|server-template"));
    draft.reserve_searches(backend.section, lines.len(), settings.statements.len())?;

    // Each server gets a copy of the check.
    let check_lines =
        settings.matching("tcp-check|http-check|default-server").chain(settings.matching(CHECKS));
    let check_size: usize = check_lines.map(Statement::size).sum();
    draft.reserve(backend.section, lines.len() * check_size)?;

    lines.iter().map(|line| server::convert(line, &settings, ports, draft)).collect()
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
                section.differs("uses the TCP proxy, to give a client one server on all its ports");
                balancer.needs_proxy = true;
            }
            balancer.map =
                std::mem::take(&mut balancer.map).text("affinityGroup", Some(section.peek(1)));
        }
    }
}

/// How a server is chosen.
#[derive(Default)]
struct Choice {
    algorithm: Option<&'static str>,
    has_affinity: bool,
    affinity_timeout: Option<Duration>,
    uses_all_backups: bool,
}

impl Choice {
    fn is_sticky(&self) -> bool {
        self.has_affinity || self.algorithm == Some("source")
    }

    /// The algorithm, as messages name it, if only the TCP proxy has it.
    fn proxy_reason(&self) -> Option<&'static str> {
        match self.algorithm? {
            "leastconn" => Some("leastconn"),
            "single" => Some("sticking to one server"),
            "first" => Some("`balance first`"),
            _ => None,
        }
    }

    /// Replaces or reports what the kernel cannot do.
    fn adapt_to_kernel(&mut self, sections: Sections<'_, '_>, lines: &[Options<'_>]) {
        // Only `source` gets here, since the other algorithms need the proxy. Session affinity replaces it.
        if self.algorithm.is_some() {
            self.algorithm = None;
            self.has_affinity = true;
            sections.backend.section.differs(
                "a client does not return to a server that has recovered, and may get other servers on the ports \
                 of other sections",
            );
        }

        for options in lines.iter().filter(|options| options.has("maxconn")) {
            options.line.differs("connections beyond `maxconn` are passed on instead of queued");
        }
        for line in sections.statements() {
            if let Some(text) = effects::difference_in_kernel(line) {
                line.differs(text);
            }
        }
    }

    /// Reads `balance` and the stick rules. It also sorts backups last, and adjusts `servers` to express the choice.
    fn read(
        backend: &Proxy<'_>,
        lines: &[Options<'_>],
        servers: &mut [Server<'_>],
    ) -> Result<Self> {
        let mut choice = Self {
            uses_all_backups: backend.get("option allbackups").is_some(),
            ..Self::default()
        };
        servers.sort_by_key(|server| server.is_backup);

        let candidates =
            servers.iter().filter(|server| !server.is_backup || choice.uses_all_backups);
        let has_template = lines.iter().any(|options| options.line.is("server-template"));
        let has_several_candidates = candidates.count() > 1 || has_template;
        if let Some(balance) = backend.get("balance") {
            balance.take_all();
            if has_several_candidates {
                choice.apply_balance(balance, lines, servers)?;
            }
        }

        for stick in backend.matching("stick on|stick match") {
            stick.take_all();
            choice.apply_stick_rule(stick, backend, servers)?;
        }

        // A stick table keeps its clients on a backup after the regular servers have returned.
        for server in servers {
            server.keeps_clients &= choice.has_affinity && server.is_backup;
        }
        Ok(choice)
    }

    /// Sets the algorithm that `balance` names. Round robin and random need none.
    fn apply_balance(
        &mut self,
        balance: &Statement,
        lines: &[Options<'_>],
        servers: &mut [Server<'_>],
    ) -> Result<()> {
        match (balance.peek(1), balance.peek(2)) {
            ("" | "roundrobin" | "static-rr", _) => {}
            (random, _) if random.starts_with("random") => {}
            ("source", _) | ("hash", "src") => {
                self.algorithm = Some("source");
                balance.differs("clients are hashed to other servers than by HAProxy");
            }
            ("leastconn", _) => self.algorithm = Some("leastconn"),
            // Without limits, `first` always picks the first server that is up, as a list of backups does.
            ("first", _) if !lines.iter().any(|options| options.has("maxconn")) => {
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

    /// Converts `stick on KEY`: the client's address gives session affinity, and a constant key a single server.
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
                    stick.differs("a client's backend is remembered for 24 hours at most");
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

fn stick_table_expiry(backend: &Proxy<'_>) -> Result<Option<Duration>> {
    let Some(table) = backend.get("stick-table") else { return Ok(None) };
    table.take_all();
    let expiry = table.argument::<Time>(1, "expire")?;
    Ok(expiry.map(|Time(duration)| duration))
}
