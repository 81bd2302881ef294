//! Parses a load balancer's `healthCheck`.

use std::path::PathBuf;
use std::time::Duration;

use super::reader::Section;
use crate::config::rules::CHECK_PERIODS;
use crate::config::{HealthCheck, HttpProbe, Probe, Protocol, Trust};
use crate::text::quote;

pub(super) const KEYS: [&str; 11] = [
    "type",
    "port",
    "period",
    "timeout",
    "fall",
    "rise",
    "path",
    "host",
    "status",
    "caFile",
    "insecureSkipVerify",
];
/// Keys valid only for types http and https.
const HTTP_KEYS: [&str; 3] = ["path", "host", "status"];
/// Keys valid only for type https.
const TLS_KEYS: [&str; 2] = ["caFile", "insecureSkipVerify"];

pub(super) const MAX_THRESHOLD: u32 = 100;
/// The status codes that kubelet probes treat as healthy.
const HEALTHY_STATUSES: (u16, u16) = (200, 399);
const MAX_LEN: usize = 1024;

/// Parses `healthCheck`. By default TCP backends get a connect check, and others none.
pub(super) fn read(entry: &Section<'_>, protocol: Option<Protocol>) -> Option<HealthCheck> {
    let Some(node) = entry.get("healthCheck") else {
        return (protocol? == Protocol::Tcp).then_some(HealthCheck::TCP);
    };
    let path = entry.path_of("healthCheck");
    check(&Section::new(node, path, &KEYS, entry.diagnostics)?)
}

/// Parses the [`KEYS`] of a section.
pub(super) fn check(section: &Section<'_>) -> Option<HealthCheck> {
    let kind = section.text("type");
    let kind = kind.as_ref().map_or("tcp", |kind| kind.value.as_str());
    let probe = match kind {
        "tcp" => Probe::Tcp,
        "http" => Probe::Http(http(section, None)),
        "https" => Probe::Http(http(section, Some(trust(section)?))),
        "none" => return None,
        other => {
            let message = format!("{} is invalid: expected tcp, http, https or none", quote(other));
            section.problem("type", message);
            return None;
        }
    };
    if kind == "tcp" {
        without_effect(section, &HTTP_KEYS, "http and https");
    }
    if kind != "https" {
        without_effect(section, &TLS_KEYS, "https");
    }
    let period = section.duration("period", CHECK_PERIODS).unwrap_or(HealthCheck::TCP.period);
    let timeout = section.duration("timeout", Duration::from_millis(10)..=*CHECK_PERIODS.end());
    if timeout.is_some_and(|timeout| timeout > period) {
        section.problem("timeout", "must not exceed `period`");
    }
    Some(HealthCheck {
        probe,
        port: section.port("port"),
        period,
        timeout: timeout.unwrap_or(HealthCheck::TCP.timeout.min(period)),
        fall: section.number("fall", 1, MAX_THRESHOLD).unwrap_or(HealthCheck::TCP.fall),
        rise: section.number("rise", 1, MAX_THRESHOLD).unwrap_or(HealthCheck::TCP.rise),
        held: false,
    })
}

fn without_effect(section: &Section<'_>, keys: &[&str], kinds: &str) {
    for key in keys.iter().filter(|key| section.has(key)) {
        section.problem(key, format!("only valid for type {kinds}; remove it or change the type"));
    }
}

fn http(section: &Section<'_>, tls: Option<Trust>) -> HttpProbe {
    // These values go into the request verbatim, so prevent header injection.
    let fit = |text: &str| text.len() <= MAX_LEN && text.chars().all(|c| c.is_ascii_graphic());
    let path = section.text("path").map_or("/".to_owned(), |path| path.value);
    if !path.starts_with('/') || !fit(&path) {
        let message = format!(
            "{} is invalid: expected a path starting with \"/\", up to {MAX_LEN} visible ASCII characters",
            quote(&path)
        );
        section.problem("path", message);
    }
    let host = section.text("host").map(|host| host.value);
    if let Some(host) = host.as_ref().filter(|host| !fit(host)) {
        let message = format!("{} is invalid: expected a hostname, e.g. example.com", quote(host));
        section.problem("host", message);
    }
    HttpProbe { path, host, status: status(section).unwrap_or(HEALTHY_STATUSES), tls }
}

/// Parses a status code or a range such as `200-299`.
fn status(section: &Section<'_>) -> Option<(u16, u16)> {
    let text = section.text("status")?.value;
    let (first, last) = text.split_once('-').unwrap_or((&text, &text));
    let number = |text: &str| text.trim().parse().ok().filter(|n| (100..=599).contains(n));
    match (number(first), number(last)) {
        (Some(first), Some(last)) if first <= last => Some((first, last)),
        _ => {
            let message = format!(
                "{} is invalid: expected an HTTP status or range, e.g. 200 or \
                 200-299",
                quote(&text)
            );
            section.problem("status", message);
            None
        }
    }
}

/// Requires either `caFile` or `insecureSkipVerify`, so that verification is never skipped implicitly.
pub(super) fn trust(section: &Section<'_>) -> Option<Trust> {
    let file = section.text("caFile").map(|text| PathBuf::from(text.value));
    let anybody = section.boolean("insecureSkipVerify").unwrap_or(false);
    let (key, message) = match (file, anybody) {
        (Some(file), false) if file.is_absolute() => return Some(Trust::CaFile(file)),
        (None, true) => return Some(Trust::Anybody),
        (Some(file), false) => (
            "caFile",
            format!("{} is invalid: expected an absolute path", quote(&file.display().to_string())),
        ),
        (Some(_), true) => {
            ("insecureSkipVerify", "conflicts with `caFile`; remove one of them".into())
        }
        (None, false) => (
            "caFile",
            "missing; set the path of a CA bundle for HTTPS, or set \
             `insecureSkipVerify: true`"
                .into(),
        ),
    };
    section.problem(key, message);
    None
}
