//! Parses load balancers of type http and their backend URLs.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use http::Uri;
use http::uri::{Authority, Scheme};

use super::balancers::{BACKEND_KEYS, Defaults, MAX_WEIGHT, RAW_URL, all_down};
use super::reader::{Diagnostics, Located, Section, address};
use super::{balancer_options, health, proxy, source_ranges};
use crate::config::{HttpBackend, HttpBalancer, Protocol, Trust, rules};
use crate::text::quote;

/// Keys that apply only to L4 load balancers.
const L4_KEYS: [&str; 7] = [
    "tableSize",
    "sessionAffinity",
    "sessionAffinityTimeout",
    "noBackend",
    "rateLimit",
    "forwardingMethod",
    "natSource",
];

/// Parses one HTTP load balancer. Returns `None` only after recording an error.
pub(super) fn read(entry: &Section<'_>, defaults: &Defaults<'_>) -> Option<HttpBalancer> {
    report_keys_of_other_types(entry);

    let port = entry.port("port");
    if !entry.has("port") {
        entry.report_missing("port", "missing; set the port clients connect to");
    }

    let bind_to_vip = entry.boolean("bindToVip").unwrap_or(false);
    let health_check = health::read(entry, Some(Protocol::Tcp));
    let refuses_anyway = false;
    let all_down = all_down(entry, health_check.as_ref(), refuses_anyway);
    let backends = backends(entry, defaults);
    let has_https_backend = backends.iter().any(|backend| backend.tls);
    let trust = trust(entry, has_https_backend);
    let name = entry.printable_name("name");
    report_if_no_usable_backend(entry, &backends);

    let port = port?;
    let name = name.unwrap_or_else(|| format!("http-{port}"));
    Some(HttpBalancer { name, port, bind_to_vip, all_down, health_check, trust, backends })
}

/// Adds a notice if an HTTP load balancer has no backend that gets requests.
fn report_if_no_usable_backend(entry: &Section<'_>, backends: &[HttpBackend]) {
    let path = entry.path_of("backends");
    if backends.is_empty() {
        entry.diagnostics.notice(&path, "no backends configured; requests will get 503");
    } else if backends.iter().all(|backend| backend.weight == 0) {
        entry.diagnostics.notice(&path, "all backends have weight 0; requests will get 503");
    }
}

/// Reports the keys that an HTTP load balancer ignores or does not support.
fn report_keys_of_other_types(entry: &Section<'_>) {
    for key in L4_KEYS.iter().filter(|key| entry.has(key)) {
        entry.diagnostics.notice(&entry.path_of(key), "has no effect with type http");
    }
    source_ranges::reject_for_http(entry);
    for key in balancer_options::KEYS.iter().chain(&proxy::TCP_KEYS).filter(|key| entry.has(key)) {
        entry.problem(key, "not available with type http; remove it, or use type tcp");
    }
    if entry.has("vip") {
        entry.problem("vip", "type http listens on all VIPs; use `bindToVip: true`");
    }
}

/// Parses how the backends' certificates are verified, which must be explicit if any backend uses HTTPS. Otherwise
/// those keys only get a notice.
fn trust(entry: &Section<'_>, has_https_backend: bool) -> Option<Trust> {
    if has_https_backend {
        return health::trust(entry);
    }
    for key in ["caFile", "insecureSkipVerify"].into_iter().filter(|key| entry.has(key)) {
        entry.diagnostics.notice(&entry.path_of(key), "has no effect without an HTTPS backend");
    }
    None
}

/// Parses the `backends` of an HTTP load balancer, and reports URLs that are listed twice.
fn backends(entry: &Section<'_>, defaults: &Defaults<'_>) -> Vec<HttpBackend> {
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    for (node, path) in entry.list("backends") {
        let Some(section) = Section::new(node, path, &BACKEND_KEYS, entry.diagnostics) else {
            continue;
        };
        let Some(backend) = backend(&section, defaults) else { continue };
        if seen.insert(backend.url()) {
            found.push(backend);
        } else {
            let shown = quote(&backend.url());
            let message = format!("{shown} is listed twice; remove one, and raise `weight`");
            section.problem("url", message);
        }
    }
    found
}

