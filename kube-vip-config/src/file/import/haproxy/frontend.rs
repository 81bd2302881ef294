//! Converts a `frontend` or `listen` section to a load balancer for each of its ports.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;

use super::proxy::Sections;
use super::{Ports, Proxy, backend, effects, out_of_scope, split_address};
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

/// Adds a frontend's load balancers to the draft, and records in `known` what becomes of its ports and pages.
pub(super) fn convert<'a>(
    frontend: &Proxy<'a>,
    backends: &BTreeMap<&str, Proxy<'a>>,
    has_global_log: bool,
    draft: &mut Draft<'a>,
    known: &mut Ports,
) -> Result<()> {
    let section = frontend.section;
    let backend = backend_of(frontend, backends)?;
    let sections = Sections { frontend, backend, has_global_log };
    if binds(section).next().is_none() {
        return Ok(());
    }
    if is_own_page(sections) {
        skip_own_page(section, known);
        return Ok(());
    }

    let ports = ports(section, draft)?;
    reject_haproxy_rules(sections)?;
    section.take_all();
    backend.section.take_all();

    let is_http = sections.is_http();
    if is_http {
        record_stats_paths(sections, known);
    }

    for (range, binding) in &ports {
        draft.reserve(section, backend.statements.len())?;
        let name = section.word(1)?;
        let name = if ports.len() == 1 { name.to_owned() } else { format!("{name}-{range}") };

        let balancer = listener(section, name, *range, binding, draft);
        let balancer = backend::complete(balancer, sections, *range, ports.len() > 1, draft)?;
        let listens_on_host = balancer.is_proxied() && !balancer.listen.is_empty();
        if !listens_on_host {
            known.without_listener.extend(range.first..=range.last);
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
fn record_stats_paths(sections: Sections<'_, '_>, known: &mut Ports) {
    for line in sections.statements() {
        // The path `/` would match nearly any script.
        if line.is("stats uri") && line.peek(2).len() > 1 {
            known.closed_paths.insert(line.peek(2).to_lowercase());
        }
    }
}

/// The section with the frontend's servers, which may be the frontend itself.
fn backend_of<'a, 'p>(
    frontend: &'p Proxy<'a>,
    backends: &'p BTreeMap<&str, Proxy<'a>>,
) -> Result<&'p Proxy<'a>> {
    let is_conditional = |rule: &&Statement| rule.words.len() > 2 || rule.peek(1).contains('%');
    if let Some(rule) = frontend.matching("use_backend").find(is_conditional) {
        return Err(out_of_scope(rule, "choosing a backend by rules"));
    }

    let line = frontend.matching("use_backend").next().or_else(|| frontend.get("default_backend"));
    let Some(line) = line else { return Ok(frontend) };
    backends.get(line.word(1)?).ok_or_else(|| line.error("there is no backend of this name"))
}

/// Whether the sections only serve HAProxy's statistics or health.
fn is_own_page(sections: Sections<'_, '_>) -> bool {
    const TRAFFIC: &str = "server|server-template|redirect|http-request redirect";
    const PAGES: &str =
        "stats|monitor-uri|mode health|http-request use-service prometheus-exporter";

    !sections.statements().any(|line| line.is(TRAFFIC))
        && sections.statements().any(|line| line.is(PAGES))
}

fn skip_own_page(section: &Statement, known: &mut Ports) {
    let reason = "is HAProxy's own page, and ends with it; see `kube-vip status`, `prometheusServer` and `healthCheckPort`";
    section.skip(Level::Different, format!("{} {reason}", shorten(section.peek(1))));

    for (bind, index) in binds(section) {
        let (_, port) = split_address(bind.peek(index));
        if let Ok(port) = port.parse() {
            known.closed.insert(port);
        }
    }
}

/// A load balancer without backends.
fn listener<'a>(
    section: &Statement,
    name: String,
    range: PortRange,
    binding: &Binding,
    draft: &mut Draft<'a>,
) -> Balancer<'a> {
    let mut vips = Vec::new();
    let mut listen = Vec::new();
    for &address in &binding.addresses {
        // HAProxy never held an address, so another program may: a new VIP is adopted only with `--vip`.
        let is_vip = draft.vips.contains(&address)
            || (draft.has_flag("vip") && draft.adopts(section, address));
        if is_vip {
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

/// Each directive with addresses, and the index of that word. Before version 1.6, it could follow the section's name.
fn binds(section: &Statement) -> impl Iterator<Item = (&Statement, usize)> {
    section
        .all("bind")
        .map(|bind| (bind, 1))
        .chain(section.peek(2).contains(':').then_some((section, 2)))
}

/// Reads the `bind` lines, and groups their addresses by port. Only a large range stays one entry.
fn ports(section: &Statement, draft: &mut Draft<'_>) -> Result<BTreeMap<PortRange, Binding>> {
    let mut ports: BTreeMap<PortRange, Binding> = BTreeMap::new();
    for (bind, index) in binds(section) {
        import_bind_options(bind)?;

        for text in bind.word(index)?.split(',') {
            let BindAddress { address, range } = BindAddress::parse(bind, text, draft)?;
            let ranges = range.split_if_small();

            let is_v6only = bind.option(2, "v6only").is_some() && address == Ipv6Addr::UNSPECIFIED;
            draft.reserve(bind, ranges.len())?;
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
        if bind.option(2, option).is_some() {
            return Err(out_of_scope(bind, format!("`{option}`")));
        }
    }

    if bind.argument::<String>(2, "maxconn")?.is_some() {
        bind.differs(effects::UNLIMITED);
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
