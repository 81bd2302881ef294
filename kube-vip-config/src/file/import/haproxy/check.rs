//! Converts a server's health check. Of a section's check options, the last one counts.

use std::ops::Range;
use std::time::Duration;

use anyhow::Result;

use super::effects::HEALTH_CHECK_OPTIONS;
use super::server::ServerOptions;
use super::{HaproxyTime, ProxySection, unsupported};
use crate::config::Pattern;
use crate::file::backends::is_dns_name;
use crate::file::dialogue::from_hex;
use crate::file::import::balancer::add_smtp_steps;
use crate::file::import::map::Map;
use crate::file::import::statement::Statement;

/// A shorter `timeout check` is replaced by the period.
const MIN_TIMEOUT_MS: u128 = 100;

/// The position of the action in a rule `http-check ACTION …` or `tcp-check ACTION …`.
const ACTION_INDEX: usize = 1;

/// The position of the first word after a rule's action.
const FIRST_ARGUMENT: usize = 2;

/// Builds the `healthCheck` of an HAProxy server, from the options on its `server` line and from its backend's check
/// directive, such as `option httpchk`, with that directive's rules.
pub(super) fn convert(
    server: &ServerOptions<'_>,
    backend: &ProxySection<'_>,
    server_port: u16,
) -> Result<Map> {
    let option = backend.take_last(HEALTH_CHECK_OPTIONS);
    if let Some(option) = option {
        option.mark_imported();
    }
    let rules = import_rules(backend, option);
    let connection = Connection::read(server, &rules)?;
    let check = protocol_keys(server.line, option, &rules, &connection)?;

    if connection.is_tls {
        report_tls_differences(server)?;
    }

    // The key `host` holds the TLS server name. For an HTTP check, `protocol_keys` has set it already.
    let is_http = option.is_some_and(|option| option.is("option httpchk"));
    let server_name = if connection.is_tls && !is_http { connection.server_name } else { None };

    let check = check
        .text("host", server_name.filter(|name| is_dns_name(name)))
        .true_if("insecureSkipVerify", connection.is_tls)
        .number("port", connection.port.filter(|port| *port != server_port))
        .text("proxyProtocol", connection.proxy_protocol);
    add_timing_keys(check, server, backend)
}

/// Adds the periods, timeout and thresholds of an HAProxy server's health check to `check`.
fn add_timing_keys(
    check: Map,
    server: &ServerOptions<'_>,
    backend: &ProxySection<'_>,
) -> Result<Map> {
    const DEFAULT_PERIOD: Duration = Duration::from_secs(2);

    let period = server.time("inter")?.unwrap_or(DEFAULT_PERIOD);
    let timeout = timeout(backend)?.unwrap_or(period);

    Ok(check
        .duration("period", Some(period))
        // HAProxy counts the period from the end of a check.
        .text("periodFrom", Some("end"))
        .duration("downPeriod", server.time("downinter")?)
        .duration("fastPeriod", server.time("fastinter")?)
        .duration("timeout", Some(timeout))
        .number("fall", server.value::<u32>("fall")?)
        .number("rise", server.value::<u32>("rise")?))
}

/// The action of an `http-check` or `tcp-check` rule, such as `connect`, `send` or `expect`.
fn action(rule: &Statement) -> &str {
    rule.peek(ACTION_INDEX)
}

/// Warns the user of the ways in which kube-vip's health check over TLS differs from HAProxy's.
fn report_tls_differences(server: &ServerOptions<'_>) -> Result<()> {
    let haproxy_verifies_certificate =
        server.has("ca-file") && server.value::<String>("verify")?.as_deref() != Some("none");
    if haproxy_verifies_certificate {
        server.line.report_difference("the check verifies no certificate; set `caFile` for that");
    }

    server.line.report_difference(
        "the check needs TLS 1.3, or 1.2 with ECDHE; use `type: tls-hello` for an older server",
    );
    Ok(())
}

