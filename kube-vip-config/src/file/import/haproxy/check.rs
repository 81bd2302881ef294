//! Converts a server's health check. Of a section's check options, the last one counts.

use std::time::Duration;

use anyhow::Result;

use super::effects::HEALTH_CHECK_OPTIONS;
use super::server::Options;
use super::{Proxy, Time, out_of_scope};
use crate::config::Pattern;
use crate::file::backends::is_dns_name;
use crate::file::dialogue::from_hex;
use crate::file::import::balancer::smtp;
use crate::file::import::map::Map;
use crate::file::import::statement::Statement;

/// A shorter `timeout check` is replaced by the period.
const MIN_TIMEOUT_MS: u128 = 100;

/// Builds a server's `healthCheck` from its own options and the backend's check rules.
pub(super) fn convert(server: &Options<'_>, backend: &Proxy<'_>, server_port: u16) -> Result<Map> {
    let option = backend.take_last(HEALTH_CHECK_OPTIONS).inspect(|option| option.mark_imported());
    let rules = import_rules(backend, option);
    let connection = Connection::read(server, &rules)?;
    let check = protocol_keys(server.line, option, &rules, &connection)?;

    if connection.is_tls {
        report_tls_differences(server)?;
    }

    let period = server.time("inter")?.unwrap_or(Duration::from_secs(2));
    let timeout = timeout(backend)?.unwrap_or(period);
    let is_http = option.is_some_and(|option| option.is("option httpchk"));
    // An HTTP check has set `host` already.
    let server_name = if connection.is_tls && !is_http { connection.name } else { None };

    Ok(check
        .text("host", server_name.filter(|name| is_dns_name(name)))
        .switch("insecureSkipVerify", connection.is_tls)
        .number("port", connection.port.filter(|port| *port != server_port))
        .text("proxyProtocol", connection.proxy_protocol)
        .duration("period", Some(period))
        .text("periodFrom", Some("end"))
        .duration("downPeriod", server.time("downinter")?)
        .duration("fastPeriod", server.time("fastinter")?)
        .duration("timeout", Some(timeout))
        .number("fall", server.value::<u32>("fall")?)
        .number("rise", server.value::<u32>("rise")?))
}

/// Reports how a check over TLS differs from HAProxy's.
fn report_tls_differences(server: &Options<'_>) -> Result<()> {
    if server.has("ca-file")
        && server.value::<String>("verify")?.is_none_or(|verify| verify != "none")
    {
        server.line.report_difference("the check verifies no certificate; set `caFile` for that");
    }
    server.line.report_difference(
        "the check needs TLS 1.3, or 1.2 with ECDHE; use `type: tls-hello` for an older server",
    );
    Ok(())
}

/// Reads `timeout check`; `None` if it is not set, or too short.
fn timeout(backend: &Proxy<'_>) -> Result<Option<Duration>> {
    let Some(line) = backend.take_last("timeout check") else { return Ok(None) };
    let Time(timeout) = line.parse(2)?;
    Ok((timeout.as_millis() >= MIN_TIMEOUT_MS).then_some(timeout))
}

/// Converts HAProxy's health check `option`, such as `option httpchk`, and its `rules` to the `healthCheck` keys that
/// give the check's type and what it sends and expects. Without an option, the check only connects.
fn protocol_keys(
    server: &Statement,
    option: Option<&Statement>,
    rules: &[&Statement],
    connection: &Connection,
) -> Result<Map> {
    let plain = Map::check(server, if connection.is_tls { "tls" } else { "tcp" });
    let Some(option) = option else { return dialogue(plain, rules) };

    match option.peek(1) {
        "tcp-check" => dialogue(plain, rules),
        "httpchk" => {
            let check = Map::check(server, if connection.is_tls { "https" } else { "http" });
            http(check, option, rules, connection.name.clone())
        }
        "smtpchk" => {
            // The words are `option smtpchk HELLO DOMAIN`.
            let greeting =
                option.words.get(2..4).map_or("HELO localhost".into(), |words| words.join(" "));
            Ok(smtp(plain, &greeting))
        }
        "ssl-hello-chk" if connection.is_tls => Ok(plain),
        "redis-check" => Ok(Map::check(server, "redis")),
        _ if connection.is_tls => Err(out_of_scope(option, "this check over TLS")),
        "ssl-hello-chk" => Ok(Map::check(server, "tls-hello")),
        // The fourth word of these two options follows `user`.
        "mysql-check" => Ok(Map::check(server, "mysql").text("user", option.words.get(3))),
        "pgsql-check" => Ok(Map::check(server, "postgresql").text("user", option.words.get(3))),
        _ => Err(out_of_scope(option, "this check")),
    }
}

