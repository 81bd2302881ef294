//! Converts a `server` line.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use anyhow::Result;

use super::frontend::PortRange;
use super::{HaproxyTime, ProxySection, check, split_address, unsupported};
use crate::file::backends::is_dns_name;
use crate::file::import::balancer::Server;
use crate::file::import::draft::Draft;
use crate::file::import::statement::Statement;
use crate::file::proxy::MAX_CONNECTION_LIMIT;
use crate::text::quote;

const FLAG_OPTIONS: &str = "\
    check check-ssl check-send-proxy backup disabled send-proxy send-proxy-v2 tfo stick non-stick ssl agent-check \
    sslv3 tlsv10 tlsv11 tls-tickets ssl-reuse force-tlsv12 send-proxy-v2-ssl send-proxy-v2-ssl-cn";

const VALUE_OPTIONS: &str = "\
    port addr inter fastinter downinter rise fall weight slowstart on-marked-down on-marked-up verify verifyhost \
    ca-file check-sni check-alpn maxconn minconn maxqueue cookie id guid resolvers resolve-prefer resolve-opts \
    init-addr init-state observe on-error error-limit tcp-ut sni alpn ciphers ssl-min-ver pool-max-conn \
    pool-purge-delay max-reuse agent-port agent-inter agent-addr agent-send track source usesrc redir proto crt \
    socks4 namespace proxy-v2-options check-proto";

const UNSUPPORTED_OPTIONS: &str = "\
    ssl agent-check track source redir proto crt socks4 namespace proxy-v2-options check-proto send-proxy-v2-ssl \
    send-proxy-v2-ssl-cn";

/// A server's options, with those of the `default-server` lines before it.
pub(super) struct ServerOptions<'a> {
    pub(super) line: &'a Statement,
    /// By option name: the line that sets it, and the index of its value among that line's words.
    values: BTreeMap<&'a str, (&'a Statement, usize)>,
}

impl<'a> ServerOptions<'a> {
    /// Reads the options of each `server` and `server-template` line of a backend. Each inherits those of the
    /// `default-server` lines before it.
    pub(super) fn of_servers(backend: &ProxySection<'a>) -> Result<Vec<Self>> {
        let mut servers = Vec::new();
        let mut defaults = BTreeMap::new();
        for line in backend.matching("server|server-template|default-server") {
            let mut options = Self { line, values: defaults.clone() };
            options.read_line()?;
            if line.is("default-server") {
                defaults = options.values;
            } else {
                servers.push(options);
            }
        }
        Ok(servers)
    }

    /// The position of the address among the line's words. The options follow it.
    fn address_index(&self) -> usize {
        match self.line.keyword() {
            // This line has no address, so its options follow the keyword.
            "default-server" => 0,
            // `server-template PREFIX COUNT ADDRESS`
            "server-template" => 3,
            // `server NAME ADDRESS`
            _ => 2,
        }
    }

    /// Records the options on this HAProxy server line, which override the inherited ones. The known ones are marked as
    /// imported; the user is later told about the words that stay unmarked.
    fn read_line(&mut self) -> Result<()> {
        // Mark the words up to the address as imported, and fail if one is missing.
        for index in 0..=self.address_index() {
            self.line.take_word(index)?;
        }

        let mut index = self.address_index() + 1;
        while index < self.line.words.len() {
            index = self.read_option(index)?;
        }
        Ok(())
    }

    /// Records the server option that starts at the word `index`, and marks its words as imported, unless it is
    /// unknown. A negation, such as `no-check`, removes the inherited option. Returns the index of the next option.
    fn read_option(&mut self, index: usize) -> Result<usize> {
        let line = self.line;
        let name = line.peek(index);
        let negated_flag =
            if name == "enabled" { Some("disabled") } else { name.strip_prefix("no-") };

        if let Some(flag) = negated_flag
            && is_listed(FLAG_OPTIONS, flag)
        {
            line.take_word(index)?;
            self.values.remove(flag);
        } else if is_listed(FLAG_OPTIONS, name) {
            // A flag has no value, so it is recorded with its own position.
            line.take_word(index)?;
            self.values.insert(name, (line, index));
        } else if is_listed(VALUE_OPTIONS, name) {
            let value_index = index + 1;
            line.take_word(value_index)?;
            line.take_word(index)?;
            self.values.insert(name, (line, value_index));
            return Ok(value_index + 1);
        }
        Ok(index + 1)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    pub(super) fn value<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.values.get(name).map(|(line, index)| line.parse_word(*index)).transpose()
    }

