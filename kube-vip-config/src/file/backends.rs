//! Parses the `backends` of a TCP, UDP or SCTP load balancer.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::balancers::{BACKEND_KEYS, MAX_WEIGHT, RAW_URL};
use super::reader::{Section, address};
use super::{health, proxy};
use crate::config::{Backend, BackendOptions, BalancerOptions, NamedBackend, rules};

/// The limit on a load balancer's DNS names, each of which is looked up every few seconds.
const MAX_NAMES: usize = 256;

/// The keys that a backend has in addition to those of an HTTP backend.
const OPTION_KEYS: [&str; 4] = ["backup", "keepClients", "healthCheck", proxy::MAX_CONNECTIONS];

/// Parses a load balancer's `backends`, and returns those with an IP address. Backends with a DNS name, and the options
/// of each backend, are stored in `balancer` instead. `frontend_port` is the port that clients connect to.
pub(super) fn read(
    entry: &Section<'_>,
    frontend_port: Option<u16>,
    vips: &[IpAddr],
    balancer: &mut BalancerOptions,
) -> Vec<Backend> {
    let reader = BackendReader::new(entry, frontend_port, vips, balancer);
    let keys = [&BACKEND_KEYS[..], &OPTION_KEYS].concat();

    let mut seen = BTreeSet::new();
    let mut ip_backends = Vec::new();
    let mut has_url = false;
    for (index, (node, path)) in entry.list("backends").into_iter().enumerate() {
        let Some(section) = Section::new(node, path, &keys, entry.diagnostics) else { continue };
        has_url |= section.text("url").is_some() || section.text(RAW_URL).is_some();

        let Some(backend) = reader.read(&section, index) else { continue };
        let is_new = seen.insert((backend.host.clone(), backend.port));
        if is_new {
            backend.store(&mut ip_backends, balancer);
        } else {
            report_duplicate(&section, &backend.host, backend.port);
        }
    }

    reject_excess_names(entry, balancer);
    if has_url {
        let notice = "`url` is ignored except with type http; using `address` and `port`";
        entry.diagnostics.notice(&entry.path_of("backends"), notice);
    }
    ip_backends
}

/// One entry of `backends`.
struct ParsedBackend {
    /// An IP address or a DNS name.
    host: String,
    port: u16,
    weight: u16,
    options: BackendOptions,
}

impl ParsedBackend {
    /// Adds a backend with an IP address to `ip_backends`, and its options to `balancer` unless they are the defaults.
    /// A backend with a DNS name is stored only in `balancer`.
    fn store(self, ip_backends: &mut Vec<Backend>, balancer: &mut BalancerOptions) {
        let Self { host, port, weight, options } = self;
        let Ok(address) = host.parse::<IpAddr>() else {
            balancer.names.push(NamedBackend { name: host, port, weight, options });
            return;
        };

        ip_backends.push(Backend { address, port, weight, node: None });
        if options != BackendOptions::default() {
            balancer.backends.insert((address, port).into(), options);
        }
    }
}

/// Parses the entries of `backends` with the settings of their load balancer.
struct BackendReader<'a> {
    vips: &'a [IpAddr],
    default_port: Option<u16>,
    may_follow_port: bool,
    is_proxied: bool,
}

impl<'a> BackendReader<'a> {
    /// Creates a reader for the backends of the load balancer `entry`. Their port defaults to its `backendPort`, or
    /// else to `frontend_port`.
    fn new(
        entry: &Section<'_>,
        frontend_port: Option<u16>,
        vips: &'a [IpAddr],
        balancer: &BalancerOptions,
    ) -> Self {
        let backend_port = backend_port(entry);
        let has_port_range = balancer.proxy.last_port.is_some();
        Self {
            vips,
            default_port: backend_port.or(frontend_port),
            // In a range of ports, a backend without a port listens on the one that the client has used.
            may_follow_port: has_port_range && backend_port.is_none(),
            is_proxied: balancer.is_proxied,
        }
    }

