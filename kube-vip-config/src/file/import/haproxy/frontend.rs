//! Converts a `frontend` or `listen` section to a load balancer for each of its ports.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;

use super::proxy::Sections;
use super::{PortChanges, Proxy, backend, effects, out_of_scope, split_address};
use crate::file::import::balancer::Balancer;
use crate::file::import::draft::Draft;
use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;
use crate::text::{quote, shorten};

/// Up to this size, each port of a range becomes a load balancer.
const MAX_PORTS: usize = 256;

/// The port of one load balancer, or its large range.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PortRange {
    pub(super) first: u16,
    last: u16,
}

impl PortRange {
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
    frontend: &Proxy<'a>,
    backends: &BTreeMap<&str, Proxy<'a>>,
    has_global_log: bool,
    draft: &mut Draft<'a>,
    port_changes: &mut PortChanges,
) -> Result<()> {
    let frontend_section = frontend.section;
    let backend = backend_of(frontend, backends)?;
    let sections = Sections { frontend, backend, has_global_log };
    if binds(frontend_section).next().is_none() {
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

    let is_http = sections.is_http();
    if is_http {
        record_stats_paths(sections, port_changes);
    }

    let has_other_ports = bindings.len() > 1;
    for (range, binding) in &bindings {
        draft.count_toward_limit(frontend_section, backend.statements.len())?;
        let name = frontend_section.take_word(1)?;
        let name = if has_other_ports { format!("{name}-{range}") } else { name.to_owned() };

        let balancer = new_balancer(frontend_section, name, *range, binding, draft);
        let balancer = backend::complete(balancer, sections, *range, has_other_ports, draft)?;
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
        return Err(out_of_scope(rule, what));
    }
    Ok(())
}

/// Records the paths of the statistics page, because scripts that fetch it will fail.
fn record_stats_paths(sections: Sections<'_, '_>, port_changes: &mut PortChanges) {
    for line in sections.statements() {
        // The path `/` would match nearly any script.
        if line.is("stats uri") && line.peek(2).len() > 1 {
            port_changes.stats_page_paths.insert(line.peek(2).to_lowercase());
        }
    }
}

/// Finds the section with a frontend's servers: the one that `use_backend` or `default_backend` names, or else the
/// frontend itself. Fails if the choice depends on a condition or a `%` expression.
fn backend_of<'a, 'p>(
    frontend: &'p Proxy<'a>,
    backends: &'p BTreeMap<&str, Proxy<'a>>,
) -> Result<&'p Proxy<'a>> {
    let is_conditional = |rule: &&Statement| rule.words.len() > 2 || rule.peek(1).contains('%');
    if let Some(rule) = frontend.matching("use_backend").find(is_conditional) {
        return Err(out_of_scope(rule, "choosing a backend by rules"));
    }

    let line =
        frontend.matching("use_backend").next().or_else(|| frontend.take_last("default_backend"));
    let Some(line) = line else { return Ok(frontend) };
    backends.get(line.take_word(1)?).ok_or_else(|| line.error("there is no backend of this name"))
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
    section.omit(Level::Different, format!("{} {reason}", shorten(section.peek(1))));

    for (bind, index) in binds(section) {
        let (_, port) = split_address(bind.peek(index));
        if let Ok(port) = port.parse() {
            port_changes.status_page_ports.insert(port);
        }
    }
}

/// Creates the load balancer for a port or range, still without backends. Sorts the addresses of its `bind` lines into
/// VIPs and addresses of the host.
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
        // HAProxy does not assign addresses, so another program may manage one that this host lacks. It becomes a
        // VIP only if the user has asked for VIPs with `--vip`.
        if !draft.vips.contains(&address) && draft.has_flag("vip") {
            draft.add_vip_if_missing(section, address);
        }

        if draft.vips.contains(&address) {
            vips.push(address);
        } else {
            listen.push(address);
        }
    }

    let is_ipv6_only =
        binding.has_v6only && !binding.addresses.contains(&Ipv4Addr::UNSPECIFIED.into());

    let map = Map::of(section).text("name", Some(name));
    let map = if range.is_single() {
        map.number("port", Some(range.first))
    } else {
        map.text("port", Some(range))
    };
    let map = map.switch("ipv6Only", is_ipv6_only);

    Balancer { map, vips, listen, needs_proxy: is_ipv6_only, ..Balancer::default() }
}

