//! Converts a `server` line.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use anyhow::Result;

use super::frontend::PortRange;
use super::{Proxy, Time, check, out_of_scope, split_address};
use crate::file::backends::is_dns_name;
use crate::file::import::balancer::Server;
use crate::file::import::draft::Draft;
use crate::file::import::statement::Statement;
use crate::file::proxy::MAX_CONNECTION_LIMIT;
use crate::text::quote;

const FLAGS: &str = "\
    check check-ssl check-send-proxy backup disabled send-proxy send-proxy-v2 tfo stick non-stick ssl agent-check \
    sslv3 tlsv10 tlsv11 tls-tickets ssl-reuse force-tlsv12 send-proxy-v2-ssl send-proxy-v2-ssl-cn";

const WITH_VALUE: &str = "\
    port addr inter fastinter downinter rise fall weight slowstart on-marked-down on-marked-up verify verifyhost \
    ca-file check-sni check-alpn maxconn minconn maxqueue cookie id guid resolvers resolve-prefer resolve-opts \
    init-addr init-state observe on-error error-limit tcp-ut sni alpn ciphers ssl-min-ver pool-max-conn \
    pool-purge-delay max-reuse agent-port agent-inter agent-addr agent-send track source usesrc redir proto crt \
    socks4 namespace proxy-v2-options check-proto";

const OUT_OF_SCOPE: &str = "\
    ssl agent-check track source redir proto crt socks4 namespace proxy-v2-options check-proto send-proxy-v2-ssl \
    send-proxy-v2-ssl-cn";

/// A server's options, with those of the `default-server` lines before it.
pub(super) struct Options<'a> {
    pub(super) line: &'a Statement,
    /// Where each option's value is.
    values: BTreeMap<&'a str, (&'a Statement, usize)>,
}

impl<'a> Options<'a> {
    /// Reads the options of each `server` and `server-template` line of a backend. Each inherits those of the
    /// `default-server` lines before it.
    pub(super) fn of_servers(backend: &Proxy<'a>) -> Result<Vec<Self>> {
        let mut all = Vec::new();
        let mut defaults = BTreeMap::new();
        for line in backend.matching("server|server-template|default-server") {
            let mut options = Self { line, values: defaults.clone() };
            options.read()?;
            if line.is("default-server") {
                defaults = options.values;
            } else {
                all.push(options);
            }
        }
        Ok(all)
    }

    /// The position of the address among the line's words. The options follow it.
    fn address_index(&self) -> usize {
        match self.line.peek(0) {
            // This line has no address, so its options follow the keyword.
            "default-server" => 0,
            // `server-template PREFIX COUNT ADDRESS`
            "server-template" => 3,
            // `server NAME ADDRESS`
            _ => 2,
        }
    }

    /// Records the line's options over the inherited ones. The known ones are marked as imported; the user is later told
    /// about the words that stay unmarked.
    fn read(&mut self) -> Result<()> {
        // The words up to the address must exist.
        for index in 0..=self.address_index() {
            self.line.take_word(index)?;
        }

        let mut index = self.address_index() + 1;
        while index < self.line.words.len() {
            index = self.read_option(index)?;
        }
        Ok(())
    }

    /// Records the server option that starts at the word `index`, unless it is unknown. Returns the index of the next
    /// option. A negation, such as `no-check`, removes the inherited option.
    fn read_option(&mut self, index: usize) -> Result<usize> {
        let line = self.line;
        let name = line.peek(index);
        let negated = if name == "enabled" { Some("disabled") } else { name.strip_prefix("no-") };

        if let Some(flag) = negated.filter(|flag| is_listed(FLAGS, flag)) {
            line.take_word(index)?;
            self.values.remove(flag);
        } else if is_listed(FLAGS, name) {
            self.values.insert(line.take_word(index)?, (line, index));
        } else if is_listed(WITH_VALUE, name) {
            // This fails if the value is missing.
            let value_index = index + 1;
            line.take_word(value_index)?;
            self.values.insert(line.take_word(index)?, (line, value_index));
            return Ok(value_index + 1);
        }
        Ok(index + 1)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    pub(super) fn value<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.values.get(name).map(|(line, index)| line.parse(*index)).transpose()
    }

    pub(super) fn time(&self, name: &str) -> Result<Option<Duration>> {
        let time = self.value::<Time>(name)?;
        Ok(time.map(|Time(time)| time.clamp(Duration::from_millis(100), Duration::from_hours(1))))
    }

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

/// Converts a server with its health check, or fails if it needs HAProxy. `ports` are the frontend's.
pub(super) fn convert<'a>(
    options: &Options<'a>,
    backend: &Proxy<'a>,
    ports: PortRange,
    draft: &Draft<'_>,
) -> Result<Server<'a>> {
    let statement = options.line;
    if let Some(name) = OUT_OF_SCOPE.split(' ').find(|name| options.has(name)) {
        return Err(out_of_scope(statement, format!("`{name}`")));
    }
    report_differences(options);

    let address = statement.peek(options.address_index());
    let (host, port) = split_address(address);
    let uses_client_port = port.is_empty() && !ports.is_single();
    let port = match server_port(port, ports) {
        Some(port) if is_usable_host(host, draft) => port,
        _ => return Err(out_of_scope(statement, format!("the address {}", quote(address)))),
    };
    if options.value::<String>("addr")?.is_some_and(|checked| checked != host) {
        return Err(out_of_scope(statement, "checking another address"));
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
fn report_differences(options: &Options<'_>) {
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

/// Reads a server's port. An empty one is the frontend's, and one with a sign is an offset from that.
fn server_port(text: &str, front_ports: PortRange) -> Option<u16> {
    if text.is_empty() {
        return Some(front_ports.first);
    }
    if !text.starts_with(['+', '-']) {
        return text.parse().ok();
    }
    if !front_ports.is_single() {
        return None;
    }

    let offset: i32 = text.parse().ok()?;
    u16::try_from(offset.checked_add(front_ports.first.into())?).ok()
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