/// Parses an HTTP backend. Its IP address comes from the URL or from `address`, which must agree if both have one.
fn backend(section: &Section<'_>, defaults: &Defaults<'_>) -> Option<HttpBackend> {
    let remedy = "type http sends requests to a URL, like http://192.168.0.1:8080";
    // Go kube-vip writes `rawURL` in place of `url`.
    let has_only_raw_url = section.is_blank("url") && !section.is_blank(RAW_URL);
    let url_key = if has_only_raw_url { RAW_URL } else { "url" };
    let url_text = section.required_text(url_key, remedy)?;
    let explicit_address = section.text("address");
    let url = Url::read(&url_text, section.diagnostics)?;

    let ip = backend_ip(section, &url, &url_text.value, explicit_address)?;
    if let Some(reason) = rules::backend_address_error(ip, defaults.vips) {
        section.problem("url", format!("{ip} {reason}"));
        return None;
    }

    let weight = section.number("weight", 0, MAX_WEIGHT).unwrap_or(1);
    let weight = if section.boolean("drain") == Some(true) { 0 } else { weight };
    Some(HttpBackend {
        address: SocketAddr::new(ip, url.port()),
        authority: url.authority.to_string(),
        tls: url.tls,
        prefix: url.prefix,
        // `number` has already limited the weight to `MAX_WEIGHT`.
        weight: u16::try_from(weight).ok()?,
    })
}

/// The IP address in a backend's URL or `address` key; `None` after reporting that it is missing, invalid or ambiguous.
fn backend_ip(
    section: &Section<'_>,
    url: &Url,
    url_text: &str,
    explicit_address: Option<Located<String>>,
) -> Option<IpAddr> {
    let url_ip = url.ip();
    let Some(explicit_address) = explicit_address else {
        if url_ip.is_none() {
            let message = format!(
                "{} has a host name, which is not resolved; also set `address`",
                quote(url_text)
            );
            section.problem("url", message);
        }
        return url_ip;
    };

    let ip = address(&explicit_address, section.diagnostics)?.value;
    if url_ip.is_some_and(|url_ip| url_ip != ip) {
        let message = format!("{ip} is not the address in the url; remove one of them");
        section.problem("address", message);
        return None;
    }
    Some(ip)
}

struct Url {
    tls: bool,
    authority: Authority,
    prefix: String,
}

impl Url {
    /// Parses a backend's URL, and reports it if it is invalid.
    fn read(text: &Located<String>, diagnostics: &Diagnostics) -> Option<Self> {
        match Self::parse(&text.value) {
            Ok(url) => Some(url),
            Err(why) => {
                diagnostics.problem(text.line, &text.path, format!("{} {why}", quote(&text.value)));
                None
            }
        }
    }

    /// Parses an HTTP or HTTPS URL without credentials or query. The error is worded to follow the quoted URL in a
    /// message.
    fn parse(text: &str) -> Result<Self, &'static str> {
        const INVALID: &str = "is invalid: expected a URL, e.g. http://192.168.0.1:8080";

        let parts = text.parse::<Uri>().map_err(|_| INVALID)?.into_parts();
        let tls = match parts.scheme.as_ref().map(Scheme::as_str) {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(INVALID),
        };

        let authority =
            parts.authority.filter(|authority| !authority.host().is_empty()).ok_or(INVALID)?;
        if authority.as_str().contains('@') {
            return Err("contains credentials, which are not supported; remove them");
        }
        let has_port = authority.as_str().len() > authority.host().len();
        if has_port && authority.port_u16().is_none_or(|port| port == 0) {
            return Err("has an invalid port: expected 1 to 65535");
        }

        let path = parts.path_and_query;
        if path.as_ref().is_some_and(|path| path.query().is_some()) {
            return Err("has a query string, which is not supported; remove it");
        }
        let prefix = path.map_or(String::new(), |path| path.path().trim_end_matches('/').into());
        Ok(Self { tls, authority, prefix })
    }

    fn ip(&self) -> Option<IpAddr> {
        let host = self.authority.host();
        host.trim_start_matches('[').trim_end_matches(']').parse().ok()
    }

    fn port(&self) -> u16 {
        self.authority.port_u16().unwrap_or(if self.tls { 443 } else { 80 })
    }
}