    /// Parses the duration that is the value of the option `name`, and limits it to between 100 ms and one hour.
    pub(super) fn time(&self, name: &str) -> Result<Option<Duration>> {
        let time = self.value::<HaproxyTime>(name)?;
        Ok(time.map(|HaproxyTime(time)| {
            time.clamp(Duration::from_millis(100), Duration::from_hours(1))
        }))
    }

    /// The version of the PROXY protocol that the server's connections start with, if any.
    pub(super) fn proxy_protocol(&self) -> Option<&'static str> {
        if self.has("send-proxy-v2") {
            Some("v2")
        } else if self.has("send-proxy") {
            Some("v1")
        } else {
            None
        }
    }
}

/// Whether a space-separated list has the word.
fn is_listed(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

/// Converts an HAProxy `server` line with its health check. Fails if it uses a feature that kube-vip lacks.
/// `frontend_ports` are the ports that clients connect to, from which the server's port may be derived.
pub(super) fn convert<'a>(
    options: &ServerOptions<'a>,
    backend: &ProxySection<'a>,
    frontend_ports: PortRange,
    draft: &Draft<'_>,
) -> Result<Server<'a>> {
    let statement = options.line;
    if let Some(name) = UNSUPPORTED_OPTIONS.split(' ').find(|name| options.has(name)) {
        return Err(unsupported(statement, format!("`{name}`")));
    }
    report_differences(options);

    let address = statement.peek(options.address_index());
    let (host, port_text) = split_address(address);
    // Behind a range of ports, a server without a port is reached at the one that the client has used.
    let uses_client_port = port_text.is_empty() && !frontend_ports.is_single();
    let port = match server_port(port_text, frontend_ports) {
        Some(port) if is_usable_host(host, draft) => port,
        _ => return Err(unsupported(statement, format!("the address {}", quote(address)))),
    };

    let health_check_host = options.value::<String>("addr")?;
    if health_check_host.is_some_and(|checked_host| checked_host != host) {
        return Err(unsupported(statement, "checking another address"));
    }

    // Zero means no limit.
    let max_connections = options.value::<u32>("maxconn")?.filter(|limit| *limit > 0);
    let weight = if options.has("disabled") { 0 } else { options.value("weight")?.unwrap_or(1) };
    let check =
        if options.has("check") { Some(check::convert(options, backend, port)?) } else { None };

    Ok(Server {
        statement,
        host: host.to_owned(),
        port: (!uses_client_port).then_some(port),
        max_connections: max_connections.map(|limit| limit.min(MAX_CONNECTION_LIMIT)),
        weight,
        is_backup: options.has("backup"),
        keeps_clients: !options.has("non-stick") && !options.has("disabled"),
        check,
    })
}

/// Warns the user about each option of an HAProxy `server` line that kube-vip treats differently.
fn report_differences(options: &ServerOptions<'_>) {
    for (name, difference) in [
        ("minconn", "the limit is always `maxconn`"),
        ("maxqueue", "only `timeout queue` limits the queue"),
        ("non-stick", "clients stay on this server for as long as it gets new ones"),
        ("resolvers", "names are looked up with the host's resolver"),
        ("observe", "failing connections count only by `outlierDetection`"),
    ] {
        if let Some((line, _)) = options.values.get(name) {
            line.report_difference(difference);
        }
    }
}

/// Parses the port of an HAProxy server's address. Empty text means the frontend's first port, and a number with a sign
/// is an offset from the frontend's port. Returns `None` if it is invalid, or is an offset from a range of ports.
fn server_port(text: &str, frontend_ports: PortRange) -> Option<u16> {
    if text.is_empty() {
        return Some(frontend_ports.first);
    }
    if !text.starts_with(['+', '-']) {
        return text.parse().ok();
    }
    if !frontend_ports.is_single() {
        return None;
    }

    let offset: i32 = text.parse().ok()?;
    u16::try_from(offset.checked_add(frontend_ports.first.into())?).ok()
}

/// Whether an HAProxy server's host can be a kube-vip backend: a DNS name, or an IP address that is neither unspecified
/// nor a VIP.
fn is_usable_host(host: &str, draft: &Draft<'_>) -> bool {
    match host.parse::<IpAddr>() {
        Ok(address) => !address.is_unspecified() && !draft.vips.contains(&address),
        // An underscore starts the name of an SRV record.
        Err(_) => is_dns_name(host) && !host.starts_with('_'),
    }
}
