//! Converts the checker of a `real_server`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::Result;

use super::command::{Script, take_user_and_group};
use super::{Context, take_seconds};
use crate::file::import::balancer::add_smtp_steps;
use crate::file::import::draft::Draft;
use crate::file::import::map::Map;
use crate::file::import::messages::Level;
use crate::file::import::statement::Statement;

/// keepalived's kinds of health check, with the most thorough first, since only one is imported.
const CHECKER_KINDS: [&str; 6] =
    ["MISC_CHECK", "SSL_GET", "HTTP_GET", "SMTP_CHECK", "TCP_CHECK", "PING_CHECK"];

/// A checker and the blocks around it, from which it inherits.
#[derive(Clone, Copy)]
struct Scopes<'a> {
    checker: &'a Statement,
    server: &'a Statement,
    virtual_server: &'a Statement,
}

impl<'a> Scopes<'a> {
    /// Finds the block to read an inherited setting from: the innermost of the checker, the `real_server` and the
    /// `virtual_server` that has one of the `|`-separated keywords.
    fn innermost_with(self, keywords: &str) -> &'a Statement {
        [self.checker, self.server]
            .into_iter()
            .find(|block| block.children.iter().any(|child| child.is(keywords)))
            .unwrap_or(self.virtual_server)
    }

    /// Reads an inherited duration. Zero counts as not set.
    fn time(self, keywords: &str) -> Result<Option<Duration>> {
        let time = take_seconds(self.innermost_with(keywords), keywords)?;
        Ok(time.filter(|time| !time.is_zero()))
    }

    /// Reads how often keepalived repeats a failed check before the server counts as down.
    fn retries(self) -> Result<u16> {
        const KEYWORDS: &str = "retry|nb_get_retry";

        let default = if self.checker.is("MISC_CHECK") { 0 } else { 1 };
        Ok(self.innermost_with(KEYWORDS).take_value::<u16>(KEYWORDS)?.unwrap_or(default))
    }

    /// Reads how long keepalived waits before it repeats a failed check.
    fn retry_delay(self) -> Result<Duration> {
        let default_seconds = if self.checker.is("SSL_GET|HTTP_GET") { 3 } else { 1 };
        Ok(self.time("delay_before_retry")?.unwrap_or(Duration::from_secs(default_seconds)))
    }
}

