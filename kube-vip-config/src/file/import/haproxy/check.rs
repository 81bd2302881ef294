//! Converts a server's health check. Of a section's check options, the last one counts.

use std::time::Duration;

use anyhow::Result;

use super::effects::CHECKS;
use super::server::Options;
use super::{Proxy, Time, out_of_scope};
use crate::config::Pattern;
use crate::file::backends::is_dns_name;
use crate::file::dialogue::from_hex;
use crate::file::import::balancer::smtp;
use crate::file::import::map::Map;
use crate::file::import::statement::Statement;

pub(super) fn convert(server: &Options<'_>, backend: &Proxy<'_>, server_port: u16) -> Result<Map> {
    let option = backend.get(CHECKS).inspect(|it| it.take_all());
    let rules = rules(backend, option);
    let connection = Connection::read(server, &rules)?;
    let of_type = |kind| Map::of(server.line).text("type", Some(kind));
    let plain = of_type(if connection.is_tls { "tls" } else { "tcp" });
    let check = match option.map(|it| (it, it.peek(1))) {
        None | Some((_, "tcp-check")) => dialogue(plain, &rules)?,
        Some((option, "httpchk")) => http(
            of_type(if connection.is_tls { "https" } else { "http" }),
            option,
            &rules,
            connection.name.clone(),
        )?,
        Some((option, "smtpchk")) => {
            smtp(plain, &option.words.get(2..4).map_or("HELO localhost".into(), |it| it.join(" ")))
        }
        Some((_, "ssl-hello-chk")) if connection.is_tls => plain,
        Some((_, "redis-check")) => of_type("redis"),
        Some((option, _)) if connection.is_tls => {
            return Err(out_of_scope(option, "this check over TLS"));
        }
        Some((_, "ssl-hello-chk")) => of_type("tls-hello"),
        Some((option, "mysql-check")) => of_type("mysql").text("user", option.words.get(3)),
        Some((option, "pgsql-check")) => of_type("postgresql").text("user", option.words.get(3)),
        Some((option, _)) => return Err(out_of_scope(option, "this check")),
    };
    if connection.is_tls
        && server.has("ca-file")
        && server.value::<String>("verify")?.is_none_or(|it| it != "none")
    {
        server.line.differs("the check verifies no certificate; set `caFile` for that");
    }
    if connection.is_tls {
        server.line.differs(
            "the check needs TLS 1.3, or 1.2 with ECDHE; use `type: tls-hello` for an older server",
        );
    }

    let period = server.time("inter")?.unwrap_or(Duration::from_secs(2));
    let timeout = backend.get("timeout check").map(|it| it.parse::<Time>(2)).transpose()?;
    let is_http = option.is_some_and(|option| option.is("option httpchk"));
    let server_name = if connection.is_tls && !is_http { connection.name } else { None };

    Ok(check
        .text("host", server_name.filter(|name| is_dns_name(name)))
        .switch("insecureSkipVerify", connection.is_tls)
        .number("port", connection.port.filter(|it| *it != server_port))
        .text("proxyProtocol", connection.proxy_protocol)
        .duration("period", Some(period))
        .text("periodFrom", Some("end"))
        .duration("downPeriod", server.time("downinter")?)
        .duration("fastPeriod", server.time("fastinter")?)
        .duration(
            "timeout",
            timeout.map(|it| it.0).filter(|it| it.as_millis() >= 100).or(Some(period)),
        )
        .number("fall", server.value::<u32>("fall")?)
        .number("rise", server.value::<u32>("rise")?))
}

/// The `http-check` or `tcp-check` lines of an option. A section's own replace those of `defaults`.
fn rules<'a>(backend: &Proxy<'a>, option: Option<&Statement>) -> Vec<&'a Statement> {
    let (keyword, option) = match option {
        Some(option) if option.is("option httpchk") => ("http-check", option),
        Some(option) if option.is("option tcp-check") => ("tcp-check", option),
        _ => return Vec::new(),
    };
    let mut rules = Vec::from_iter(
        backend.matching(keyword).filter(|it| !["comment", "send-state"].contains(&it.peek(1))),
    );
    let is_own = |it: &Statement| it.id > backend.section.id;
    if is_own(option) || rules.iter().any(|it| is_own(it)) {
        rules.retain(|it| is_own(it));
    }
    for rule in &rules {
        let _ = (rule.word(1), rule.argument::<String>(2, "comment"));
    }
    rules
}