/// Returns the `http-check` or `tcp-check` rules that belong to the health check `option`, and marks them as imported.
///
/// Rules that are inherited from `defaults` apply only if the backend section has neither the option nor a rule itself.
fn import_rules<'a>(backend: &Proxy<'a>, option: Option<&Statement>) -> Vec<&'a Statement> {
    let (keyword, option) = match option {
        Some(option) if option.is("option httpchk") => ("http-check", option),
        Some(option) if option.is("option tcp-check") => ("tcp-check", option),
        _ => return Vec::new(),
    };

    let mut rules: Vec<_> = backend
        .matching(keyword)
        .filter(|rule| !["comment", "send-state"].contains(&rule.peek(1)))
        .collect();
    let overrides_defaults =
        !backend.is_inherited(option) || rules.iter().any(|rule| !backend.is_inherited(rule));
    if overrides_defaults {
        rules.retain(|rule| !backend.is_inherited(rule));
    }

    for rule in &rules {
        mark_action_and_comment(rule);
    }
    rules
}

/// Marks a rule's action, such as `send` or `expect`, and its `comment TEXT` as imported, as far as it has them.
fn mark_action_and_comment(rule: &Statement) {
    let _ = rule.take_word(1);
    let _ = rule.ignore_argument(2, "comment");
}

struct Connection {
    port: Option<u16>,
    is_tls: bool,
    name: Option<String>,
    proxy_protocol: Option<&'static str>,
}

impl Connection {
    /// Reads how the check connects from the server's options, which a leading `connect` rule overrides.
    fn read(server: &Options<'_>, rules: &[&Statement]) -> Result<Self> {
        // A check without its own port or address uses the PROXY protocol as the server's traffic does.
        let is_like_traffic = !server.has("port") && !server.has("addr");
        let check_protocol = server.proxy_protocol().unwrap_or("v1");
        let proxy_protocol = if server.has("check-send-proxy") {
            Some(check_protocol)
        } else if is_like_traffic {
            server.proxy_protocol()
        } else {
            None
        };
        let mut connection = Self {
            port: server.value("port")?,
            is_tls: server.has("check-ssl"),
            name: server.value("check-sni")?,
            proxy_protocol,
        };

        for (index, rule) in rules.iter().enumerate() {
            if rule.peek(1) != "connect" {
                continue;
            }
            if index > 0 || rule.take_option(2, "addr").is_some() {
                return Err(out_of_scope(rule, "a check with further connections"));
            }

            connection = connection.with_connect_rule(rule, check_protocol)?;
        }
        Ok(connection)
    }

    /// Returns these connection settings as changed by an `http-check connect` or `tcp-check connect` rule.
    ///
    /// The server's TLS and PROXY protocol settings stay only if the rule says `default`. `check_protocol` is the PROXY
    /// protocol version that the rule's `send-proxy` turns on.
    fn with_connect_rule(self, rule: &Statement, check_protocol: &'static str) -> Result<Self> {
        /// The rule's options follow the two words `tcp-check connect`.
        const FIRST_OPTION: usize = 2;

        let inherits = rule.take_option(FIRST_OPTION, "default").is_some();
        rule.ignore_option(FIRST_OPTION, "linger");
        rule.ignore_argument(FIRST_OPTION, "alpn")?;
        let proxy_protocol = if rule.take_option(FIRST_OPTION, "send-proxy").is_some() {
            Some(check_protocol)
        } else if inherits {
            self.proxy_protocol
        } else {
            None
        };

        Ok(Self {
            port: rule.argument(FIRST_OPTION, "port")?.or(self.port),
            is_tls: rule.take_option(FIRST_OPTION, "ssl").is_some() || (inherits && self.is_tls),
            name: rule.argument(FIRST_OPTION, "sni")?.or(self.name),
            proxy_protocol,
        })
    }
}

