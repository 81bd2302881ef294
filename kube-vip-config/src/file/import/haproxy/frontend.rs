//! Converts a `frontend` or `listen` section to a load balancer for each of its ports.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;

use super::proxy::Sections;
use super::{PortChanges, ProxySection, backend, effects, split_address, unsupported};
use crate::file::import::balancer::Balancer;
use crate::file::import::draft::Draft;
use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;
use crate::text::{quote, shorten};

/// Up to this size, each port of a range becomes a load balancer.
const MAX_PORTS: usize = 256;

/// The position of the first option in `bind ADDRESS:PORT [OPTION …]`.
const FIRST_BIND_OPTION: usize = 2;

/// The port of one load balancer, or its large range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PortRange {
    pub(super) first: u16,
    last: u16,
}

impl PortRange {
    /// Parses `PORT` or `FIRST-LAST`, without checking the order.
    fn parse(text: &str) -> Option<Self> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(Self { first: first.parse().ok()?, last: last.parse().ok()? })
    }

    pub(super) fn is_single(self) -> bool {
        self.first == self.last
    }

    /// A range for each port, or the whole range if it has more than [`MAX_PORTS`].
    fn split_if_small(self) -> Vec<Self> {
        let ports = self.first..=self.last;
        if ports.len() > MAX_PORTS {
            return vec![self];
        }
        ports.map(|port| Self { first: port, last: port }).collect()
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_single() {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

/// The `bind` lines of one port.
#[derive(Default)]
struct Binding {
    addresses: Vec<IpAddr>,
    has_v6only: bool,
}

/// Converts an HAProxy frontend into one load balancer per port, and adds them to the draft. A frontend that only
/// serves HAProxy's statistics or health is omitted.
///
/// Records in `port_changes` the ports and pages that will stop answering on the host, so that keepalived's check
/// scripts that use them can be reported.
pub(super) fn convert<'a>(
    frontend: &ProxySection<'a>,
    backends: &BTreeMap<&str, ProxySection<'a>>,
    has_global_log: bool,
    draft: &mut Draft<'a>,
    port_changes: &mut PortChanges,
) -> Result<()> {
    let frontend_section = frontend.section;
    let backend = backend_of(frontend, backends)?;
    let sections = Sections { frontend, backend, has_global_log };

    let has_address = bind_lines(frontend_section).next().is_some();
    if !has_address {
        return Ok(());
    }
    if is_status_page(sections) {
        omit_status_page(frontend_section, port_changes);
        return Ok(());
    }

    let bindings = bindings_by_port(frontend_section, draft)?;
    reject_haproxy_rules(sections)?;
    frontend_section.mark_imported();
    backend.section.mark_imported();

    if sections.is_http() {
        record_stats_paths(sections, port_changes);
    }
    add_balancers(sections, &bindings, draft, port_changes)
}

/// Adds a load balancer to the draft for each entry of a frontend's `bindings`. An entry is one port, or a range that
/// was too large to be split into single ports.
///
/// Records in `port_changes` the ports on which hosts without the VIP will have no listening socket.
fn add_balancers<'a>(
    sections: Sections<'a, '_>,
    bindings: &BTreeMap<PortRange, Binding>,
    draft: &mut Draft<'a>,
    port_changes: &mut PortChanges,
) -> Result<()> {
    let frontend_section = sections.frontend.section;
    let is_http = sections.is_http();
    let has_other_ports = bindings.len() > 1;

    for (range, binding) in bindings {
        // The backend is converted again for each entry, so it counts each time toward the import's size limit.
        draft.count_toward_limit(frontend_section, sections.backend.statements.len())?;
        // Read NAME in `frontend NAME`. That marks the word as imported, but does not remove it.
        let name = frontend_section.take_word(1)?;
        let name = if has_other_ports { format!("{name}-{range}") } else { name.to_owned() };

        let balancer = new_balancer(frontend_section, name, *range, binding, draft);
        let balancer =
            backend::add_to_balancer(balancer, sections, *range, has_other_ports, draft)?;

        let listens_on_host = balancer.is_proxied() && !balancer.listen.is_empty();
        if !listens_on_host {
            port_changes.without_listener.extend(range.first..=range.last);
        }

        if is_http {
            effects::report_http(sections, balancer.is_proxied());
        }
        draft.balancers.push(balancer);
    }
    Ok(())
}