/// Reads `timeout check`; `None` if it is not set, or too short.
fn timeout(backend: &ProxySection<'_>) -> Result<Option<Duration>> {
    let Some(line) = backend.take_last("timeout check") else { return Ok(None) };
    let HaproxyTime(timeout) = line.parse_word(2)?;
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
    let connect_check = Map::health_check(server, if connection.is_tls { "tls" } else { "tcp" });
    let Some(option) = option else { return add_dialogue_steps(connect_check, rules) };

    let option_name = option.peek(1);
    match option_name {
        "tcp-check" => add_dialogue_steps(connect_check, rules),
        "httpchk" => {
            let check = Map::health_check(server, if connection.is_tls { "https" } else { "http" });
            add_http_keys(check, option, rules, connection.server_name.clone())
        }
        "smtpchk" => {
            // The words are `option smtpchk HELLO DOMAIN`.
            let greeting =
                option.words.get(2..4).map_or("HELO localhost".into(), |words| words.join(" "));
            Ok(add_smtp_steps(connect_check, &greeting))
        }
        "ssl-hello-chk" if connection.is_tls => Ok(connect_check),
        "redis-check" => Ok(Map::health_check(server, "redis")),
        // The remaining checks can be imported only without TLS.
        _ if connection.is_tls => Err(unsupported(option, "this check over TLS")),
        "ssl-hello-chk" => Ok(Map::health_check(server, "tls-hello")),
        // The words of these two are `option CHECK user NAME`.
        "mysql-check" => Ok(Map::health_check(server, "mysql").text("user", option.words.get(3))),
        "pgsql-check" => {
            Ok(Map::health_check(server, "postgresql").text("user", option.words.get(3)))
        }
        _ => Err(unsupported(option, "this check")),
    }
}

/// Returns the `http-check` or `tcp-check` rules that belong to the health check `option`, and marks them as imported.
///
/// Rules that are inherited from `defaults` apply only if the backend section has neither the option nor a rule itself.
fn import_rules<'a>(backend: &ProxySection<'a>, option: Option<&Statement>) -> Vec<&'a Statement> {
    let (keyword, option) = match option {
        Some(option) if option.is("option httpchk") => ("http-check", option),
        Some(option) if option.is("option tcp-check") => ("tcp-check", option),
        _ => return Vec::new(),
    };

    let mut rules: Vec<_> = backend
        .matching(keyword)
        .filter(|rule| !["comment", "send-state"].contains(&action(rule)))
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

/// Marks a check rule's action, such as `send` or `expect`, and its `comment TEXT` as imported. Either may be missing.
fn mark_action_and_comment(rule: &Statement) {
    let _ = rule.take_word(ACTION_INDEX);
    let _ = rule.ignore_option_with_value(FIRST_ARGUMENT, "comment");
}

/// How a health check connects to its server.
struct Connection {
    port: Option<u16>,
    is_tls: bool,
    server_name: Option<String>,
    proxy_protocol: Option<&'static str>,
}

impl Connection {
    /// Reads how an HAProxy health check connects: from the server's options, as changed by a `connect` rule. Fails if
    /// such a rule is not the first of the `rules` or names another address, because kube-vip's check has one
    /// connection.
    fn read(server: &ServerOptions<'_>, rules: &[&Statement]) -> Result<Self> {
        let proxy_protocol_version = server.proxy_protocol().unwrap_or("v1");
        // A check without its own port or address uses the PROXY protocol if the server's traffic does.
        let has_own_target = server.has("port") || server.has("addr");
        let proxy_protocol = if server.has("check-send-proxy") {
            Some(proxy_protocol_version)
        } else if has_own_target {
            None
        } else {
            server.proxy_protocol()
        };

        let mut connection = Self {
            port: server.value("port")?,
            is_tls: server.has("check-ssl"),
            server_name: server.value("check-sni")?,
            proxy_protocol,
        };

        for (index, rule) in rules.iter().enumerate() {
            if action(rule) != "connect" {
                continue;
            }
            if index > 0 || rule.take_option(FIRST_ARGUMENT, "addr").is_some() {
                return Err(unsupported(rule, "a check with further connections"));
            }

            connection = connection.with_connect_rule(rule, proxy_protocol_version)?;
        }
        Ok(connection)
    }

    /// Returns these connection settings as changed by an `http-check connect` or `tcp-check connect` rule.
    ///
    /// The server's TLS and PROXY protocol settings stay only if the rule says `default`. The rule's `send-proxy` turns
    /// on the PROXY protocol in `proxy_protocol_version`.
    fn with_connect_rule(
        self,
        rule: &Statement,
        proxy_protocol_version: &'static str,
    ) -> Result<Self> {
        let inherits = rule.take_option(FIRST_ARGUMENT, "default").is_some();
        rule.ignore_option(FIRST_ARGUMENT, "linger");
        rule.ignore_option_with_value(FIRST_ARGUMENT, "alpn")?;

        let proxy_protocol = if rule.take_option(FIRST_ARGUMENT, "send-proxy").is_some() {
            Some(proxy_protocol_version)
        } else if inherits {
            self.proxy_protocol
        } else {
            None
        };

        Ok(Self {
            port: rule.take_option_value(FIRST_ARGUMENT, "port")?.or(self.port),
            is_tls: rule.take_option(FIRST_ARGUMENT, "ssl").is_some() || (inherits && self.is_tls),
            server_name: rule.take_option_value(FIRST_ARGUMENT, "sni")?.or(self.server_name),
            proxy_protocol,
        })
    }
}

