//! Converts a backend's servers and their checks.

use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use anyhow::Result;

use super::{Proxy, split_address};
use crate::file::import::Environment;
use crate::file::import::draft::{Check, Server};
use crate::file::import::statement::Statement;
use crate::text::{quote, words};

/// A time in HAProxy's format, whose default unit is the millisecond.
struct Time(Duration);

impl FromStr for Time {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        text.parse()
            .ok()
            .or_else(|| words::milliseconds(text))
            .map(|it| Self(Duration::from_millis(it)))
            .ok_or(())
    }
}

/// A `server` line, and the `default-server` lines before it.
struct Options<'a>(&'a Statement, &'a [&'a Statement]);

impl Options<'_> {
    fn find(&self, name: &str) -> Option<(&Statement, usize)> {
        let lines = [(self.0, 3)].into_iter().chain(self.1.iter().rev().map(|it| (*it, 1)));
        { lines }.find_map(|(line, first)| Some((line, line.option(first, name)?)))
    }

    fn has(&self, name: &str) -> bool {
        self.find(name).is_some() && self.find(&format!("no-{name}")).is_none()
    }

    fn value<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.find(name).map(|(line, index)| line.parse(index)).transpose()
    }
}

pub(super) fn all<'a>(
    backend: Proxy<'a>,
    default_port: u16,
    environment: &dyn Environment,
) -> Result<Vec<Server<'a>>> {
    let (mut servers, mut defaults, template) = (Vec::new(), Vec::new(), shared_check(backend)?);
    for statement in backend.statements() {
        if statement.take("default-server") {
            defaults.push(statement);
        } else if statement.take("server") {
            let options = Options(statement, &defaults);
            if options.has("backup") {
                statement.skip("there are no backup servers");
                continue;
            }
            let address = address(statement, default_port, environment)?;
            let weight =
                if options.has("disabled") { 0 } else { options.value("weight")?.unwrap_or(1) };
            let check =
                options.has("check").then(|| check(&options, template.clone(), address.port()));
            servers.push(Server { statement, address, weight, check: check.transpose()? });
        }
    }
    Ok(servers)
}

fn address(
    server: &Statement,
    default_port: u16,
    environment: &dyn Environment,
) -> Result<SocketAddr> {
    server.word(1)?;
    let (host, port) = split_address(server.word(2)?);
    // A sign makes the port an offset.
    let number = if port.is_empty() {
        Some(default_port)
    } else {
        port.parse().ok().filter(|_| !port.starts_with('+'))
    };
    let port = number.ok_or_else(|| server.error(format!("invalid port {}", quote(port))))?;
    let resolve = || {
        environment
            .resolve(host)
            .inspect(|ip| server.note(format!("{} is now fixed at {ip}", quote(host))))
    };
    let ip = host.parse().ok().or_else(resolve);
    Ok(SocketAddr::new(
        ip.ok_or_else(|| {
            server.error(format!("failed to resolve {}; use its address", quote(host)))
        })?,
        port,
    ))
}

/// The parts of the check that the section sets.
fn shared_check(backend: Proxy<'_>) -> Result<Check> {
    let timeout = backend.get("timeout check").map(|it| it.parse::<Time>(2)).transpose()?;
    let mut check = Check {
        kind: "tcp",
        timeout: timeout.map_or(Duration::MAX, |it| it.0),
        ..Check::default()
    };
    let Some(option) = backend.get("option httpchk|option tcp-check|option ssl-hello-chk") else {
        return Ok(check);
    };
    if option.peek(1) != "httpchk" {
        option.note("the check only connects");
        return Ok(check);
    }
    let value = |line: Option<&Statement>, name| {
        line.and_then(|it| it.word(it.option(2, name)?).ok().map(str::to_owned))
    };
    let (connect, send) = (backend.get("http-check connect"), backend.get("http-check send"));
    let has_method = option.words.len() > 3;
    let method =
        value(send, "meth").or(option.word(2).ok().filter(|_| has_method).map(str::to_owned));
    if method.as_deref() != Some("GET") {
        option.note("the check uses GET");
    }
    check.kind =
        if connect.is_some_and(|it| it.option(2, "ssl").is_some()) { "https" } else { "http" };
    check.path =
        value(send, "uri").or(option.word(2 + usize::from(has_method)).ok().map(str::to_owned));
    check.host = value(send, "Host").or(value(send, "host")).inspect(|_| drop(value(send, "hdr")));
    check.status = value(backend.get("http-check expect status"), "status");
    Ok(check)
}

fn check(options: &Options<'_>, mut check: Check, server_port: u16) -> Result<Check> {
    if check.kind == "http" && options.has("check-ssl") {
        check.kind = "https";
    }
    if options.value::<String>("verify")?.is_none_or(|it| it != "none") && check.kind == "https" {
        check.ca_file = options.value("ca-file")?;
    }
    Ok(Check {
        port: options.value("port")?.filter(|it| *it != server_port),
        period: options.value::<Time>("inter")?.map_or(Duration::from_secs(2), |it| it.0),
        fall: options.value("fall")?.unwrap_or(3),
        rise: options.value("rise")?.unwrap_or(2),
        ..check
    })
}
