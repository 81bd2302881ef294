//! Converts a `frontend` or `listen` section to a load balancer for each of its ports.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;

use super::{Ports, Proxy, backend, effects, out_of_scope, split_address};
use crate::file::import::balancer::Balancer;
use crate::file::import::draft::Draft;
use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;
use crate::text::{quote, shorten};

const MAX_PORTS: usize = 256;

/// The `bind` lines of one port.
#[derive(Default)]
struct Binding {
    addresses: Vec<IpAddr>,
    has_v6only: bool,
}

pub(super) fn convert<'a>(
    frontend: &Proxy<'a>,
    backends: &BTreeMap<&str, Proxy<'a>>,
    draft: &mut Draft<'a>,
    known: &mut Ports,
) -> Result<()> {
    let section = frontend.section;
    if let Some(rule) =
        frontend.matching("use_backend").find(|it| it.words.len() > 2 || it.peek(1).contains('%'))
    {
        return Err(out_of_scope(rule, "choosing a backend by rules"));
    }
    let backend =
        match frontend.matching("use_backend").next().or_else(|| frontend.get("default_backend")) {
            Some(it) => backends
                .get(it.word(1)?)
                .ok_or_else(|| it.error("there is no backend of this name"))?,
            None => frontend,
        };
    let both = || frontend.statements.iter().chain(&backend.statements);
    if binds(section).next().is_none() {
        return Ok(());
    }
    if !both().any(|it| it.is("server|server-template|redirect|http-request redirect"))
        && both().any(|it| {
            it.is("stats|monitor-uri|mode health|http-request use-service prometheus-exporter")
        })
    {
        let reason = "is HAProxy's own page, and ends with it; see `kube-vip status`, `prometheusServer` and `healthCheckPort`";
        section.skip(Level::Different, format!("{} {reason}", shorten(section.peek(1))));
        for (bind, index) in binds(section) {
            known.closed.extend(split_address(bind.peek(index)).1.parse::<u16>());
        }
        return Ok(());
    }
    let (ports, is_http) = (ports(section, draft)?, frontend.is_http() | backend.is_http());
    if let Some(rule) = both().find(|it| effects::needs_haproxy(it, is_http)) {
        return Err(out_of_scope(
            rule,
            if rule.is("option") { quote(rule.peek(1)) } else { "this rule".into() },
        ));
    }
    if is_http {
        section.differs(
            "HTTP is balanced by connection instead of by request, and without error pages",
        );
        for statement in both() {
            if let Some(text) = effects::difference_in_http(statement) {
                statement.differs(text);
            }
        }
    }
    section.take_all();
    backend.section.take_all();
    known.imported.extend(ports.keys());

    for (port, Binding { addresses, has_v6only }) in &ports {
        draft.reserve(section, backend.statements.len())?;
        let name = section.word(1)?;
        let name = if ports.len() == 1 { name.to_owned() } else { format!("{name}-{port}") };
        // HAProxy never held an address, so another program may.
        let (vips, listen) = addresses.iter().partition(|it| {
            draft.vips.contains(it) || draft.has_flag("vip") && draft.adopts(section, **it)
        });

        let is_ipv6_only = *has_v6only && !addresses.contains(&Ipv4Addr::UNSPECIFIED.into());
        let map = Map::of(section)
            .text("name", Some(name))
            .number("port", Some(*port))
            .switch("ipv6Only", is_ipv6_only);
        let balancer = backend::complete(
            Balancer { map, vips, listen, needs_proxy: is_ipv6_only, ..Balancer::default() },
            backend,
            *port,
            draft,
        )?;
        draft.balancers.push(balancer);
    }
    Ok(())
}

/// Each directive with addresses, and the index of that word. Before version 1.6, it could follow the section's name.
fn binds(section: &Statement) -> impl Iterator<Item = (&Statement, usize)> {
    section
        .all("bind")
        .map(|it| (it, 1))
        .chain(section.peek(2).contains(':').then_some((section, 2)))
}

fn ports(section: &Statement, draft: &Draft<'_>) -> Result<BTreeMap<u16, Binding>> {
    let mut ports: BTreeMap<u16, Binding> = BTreeMap::new();
    for (bind, index) in binds(section) {
        options(bind)?;
        for text in bind.word(index)?.split(',') {
            let (host, range) = split_address(text);
            let address = match host {
                "" | "*" if text.starts_with("ipv6@") => "::".parse().ok(),
                "" | "*" | "0" => Some(Ipv4Addr::UNSPECIFIED.into()),
                _ => host.parse().ok().or_else(|| draft.environment.resolve(host)),
            };
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (Some(address), Ok(first), Ok(last)) =
                (address, first.parse::<u16>(), last.parse())
            else {
                return Err(out_of_scope(bind, format!("the address {}", quote(text))));
            };
            if ports.len() + (first..=last).len() > MAX_PORTS {
                return Err(out_of_scope(bind, format!("a range of more than {MAX_PORTS} ports")));
            }

            let is_v6only = bind.option(2, "v6only").is_some() && address == Ipv6Addr::UNSPECIFIED;
            for port in first..=last {
                let binding = ports.entry(port).or_default();
                binding.addresses.push(address);
                binding.has_v6only |= is_v6only;
            }
        }
    }
    Ok(ports)
}

fn options(bind: &Statement) -> Result<()> {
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
        bind.option(2, tuning);
    }
    for tuning in ["name", "id", "backlog", "process", "thread", "shards", "nice", "tcp-ut", "alpn"]
    {
        bind.argument::<String>(2, tuning)?;
    }
    Ok(())
}