struct Connection {
    port: Option<u16>,
    is_tls: bool,
    name: Option<String>,
    proxy_protocol: Option<&'static str>,
}

impl Connection {
    fn read(server: &Options<'_>, rules: &[&Statement]) -> Result<Self> {
        let is_like_traffic = !server.has("port") && !server.has("addr");
        let mut connection = Self {
            port: server.value("port")?,
            is_tls: server.has("check-ssl"),
            name: server.value("check-sni")?,
            proxy_protocol: match server.has("check-send-proxy") {
                true => server.proxy_protocol().or(Some("v1")),
                false => server.proxy_protocol().filter(|_| is_like_traffic),
            },
        };
        for (index, rule) in rules.iter().enumerate().filter(|(_, it)| it.peek(1) == "connect") {
            if index > 0 || rule.option(2, "addr").is_some() {
                return Err(out_of_scope(rule, "a check with further connections"));
            }
            let inherits = rule.option(2, "default").is_some();
            let _ = (rule.option(2, "linger"), rule.argument::<String>(2, "alpn")?);
            let header = rule.option(2, "send-proxy").and(server.proxy_protocol().or(Some("v1")));
            connection = Self {
                port: rule.argument(2, "port")?.or(connection.port),
                is_tls: rule.option(2, "ssl").is_some() || inherits && connection.is_tls,
                name: rule.argument(2, "sni")?.or(connection.name),
                proxy_protocol: header.or(connection.proxy_protocol.filter(|_| inherits)),
            };
        }
        Ok(connection)
    }
}

fn dialogue(check: Map, rules: &[&Statement]) -> Result<Map> {
    let steps = rules.iter().filter(|it| it.peek(1) != "connect").map(|rule| {
        let step = match rule.peek(1) {
            "send" => Map::of(rule).text("send", Some(rule.word(2)?)),
            "send-binary" => Map::of(rule).text("sendHex", Some(rule.word(2)?)),
            _ => Expectation::read(rule)?.add_to(Map::of(rule))?,
        };
        Ok(step.node())
    });
    Ok(check.list("steps", steps.collect::<Result<Vec<_>>>()?))
}