/// Adds HAProxy's `tcp-check` rules to `check`, as steps that send or expect data. A `connect` rule is no step, and is
/// converted elsewhere.
fn add_dialogue_steps(check: Map, rules: &[&Statement]) -> Result<Map> {
    let mut steps = Vec::new();
    for rule in rules {
        let step = match action(rule) {
            "connect" => continue,
            "send" => Map::for_statement(rule).text("send", Some(rule.take_word(FIRST_ARGUMENT)?)),
            "send-binary" => {
                Map::for_statement(rule).text("sendHex", Some(rule.take_word(FIRST_ARGUMENT)?))
            }
            _ => Expectation::read(rule)?.add_to(Map::for_statement(rule))?,
        };
        steps.push(step.into_node());
    }
    Ok(check.list("steps", steps))
}

/// Adds the request and expectations of HAProxy's `option httpchk` and its `http-check` rules to `check`. Fails on a
/// rule that kube-vip cannot express, such as a second expectation about the body.
fn add_http_keys(
    mut check: Map,
    option: &Statement,
    rules: &[&Statement],
    tls_server_name: Option<String>,
) -> Result<Map> {
    const ALL_STATUSES: Range<u16> = 100..600;

    let mut request = Request::of_option(option);
    let mut healthy_statuses = Vec::from_iter(ALL_STATUSES);
    let mut expects_body = false;
    for rule in rules {
        match action(rule) {
            // The caller converts this rule with the connection's other settings.
            "connect" => {}
            "send" if !has_body_or_expression(rule) => request.apply_send_rule(rule)?,
            "disable-on-404" => rule.report_difference("a server that answers 404 counts as down"),
            _ => {
                let expectation = Expectation::read(rule)?;
                if expectation.is_about_status() {
                    expectation.retain_passing(&mut healthy_statuses)?;
                } else if expects_body {
                    return Err(unsupported(rule, "a second expected body"));
                } else {
                    expects_body = true;
                    check = expectation.add_to(check)?;
                }
            }
        }
    }

    // Without any `expect` rule, no statuses are listed, so that the default ones apply.
    let has_expectation = rules.iter().any(|rule| action(rule) == "expect");
    let ranges = if has_expectation { status_ranges(&healthy_statuses) } else { Vec::new() };

    Ok(add_request_keys(check, option, request, tls_server_name, ranges))
}

fn has_body_or_expression(rule: &Statement) -> bool {
    rule.words.iter().any(|word| word == "body" || word.contains("%["))
}