    /// Parses the backend at position `index` of the list. All keys are read, to report their errors, before an invalid
    /// address or port gives `None`.
    fn read(&self, section: &Section<'_>, index: usize) -> Option<ParsedBackend> {
        let host = host(section, self.vips, self.is_proxied);
        let port = if section.has("port") { section.port("port") } else { self.default_port };
        let weight = weight(section);
        let options = options(section, index, self.may_follow_port, self.is_proxied);
        Some(ParsedBackend { host: host?, port: port?, weight, options })
    }
}

/// Parses `backendPort`, where Go kube-vip writes 0 for an unset port.
fn backend_port(entry: &Section<'_>) -> Option<u16> {
    if entry.number_is_zero("backendPort") { None } else { entry.port("backendPort") }
}

/// Parses a backend's `weight`, which `drain` turns into 0.
fn weight(section: &Section<'_>) -> u16 {
    let weight = section.number("weight", 0, MAX_WEIGHT).unwrap_or(1) as u16;
    if section.boolean("drain") == Some(true) { 0 } else { weight }
}

fn report_duplicate(section: &Section<'_>, host: &str, port: u16) {
    let message = format!(
        "{host} port {port} is listed twice; remove one, and use `weight` for a larger share"
    );
    section.problem("address", message);
}

fn reject_excess_names(entry: &Section<'_>, balancer: &BalancerOptions) {
    if balancer.names.len() > MAX_NAMES {
        entry.problem("backends", format!("has more than {MAX_NAMES} DNS names; use addresses"));
    }
}

/// Parses a backend's optional keys, and reports those that need the TCP proxy if it is not used.
///
/// `index` is the backend's position in the list, which orders the backups. With `may_follow_port`, a backend without a
/// `port` is reached at the port that the client connected to.
fn options(
    section: &Section<'_>,
    index: usize,
    may_follow_port: bool,
    is_proxied: bool,
) -> BackendOptions {
    let options = BackendOptions {
        backup_rank: (section.boolean("backup") == Some(true)).then_some(index),
        has_own_check: section.has("healthCheck"),
        check: health::read_explicit(section),
        max_connections: proxy::max_connections(section),
        follows_port: may_follow_port && !section.has("port"),
        keeps_clients: section.boolean("keepClients") == Some(true),
    };

    for (key, is_set) in [
        (proxy::MAX_CONNECTIONS, options.max_connections.is_some()),
        ("keepClients", options.keeps_clients),
    ] {
        if is_set && !is_proxied {
            section.problem(key, "needs the TCP proxy; set `forwardingMethod: proxy`");
        }
    }
    options
}

/// Parses a backend's `address`, a DNS name or an IP address, and returns it in canonical form. Returns `None` after
/// reporting an address that is missing or unusable, such as one of the `vips`. A loopback address is usable only with
/// the TCP proxy.
fn host(section: &Section<'_>, vips: &[IpAddr], is_proxied: bool) -> Option<String> {
    let text = section.required_text("address", "set the backend's IP address or DNS name")?;
    if is_dns_name(&text.value) {
        return Some(text.value.to_ascii_lowercase());
    }

    let ip = address(&text, section.diagnostics)?.value;
    let is_proxied_loopback = is_proxied && ip.is_loopback();
    if !is_proxied_loopback && let Some(reason) = rules::backend_address_error(ip, vips) {
        section.problem("address", format!("{ip} {reason}"));
        return None;
    }
    Some(ip.to_string())
}

/// Whether `text` is a valid DNS name. Its last label must start with a letter, so that a mistyped IP address is not
/// taken for a name (RFC 1123 §2.1).
pub(super) fn is_dns_name(text: &str) -> bool {
    let name = text.strip_suffix('.').unwrap_or(text);
    let last_label = name.rsplit('.').next().unwrap_or_default();
    text.len() <= 254
        && name.split('.').all(is_dns_label)
        && last_label.starts_with(char::is_alphabetic)
}

fn is_dns_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
}