/// Fails at the first rule that only HAProxy can follow.
fn reject_haproxy_rules(sections: Sections<'_, '_>) -> Result<()> {
    let is_http = sections.is_http();
    if let Some(rule) = sections.statements().find(|line| effects::needs_haproxy(line, is_http)) {
        let what = if rule.is("option") { quote(rule.peek(1)) } else { "this rule".into() };
        return Err(unsupported(rule, what));
    }
    Ok(())
}

/// Records the paths in HAProxy's `stats uri PATH` lines, because scripts that fetch the statistics page will fail.
fn record_stats_paths(sections: Sections<'_, '_>, port_changes: &mut PortChanges) {
    for line in sections.statements().filter(|line| line.is("stats uri")) {
        // The path `/` is skipped, because nearly any script contains it.
        let path = line.peek(2);
        if path.len() > 1 {
            port_changes.stats_page_paths.insert(path.to_lowercase());
        }
    }
}

/// Finds the section with a frontend's servers: the one that `use_backend` or `default_backend` names, or else the
/// frontend itself. Fails if the choice depends on a condition or a `%` expression.
fn backend_of<'a, 'p>(
    frontend: &'p ProxySection<'a>,
    backends: &'p BTreeMap<&str, ProxySection<'a>>,
) -> Result<&'p ProxySection<'a>> {
    if let Some(rule) = frontend.matching("use_backend").find(|rule| is_conditional(rule)) {
        return Err(unsupported(rule, "choosing a backend by rules"));
    }

    let line =
        frontend.matching("use_backend").next().or_else(|| frontend.take_last("default_backend"));
    let Some(line) = line else { return Ok(frontend) };

    let name = line.take_word(1)?;
    backends.get(name).ok_or_else(|| line.error("there is no backend of this name"))
}

/// Whether `use_backend NAME` is followed by a condition, or has a `%` expression in its name.
fn is_conditional(rule: &Statement) -> bool {
    let name = rule.peek(1);
    rule.words.len() > 2 || name.contains('%')
}

/// Whether the sections only serve HAProxy's statistics or health.
fn is_status_page(sections: Sections<'_, '_>) -> bool {
    const TRAFFIC: &str = "server|server-template|redirect|http-request redirect";
    const PAGES: &str =
        "stats|monitor-uri|mode health|http-request use-service prometheus-exporter";

    !sections.statements().any(|line| line.is(TRAFFIC))
        && sections.statements().any(|line| line.is(PAGES))
}

/// Tells the user that a section which only serves HAProxy's statistics or health is not imported, and records its
/// ports, because scripts that connect to them will fail.
fn omit_status_page(section: &Statement, port_changes: &mut PortChanges) {
    let reason = "is HAProxy's own page, and ends with it; see `kube-vip status`, `prometheusServer` and `healthCheckPort`";
    section.omit(Level::Different, format!("{} {reason}", shorten(section.name())));

    for (bind, address_index) in bind_lines(section) {
        let (_, port) = split_address(bind.peek(address_index));
        if let Ok(port) = port.parse() {
            port_changes.status_page_ports.insert(port);
        }
    }
}

/// Creates the load balancer for a frontend `section`'s port or range, still without backends. Sorts the addresses in
/// `binding` into VIPs and addresses of the host, and may add a VIP to the draft.
fn new_balancer<'a>(
    section: &Statement,
    name: String,
    range: PortRange,
    binding: &Binding,
    draft: &mut Draft<'a>,
) -> Balancer<'a> {
    let mut vips = Vec::new();
    let mut listen = Vec::new();
    for &address in &binding.addresses {
        // If this host lacks the address, another program may manage it, since HAProxy assigns none. So it becomes a
        // VIP only if the user has asked for VIPs with `--vip`.
        if !draft.vips.contains(&address) && draft.has_flag("vip") {
            draft.add_vip_if_not_local(section, address);
        }

        if draft.vips.contains(&address) {
            vips.push(address);
        } else {
            listen.push(address);
        }
    }

    // `v6only` has no effect on the port if another `bind` line opens it on all IPv4 addresses.
    let is_ipv6_only =
        binding.has_v6only && !binding.addresses.contains(&Ipv4Addr::UNSPECIFIED.into());

    let map = Map::for_statement(section).text("name", Some(name));
    let map = if range.is_single() {
        map.number("port", Some(range.first))
    } else {
        map.text("port", Some(range))
    };
    let map = map.true_if("ipv6Only", is_ipv6_only);

    Balancer { map, vips, listen, needs_proxy: is_ipv6_only, ..Balancer::default() }
}