/// Converts the health check block ("checker") of a keepalived `real_server` to a `healthCheck`, with keepalived's
/// default timing. Returns `None` if it has none. Of several, [`choose_checker`] picks one.
pub(super) fn convert(
    server: &Statement,
    virtual_server: &Statement,
    address: SocketAddr,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Option<Map>> {
    let Some(checker) = choose_checker(server) else { return Ok(None) };
    let scopes = Scopes { checker, server, virtual_server };
    let period = scopes.time("delay_loop")?.unwrap_or(Duration::from_secs(60));
    let mut timeout = scopes.time("connect_timeout")?.unwrap_or(Duration::from_secs(5));
    // The address and port to check are in the checker, or in the `host` block that an `SMTP_CHECK` may have.
    let target = checker.take_child("host").unwrap_or(checker);

    // `MISC_CHECK` runs a script, and has a timeout of its own.
    let check = if checker.is("MISC_CHECK") {
        let script_line =
            checker.take_child("misc_path").ok_or_else(|| checker.error("missing `misc_path`"))?;
        timeout = scopes.time("misc_timeout")?.unwrap_or(period);
        script_check(checker, script_line, context, draft)?
    } else {
        network_check(scopes, address)?
    };
    report_other_address(checker, target, address)?;

    let retries = scopes.retries()?;
    let retry_delay = scopes.retry_delay()?;
    let check = check
        .number("port", separate_check_port(target, server, address)?)
        .duration("period", Some(period))
        .text("periodFrom", Some("end"))
        .duration("fastPeriod", (retries > 0).then_some(retry_delay))
        .duration("timeout", Some(timeout))
        // `fall` counts the first failure as well as the retries.
        .number("fall", Some(u32::from(retries) + 1))
        .number("rise", Some(1));
    Ok(Some(check))
}

/// Converts keepalived's `MISC_CHECK` block `checker` to a health check that runs the command in `script_line`.
fn script_check(
    checker: &Statement,
    script_line: &Statement,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Map> {
    let script = Script::read(script_line, draft)?;
    let command = script.convert(take_user_and_group(checker), context, draft);
    Ok(Map::health_check(checker, "command").text("command", Some(command)))
}

/// Picks one health check block of a `real_server`, because a kube-vip backend has only one: the first in the order of
/// preference in [`CHECKER_KINDS`]. The others are reported as omitted.
fn choose_checker(server: &Statement) -> Option<&Statement> {
    let mut blocks = CHECKER_KINDS.iter().flat_map(|kind| server.take_children(kind));
    let block = blocks.next()?;
    for other in blocks {
        other.omit(
            Level::Different,
            format!("a backend has one check, so only its {} runs", block.keyword()),
        );
    }
    Some(block)
}

/// Warns at the checker `block` if the `connect_ip` in `target` is not the backend's `address`. kube-vip can check only
/// the backend itself.
fn report_other_address(block: &Statement, target: &Statement, address: SocketAddr) -> Result<()> {
    if target.take_value::<IpAddr>("connect_ip")?.is_some_and(|checked| checked != address.ip()) {
        block.report_breaking(
            "`connect_ip` is not supported, so the backend's own address is checked",
        );
    }
    Ok(())
}

/// Returns the port of a health check if it differs from the port of `address`, to which the backend's traffic goes.
///
/// The check uses the `connect_port` in `check_block`, or else the port of the `real_server`. Traffic can go to a
/// different one, because some forwarding methods keep the virtual server's port.
fn separate_check_port(
    check_block: &Statement,
    server: &Statement,
    address: SocketAddr,
) -> Result<Option<u16>> {
    let connect_port = check_block.take_value::<u16>("connect_port")?;
    // The server's line is `real_server ADDRESS PORT`.
    let server_port = server.peek(2).parse::<u16>().ok();
    Ok(connect_port.or(server_port).filter(|port| *port != 0 && *port != address.port()))
}

/// Converts a keepalived checker that probes the network, such as `HTTP_GET`, to the keys that give a health check's
/// type and what it sends and expects.
fn network_check(scopes: Scopes<'_>, address: SocketAddr) -> Result<Map> {
    let checker = scopes.checker;
    match checker.keyword() {
        "PING_CHECK" => {
            let command = format!("ping -c 1 {}", address.ip());
            Ok(Map::health_check(checker, "command").text("command", Some(command)))
        }
        "SMTP_CHECK" => {
            let name = checker.take_value("helo_name")?.unwrap_or("localhost".to_owned());
            Ok(add_smtp_steps(Map::health_check(checker, "tcp"), &format!("HELO {name}")))
        }
        "SSL_GET" => {
            let check = Map::health_check(checker, "https").true_if("insecureSkipVerify", true);
            add_http_keys(check, checker, scopes.innermost_with("virtualhost"))
        }
        "HTTP_GET" => {
            let check = Map::health_check(checker, "http");
            add_http_keys(check, checker, scopes.innermost_with("virtualhost"))
        }
        _ => Ok(Map::health_check(checker, "tcp")),
    }
}

/// Adds the path, host and expectations of the first `url` block of keepalived's HTTP `checker` to `check`. Further
/// URLs are omitted, with a warning that kube-vip behaves differently from keepalived.
///
/// If the block has no `virtualhost`, it inherits that of `enclosing_block`: the checker, or its `real_server` or
/// `virtual_server`.
fn add_http_keys(check: Map, checker: &Statement, enclosing_block: &Statement) -> Result<Map> {
    let mut urls = checker.take_children("url");
    let Some(url) = urls.next() else { return Ok(check) };
    for other in urls {
        other.omit(Level::Different, "only the first URL is checked");
    }

    // Each line is `status_code STATUS…`.
    let mut statuses = Vec::new();
    for line in url.take_children("status_code") {
        line.mark_imported();
        statuses.extend_from_slice(&line.words[1..]);
    }
    let status = if statuses.is_empty() { "200-299".to_owned() } else { statuses.join(",") };

    let regex_key =
        if url.take_child("regex_no_match").is_some() { "rejectRegex" } else { "expectRegex" };
    Ok(check
        .text("path", url.take_value::<String>("path")?)
        .text(
            "host",
            url.take_value::<String>("virtualhost")?.or(enclosing_block.take_value("virtualhost")?),
        )
        .text("status", Some(status))
        .text(regex_key, url.take_value::<String>("regex")?))
}
