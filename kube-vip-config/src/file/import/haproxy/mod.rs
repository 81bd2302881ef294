//! Converts HAProxy's TCP frontends.

mod server;

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::Result;

use super::Environment;
use super::draft::{Draft, Map};
use super::statement::Statement;

/// A section with the `defaults` that apply to it.
#[derive(Clone, Copy)]
struct Proxy<'a> {
    section: &'a Statement,
    defaults: Option<&'a Statement>,
}

impl<'a> Proxy<'a> {
    fn get(self, keywords: &str) -> Option<&'a Statement> {
        let default = self.defaults.and_then(|it| it.child(keywords));
        self.section.child(keywords).or(default)
    }

    fn statements(self) -> impl Iterator<Item = &'a Statement> {
        self.defaults.into_iter().chain([self.section]).flat_map(|it| &it.children)
    }

    /// Why forwarding packets would break this proxy, or bypass its access rules.
    fn obstacle(self) -> Option<String> {
        let modes = self.statements().filter(|it| it.take("mode"));
        if modes.fold("tcp", |_, it| it.word(1).unwrap_or_default()) != "tcp" {
            return Some("only `mode tcp` is supported".to_owned());
        }
        let needs_proxy = |word: &&String| {
            *word == "ssl" || *word == "accept-proxy" || word.starts_with("send-proxy")
        };
        self.statements().find_map(|it| {
            let word = match it.peek(0) {
                word @ ("use_backend" | "use-server" | "tcp-request" | "tcp-response"
                | "disabled") => word,
                "bind" | "default-server" => it.words.iter().find(needs_proxy)?,
                "server" => it.words.iter().skip(3).find(needs_proxy)?,
                _ => return None,
            };
            Some(format!("`{word}` on line {} has no equivalent", it.line))
        })
    }
}

pub(super) fn convert(
    file: &[Statement],
    environment: &dyn Environment,
    draft: &mut Draft,
) -> Result<()> {
    let (mut defaults, mut frontends, mut backends) = (Vec::new(), Vec::new(), BTreeMap::new());
    for section in file {
        if section.take("defaults") {
            defaults.push((section.word(1).unwrap_or_default(), section));
            continue;
        }
        let name = section.option(2, "from").map(|index| section.word(index)).transpose()?;
        let defaults =
            defaults.iter().rfind(|it| name.is_none_or(|name| it.0 == name)).map(|it| it.1);
        if matches!(section.peek(0), "frontend" | "listen") {
            frontends.push(Proxy { section, defaults });
        }
        if matches!(section.peek(0), "backend" | "listen") {
            backends.insert(section.peek(1), Proxy { section, defaults });
        }
    }
    for frontend in frontends {
        draft.reserve(frontend.section, frontend.statements().count())?;
        let backend = match frontend.get("default_backend") {
            Some(it) => *backends
                .get(it.word(1)?)
                .ok_or_else(|| it.error("there is no backend of this name"))?,
            None => frontend,
        };
        match frontend.obstacle().or_else(|| backend.obstacle()) {
            Some(reason) => frontend.section.skip(reason),
            None => add(frontend.section, backend, environment, draft)?,
        }
    }
    Ok(())
}

fn add(
    frontend: &Statement,
    backend: Proxy<'_>,
    environment: &dyn Environment,
    draft: &mut Draft,
) -> Result<()> {
    let (name, ports) = (frontend.word(1)?, ports(frontend, draft)?);
    if ports.is_empty() {
        frontend.skip("it binds no single port of a VIP");
    }
    for (port, addresses) in &ports {
        backend.section.word(1)?;
        draft.reserve(frontend, backend.statements().count())?;
        let is_sticky = backend.get("stick on src").or(backend.get("balance source")).is_some();
        let balancer = Map::of(frontend)
            .text(
                "name",
                Some(if ports.len() == 1 { name.to_owned() } else { format!("{name}-{port}") }),
            )
            .number("port", Some(*port))
            .text("sessionAffinity", is_sticky.then_some("ClientIP"));
        let vips: Option<Vec<IpAddr>> = addresses.iter().copied().collect();
        draft.add_balancer(
            balancer,
            &vips.unwrap_or_default(),
            &server::all(backend, *port, environment)?,
        );
    }
    Ok(())
}

/// The addresses of each port; `None` is the wildcard.
fn ports(frontend: &Statement, draft: &mut Draft) -> Result<BTreeMap<u16, Vec<Option<IpAddr>>>> {
    let mut ports: BTreeMap<u16, Vec<_>> = BTreeMap::new();
    // Before version 1.6, the address could follow the section's name.
    let inline = frontend.peek(2).contains(':').then_some((frontend, 2));
    for (bind, index) in frontend.all("bind").map(|it| (it, 1)).chain(inline) {
        for text in bind.word(index)?.split(',') {
            let (host, port) = split_address(text);
            let address = if matches!(host, "" | "*" | "0.0.0.0" | "::") {
                Ok(None)
            } else {
                host.parse().map(Some)
            };
            let (Ok(address), Ok(port)) = (address, port.parse()) else {
                bind.note("not imported: expected an IP address and one port");
                continue;
            };
            if address.is_none() && draft.has_vips() {
                bind.note("served on the VIPs only");
            }
            if address.is_none_or(|it| draft.can_serve(bind, it)) {
                ports.entry(port).or_default().push(address);
            }
        }
    }
    Ok(ports)
}

/// HAProxy splits at the last colon, even without brackets.
fn split_address(text: &str) -> (&str, &str) {
    let text = text.trim_start_matches("ipv4@").trim_start_matches("ipv6@");
    let (host, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, ""));
    (host.trim_matches(['[', ']']), port)
}
