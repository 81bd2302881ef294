//! Converts a `virtual_server` to load balancers.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;

use super::{definition, seconds};
use crate::file::import::draft::{Check, Draft, Map, Server};
use crate::file::import::statement::Statement;

pub(super) fn convert(block: &Statement, file: &[Statement], draft: &mut Draft) -> Result<()> {
    let frontends = match block.option(1, "group") {
        Some(name) => definition(file, "virtual_server_group", block, name)?
            .children
            .iter()
            .map(|it| (it, 0))
            .collect(),
        None => vec![(block, 1)],
    };
    let mut ports: BTreeMap<u16, Vec<IpAddr>> = BTreeMap::new();
    for (entry, first) in frontends {
        if entry.peek(first) == "fwmark" || matches!(entry.peek(first + 1), "" | "0") {
            entry.skip("only an address with a port can be balanced");
            continue;
        }
        let addresses = range(entry.word(first)?)
            .ok_or_else(|| entry.error("expected an IP address, or a range of up to 256"))?;
        draft.reserve(entry, addresses.len())?;
        let port = entry.parse(first + 1)?;
        addresses
            .into_iter()
            .filter(|it| draft.can_serve(entry, *it))
            .for_each(|it| ports.entry(port).or_default().push(it));
    }
    if ports.is_empty() {
        block.skipped.set(true);
        return Ok(());
    }
    let protocol =
        block.value::<String>("protocol")?.map_or("tcp".to_owned(), |it| it.to_lowercase());
    let affinity = match block.child("persistence_timeout") {
        Some(it) if it.peek(1).is_empty() => Some(Duration::from_secs(360)),
        _ => seconds(block, "persistence_timeout")?.filter(|it| !it.is_zero()),
    };
    if let Some(method) = block.child("lb_kind|lvs_method") {
        let remedy =
            if method.word(1)? == "NAT" { "" } else { "; remove the VIP from their interfaces" };
        method.note(format!("backends without kube-vip see the VIP as their client{remedy}"));
    }
    let period = seconds(block, "delay_loop")?.unwrap_or(Duration::from_secs(60));
    let host: Option<String> = block.value("virtualhost")?;
    for (port, vips) in ports {
        draft.reserve(block, block.children.len())?;
        let servers = block.all("real_server").map(|it| server(it, port, period, host.as_ref()));
        let balancer = Map::of(block)
            .text("name", vips.first().map(|vip| format!("{protocol}-{vip}-{port}")))
            .text("type", Some(&protocol))
            .number("port", Some(port))
            .text("sessionAffinity", affinity.map(|_| "ClientIP"))
            .duration("sessionAffinityTimeout", affinity);
        draft.add_balancer(balancer, &vips, &servers.collect::<Result<Vec<_>>>()?);
    }
    Ok(())
}

/// Expands `10.0.0.3-10` and `fd00::3-a`.
fn range(text: &str) -> Option<Vec<IpAddr>> {
    let Some((first, last)) = text.split_once('-') else { return Some(vec![text.parse().ok()?]) };
    let (prefix, first) = first.split_at(first.rfind(['.', ':'])? + 1);
    let radix = if prefix.ends_with('.') { 10 } else { 16 };
    let numbers =
        u16::from_str_radix(first, radix).ok()?..=u16::from_str_radix(last, radix).ok()?;
    let text = |number| {
        if radix == 10 { format!("{prefix}{number}") } else { format!("{prefix}{number:x}") }
    };
    Some(numbers)
        .filter(|it| (1..=256).contains(&it.len()))?
        .map(|number| text(number).parse().ok())
        .collect()
}

fn server<'a>(
    statement: &'a Statement,
    default_port: u16,
    period: Duration,
    host: Option<&String>,
) -> Result<Server<'a>> {
    let port =
        if statement.word(2).unwrap_or("0") == "0" { default_port } else { statement.parse(2)? };
    let address = SocketAddr::new(statement.parse(1)?, port);
    let kinds =
        [("SSL_GET", "https"), ("HTTP_GET", "http"), ("TCP_CHECK", "tcp"), ("SMTP_CHECK", "tcp")];
    let found =
        kinds.into_iter().find_map(|(keyword, kind)| Some((statement.all(keyword).next()?, kind)));
    let mut server =
        Server { statement, address, weight: statement.value("weight")?.unwrap_or(1), check: None };
    let Some((block, kind)) = found else { return Ok(server) };
    if block.peek(0) == "SMTP_CHECK" {
        block.note("imported as a TCP check");
    }
    let check = server.check.insert(Check {
        kind,
        port: block.value("connect_port")?.filter(|it| *it != port),
        period: seconds(block, "delay_loop")?.unwrap_or(period),
        timeout: seconds(block, "connect_timeout")?.unwrap_or(Duration::from_secs(5)),
        fall: u32::from(block.value::<u16>("retry|nb_get_retry")?.unwrap_or(1)) + 1,
        rise: 1,
        ..Check::default()
    });
    let mut urls = block.all("url");
    if let Some(url) = urls.next() {
        check.path = url.value("path")?;
        check.status = url.value("status_code")?.or(Some("200-299".to_owned()));
        check.host = url.value("virtualhost")?.or(block.value("virtualhost")?).or(host.cloned());
    }
    urls.for_each(|url| url.skip("only the first URL is checked"));
    Ok(server)
}
