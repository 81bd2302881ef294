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
    pub(super) fn of_servers(backend: &Proxy<'a>) -> Result<Vec<Self>> {
        let (mut all, mut defaults) = (Vec::new(), BTreeMap::new());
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

    /// The index of the last word before the options.
    fn address_index(&self) -> usize {
        match self.line.peek(0) {
            "default-server" => 0,
            "server-template" => 3,
            _ => 2,
        }
    }

    /// Unknown words stay unmarked, and so are reported.
    fn read(&mut self) -> Result<()> {
        let (line, is_in) =
            (self.line, |list: &str, word: &str| list.split(' ').any(|it| it == word));
        (0..=self.address_index()).try_for_each(|index| line.word(index).map(drop))?;
        let mut indices = self.address_index() + 1..line.words.len();
        while let Some(index) = indices.next() {
            let name = line.peek(index);
            let negated =
                if name == "enabled" { Some("disabled") } else { name.strip_prefix("no-") };
            if let Some(flag) = negated.filter(|it| is_in(FLAGS, it)) {
                line.word(index)?;
                self.values.remove(flag);
            } else if is_in(FLAGS, name) {
                self.values.insert(line.word(index)?, (line, index));
            } else if is_in(WITH_VALUE, name) {
                line.word(indices.next().unwrap_or(index + 1))?;
                self.values.insert(line.word(index)?, (line, index + 1));
            }
        }
        Ok(())
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    pub(super) fn value<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        self.values.get(name).map(|(line, index)| line.parse(*index)).transpose()
    }

    pub(super) fn time(&self, name: &str) -> Result<Option<Duration>> {
        Ok(self
            .value::<Time>(name)?
            .map(|it| it.0.clamp(Duration::from_millis(100), Duration::from_hours(1))))
    }

    pub(super) fn proxy_protocol(&self) -> Option<&'static str> {
        self.has("send-proxy-v2").then_some("v2").or(self.has("send-proxy").then_some("v1"))
    }
}

pub(super) fn convert<'a>(
    options: &Options<'a>,
    backend: &Proxy<'a>,
    ports: PortRange,
    draft: &Draft<'_>,
) -> Result<Server<'a>> {
    let statement = options.line;
    if let Some(name) = OUT_OF_SCOPE.split(' ').find(|it| options.has(it)) {
        return Err(out_of_scope(statement, format!("`{name}`")));
    }
    for (name, difference) in [
        ("minconn", "the limit is always `maxconn`"),
        ("maxqueue", "only `timeout queue` limits the queue"),
        ("non-stick", "clients stay on this server for as long as it gets new ones"),
        ("resolvers", "names are looked up with the host's resolver"),
        ("observe", "failing connections count only by `outlierDetection`"),
    ] {
        options.values.get(name).inspect(|(line, _)| line.differs(difference));
    }
    let text = statement.peek(options.address_index());
    let (host, port) = split_address(text);
    let front_port = ports.first;
    let follows_port = port.is_empty() && !ports.is_single();
    let port = match port.chars().next() {
        None => Some(front_port),
        Some('+' | '-') if !ports.is_single() => None,
        Some('+' | '-') => port
            .parse()
            .ok()
            .and_then(|it: i32| u16::try_from(it.checked_add(front_port.into())?).ok()),
        _ => port.parse().ok(),
    };
    // An underscore starts the name of an SRV record.
    let is_usable =
        host.parse().map_or(is_dns_name(host) && !host.starts_with('_'), |it: IpAddr| {
            !it.is_unspecified() && !draft.vips.contains(&it)
        });
    let port = port
        .filter(|_| is_usable)
        .ok_or_else(|| out_of_scope(statement, format!("the address {}", quote(text))))?;
    if options.value::<String>("addr")?.is_some_and(|it| it != host) {
        return Err(out_of_scope(statement, "checking another address"));
    }

    // Zero means no limit.
    let max_connections = options.value::<u32>("maxconn")?.filter(|limit| *limit > 0);
    Ok(Server {
        statement,
        host: host.to_owned(),
        port: (!follows_port).then_some(port),
        max_connections: max_connections.map(|limit| limit.min(MAX_CONNECTION_LIMIT)),
        weight: if options.has("disabled") { 0 } else { options.value("weight")?.unwrap_or(1) },
        is_backup: options.has("backup"),
        keeps_clients: !options.has("non-stick") && !options.has("disabled"),
        check: options.has("check").then(|| check::convert(options, backend, port)).transpose()?,
    })
}
