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

pub(super) fn convert(
    [server, service]: [&Statement; 2],
    address: SocketAddr,
    context: Context<'_>,
    draft: &mut Draft<'_>,
) -> Result<Option<Map>> {
    let mut blocks = KINDS.iter().flat_map(|kind| server.all(kind));
    let Some(block) = blocks.next() else { return Ok(None) };
    blocks.for_each(|it| {
        it.skip(
            Level::Different,
            format!("a backend has one check, so only its {} runs", block.peek(0)),
        );
    });
    // Each block inherits from those around it.
    let scope = |keys| {
        [block, server]
            .into_iter()
            .find(|it| it.children.iter().any(|it| it.is(keys)))
            .unwrap_or(service)
    };
    let time = |keys| anyhow::Ok(seconds(scope(keys), keys)?.filter(|it| !it.is_zero()));
    let period = time("delay_loop")?.unwrap_or(Duration::from_secs(60));
    let (mut timeout, mut retries) =
        (time("connect_timeout")?.unwrap_or(Duration::from_secs(5)), 1);
    let of_type = |kind| Map::of(block).text("type", Some(kind));
    let target = block.child("host").unwrap_or(block);
    let check = match block.peek(0) {
        "MISC_CHECK" => {
            let path =
                block.child("misc_path").ok_or_else(|| block.error("missing `misc_path`"))?;
            (timeout, retries) = (time("misc_timeout")?.unwrap_or(period), 0);
            of_type("command").text(
                "command",
                Some(Script::read(path, draft)?.command(account(block), context, draft)),
            )
        }
        "PING_CHECK" => {
            of_type("command").text("command", Some(format!("ping -c 1 {}", address.ip())))
        }
        "SMTP_CHECK" => {
            let name = block.value("helo_name")?.unwrap_or("localhost".to_owned());
            smtp(of_type("tcp"), &format!("HELO {name}"))
        }
        "SSL_GET" => {
            http(of_type("https").switch("insecureSkipVerify", true), block, scope("virtualhost"))?
        }
        "HTTP_GET" => http(of_type("http"), block, scope("virtualhost"))?,
        _ => of_type("tcp"),
    };
    if target.value::<IpAddr>("connect_ip")?.is_some_and(|it| it != address.ip()) {
        block.report_breaking(
            "`connect_ip` is not supported, so the backend's own address is checked",
        );
    }
    let retries =
        scope("retry|nb_get_retry").value::<u16>("retry|nb_get_retry")?.unwrap_or(retries);
    let retry_delay = time("delay_before_retry")?
        .unwrap_or(Duration::from_secs(if block.is("SSL_GET|HTTP_GET") { 3 } else { 1 }));
    let port = target.value("connect_port")?.or(server.peek(2).parse().ok());
    let check = check
        .number("port", port.filter(|it: &u16| ![0, address.port()].contains(it)))
        .duration("period", Some(period))
        .text("periodFrom", Some("end"))
        .duration("fastPeriod", (retries > 0).then_some(retry_delay))
        .duration("timeout", Some(timeout))
        .number("fall", Some(u32::from(retries) + 1))
        .number("rise", Some(1));
    Ok(Some(check))
}

fn http(check: Map, block: &Statement, host_scope: &Statement) -> Result<Map> {
    let mut urls = block.all("url");
    let Some(url) = urls.next() else { return Ok(check) };
    urls.for_each(|url| url.skip(Level::Different, "only the first URL is checked"));
    let statuses = Vec::from_iter(
        url.all("status_code").inspect(|it| it.take_all()).flat_map(|it| it.words[1..].to_vec()),
    );
    let regex_key =
        if url.child("regex_no_match").is_some() { "rejectRegex" } else { "expectRegex" };
    Ok(check
        .text("path", url.value::<String>("path")?)
        .text("host", url.value::<String>("virtualhost")?.or(host_scope.value("virtualhost")?))
        .text(
            "status",
            Some(if statuses.is_empty() { "200-299".to_owned() } else { statuses.join(",") }),
        )
        .text(regex_key, url.value::<String>("regex")?))
}