fn http(
    mut check: Map,
    option: &Statement,
    rules: &[&Statement],
    name: Option<String>,
) -> Result<Map> {
    let (mut method, mut path) = match &option.words[2..] {
        [] => ("OPTIONS".to_owned(), "/".to_owned()),
        [path] => ("OPTIONS".to_owned(), path.clone()),
        [method, path, ..] => (method.clone(), path.clone()),
    };
    // Older files hide headers behind the version, and newer ones may add the host.
    let mut headers = Vec::from_iter(
        option.peek(4).lines().skip(1).filter(|it| !it.is_empty()).map(str::to_owned),
    );
    let mut is_http_1_1 = option.peek(4).starts_with("HTTP/1.1");
    let (mut statuses, mut has_body) = (Vec::from_iter(100..600), false);
    for rule in rules.iter().filter(|it| it.peek(1) != "connect") {
        if rule.peek(1) == "send" && !rule.words.iter().any(|it| it == "body" || it.contains("%["))
        {
            method = rule.argument(2, "meth")?.unwrap_or(method);
            path = rule.argument(2, "uri")?.unwrap_or(path);
            if let Some(version) = rule.argument::<String>(2, "ver")? {
                is_http_1_1 = version != "HTTP/1.0";
            }
            for index in
                (2..rule.words.len()).filter(|it| rule.peek(*it) == "hdr" && rule.word(*it).is_ok())
            {
                headers.push(format!("{}: {}", rule.word(index + 1)?, rule.word(index + 2)?));
            }
        } else if rule.peek(1) == "disable-on-404" {
            rule.differs("a server that answers 404 counts as down");
        } else {
            let expectation = Expectation::read(rule)?;
            if expectation.kind.ends_with("status") {
                expectation.narrow(&mut statuses)?;
            } else if std::mem::replace(&mut has_body, true) {
                return Err(out_of_scope(rule, "a second expected body"));
            } else {
                check = expectation.add_to(check)?;
            }
        }
    }
    if !path.starts_with('/') && path != "*" {
        path = path
            .parse::<http::Uri>()
            .ok()
            .and_then(|it| Some(it.path_and_query()?.to_string()))
            .unwrap_or("/".into());
        option.differs(format!("the check asks for {}", crate::text::quote(&path)));
    }
    // HAProxy makes up no Host header. A server that accepts that speaks HTTP/1.0, where our check sends none either.
    let has_host = option.words.len() > 5
        || headers.iter().any(|header| header.to_ascii_lowercase().starts_with("host:"));
    let version = if is_http_1_1 && has_host { None } else { Some("HTTP/1.0") };

    // `host` is the TLS server name too, so a Host header beside another name stays a header.
    let host = headers
        .extract_if(.., |it| name.is_none() && it.to_ascii_lowercase().starts_with("host:"))
        .last();
    let host = host.map(|it| it[5..].trim().to_owned()).filter(|it| !it.is_empty());
    let ranges = statuses.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    let has_expectation = rules.iter().any(|it| it.peek(1) == "expect");
    Ok(check
        .text("method", Some(method).filter(|it| it != "GET"))
        .text("path", Some(path))
        .text("host", host.or(option.words.get(5).cloned()).or(name))
        .texts("headers", headers)
        .texts("status", ranges.filter(|_| has_expectation))
        .text("httpVersion", version))
}

/// `expect [!] KIND VALUE`.
struct Expectation<'a> {
    rule: &'a Statement,
    is_negated: bool,
    kind: &'a str,
    value: &'a str,
}

impl<'a> Expectation<'a> {
    fn read(rule: &'a Statement) -> Result<Self> {
        if rule.peek(1) != "expect" {
            return Err(out_of_scope(rule, "this step"));
        }
        let index = if rule.word(2)? == "!" { 3 } else { 2 };
        let (kind, value) = (rule.word(index)?.trim_start_matches('!'), rule.word(index + 1)?);
        Ok(Self { rule, is_negated: rule.peek(2).starts_with('!'), kind, value })
    }

    fn add_to(&self, map: Map) -> Result<Map> {
        let regex = match self.kind {
            "string" if !self.is_negated => return Ok(map.text("expect", Some(self.value))),
            "string" => Some(Pattern::escape(self.value.as_bytes())),
            "binary" => from_hex(self.value).map(|it| Pattern::escape(&it)),
            "rstring" => self.regex().ok().map(|_| self.value.to_owned()),
            _ => None,
        };
        let regex = regex.ok_or_else(|| out_of_scope(self.rule, "this expectation"))?;
        Ok(map.text(if self.is_negated { "rejectRegex" } else { "expectRegex" }, Some(regex)))
    }

    fn regex(&self) -> Result<regex::bytes::Regex> {
        let pattern = Pattern { regex: self.value.to_owned(), is_forbidden: false };
        pattern.compile().map_err(|_| out_of_scope(self.rule, "this regular expression"))
    }

    fn narrow(&self, statuses: &mut Vec<u16>) -> Result<()> {
        let regex = (self.kind == "rstatus").then(|| self.regex()).transpose()?;
        let is_listed = |status: &str| {
            let mut ranges = self.value.split(',').map(|it| it.split_once('-').unwrap_or((it, it)));
            ranges.any(|(first, last)| (first..=last).contains(&status))
        };
        statuses.retain(|status| {
            let status = status.to_string();
            regex.as_ref().map_or_else(|| is_listed(&status), |it| it.is_match(status.as_bytes()))
                != self.is_negated
        });
        if statuses.is_empty() { Err(self.rule.error("no status would pass")) } else { Ok(()) }
    }
}