/// Adds the `tcp-check` rules to `check`, as steps that send or expect.
fn dialogue(check: Map, rules: &[&Statement]) -> Result<Map> {
    let mut steps = Vec::new();
    for rule in rules {
        let step = match rule.peek(1) {
            "connect" => continue,
            "send" => Map::of(rule).text("send", Some(rule.take_word(2)?)),
            "send-binary" => Map::of(rule).text("sendHex", Some(rule.take_word(2)?)),
            _ => Expectation::read(rule)?.add_to(Map::of(rule))?,
        };
        steps.push(step.node());
    }
    Ok(check.list("steps", steps))
}

/// Adds the request and expectations of `option httpchk` and its `http-check` rules to `check`.
fn http(
    mut check: Map,
    option: &Statement,
    rules: &[&Statement],
    server_name: Option<String>,
) -> Result<Map> {
    let mut request = Request::of_option(option);
    // Each expected status narrows this list of all statuses.
    let mut statuses = Vec::from_iter(100..600);
    let mut expects_body = false;
    for rule in rules {
        match rule.peek(1) {
            "connect" => {}
            "send" if !has_body_or_expression(rule) => request.apply_send_rule(rule)?,
            "disable-on-404" => rule.report_difference("a server that answers 404 counts as down"),
            _ => {
                let expectation = Expectation::read(rule)?;
                if expectation.kind.ends_with("status") {
                    expectation.narrow(&mut statuses)?;
                } else if expects_body {
                    return Err(out_of_scope(rule, "a second expected body"));
                } else {
                    expects_body = true;
                    check = expectation.add_to(check)?;
                }
            }
        }
    }

    let has_expectation = rules.iter().any(|rule| rule.peek(1) == "expect");
    let ranges = if has_expectation { status_ranges(&statuses) } else { Vec::new() };

    Ok(add_request_keys(check, option, request, server_name, ranges))
}

fn has_body_or_expression(rule: &Statement) -> bool {
    rule.words.iter().any(|word| word == "body" || word.contains("%["))
}

/// Adds the keys of an HTTP check's request, and the `ranges` of healthy statuses.
fn add_request_keys(
    check: Map,
    option: &Statement,
    request: Request,
    tls_server_name: Option<String>,
    ranges: Vec<String>,
) -> Map {
    let Request { method, mut path, mut headers, is_http_1_1 } = request;
    if !path.starts_with('/') && path != "*" {
        path = path_of_uri(&path).unwrap_or("/".into());
        option.report_difference(format!("the check asks for {}", crate::text::quote(&path)));
    }

    // The words are `option httpchk METHOD URI VERSION HOST`.
    let host_in_option = option.words.get(5);

    // HAProxy adds no Host header by itself. Our check omits it only in HTTP/1.0.
    let has_host = host_in_option.is_some() || headers.iter().any(|header| is_host_header(header));
    let version = if is_http_1_1 && has_host { None } else { Some("HTTP/1.0") };

    // kube-vip uses the key `host` both as the Host header and as the TLS server name. A Host header moves to that
    // key only if it cannot displace a TLS server name; otherwise it stays in `headers`.
    let host_in_header = if tls_server_name.is_none() { take_host(&mut headers) } else { None };
    let host = host_in_header.or(host_in_option.cloned()).or(tls_server_name);

    check
        .text("method", (method != "GET").then_some(method))
        .text("path", Some(path))
        .text("host", host)
        .texts("headers", headers)
        .texts("status", ranges)
        .text("httpVersion", version)
}

fn path_of_uri(text: &str) -> Option<String> {
    let uri: http::Uri = text.parse().ok()?;
    Some(uri.path_and_query()?.to_string())
}

fn is_host_header(header: &str) -> bool {
    header.to_ascii_lowercase().starts_with("host:")
}

/// Removes all Host headers, and returns the value of the last.
fn take_host(headers: &mut Vec<String>) -> Option<String> {
    let header = headers.extract_if(.., |header| is_host_header(header)).last()?;
    let host = header["host:".len()..].trim();
    (!host.is_empty()).then(|| host.to_owned())
}

/// Writes each run of consecutive statuses as a range.
fn status_ranges(statuses: &[u16]) -> Vec<String> {
    statuses
        .chunk_by(|status, next| status + 1 == *next)
        .map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        })
        .collect()
}