/// The lines of a section that name addresses to listen on, each with the index of the word that has the addresses.
fn binds(section: &Statement) -> impl Iterator<Item = (&Statement, usize)> {
    /// The position of `ADDRESS:PORT` in `bind ADDRESS:PORT`.
    const IN_BIND_LINE: usize = 1;
    /// Its position in `listen NAME ADDRESS:PORT`, a section header that HAProxy allowed before version 1.6.
    const IN_HEADER: usize = 2;

    let has_address_in_header = section.peek(IN_HEADER).contains(':');
    let header = has_address_in_header.then_some((section, IN_HEADER));
    section.all("bind").map(|bind| (bind, IN_BIND_LINE)).chain(header)
}

/// Reads the `bind` lines, and groups their addresses by port. Only a large range stays one entry.
fn bindings_by_port(
    section: &Statement,
    draft: &mut Draft<'_>,
) -> Result<BTreeMap<PortRange, Binding>> {
    let mut ports: BTreeMap<PortRange, Binding> = BTreeMap::new();
    for (bind, index) in binds(section) {
        import_bind_options(bind)?;

        for text in bind.take_word(index)?.split(',') {
            let BindAddress { address, range } = BindAddress::parse(bind, text, draft)?;
            let ranges = range.split_if_small();

            let is_v6only =
                bind.take_option(2, "v6only").is_some() && address == Ipv6Addr::UNSPECIFIED;
            draft.count_toward_limit(bind, ranges.len())?;
            for range in ranges {
                let binding = ports.entry(range).or_default();
                binding.addresses.push(address);
                binding.has_v6only |= is_v6only;
            }
        }
    }
    Ok(ports)
}

/// One `ADDRESS:PORT[-PORT]` of a `bind` line.
struct BindAddress {
    address: IpAddr,
    range: PortRange,
}

impl BindAddress {
    /// Parses one `HOST:PORT` or `HOST:FIRST-LAST` of an HAProxy `bind` line. An empty host or `*` means all addresses,
    /// and a host name is resolved now.
    fn parse(bind: &Statement, text: &str, draft: &Draft<'_>) -> Result<Self> {
        let (host, range) = split_address(text);
        let address = match host {
            "" | "*" if text.starts_with("ipv6@") => Some(Ipv6Addr::UNSPECIFIED.into()),
            "" | "*" | "0" => Some(Ipv4Addr::UNSPECIFIED.into()),
            _ => host.parse().ok().or_else(|| draft.environment.resolve(host)),
        };
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (Some(address), Ok(first), Ok(last)) = (address, first.parse::<u16>(), last.parse())
        else {
            return Err(out_of_scope(bind, format!("the address {}", quote(text))));
        };
        if first > last {
            let range = quote(range);
            return Err(bind.error(format!("invalid port range {range}; put the lower port first")));
        }
        Ok(Self { address, range: PortRange { first, last } })
    }
}

/// Refuses the options of a `bind` line that need HAProxy, reports `maxconn`, and ignores tuning.
fn import_bind_options(bind: &Statement) -> Result<()> {
    for option in ["ssl", "accept-proxy", "accept-netscaler-cip", "interface", "namespace", "proto"]
    {
        if bind.take_option(2, option).is_some() {
            return Err(out_of_scope(bind, format!("`{option}`")));
        }
    }

    if bind.argument::<String>(2, "maxconn")?.is_some() {
        bind.report_difference(effects::NO_CONNECTION_LIMIT_NOTE);
    }

    for tuning in ["v4v6", "transparent", "defer-accept", "tfo"] {
        bind.ignore_option(2, tuning);
    }
    for tuning in ["name", "id", "backlog", "process", "thread", "shards", "nice", "tcp-ut", "alpn"]
    {
        bind.ignore_argument(2, tuning)?;
    }
    Ok(())
}