/// Adds the keys of an HTTP check's `request`, and the `ranges` of healthy statuses, to `check`. `option` is HAProxy's
/// `option httpchk` line, which may name the host, and which gets a warning if a full URI is reduced to its path.
fn add_request_keys(
    check: Map,
    option: &Statement,
    request: Request,
    tls_server_name: Option<String>,
    ranges: Vec<String>,
) -> Map {
    let Request { method, mut path, mut headers, is_http_1_1 } = request;
    let is_full_uri = !path.starts_with('/') && path != "*";
    if is_full_uri {
        path = path_of_uri(&path).unwrap_or("/".into());
        option.report_difference(format!("the check asks for {}", crate::text::quote(&path)));
    }

    // The words are `option httpchk METHOD URI VERSION HOST`.
    let host_in_option = option.words.get(5);

    // HAProxy sends a Host header only if one is configured. kube-vip's check can omit it only in HTTP/1.0, so a
    // request without a host uses that version. `None` leaves the default, HTTP/1.1.
    let has_host = host_in_option.is_some() || headers.iter().any(|header| is_host_header(header));
    let version = if is_http_1_1 && has_host { None } else { Some("HTTP/1.0") };

    // kube-vip uses the key `host` both as the Host header and as the TLS server name. If there is a TLS server name, a
    // Host header stays in `headers`. A host on the `option` line does take precedence over that name.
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
    /// Reads the request from HAProxy's `option httpchk [[METHOD] URI [VERSION]]`. It defaults to `OPTIONS /` in
    /// HTTP/1.0.
    fn of_option(option: &Statement) -> Self {
        const METHOD_INDEX: usize = 2;
        const VERSION_INDEX: usize = 4;

        let (method, path) = match &option.words[METHOD_INDEX..] {
            [] => ("OPTIONS".to_owned(), "/".to_owned()),
            [path] => ("OPTIONS".to_owned(), path.clone()),
            [method, path, ..] => (method.clone(), path.clone()),
        };

        // Older files append headers to the version word, as in `HTTP/1.1\r\nHost:\ example.com`.
        let version = option.peek(VERSION_INDEX);
        let headers =
            version.lines().skip(1).filter(|line| !line.is_empty()).map(str::to_owned).collect();

        Self { method, path, headers, is_http_1_1: version.starts_with("HTTP/1.1") }
    }

    /// Applies the method, URI, HTTP version and headers of an `http-check send` rule to the request.
    fn apply_send_rule(&mut self, rule: &Statement) -> Result<()> {
        if let Some(method) = rule.take_option_value(FIRST_ARGUMENT, "meth")? {
            self.method = method;
        }
        if let Some(path) = rule.take_option_value(FIRST_ARGUMENT, "uri")? {
            self.path = path;
        }
        if let Some(version) = rule.take_option_value::<String>(FIRST_ARGUMENT, "ver")? {
            self.is_http_1_1 = version != "HTTP/1.0";
        }

        // Each header is `hdr NAME VALUE`. `take_word` marks those three words as imported.
        for index in FIRST_ARGUMENT..rule.words.len() {
            if rule.peek(index) == "hdr" {
                rule.take_word(index)?;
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
        if action(rule) != "expect" {
            return Err(unsupported(rule, "this step"));
        }

        let first_word = rule.take_word(FIRST_ARGUMENT)?;
        let kind_index = if first_word == "!" { FIRST_ARGUMENT + 1 } else { FIRST_ARGUMENT };
        let kind = rule.take_word(kind_index)?.trim_start_matches('!');
        let value = rule.take_word(kind_index + 1)?;
        Ok(Self { rule, is_negated: first_word.starts_with('!'), kind, value })
    }

    /// Adds this HAProxy `expect` rule to a health check, as the key `expect`, `expectRegex` or `rejectRegex`. Fails
    /// for an invalid value, or a kind of rule that has no equivalent.
    fn add_to(&self, map: Map) -> Result<Map> {
        if self.kind == "string" && !self.is_negated {
            return Ok(map.text("expect", Some(self.value)));
        }

        // Every other rule can be written only as a regular expression.
        let regex = match self.kind {
            "string" => Some(Pattern::escape(self.value.as_bytes())),
            "binary" => from_hex(self.value).map(|bytes| Pattern::escape(&bytes)),
            "rstring" if self.compile_regex().is_ok() => Some(self.value.to_owned()),
            _ => None,
        };
        let regex = regex.ok_or_else(|| unsupported(self.rule, "this expectation"))?;

        let key = if self.is_negated { "rejectRegex" } else { "expectRegex" };
        Ok(map.text(key, Some(regex)))
    }

    /// Whether this is `expect status` or `expect rstatus`, rather than an expectation about the body.
    fn is_about_status(&self) -> bool {
        self.kind.ends_with("status")
    }

    fn compile_regex(&self) -> Result<regex::bytes::Regex> {
        let pattern = Pattern { regex: self.value.to_owned(), is_forbidden: false };
        pattern.compile().map_err(|_| unsupported(self.rule, "this regular expression"))
    }

    /// Keeps only the HTTP `statuses` that pass this HAProxy `expect` rule, and fails if none does. The rule's value is
    /// a regular expression for `rstatus`, and otherwise a list of statuses.
    fn retain_passing(&self, statuses: &mut Vec<u16>) -> Result<()> {
        let regex = if self.kind == "rstatus" { Some(self.compile_regex()?) } else { None };
        statuses.retain(|status| {
            let status = status.to_string();
            let matches = match &regex {
                Some(regex) => regex.is_match(status.as_bytes()),
                None => self.includes_status(&status),
            };
            matches != self.is_negated
        });

        if statuses.is_empty() {
            return Err(self.rule.error("no status would pass"));
        }
        Ok(())
    }

    /// Whether the value, such as `200,300-399`, includes the status.
    fn includes_status(&self, status: &str) -> bool {
        self.value.split(',').any(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            // HTTP statuses always have three digits, so they compare as text in the same order as numbers.
            (first..=last).contains(&status)
        })
    }
}