/// What an HTTP check sends.
struct Request {
    method: String,
    path: String,
    headers: Vec<String>,
    is_http_1_1: bool,
}

impl Request {
    /// Reads `option httpchk [[METHOD] URI [VERSION]]`.
    fn of_option(option: &Statement) -> Self {
        let (method, path) = match &option.words[2..] {
            [] => ("OPTIONS".to_owned(), "/".to_owned()),
            [path] => ("OPTIONS".to_owned(), path.clone()),
            [method, path, ..] => (method.clone(), path.clone()),
        };

        // Older files hide headers behind the version, and newer ones may add the host.
        let version = option.peek(4);
        let headers =
            version.lines().skip(1).filter(|line| !line.is_empty()).map(str::to_owned).collect();

        Self { method, path, headers, is_http_1_1: version.starts_with("HTTP/1.1") }
    }

    /// Applies the method, URI, HTTP version and headers of an `http-check send` rule to the request.
    fn apply_send_rule(&mut self, rule: &Statement) -> Result<()> {
        /// The rule's options follow the two words `http-check send`.
        const FIRST_OPTION: usize = 2;

        if let Some(method) = rule.argument(FIRST_OPTION, "meth")? {
            self.method = method;
        }
        if let Some(path) = rule.argument(FIRST_OPTION, "uri")? {
            self.path = path;
        }
        if let Some(version) = rule.argument::<String>(FIRST_OPTION, "ver")? {
            self.is_http_1_1 = version != "HTTP/1.0";
        }

        // Each header is `hdr NAME VALUE`. `take_word` marks `hdr` as imported.
        for index in FIRST_OPTION..rule.words.len() {
            if rule.peek(index) == "hdr" && rule.take_word(index).is_ok() {
                let name = rule.take_word(index + 1)?;
                let value = rule.take_word(index + 2)?;
                self.headers.push(format!("{name}: {value}"));
            }
        }
        Ok(())
    }
}

/// `expect [!] KIND VALUE`.
struct Expectation<'a> {
    rule: &'a Statement,
    is_negated: bool,
    kind: &'a str,
    value: &'a str,
}

impl<'a> Expectation<'a> {
    /// Parses an `http-check` or `tcp-check` rule of the form `expect [!] KIND VALUE`. The `!` may also be attached to
    /// the kind. Any other rule cannot be imported.
    fn read(rule: &'a Statement) -> Result<Self> {
        if rule.peek(1) != "expect" {
            return Err(out_of_scope(rule, "this step"));
        }

        let kind_index = if rule.take_word(2)? == "!" { 3 } else { 2 };
        let kind = rule.take_word(kind_index)?.trim_start_matches('!');
        let value = rule.take_word(kind_index + 1)?;
        Ok(Self { rule, is_negated: rule.peek(2).starts_with('!'), kind, value })
    }

    /// Adds this HAProxy `expect` rule to a health check, as the key `expect`, `expectRegex` or `rejectRegex`. Fails
    /// for a kind of rule that has no equivalent.
    fn add_to(&self, map: Map) -> Result<Map> {
        let regex = match self.kind {
            "string" if !self.is_negated => return Ok(map.text("expect", Some(self.value))),
            "string" => Some(Pattern::escape(self.value.as_bytes())),
            "binary" => from_hex(self.value).map(|bytes| Pattern::escape(&bytes)),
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

    /// Keeps only the statuses that pass this expectation, and fails if none does.
    fn narrow(&self, statuses: &mut Vec<u16>) -> Result<()> {
        let regex = if self.kind == "rstatus" { Some(self.regex()?) } else { None };
        statuses.retain(|status| {
            let status = status.to_string();
            let matches = match &regex {
                Some(regex) => regex.is_match(status.as_bytes()),
                None => self.lists(&status),
            };
            matches != self.is_negated
        });

        if statuses.is_empty() {
            return Err(self.rule.error("no status would pass"));
        }
        Ok(())
    }

    /// Whether the value, such as `200,300-399`, includes the status.
    fn lists(&self, status: &str) -> bool {
        self.value.split(',').any(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            (first..=last).contains(&status)
        })
    }
}
