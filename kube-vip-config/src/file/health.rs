//! Parses a load balancer's `healthCheck`.

use std::path::PathBuf;
use std::time::Duration;

use super::backends::is_dns_name;
use super::reader::Section;
use super::{balancer_options, command, dialogue};
use crate::config::rules::CHECK_PERIODS;
use crate::config::{CheckOptions, HealthCheck, HttpProbe, HttpTest, Probe, Protocol, Test, Trust};
use crate::text::quote;

pub(super) const KEYS: [&str; 28] = [
    "type",
    "port",
    "period",
    "downPeriod",
    "fastPeriod",
    "periodFrom",
    "timeout",
    "fall",
    "rise",
    "path",
    "host",
    "status",
    "method",
    "httpVersion",
    "headers",
    "caFile",
    "insecureSkipVerify",
    "proxyProtocol",
    "send",
    "sendHex",
    "expect",
    "expectRegex",
    "rejectRegex",
    "steps",
    "user",
    "password",
    "role",
    "command",
];

const TYPES: [&str; 10] =
    ["tcp", "http", "https", "tls", "tls-hello", "mysql", "postgresql", "redis", "command", "none"];

/// The keys that only some check types have, each group with those types.
const TYPE_KEYS: [(&[&str], &[&str]); 8] = [
    (&["host"], &["http", "https", "tls", "mysql", "postgresql", "redis"]),
    (&["path", "status", "method", "httpVersion", "headers"], &["http", "https"]),
    (&["caFile", "insecureSkipVerify"], &["https", "tls", "mysql", "postgresql", "redis"]),
    (&["send", "sendHex", "steps"], &["tcp", "tls"]),
    (&["expect", "expectRegex", "rejectRegex"], &["tcp", "tls", "http", "https"]),
    (&["user"], &["mysql", "postgresql", "redis"]),
    (&["password", "role"], &["redis"]),
    (&["command"], &["command"]),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum HttpVersion {
    Http10,
    Http11,
}

const HTTP_VERSIONS: [(&str, HttpVersion); 2] =
    [("HTTP/1.0", HttpVersion::Http10), ("HTTP/1.1", HttpVersion::Http11)];

/// The moment of a check from which the period until the next one counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PeriodFrom {
    Start,
    End,
}

const PERIOD_FROM_CHOICES: [(&str, PeriodFrom); 2] =
    [("start", PeriodFrom::Start), ("end", PeriodFrom::End)];

pub(super) const MAX_THRESHOLD: u32 = 100;
/// The status codes that kubelet probes treat as healthy.
const HEALTHY_STATUSES: (u16, u16) = (200, 399);
const MAX_LEN: usize = 1024;

/// Parses a load balancer's `healthCheck`. By default TCP backends get a connect check, and others none.
pub(super) fn read(entry: &Section<'_>, protocol: Option<Protocol>) -> Option<HealthCheck> {
    if entry.has("healthCheck") {
        return read_explicit(entry);
    }
    (protocol == Some(Protocol::Tcp)).then_some(HealthCheck::TCP)
}

/// Parses the entry's `healthCheck` section. Returns `None` if there is none, instead of a default check.
pub(super) fn read_explicit(entry: &Section<'_>) -> Option<HealthCheck> {
    read_check(&entry.child("healthCheck", &KEYS)?)
}

/// Parses a health check section. Returns `None` for `type: none`, and after reporting an invalid type or invalid TLS
/// settings.
pub(super) fn read_check(section: &Section<'_>) -> Option<HealthCheck> {
    let kind = check_type(section)?;
    if kind == "none" {
        return None;
    }
    reject_keys_of_other_types(section, kind);

    // The timers and thresholds of `HealthCheck::TCP` are the defaults for every type of check.
    let period = section.duration("period", CHECK_PERIODS).unwrap_or(HealthCheck::TCP.period);
    let timeout_bounds = Duration::from_millis(10)..=*CHECK_PERIODS.end();
    let default_timeout = HealthCheck::TCP.timeout.min(period);
    let timeout = section.duration("timeout", timeout_bounds).unwrap_or(default_timeout);

    // A check has a basic `probe`: a TCP connection or an HTTP request. Anything beyond that is an optional `test`,
    // which is stored in the check's `options`.
    let mut tls = if uses_tls(section, kind) { Some(trust(section)?) } else { None };
    let (probe, test) = match kind {
        // An HTTP probe holds the TLS settings itself, so none are left for the options.
        "http" | "https" => http(section, tls.take()),
        _ => (Probe::Tcp, non_http_test(section, kind, timeout)),
    };
    let options = options(section, tls, test);

    Some(HealthCheck {
        probe,
        port: section.port("port"),
        period,
        timeout,
        fall: section.number("fall", 1, MAX_THRESHOLD).unwrap_or(HealthCheck::TCP.fall),
        rise: section.number("rise", 1, MAX_THRESHOLD).unwrap_or(HealthCheck::TCP.rise),
        // The file cannot ask for a connection that is held open between probes.
        held: false,
        options: (options != CheckOptions::default()).then(|| options.into()),
    })
}

