//! Converts the checker of a `real_server`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;

use super::command::{Script, account};
use super::{Context, seconds};
use crate::file::import::balancer::smtp;
use crate::file::import::draft::Draft;
use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;

/// The most telling first, since only one is imported.
const KINDS: [&str; 6] =
    ["MISC_CHECK", "SSL_GET", "HTTP_GET", "SMTP_CHECK", "TCP_CHECK", "PING_CHECK"];

/// A checker and the blocks around it, from which it inherits.
#[derive(Clone, Copy)]
struct Scopes<'a> {
    checker: &'a Statement,
    server: &'a Statement,
    service: &'a Statement,
}

impl<'a> Scopes<'a> {
    /// Finds the block to read an inherited setting from: the innermost of the checker, the `real_server` and the
    /// `virtual_server` that has one of the `|`-separated keywords.
    fn setting(self, keywords: &str) -> &'a Statement {
        [self.checker, self.server]
            .into_iter()
            .find(|block| block.children.iter().any(|child| child.is(keywords)))
            .unwrap_or(self.service)
    }

    /// Zero counts as not set.
    fn time(self, keywords: &str) -> Result<Option<Duration>> {
        let time = seconds(self.setting(keywords), keywords)?;
        Ok(time.filter(|time| !time.is_zero()))
    }

    fn retries(self) -> Result<Option<u16>> {
        self.setting("retry|nb_get_retry").value("retry|nb_get_retry")
    }
}

/// Converts the health check of a keepalived `real_server` to a `healthCheck`, with keepalived's default timing.
/// Returns `None` if it has none. Of several checks, [`choose_checker`] picks one.
pub(super) fn convert(
    server: &Statement,
    service: &Statement,
    address: SocketAddr,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Option<Map>> {
    let Some(block) = choose_checker(server) else { return Ok(None) };
    let scopes = Scopes { checker: block, server, service };
    let period = scopes.time("delay_loop")?.unwrap_or(Duration::from_secs(60));
    let mut timeout = scopes.time("connect_timeout")?.unwrap_or(Duration::from_secs(5));
    let mut default_retries = 1;
    // `SMTP_CHECK` may have its address and port in a `host` block.
    let target = block.take_child("host").unwrap_or(block);

    let check = if block.peek(0) == "MISC_CHECK" {
        let path =
            block.take_child("misc_path").ok_or_else(|| block.error("missing `misc_path`"))?;
        timeout = scopes.time("misc_timeout")?.unwrap_or(period);
        default_retries = 0;
        let command = Script::read(path, draft)?.command(account(block), context, draft);
        Map::check(block, "command").text("command", Some(command))
    } else {
        network_check(scopes, address)?
    };
    report_other_address(block, target, address)?;

    let retries = scopes.retries()?.unwrap_or(default_retries);
    let default_delay = Duration::from_secs(if block.is("SSL_GET|HTTP_GET") { 3 } else { 1 });
    let retry_delay = scopes.time("delay_before_retry")?.unwrap_or(default_delay);
    let own_port = own_port(target, server, address)?;

    let check = check
        .number("port", own_port)
        .duration("period", Some(period))
        .text("periodFrom", Some("end"))
        .duration("fastPeriod", (retries > 0).then_some(retry_delay))
        .duration("timeout", Some(timeout))
        .number("fall", Some(u32::from(retries) + 1))
        .number("rise", Some(1));
    Ok(Some(check))
}

/// Picks one health check block of a `real_server`, because a kube-vip backend has only one: the first in the order of
/// preference in [`KINDS`]. The others are reported as omitted.
fn choose_checker(server: &Statement) -> Option<&Statement> {
    let mut blocks = KINDS.iter().flat_map(|kind| server.all(kind));
    let block = blocks.next()?;
    for other in blocks {
        other.omit(
            Level::Different,
            format!("a backend has one check, so only its {} runs", block.peek(0)),
        );
    }
    Some(block)
}

/// Warns at the checker `block` if the `connect_ip` in `target` is not the backend's `address`. kube-vip can check only
/// the backend itself.
fn report_other_address(block: &Statement, target: &Statement, address: SocketAddr) -> Result<()> {
    if target.value::<IpAddr>("connect_ip")?.is_some_and(|checked| checked != address.ip()) {
        block.report_breaking(
            "`connect_ip` is not supported, so the backend's own address is checked",
        );
    }
    Ok(())
}

/// The port to check; `None` if that is the backend's.
fn own_port(target: &Statement, server: &Statement, address: SocketAddr) -> Result<Option<u16>> {
    // The server's line is `real_server ADDRESS PORT`.
    let port: Option<u16> = target.value("connect_port")?.or(server.peek(2).parse().ok());
    Ok(port.filter(|port| *port != 0 && *port != address.port()))
}

/// Converts a keepalived checker that probes the network, such as `HTTP_GET`, to the keys that give a health check's
/// type and what it sends and expects.
fn network_check(scopes: Scopes<'_>, address: SocketAddr) -> Result<Map> {
    let block = scopes.checker;
    match block.peek(0) {
        "PING_CHECK" => {
            let command = format!("ping -c 1 {}", address.ip());
            Ok(Map::check(block, "command").text("command", Some(command)))
        }
        "SMTP_CHECK" => {
            let name = block.value("helo_name")?.unwrap_or("localhost".to_owned());
            Ok(smtp(Map::check(block, "tcp"), &format!("HELO {name}")))
        }
        "SSL_GET" => {
            let check = Map::check(block, "https").switch("insecureSkipVerify", true);
            http(check, block, scopes.setting("virtualhost"))
        }
        "HTTP_GET" => http(Map::check(block, "http"), block, scopes.setting("virtualhost")),
        _ => Ok(Map::check(block, "tcp")),
    }
}

/// Adds the path and expectations of the checker's first `url`. `host_scope` has the inherited `virtualhost`.
fn http(check: Map, block: &Statement, host_scope: &Statement) -> Result<Map> {
    let mut urls = block.all("url");
    let Some(url) = urls.next() else { return Ok(check) };
    for other in urls {
        other.omit(Level::Different, "only the first URL is checked");
    }

    let mut statuses = Vec::new();
    for line in url.all("status_code") {
        line.mark_imported();
        statuses.extend_from_slice(&line.words[1..]);
    }
    let status = if statuses.is_empty() { "200-299".to_owned() } else { statuses.join(",") };

    let regex_key =
        if url.take_child("regex_no_match").is_some() { "rejectRegex" } else { "expectRegex" };
    Ok(check
        .text("path", url.value::<String>("path")?)
        .text("host", url.value::<String>("virtualhost")?.or(host_scope.value("virtualhost")?))
        .text("status", Some(status))
        .text(regex_key, url.value::<String>("regex")?))
}