/// The lines of a section that name addresses to listen on, each with the index of the word that has the addresses.
fn bind_lines(section: &Statement) -> impl Iterator<Item = (&Statement, usize)> {
    /// The position of `ADDRESS:PORT` in `bind ADDRESS:PORT`.
    const IN_BIND_LINE: usize = 1;
    /// Its position in `listen NAME ADDRESS:PORT`, a section header that HAProxy allowed before version 1.6.
    const IN_HEADER: usize = 2;

    let has_address_in_header = section.peek(IN_HEADER).contains(':');
    let header = has_address_in_header.then_some((section, IN_HEADER));
    section.take_children("bind").map(|bind| (bind, IN_BIND_LINE)).chain(header)
}

/// Reads the `bind` lines of an HAProxy section, and groups their addresses by port. A small range of ports is split
/// into single ports, but a large one stays one entry.
fn bindings_by_port(
    section: &Statement,
    draft: &mut Draft<'_>,
) -> Result<BTreeMap<PortRange, Binding>> {
    let mut bindings: BTreeMap<PortRange, Binding> = BTreeMap::new();
    for (bind, address_index) in bind_lines(section) {
        import_bind_options(bind)?;

        for text in bind.take_word(address_index)?.split(',') {
            let BindAddress { address, range } = BindAddress::parse(bind, text, draft)?;
            let ranges = range.split_if_small();

            let is_v6only = bind.take_option(FIRST_BIND_OPTION, "v6only").is_some()
                && address == Ipv6Addr::UNSPECIFIED;
            draft.count_toward_limit(bind, ranges.len())?;
            for range in ranges {
                let binding = bindings.entry(range).or_default();
                binding.addresses.push(address);
                binding.has_v6only |= is_v6only;
            }
        }
    }
    Ok(bindings)
}

/// One `ADDRESS:PORT[-PORT]` of a `bind` line.
struct BindAddress {
    address: IpAddr,
    range: PortRange,
}

impl BindAddress {
    /// Parses `text`, one `HOST:PORT` or `HOST:FIRST-LAST` of an HAProxy `bind` line. An empty host or `*` means all
    /// addresses, and a host name is resolved at once.
    fn parse(bind: &Statement, text: &str, draft: &Draft<'_>) -> Result<Self> {
        let (host, ports) = split_address(text);
        let address = match host {
            "" | "*" if text.starts_with("ipv6@") => Some(Ipv6Addr::UNSPECIFIED.into()),
            "" | "*" | "0" => Some(Ipv4Addr::UNSPECIFIED.into()),
            _ => host.parse().ok().or_else(|| draft.environment.resolve(host)),
        };

        let (Some(address), Some(range)) = (address, PortRange::parse(ports)) else {
            return Err(unsupported(bind, format!("the address {}", quote(text))));
        };
        if range.first > range.last {
            let shown = quote(ports);
            return Err(bind.error(format!("invalid port range {shown}; put the lower port first")));
        }
        Ok(Self { address, range })
    }
}

/// Refuses the options of a `bind` line that need HAProxy, reports `maxconn`, and ignores tuning.
fn import_bind_options(bind: &Statement) -> Result<()> {
    for option in ["ssl", "accept-proxy", "accept-netscaler-cip", "interface", "namespace", "proto"]
    {
        if bind.take_option(FIRST_BIND_OPTION, option).is_some() {
            return Err(unsupported(bind, format!("`{option}`")));
        }
    }

    if bind.take_option_value::<String>(FIRST_BIND_OPTION, "maxconn")?.is_some() {
        bind.report_difference(effects::NO_CONNECTION_LIMIT_NOTE);
    }

    for tuning in ["v4v6", "transparent", "defer-accept", "tfo"] {
        bind.ignore_option(FIRST_BIND_OPTION, tuning);
    }
    for tuning in ["name", "id", "backlog", "process", "thread", "shards", "nice", "tcp-ut", "alpn"]
    {
        bind.ignore_option_with_value(FIRST_BIND_OPTION, tuning)?;
    }
    Ok(())
}