/// Parses a health check's `type`, which defaults to `tcp`. Returns `None` after reporting an unknown one.
fn check_type(section: &Section<'_>) -> Option<&'static str> {
    if section.is_blank("type") {
        return Some("tcp");
    }
    section.choice("type", &TYPES.map(|name| (name, name)))
}

/// Parses the optional keys of a health check, and combines them with the TLS settings and the protocol test that the
/// caller has parsed.
fn options(section: &Section<'_>, tls: Option<Trust>, test: Option<Test>) -> CheckOptions {
    CheckOptions {
        down_period: section.duration("downPeriod", CHECK_PERIODS),
        fast_period: section.duration("fastPeriod", CHECK_PERIODS),
        is_period_from_end: section.choice("periodFrom", &PERIOD_FROM_CHOICES)
            == Some(PeriodFrom::End),
        proxy_protocol: balancer_options::proxy_protocol(section),
        server_name: if tls.is_some() { server_name(section) } else { None },
        tls,
        test,
        is_http_1_0: section.choice("httpVersion", &HTTP_VERSIONS) == Some(HttpVersion::Http10),
    }
}

/// Reports each key of a health check that is only valid for other check types than `kind`.
fn reject_keys_of_other_types(section: &Section<'_>, kind: &str) {
    for (keys, valid_types) in TYPE_KEYS {
        if valid_types.contains(&kind) {
            continue;
        }

        for key in keys.iter().filter(|key| section.has(key)) {
            let separator = if valid_types.len() > 2 { ", " } else { " and " };
            let types = valid_types.join(separator);
            let message = format!("only valid for type {types}; remove it or change the type");
            section.problem(key, message);
        }
    }
}

/// Whether a health check of type `kind` connects with TLS. A database check does so if it has any TLS setting.
fn uses_tls(section: &Section<'_>, kind: &str) -> bool {
    match kind {
        "https" | "tls" => true,
        "mysql" | "postgresql" | "redis" => {
            section.has("caFile")
                || section.has("host")
                || section.boolean("insecureSkipVerify") == Some(true)
        }
        _ => false,
    }
}

/// Parses `host` as the TLS server name of a health check.
fn server_name(section: &Section<'_>) -> Option<String> {
    let name = section.text("host")?.value;
    if !is_dns_name(&name) {
        let message = format!("{} is invalid: expected a hostname, e.g. example.com", quote(&name));
        section.problem("host", message);
    }
    Some(name)
}

/// Parses what a health check of type `kind` tests, for any type but HTTP: a protocol's greeting, a command, or steps
/// that send and expect data. Returns `None` if the check only connects, or if its command is invalid.
fn non_http_test(section: &Section<'_>, kind: &str, timeout: Duration) -> Option<Test> {
    Some(match kind {
        "tls-hello" => Test::TlsHello,
        "mysql" => Test::MySql { user: section.printable_name("user") },
        "postgresql" => {
            Test::PostgreSql { user: section.printable_name("user").unwrap_or("postgres".into()) }
        }
        "redis" => Test::Dialogue(dialogue::redis(section)),
        "command" => Test::Command(command::read_required(section, timeout)?),
        _ => {
            let steps = dialogue::read(section);
            if steps.is_empty() {
                return None;
            }
            Test::Dialogue(steps)
        }
    })
}

/// Parses an HTTP health check, which is stored in two parts.
///
/// The `Probe` is the basic request that every HTTP check has: path, host, TLS settings and one range of healthy
/// statuses. The `Test` has the extras that do not fit there: method, headers, further status ranges and the expected
/// body. It is `None` if none of those is set.
fn http(section: &Section<'_>, tls: Option<Trust>) -> (Probe, Option<Test>) {
    let path = request_path(section);
    let host = request_host(section);
    let method = request_method(section);
    let headers = request_headers(section);

    let mut statuses = status_ranges(section);
    let first_range = if statuses.is_empty() { HEALTHY_STATUSES } else { statuses.remove(0) };
    let probe = HttpProbe { path, host, status: first_range, tls };

    let test = HttpTest { method, headers, statuses, body: dialogue::pattern(section) };
    let needs_test = test != HttpTest::default();
    (Probe::Http(probe), needs_test.then_some(Test::Http(test)))
}

/// Parses `status`, a list whose entries may themselves be separated by commas.
fn status_ranges(section: &Section<'_>) -> Vec<(u16, u16)> {
    let mut ranges = Vec::new();
    for list in section.strings("status") {
        for text in list.split(',') {
            ranges.extend(status_range(section, text));
        }
    }
    ranges
}

/// Parses `path`, which defaults to `/`.
fn request_path(section: &Section<'_>) -> String {
    let path = section.text("path").map_or("/".to_owned(), |path| path.value);
    let is_request_target = path.starts_with('/') || path == "*";
    if !is_request_target || !is_safe_in_request(&path) {
        let message = format!(
            "{} is invalid: expected a path starting with \"/\", up to {MAX_LEN} visible ASCII characters",
            quote(&path)
        );
        section.problem("path", message);
    }
    path
}

/// Parses the `host` of an HTTP check. An invalid one is reported, but still returned.
fn request_host(section: &Section<'_>) -> Option<String> {
    let host = section.text("host")?.value;
    if !is_safe_in_request(&host) {
        let message = format!("{} is invalid: expected a hostname, e.g. example.com", quote(&host));
        section.problem("host", message);
    }
    Some(host)
}

/// Parses the `method` of an HTTP check; `None` stands for GET. An invalid one is reported, but still returned.
fn request_method(section: &Section<'_>) -> Option<String> {
    let method = section.text("method")?.value.to_uppercase();
    if method == "GET" {
        return None;
    }

    if !is_safe_in_request(&method) {
        section.problem("method", format!("{} is invalid: expected e.g. HEAD", quote(&method)));
    }
    Some(method)
}

fn request_headers(section: &Section<'_>) -> Vec<String> {
    let headers = section.strings("headers");
    if !headers.iter().all(|line| is_header(line)) {
        section.problem("headers", "expected lines like \"Name: value\", in visible ASCII");
    }
    headers
}

/// Whether `text` is short and only visible ASCII. Values go into the request verbatim, so this prevents header
/// injection.
fn is_safe_in_request(text: &str) -> bool {
    text.len() <= MAX_LEN && text.chars().all(|c| c.is_ascii_graphic())
}

fn is_header(line: &str) -> bool {
    let Some((name, value)) = line.split_once(':') else { return false };
    // `is_safe_in_request` rejects spaces, but a header's value may have them, so they are masked.
    !name.is_empty() && is_safe_in_request(name) && is_safe_in_request(&value.replace(' ', "_"))
}

fn status_code(text: &str) -> Option<u16> {
    text.trim().parse().ok().filter(|code| (100..=599).contains(code))
}

/// Parses a status code or a range such as `200-299`.
fn status_range(section: &Section<'_>, text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (status_code(first), status_code(last)) {
        (Some(first), Some(last)) if first <= last => Some((first, last)),
        _ => {
            let message = format!(
                "{} is invalid: expected an HTTP status or range, e.g. 200 or \
                 200-299",
                quote(text)
            );
            section.problem("status", message);
            None
        }
    }
}

/// Parses how a server's TLS certificate is verified. Exactly one of `caFile` and `insecureSkipVerify` is required, so
/// that verification is never skipped implicitly.
pub(super) fn trust(section: &Section<'_>) -> Option<Trust> {
    let file = section.text("caFile").map(|text| PathBuf::from(text.value));
    let skips_verification = section.boolean("insecureSkipVerify").unwrap_or(false);

    match (file, skips_verification) {
        (Some(file), false) if file.is_absolute() => return Some(Trust::CaFile(file)),
        (None, true) => return Some(Trust::Anybody),
        (Some(file), false) => {
            let shown = quote(&file.display().to_string());
            section.problem("caFile", format!("{shown} is invalid: expected an absolute path"));
        }
        (Some(_), true) => {
            section.problem("insecureSkipVerify", "conflicts with `caFile`; remove one of them");
        }
        (None, false) => {
            let message = "missing; set the path of a CA bundle for HTTPS, or set \
                           `insecureSkipVerify: true`";
            section.problem("caFile", message);
        }
    }
    None
}
